//! The attention of one layer.

mod images;

use mlx_rs::Array;
use mlx_rs::error::Exception;
use mlx_rs::fast::rms_norm;
use mlx_rs::ops::{concatenate, sigmoid};
use pomona_common::machine::selftest::FastPath;
use pomona_store::config::{KeysAndValues, OutputGate};

use crate::blocks::activation::softplus;
use crate::blocks::attention::folded::InSpans;
use crate::blocks::attention::{attend, attend_step};
use crate::blocks::draft_attention::attend_draft;
use crate::blocks::linear::Joined;
use crate::blocks::quantized::Quantized;
use crate::blocks::quantized_attention::{attend_quantized, pack, packed};
use crate::blocks::{Attend, Linear, Rope};
use crate::kv::KvSlabs;
use crate::kv::state_write::Overlay;
use crate::layers::indexer::Indexer;
use crate::layers::states::States;
use crate::pass::{Group, Pass};
use crate::runtime::backend::Backend;
use crate::runtime::ops;
use images::WindowCopies;

#[derive(Debug)]
pub(crate) struct SelfAttention {
    /// Number of query heads.
    pub(crate) heads: i32,
    /// Heads and width of keys and values, and the layer that has them.
    pub(crate) kept: KeysAndValues,
    pub(crate) scale: f32,
    pub(crate) norm_eps: f32,
    /// Queries, keys and values; queries alone where another layer has the rest.
    pub(crate) qkv: Joined,
    /// Weights that queries and keys are normalised with, of one head or of all.
    pub(crate) qk_norm: Option<[Array; 2]>,
    /// Index into the model's ropes; `None` in a layer without position embeddings.
    pub(crate) rope: Option<usize>,
    pub(crate) values: Values,
    /// Attention sinks: scores that belong to no token.
    pub(crate) sinks: Option<Array>,
    pub(crate) gate: Option<Gate>,
    pub(crate) out: Linear,
    pub(crate) has_window: bool,
    /// Limits the keys that a query sees.
    pub(crate) indexer: Option<Indexer>,
}

/// Where values come from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Values {
    /// A product of their own.
    Own,
    /// The same, normalised without weights.
    Normalised,
    /// The keys as they were, normalised without weights.
    Keys,
    /// Another layer, as the keys do.
    Shared,
}

/// The gate on the output of attention.
#[derive(Debug)]
pub(crate) struct Gate {
    pub(crate) projection: Linear,
    pub(crate) kind: OutputGate,
}

impl Gate {
    /// Gates `attended`, `[N, heads × dim]`, by the layer's input `x`.
    fn apply(&self, attended: &Array, x: &Array, backend: &Backend) -> Result<Array, Exception> {
        let gate = self.projection.apply(x, backend)?;
        match self.kind {
            OutputGate::Sigmoid => attended.multiply(sigmoid(gate)?),
            OutputGate::Softplus => attended.multiply(softplus(&gate, backend)?),
            OutputGate::SoftplusByHead => {
                let by_head = attended.reshape(&[gate.dim(0), gate.dim(1), -1])?;
                let gated = by_head.multiply(softplus(&gate, backend)?.expand_dims(-1)?)?;
                gated.reshape(attended.shape())
            }
        }
    }
}

/// Keys and values as a slab has them.
enum Stored {
    Dense([Array; 2]),
    Packed([Quantized; 2]),
}

impl SelfAttention {
    /// Applies to `[N, hidden]`; updates the KV slabs.
    pub(crate) fn apply(
        &self,
        x: &Array,
        pass: &Pass,
        states: &mut States<'_>,
        ropes: &[Rope],
        backend: &Backend,
    ) -> Result<Array, Exception> {
        let (heads, dim) = (self.heads, self.kept.dim as i32);
        let count = x.dim(0);
        let qkv = self.qkv.apply(x, backend)?.reshape(&[count, -1, dim])?;
        let mut qkv = self.normalised(qkv)?;
        if let Some(rope) = self.rope {
            qkv = ropes[rope].rotate(&qkv, &pass.rotations[rope])?;
        }
        let mut queries = ops::slice(&qkv, &[0, 0, 0], &[count, heads, dim])?;
        if let Some(scales) = &pass.query_scales {
            queries = queries.multiply(scales)?;
        }
        let mut attended = match &mut states.overlay {
            Some(overlay) => {
                let drafted = self.extend(&qkv, overlay)?;
                self.attend_draft(&queries, &drafted, &pass.groups[0], states.kv, backend)?
            }
            None => {
                let copies = self.copy_windows(&qkv, pass, states.kv)?;
                // All writes come first: a write after a read of the same slab would copy it.
                if self.values != Values::Shared {
                    self.store(&qkv, pass, states.kv)?;
                    states.stored = Some(qkv);
                }
                let index_queries =
                    self.indexer.as_ref().map(|indexer| indexer.store(x, pass, states, backend));
                self.attend(&queries, index_queries.transpose()?.as_ref(), pass, copies, states, backend)?
            }
        };
        if let Some(gate) = &self.gate {
            attended = gate.apply(&attended, x, backend)?;
        }
        self.out.apply(&attended, backend)
    }

    fn attend(
        &self,
        queries: &Array,
        index_queries: Option<&Array>,
        pass: &Pass,
        mut copies: WindowCopies,
        states: &mut States<'_>,
        backend: &Backend,
    ) -> Result<Array, Exception> {
        let (kv, pieces) = (&mut *states.kv, states.pieces.as_deref_mut());
        pass.attend_by_group(self.has_window, pieces, backend, |group, previous| {
            let queries = ops::after_any(heads_of(queries, group, 0, self.heads)?, previous)?;
            if !pass.blocks_of(group).is_empty() {
                let copy = copies.remove(&group.feed);
                return self.attend_with_blocks(&queries, (pass, group), copy, kv, backend);
            }
            if let Some((indexer, all)) = self.indexer.as_ref().zip(index_queries) {
                let own = ops::after_any(heads_of(all, group, 0, all.dim(1))?, previous)?;
                if let Some(selection) = indexer.select(&own, pass, group, kv)?
                    && let [keys, values, ..] = &*kv.layer(group.slab, pass.layer)
                {
                    return selection.attend(&queries, [keys, values], self.scale, backend);
                }
            }

            // The variants for drafts are watched by the tokens of whole rows, so a part takes none.
            let is_part = (group.len as u32) < pass.spans[group.feed].padded_len;
            let attend_dense = if is_part { attend } else { attend_step };
            match self.read(group, kv)? {
                Stored::Dense(stored) => {
                    attend_dense(&self.input(group, &queries, &stored), self.scale, backend)
                }
                Stored::Packed(stored) => {
                    attend_quantized(&self.input(group, &queries, &stored), self.scale, backend)
                }
            }
        })
    }

    fn attend_draft(
        &self,
        queries: &Array,
        drafted: &[Array; 2],
        group: &Group,
        kv: &mut KvSlabs,
        backend: &Backend,
    ) -> Result<Array, Exception> {
        match self.read(group, kv)? {
            Stored::Dense(stored) => {
                let stored = stored.map(InSpans);
                attend_draft(&self.input(group, queries, &stored), drafted, self.scale, backend)
            }
            Stored::Packed(mut stored) => {
                // Only Metal's quantised products take views.
                for packed in stored.iter_mut().filter(|_| !backend.offers(FastPath::QuantizedAttention)) {
                    *packed = packed.map(|array| array.contiguous())?;
                }
                attend_draft(&self.input(group, queries, &stored), drafted, self.scale, backend)
            }
        }
    }

    /// Views of the keys and values that a group attends to.
    fn read(&self, group: &Group, kv: &mut KvSlabs) -> Result<Stored, Exception> {
        let read = |slab: &Array| group.read(slab, self.has_window);
        match &*kv.layer(group.slab, self.kept.layer as usize) {
            // An indexer's two arrays follow.
            [keys, values] | [keys, values, _, _] => Ok(Stored::Dense([read(keys)?, read(values)?])),
            [keys, key_scales, key_biases, values, value_scales, value_biases] => Ok(Stored::Packed([
                packed([keys, key_scales, key_biases], read)?,
                packed([values, value_scales, value_biases], read)?,
            ])),
            _ => Err(Exception::custom("a layer without its KV cache")),
        }
    }

    /// Adds the key and value of one drafted token to those of the earlier drafts, and returns them all.
    fn extend(&self, qkv: &Array, overlay: &mut Overlay) -> Result<[Array; 2], Exception> {
        let (layer, kv_heads, dim) = (self.kept.layer as usize, self.kept.heads as i32, qkv.dim(2));
        let mut extend = |part: usize| {
            let earlier = overlay.get(&(layer, part));
            if self.values == Values::Shared {
                return earlier.cloned().ok_or_else(|| Exception::custom("shared keys are missing"));
            }
            let first = self.heads + part as i32 * kv_heads;
            let new = ops::slice(qkv, &[0, first, 0], &[1, first + kv_heads, dim])?.expand_dims(2)?;
            let all = match earlier {
                Some(earlier) => concatenate(&[earlier, &new], 2)?,
                None => new,
            };
            overlay.insert((layer, part), all.clone());
            Ok(all)
        };
        Ok([extend(0)?, extend(1)?])
    }

    /// Writes the keys and values of `qkv` into the rows of a pass.
    fn store(&self, qkv: &Array, pass: &Pass, kv: &mut KvSlabs) -> Result<(), Exception> {
        let (layer, kv_heads) = (self.kept.layer as usize, self.kept.heads as i32);
        let quantized;
        // The arrays that hold keys and then values, and the first head of the keys.
        let (sources, first_key) = if kv.is_quantized(layer) {
            quantized = pack(&ops::slice(qkv, &[0, self.heads, 0], qkv.shape())?)?;
            (&quantized[..], 0)
        } else {
            (std::slice::from_ref(qkv), self.heads)
        };
        for group in &pass.groups {
            let halves = kv.layer(group.slab, layer).chunks_mut(sources.len());
            for (slabs, first) in halves.zip([first_key, first_key + kv_heads]) {
                for (slab, source) in slabs.iter_mut().zip(sources) {
                    group.write(slab, &heads_of(source, group, first, kv_heads)?, self.has_window)?;
                }
            }
        }
        Ok(())
    }

    fn input<'a, T>(
        &'a self,
        group: &'a Group,
        queries: &'a Array,
        [keys, values]: &'a [T; 2],
    ) -> Attend<'a, T> {
        Attend {
            queries,
            keys,
            values,
            mask: &group.view(self.has_window).mask,
            sinks: self.sinks.as_ref(),
            len: group.len,
        }
    }

    /// Queries, keys and values as they are rotated and kept, `[N, heads, dim]`.
    fn normalised(&self, qkv: Array) -> Result<Array, Exception> {
        let Some([of_queries, of_keys]) = &self.qk_norm else {
            return Ok(qkv);
        };
        let (heads, kv_heads) = (self.heads, self.kept.heads as i32);
        let part = |from: i32, to: i32| ops::slice(&qkv, &[0, from, 0], &[qkv.dim(0), to, qkv.dim(2)]);
        let norm = |x: Array, weight: &Array| {
            if weight.dim(0) == x.dim(2) {
                return rms_norm(x, Some(weight), self.norm_eps);
            }
            let by_token = x.reshape(&[x.dim(0), weight.dim(0)])?;
            rms_norm(by_token, Some(weight), self.norm_eps)?.reshape(x.shape())
        };
        let queries = norm(part(0, heads)?, of_queries)?;
        if self.values == Values::Shared {
            return Ok(queries);
        }
        let keys = part(heads, heads + kv_heads)?;
        let values = match self.values {
            Values::Keys => keys.clone(),
            Values::Own | Values::Normalised | Values::Shared => {
                part(heads + kv_heads, heads + 2 * kv_heads)?
            }
        };
        let values = match self.values {
            Values::Own | Values::Shared => values,
            Values::Normalised | Values::Keys => rms_norm(values, None, self.norm_eps)?,
        };
        concatenate(&[queries, norm(keys, of_keys)?, values], 1)
    }

    /// All arrays that products read, to evaluate them.
    pub(crate) fn arrays(&self) -> Vec<&Array> {
        let gate = self.gate.iter().flat_map(|gate| gate.projection.arrays());
        let qkv = self.qkv.arrays().into_iter();
        let indexer = self.indexer.iter().flat_map(Indexer::arrays);
        qkv.chain(self.out.arrays()).chain(gate).chain(indexer).collect()
    }
}

/// The tokens of a group in `[N, heads, width]`, and `count` of their heads.
fn heads_of(array: &Array, group: &Group, first: i32, count: i32) -> Result<Array, Exception> {
    let end = group.first + group.rows * group.len;
    ops::slice(array, &[group.first, first, 0], &[end, first + count, array.dim(2)])
}
