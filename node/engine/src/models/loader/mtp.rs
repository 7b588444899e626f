//! Weights of the head for multi-token prediction.

use std::collections::HashMap;

use mlx_rs::{Array, Dtype};
use pomona_store::{Packing, mtp};

use super::{LoadError, Source};
use crate::models::decoder::{Decoder, MtpHead};

const EMBEDDING_NORM: &str = "mtp.pre_fc_norm_embedding.weight";

type OpenedFile = Result<HashMap<String, Array>, LoadError>;

impl Source {
    /// Gives the model its head. One that cannot be loaded is left out: it only makes answers faster.
    pub(super) fn add_mtp_head(&mut self, decoder: &mut Decoder, file: Option<OpenedFile>) {
        let without = self.loaded;
        match self.mtp_head(file) {
            Ok(head) => {
                tracing::info!("the model drafts with its MTP head");
                decoder.mtp_head = Some(Box::new(head));
                decoder.config.has_mtp_head = true;
            }
            Err(error) => {
                self.loaded = without;
                tracing::warn!(%error, "the model runs without its MTP head, which cannot be loaded")
            }
        }
    }

    fn mtp_head(&mut self, file: Option<OpenedFile>) -> Result<MtpHead, LoadError> {
        if let Some(file) = file {
            let tensors = file?.into_iter();
            self.tensors.extend(tensors.map(|(name, tensor)| (mtp::tensor_name(&name), tensor)));
            // The model's form says nothing of another file's.
            self.norms_lack_one = false;
        }
        let hidden = self.config.hidden_size;
        self.norms_lack_one |= self.mtp_norms_lack_one()?;
        let head = MtpHead {
            embedding_norm: self.norm(EMBEDDING_NORM, hidden)?,
            hidden_norm: self.norm("mtp.pre_fc_norm_hidden.weight", hidden)?,
            input: self.linear("mtp.fc", hidden, 2 * hidden)?,
            norm: self.norm("mtp.norm.weight", hidden)?,
            layer: self.layer("mtp.layers.0", self.config.mtp_attention_layer())?,
        };
        self.finish_part(head.input.arrays())?;
        Ok(head)
    }

    /// Reads a layer's packing from its shapes: the model's configuration does not describe a head from elsewhere.
    pub(super) fn mtp_packing(&self, path: &str, weight: &Array, columns: u32) -> Option<Packing> {
        let width = |array: &Array| array.shape().last().map(|width| *width as u64);
        let scales = width(self.tensors.get(&format!("{path}.scales"))?)?;
        let has_biases = self.tensors.contains_key(&format!("{path}.biases"));
        Packing::of_row(columns.into(), width(weight)?, scales, has_biases)
    }

    /// Whether the head was copied from the original into a model that MLX converted. Qwen's weights of this norm lie
    /// between 0 and 1, and are stored less one; the sizes of other norms are ambiguous (jundot/omlx#3750).
    fn mtp_norms_lack_one(&self) -> Result<bool, LoadError> {
        let norm = self.tensors.get(EMBEDDING_NORM);
        let norm = norm.ok_or_else(|| LoadError::Missing(EMBEDDING_NORM.to_owned()))?;
        let sum = norm.as_dtype(Dtype::Float32)?.sum(None)?;
        // Reading the number would panic where this fails.
        sum.eval()?;
        Ok(sum.item_exact::<f32>() < 0.0)
    }
}
