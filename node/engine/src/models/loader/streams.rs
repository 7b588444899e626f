//! Weights of residual streams, and of the n-gram tables that add to them.

use std::collections::HashMap;

use mlx_rs::error::Exception;
use mlx_rs::ops::{concatenate, zeros_dtype};
use mlx_rs::{Array, Dtype};
use pomona_store::config::StreamsConfig;

use super::{LoadError, Source, check_group_size};
use crate::blocks::linear::Joined;
use crate::blocks::streams::StreamGates;
use crate::layers::ngrams::Ngrams;
use crate::models::decoder::{Layer, Mixer, Mlp};
use crate::runtime::ops;

/// The path of the gates that take the place of the last norm.
pub(super) const LAST_GATES: &str = "model.hyper_connection_mixer";

impl Source {
    /// Completes a layer with the norms and gates of its streams.
    pub(super) fn layer_between_streams(
        &mut self,
        path: &str,
        layer: u32,
        streams: StreamsConfig,
        mixer: Mixer,
        mlp: Mlp,
    ) -> Result<Layer, LoadError> {
        let (input_norm, of_mixer) = self.stream_gates(&format!("{path}.attn_hyper_connection"), streams)?;
        let (mlp_norm, of_mlp) = self.stream_gates(&format!("{path}.mlp_hyper_connection"), streams)?;
        let layer = Layer {
            input_norm,
            mixer,
            mlp_norm,
            mlp,
            output_norms: None,
            per_layer_input: None,
            scalar: None,
            gates: Some(Box::new([of_mixer, of_mlp])),
            ngrams: self.ngrams(&format!("{path}.ple"), layer, streams)?.map(Box::new),
        };
        self.finish_part(layer.arrays())?;
        Ok(layer)
    }

    /// Loads the norm and the gates with which a block or the head reads the streams.
    pub(super) fn stream_gates(
        &mut self,
        path: &str,
        streams: StreamsConfig,
    ) -> Result<(Array, StreamGates), LoadError> {
        let width = self.config.residual_width();
        let mut down = vec![self.linear(&format!("{path}.input_mix_weight_down"), streams.rank, width)?];
        if path != LAST_GATES {
            down.push(self.linear(&format!("{path}.block_inject_weight"), streams.count, width)?);
        }

        let gates = StreamGates {
            down: Joined::new(down, self.backend.dtype)?,
            up: self.linear(&format!("{path}.input_mix_weight_up"), width, streams.rank)?,
            count: streams.count as i32,
            norm_eps: self.config.rms_norm_eps,
        };
        Ok((self.norm(&format!("{path}.hc_norm.weight"), width)?, gates))
    }

    fn ngrams(
        &mut self,
        path: &str,
        layer: u32,
        streams: StreamsConfig,
    ) -> Result<Option<Ngrams>, LoadError> {
        let Some(config) = self.config.ngrams_of(layer).cloned() else {
            return Ok(None);
        };
        let reader = self.ngram_readers.iter().find(|reader| reader.table().layer == layer).cloned();
        let reader = reader.ok_or_else(|| LoadError::Missing(format!("{path}.ple_embedding")))?;
        if let Some(packing) = reader.table().packing {
            check_group_size(&format!("{path}.ple_embedding"), packing, &self.backend)?;
        }

        let (hidden, width) = (self.config.hidden_size, self.config.residual_width());
        let projections = vec![
            self.linear(&format!("{path}.key_proj"), width, config.width)?,
            self.linear(&format!("{path}.value_proj"), hidden, config.width)?,
        ];
        let conv = self.convolution(&format!("{path}.conv1d.weight"), width, config.kernel)?;
        let [of_keys, of_streams, of_conv] =
            ["key", "query", "conv"].map(|name| self.norm(&format!("{path}.norm_{name}.weight"), width));
        Ok(Some(Ngrams {
            reader,
            keys_and_value: Joined::new(projections, self.backend.dtype)?,
            norms: [of_keys?, of_streams?, of_conv?],
            conv: dilated(&conv, config.size as i32)?,
            streams: streams.count as i32,
            norm_eps: self.config.rms_norm_eps,
        }))
    }
}

/// Whether the norms of a converted model with streams are stored less one. Converters differ in that, so the numbers
/// tell: those of the mixers' norms lie around 0 or around 1.
pub(super) fn converted_norms_lack_one(tensors: &HashMap<String, Array>) -> Result<bool, Exception> {
    let mut norms: Vec<_> =
        tensors.keys().filter(|name| name.ends_with(".attn_hyper_connection.hc_norm.weight")).collect();
    norms.sort();

    let mean = |name: &String| {
        let mean = tensors[name].as_dtype(Dtype::Float32)?.mean(None)?;
        mean.try_item_exact::<f32>().map_err(|error| Exception::custom(error.to_string()))
    };
    let mut means = norms.into_iter().map(mean).collect::<Result<Vec<_>, _>>()?;
    means.sort_by(f32::total_cmp);
    Ok(means.get(means.len() / 2).is_none_or(|median| *median <= 0.5))
}

/// Puts `step - 1` rows of zeros between the rows of a convolution's weights.
fn dilated(weights: &Array, step: i32) -> Result<Array, Exception> {
    let (kernel, channels) = (weights.dim(0), weights.dim(1));
    let zeros = zeros_dtype(&[kernel, step - 1, channels], weights.dtype())?;
    let spread = concatenate(&[weights.expand_dims(1)?, zeros], 1)?.reshape(&[-1, channels])?;
    ops::slice(&spread, &[0, 0], &[(kernel - 1) * step + 1, channels])?.contiguous()
}
