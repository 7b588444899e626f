//! Multi-head latent attention (DeepSeek-V2, 2024). A token stores its latent and its rotary key, side by side in one array.
//!
//! | form | computes | for |
//! |---|---|---|
//! | absorbed | projects queries into the latent's space, so that all heads share one key and value | decoding, drafts, short chunks |
//! | expanded | each head's keys and values of the whole context, which are narrower than the latent | long chunks |
//!
//! No fused kernel takes the first form, and the second needs far more memory than the cache. So both take as many heads at
//! once as fit the scratch memory; `runtime/backend/latent.rs` has the rules.

mod forms;
#[cfg(test)]
mod tests;

use mlx_rs::error::Exception;
use mlx_rs::fast::rms_norm;
use mlx_rs::ops::{concatenate, sigmoid};
use mlx_rs::{Array, Dtype};
use pomona_common::machine::selftest::FastPath;
use pomona_store::LatentConfig;

use crate::blocks::linear::Joined;
use crate::blocks::quantized_attention::{dequantize, pack, packed};
use crate::blocks::{Linear, Rope};
use crate::kv::KvSlabs;
use crate::kv::state_write::Overlay;
use crate::layers::states::States;
use crate::pass::{Group, Pass};
use crate::runtime::backend::Backend;
use crate::runtime::ops;
pub(crate) use forms::Projections;
use forms::{Step, Stored};

#[derive(Debug)]
pub(crate) struct LatentAttention {
    pub(crate) config: LatentConfig,
    pub(crate) heads: i32,
    pub(crate) scale: f32,
    /// YaRN's factor of the scores of the rotary parts.
    pub(crate) rope_scale: Option<Array>,
    pub(crate) norm_eps: f32,
    /// Queries or their compressed form, the latent, the rotary key, and any gates.
    pub(crate) input: Joined,
    /// Norm and projection of compressed queries.
    pub(crate) queries: Option<(Array, Linear)>,
    pub(crate) latent_norm: Array,
    pub(crate) projections: Projections,
    pub(crate) out: Linear,
}

/// What a layer computes for each token before it attends.
struct Inputs {
    /// The parts of the queries without and with rotation, each `[N, heads, width]`.
    queries: [Array; 2],
    /// Latents and rotary keys, `[N, 1, stored_dim]`.
    entries: Array,
    /// `[N, heads]`.
    gates: Option<Array>,
}

impl LatentAttention {
    /// Applies to `[N, hidden]`; updates the KV slabs.
    pub(crate) fn apply(
        &self,
        x: &Array,
        pass: &Pass,
        states: &mut States<'_>,
        rope: &Rope,
        backend: &Backend,
    ) -> Result<Array, Exception> {
        let inputs = self.inputs(x, pass, rope, backend)?;
        let drafted = match &mut states.overlay {
            Some(overlay) => Some(extend(overlay, states.layer, &inputs.entries)?),
            None => {
                // All writes come first: a write after a read of the same slab would copy it.
                store(&inputs.entries, pass, states.kv, states.layer)?;
                states.stored = Some(inputs.entries);
                None
            }
        };
        let pieces = states.pieces.as_deref_mut();
        let mut attended = pass.attend_by_group(false, pieces, backend, |group, previous| {
            let in_turn = |queries: &Array| ops::after_any(tokens_of(queries, group)?, previous);
            let [nope, rotary] = &inputs.queries;
            let step = Step {
                queries: [in_turn(nope)?, in_turn(rotary)?],
                stored: read(group, states.kv, states.layer, backend)?,
                drafted: drafted.as_ref(),
                mask: &group.view(false).mask,
                len: group.len,
                scale: self.scale,
            };
            step.attend(&self.projections, &self.config, backend)
        })?;
        if let Some(gates) = &inputs.gates {
            let gates = sigmoid(gates.as_dtype(Dtype::Float32)?)?.as_dtype(attended.dtype())?;
            attended = attended.multiply(gates.expand_dims(-1)?)?;
        }
        self.out.apply(&attended.reshape(&[x.dim(0), -1])?, backend)
    }

    fn inputs(&self, x: &Array, pass: &Pass, rope: &Rope, backend: &Backend) -> Result<Inputs, Exception> {
        let (config, count) = (&self.config, x.dim(0));
        let query_width = config.query_rank.unwrap_or(self.heads as u32 * config.key_dim());
        let [mut queries, rest] = ops::split(&self.input.apply(x, backend)?, 1, query_width as i32)?;
        let [latents, rest] = ops::split(&rest, 1, config.rank as i32)?;
        let [keys, gates] = ops::split(&rest, 1, config.rope_dim as i32)?;
        if let Some((norm, projection)) = &self.queries {
            queries = projection.apply(&rms_norm(queries, Some(norm), self.norm_eps)?, backend)?;
        }
        let queries = queries.reshape(&[count, self.heads, -1])?;
        let [nope, rotary] = ops::split(&queries, 2, config.nope_dim as i32)?;
        let turning = concatenate(&[rotary, keys.expand_dims(1)?], 1)?;
        let [mut rotary, keys] = ops::split(&rope.rotate(&turning, &pass.rotations[0])?, 1, self.heads)?;
        if let Some(scale) = &self.rope_scale {
            rotary = rotary.multiply(scale)?;
        }
        let latents = rms_norm(latents, Some(&self.latent_norm), self.norm_eps)?;
        Ok(Inputs {
            queries: [nope, rotary],
            entries: concatenate(&[latents.expand_dims(1)?, keys], 2)?,
            gates: config.has_gate.then_some(gates),
        })
    }

    /// All arrays that products read, to evaluate them.
    pub(crate) fn arrays(&self) -> Vec<&Array> {
        let queries = self.queries.iter().flat_map(|(_, linear)| linear.arrays());
        let always = [
            self.input.arrays(),
            self.projections.keys.arrays(),
            self.projections.values.arrays(),
            self.out.arrays(),
        ];
        always.into_iter().flatten().chain(queries).collect()
    }
}

/// Writes the entries of a pass into its rows.
fn store(entries: &Array, pass: &Pass, kv: &mut KvSlabs, layer: usize) -> Result<(), Exception> {
    let sources = if kv.is_quantized(layer) { pack(entries)?.to_vec() } else { vec![entries.clone()] };
    for group in &pass.groups {
        for (slab, source) in kv.layer(group.slab, layer).iter_mut().zip(&sources) {
            group.write(slab, &tokens_of(source, group)?, false)?;
        }
    }
    Ok(())
}

/// The entries that a group attends to. Single tokens read 8 bits in place, where the back end can.
fn read(group: &Group, kv: &mut KvSlabs, layer: usize, backend: &Backend) -> Result<Stored, Exception> {
    let view = |slab: &Array| group.read(slab, false);
    match &*kv.layer(group.slab, layer) {
        [entries] => Ok(Stored::Dense(view(entries)?)),
        [numbers, scales, biases] => {
            let entries = packed([numbers, scales, biases], view)?;
            Ok(if group.len == 1 && backend.uses(FastPath::QuantizedAttention) {
                Stored::Packed(entries)
            } else {
                Stored::Dequantized(dequantize(&entries, backend)?)
            })
        }
        _ => Err(Exception::custom("a layer without its KV cache")),
    }
}

/// Adds the entry of one drafted token to those of the earlier drafts, and returns them all.
fn extend(overlay: &mut Overlay, layer: usize, entry: &Array) -> Result<Array, Exception> {
    let new = entry.expand_dims(2)?;
    let all = match overlay.get(&(layer, 0)) {
        Some(earlier) => concatenate(&[earlier, &new], 2)?,
        None => new,
    };
    overlay.insert((layer, 0), all.clone());
    Ok(all)
}

/// The tokens of a group in `[N, heads, width]`.
fn tokens_of(array: &Array, group: &Group) -> Result<Array, Exception> {
    let end = group.first + group.rows * group.len;
    ops::slice(array, &[group.first, 0, 0], &[end, array.dim(1), array.dim(2)])
}
