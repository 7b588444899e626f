//! Weights of layers that have one norm, and either a mixer or an MLP (Nemotron).

use super::{LoadError, Source};
use crate::models::decoder::{Layer, Mixer, Mlp};

impl Source {
    pub(super) fn single_block(&mut self, path: &str, index: u32) -> Result<Layer, LoadError> {
        let (hidden, width) = (self.config.hidden_size, self.config.intermediate_size);
        let mixer = self.mixer(path, index)?;
        let mlp = match (&mixer, self.config.experts_of(index).cloned()) {
            (Mixer::Absent, Some(experts)) => {
                Mlp::Experts(Box::new(self.experts(&format!("{path}.mlp"), &experts)?))
            }
            (Mixer::Absent, None) => Mlp::Ungated {
                up: self.linear(&format!("{path}.mlp.up_proj"), width, hidden)?,
                down: self.linear(&format!("{path}.mlp.down_proj"), hidden, width)?,
            },
            _ => Mlp::Absent,
        };
        let norm = self.norm(&format!("{path}.norm.weight"), hidden)?;
        let layer = Layer {
            input_norm: norm.clone(),
            mixer,
            mlp_norm: norm,
            mlp,
            output_norms: None,
            per_layer_input: None,
            scalar: None,
            gates: None,
            ngrams: None,
        };
        self.finish_part(layer.arrays())?;
        Ok(layer)
    }
}
