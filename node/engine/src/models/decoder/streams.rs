//! Layers between several residual streams, with their n-gram tables.

use mlx_rs::Array;
use mlx_rs::error::Exception;

use super::{Decoder, Layer};
use crate::blocks::streams::StreamGates;
use crate::layers::states::States;
use crate::pass::Pass;

impl Decoder {
    /// The streams of a pass after one more layer.
    pub(super) fn apply_to_streams(
        &self,
        layer: &Layer,
        [of_mixer, of_mlp]: &[StreamGates; 2],
        pass: &Pass,
        states: &mut States<'_>,
    ) -> Result<Array, Exception> {
        let (backend, mut streams) = (&self.backend, pass.x.clone());
        if let Some(ngrams) = &layer.ngrams {
            streams = streams.add(ngrams.apply(&streams, pass, states, backend)?)?;
        }

        let input = of_mixer.read(&streams, &layer.input_norm, backend)?;
        if let Some(output) = self.mix(layer, || Ok(input.x.clone()), pass, states)? {
            streams = of_mixer.write(&streams, &input, &output, backend)?;
        }
        if let Some(pieces) = &mut states.pieces {
            pieces.push(&streams);
        }

        let input = of_mlp.read(&streams, &layer.mlp_norm, backend)?;
        match self.mlp(layer, &input.x, || Ok(input.x.clone()))? {
            Some(output) => of_mlp.write(&streams, &input, &output, backend),
            None => Ok(streams),
        }
    }

    /// Starts to read the tables' rows for the part of a prompt that follows a chunk of `len` tokens at `start`.
    pub(crate) fn read_ahead(&self, prompt: &[u32], start: u32, len: u32) {
        for ngrams in self.layers.iter().filter_map(|layer| layer.ngrams.as_ref()) {
            ngrams.read_ahead(prompt, (start + len) as usize, len as usize);
        }
    }
}
