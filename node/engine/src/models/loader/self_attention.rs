//! Weights of attention.

use mlx_rs::error::Exception;
use mlx_rs::ops::ones_dtype;
use mlx_rs::{Array, Dtype};
use pomona_store::config::{IndexerConfig, OutputGate, RopeConfig};
use pomona_store::{DecoderConfig, RopeScaling};

use super::{LoadError, Source, permuted};
use crate::blocks::linear::Joined;
use crate::blocks::{Linear, Rope};
use crate::layers::indexer::Indexer;
use crate::layers::self_attention::{Gate, SelfAttention, Values};

impl Source {
    pub(super) fn attention(&mut self, path: &str, layer: u32) -> Result<SelfAttention, LoadError> {
        let config = self.config.clone();
        let kept = config.keys_and_values(layer);
        let (heads, kv_heads, dim) = (config.query_heads(layer), kept.heads, kept.dim);
        let hidden = config.hidden_size;
        let of = |part: &str| format!("{path}.{part}");
        let values = match &config.gemma4 {
            None => Values::Own,
            Some(_) if kept.layer != layer => Values::Shared,
            Some(gemma) if gemma.keys_are_values && !config.has_window(layer) => Values::Keys,
            Some(_) => Values::Normalised,
        };
        let (mut q, gate) = self.queries_and_gate(path, heads, dim)?;
        let mut k = match values {
            Values::Shared => None,
            _ => Some(self.linear(&of("k_proj"), kv_heads * dim, hidden)?),
        };
        let v = match values {
            Values::Shared | Values::Keys => None,
            _ => Some(self.linear(&of("v_proj"), kv_heads * dim, hidden)?),
        };
        let mut qk_norm = self.qk_norm(path, [heads, kv_heads], dim, values)?;
        let own_rope = config.attention.layers.get(layer as usize).and_then(|own| own.rope);
        if let (Some(rope), Some([of_queries, _])) = (own_rope, &mut qk_norm) {
            *of_queries = with_magnitude(of_queries, rope)?;
        }
        let rotary_dim = own_rope.map_or(config.rotary_dim, |rope| rope.rotary_dim);
        let order = |heads| rope_order(&config, heads, dim, rotary_dim);
        if let (Some(of_queries), Some(of_keys), Some(of_head)) = (order(heads), order(kv_heads), order(1)) {
            q = permuted(&q, &of_queries)?;
            k = k.map(|k| permuted(&k, &of_keys)).transpose()?;
            let orders = if config.qk_norm_of_all { [&of_queries, &of_keys] } else { [&of_head; 2] };
            for (norm, order) in qk_norm.iter_mut().flatten().zip(orders) {
                *norm = norm.take_axis(order, 0)?;
            }
        }
        let parts = [Some(q), k, v].into_iter().flatten().collect();
        Ok(SelfAttention {
            heads: heads as i32,
            kept,
            scale: config.attention_scale,
            norm_eps: config.rms_norm_eps,
            qkv: Joined::new(parts, self.backend.dtype)?,
            qk_norm,
            rope: Rope::index_of_layer(&config, layer),
            values,
            sinks: if config.has_sinks { Some(self.vector(&of("sinks"), heads)?) } else { None },
            gate,
            out: self.linear(&of("o_proj"), hidden, heads * dim)?,
            has_window: config.has_window(layer),
            indexer: config
                .indexer
                .zip(own_rope)
                .map(|(indexer, rope)| self.indexer(&of("indexer"), indexer, rope))
                .transpose()?,
        })
    }

    fn indexer(&mut self, path: &str, config: IndexerConfig, rope: RopeConfig) -> Result<Indexer, LoadError> {
        let IndexerConfig { heads, dim, block_tokens, .. } = config;
        let projection =
            self.linear(&format!("{path}.index_qk_proj"), (heads + 1) * dim, self.config.hidden_size)?;
        let of_queries = with_magnitude(&self.norm(&format!("{path}.q_norm.weight"), dim)?, rope)?;
        let of_keys = self.norm(&format!("{path}.k_norm.weight"), dim)?;

        let order = |heads| Rope::halves_of_part(heads, dim, rope.rotary_dim);
        let ones = ones_dtype(&[block_tokens as i32, dim as i32], Dtype::Float32)?;
        Ok(Indexer {
            config,
            projection: permuted(&projection, &order(heads + 1))?,
            norms: [of_queries.take_axis(order(1), 0)?, of_keys.take_axis(order(1), 0)?],
            norm_eps: self.config.rms_norm_eps,
            rope: Rope::of_indexer(config, rope, &self.backend),
            mean: ones.divide(Array::from_f32(block_tokens as f32))?.as_dtype(self.backend.dtype)?,
        })
    }

    /// Loads the weights that queries and keys are normalised with.
    fn qk_norm(
        &mut self,
        path: &str,
        heads: [u32; 2],
        dim: u32,
        values: Values,
    ) -> Result<Option<[Array; 2]>, LoadError> {
        if self.config.attention.has_weightless_qk_norm {
            let ones = ones_dtype(&[dim as i32], self.backend.dtype)?;
            return Ok(Some([ones.clone(), ones]));
        }
        if !self.config.qk_norm {
            return Ok(None);
        }
        let is_of_all = self.config.qk_norm_of_all;
        let [query_width, key_width] = heads.map(|heads| if is_of_all { heads * dim } else { dim });
        let of_queries = self.norm(&format!("{path}.q_norm.weight"), query_width)?;
        let of_keys = match values {
            Values::Shared => of_queries.clone(),
            _ => self.norm(&format!("{path}.k_norm.weight"), key_width)?,
        };
        Ok(Some([of_queries, of_keys]))
    }

    /// Loads the query projection, and the output gate that lies inside or beside it.
    fn queries_and_gate(
        &mut self,
        path: &str,
        heads: u32,
        dim: u32,
    ) -> Result<(Linear, Option<Gate>), LoadError> {
        let (queries, hidden) = (format!("{path}.q_proj"), self.config.hidden_size);
        if !self.config.has_output_gate {
            let gate = self.config.attention.gate;
            let gate = gate.map(|kind| self.own_gate(path, kind, heads, dim)).transpose()?;
            return Ok((self.linear(&queries, heads * dim, hidden)?, gate));
        }
        // In each head the query comes first, then the gate.
        let both = self.linear(&queries, 2 * heads * dim, hidden)?;
        let rows = |from: u32| {
            let of_head = |head: u32| (2 * head + from) * dim..(2 * head + from + 1) * dim;
            let rows: Vec<u32> = (0..heads).flat_map(of_head).collect();
            permuted(&both, &Array::from_slice(&rows, &[rows.len() as i32]))
        };
        let gate = Gate { projection: rows(1)?, kind: OutputGate::Sigmoid };
        Ok((rows(0)?, Some(gate)))
    }

    fn own_gate(&mut self, path: &str, kind: OutputGate, heads: u32, dim: u32) -> Result<Gate, LoadError> {
        let width = match kind {
            OutputGate::Sigmoid | OutputGate::Softplus => heads * dim,
            OutputGate::SoftplusByHead => heads,
        };
        Ok(Gate {
            projection: self.linear(&format!("{path}.gate_proj"), width, self.config.hidden_size)?,
            kind,
        })
    }
}

/// The order of rows in which [`Rope`] can rotate whole heads by halves; `None` if they lie so already.
fn rope_order(config: &DecoderConfig, heads: u32, dim: u32, rotary_dim: u32) -> Option<Array> {
    if config.rope_traditional {
        return Some(Rope::halves_from_pairs(heads, dim));
    }
    (rotary_dim < config.head_dim).then(|| Rope::halves_of_part(heads, dim, rotary_dim))
}

/// Folds YaRN's factor of the rotated dimensions into the queries' norm, squared to stand for the keys' too.
fn with_magnitude(norm: &Array, rope: RopeConfig) -> Result<Array, Exception> {
    let RopeScaling::Yarn { magnitude, .. } = rope.scaling else {
        return Ok(norm.clone());
    };
    let mut factors = vec![magnitude * magnitude; rope.rotary_dim as usize];
    factors.resize(norm.size(), 1.0);
    let factors = Array::from_slice(&factors, norm.shape());
    norm.as_dtype(Dtype::Float32)?.multiply(factors)?.as_dtype(norm.dtype())
}
