//! One pass of some tokens through a model's layers: what is fed, and how far it is.

mod group;
pub mod layout;
pub mod pace;
mod pieces;

use std::collections::BTreeSet;
use std::ops::Range;

use mlx_rs::Array;
use mlx_rs::error::Exception;
use pomona_sched::{KvSlot, SlabId};
use pomona_store::config::BidirectionalLayers;

use crate::blocks::rope::{Rope, Rotation};
use crate::kv::KvSlabs;
use crate::kv::state_write::{Overlay, StateWrite};
use crate::runtime::backend::Backend;
use group::groups;
pub(crate) use group::{Group, by_group, columns_of};
pub(crate) use pieces::Pieces;

/// A pass, which may rest between two layers, or two pieces of one, while others run.
#[derive(Debug)]
pub struct Pass {
    pub(crate) spans: Vec<Span>,
    /// Activations `[tokens, hidden]` before `layer`.
    pub(crate) x: Array,
    /// Rotation of queries and keys by the tokens' positions, for each rope of the model.
    pub(crate) rotations: Vec<Rotation>,
    /// Factors of queries, `[tokens, 1, 1]`, where scores grow with the position.
    pub(crate) query_scales: Option<Array>,
    /// Per-layer embeddings, `[tokens, layers, width]`.
    pub(crate) per_layer_embeddings: Option<Array>,
    /// The tokens' embeddings, `[tokens, hidden]`, for an MTP head.
    pub(crate) embeddings: Option<Array>,
    /// The tokens themselves, `[tokens]`, for an n-gram table.
    pub(crate) token_ids: Option<Array>,
    /// Features of images that are added after the first layers, each `[tokens, hidden]` with zeros for text.
    pub(crate) deepstack: Vec<Array>,
    /// For each feed, the tokens of images that see each other in `bidirectional_layers`. Empty in a pass of text.
    pub(crate) blocks: Vec<Vec<Range<u32>>>,
    pub(crate) bidirectional_layers: BidirectionalLayers,
    pub(crate) groups: Vec<Group>,
    /// New states of chunks, until [`Pass::commit`].
    pub(crate) deferred: Vec<StateWrite>,
    /// Whether the tokens of each feed after its first are drafts, whose logits are wanted too.
    pub(crate) has_drafts: bool,
    /// Set for a drafter's token, which changes no row.
    pub(crate) overlay: Option<Overlay>,
    /// The last array that went into the cache, `[tokens, …]`. A NaN in any layer so far has reached it.
    pub(crate) last_stored: Option<Array>,
    /// The same for the MTP head.
    pub(crate) mtp_stored: Option<Array>,
    /// Window of sliding-window layers.
    pub(crate) window: Option<Window>,
    /// Index of the next layer to run.
    pub(crate) layer: usize,
    /// Most queries of a chunk that attend at once; `None` for all.
    pub(crate) attention_part: Option<u32>,
    /// Whether such parts all get the keys of their whole chunk, and hide the later ones. Their matrices of scores then have
    /// one size, without which MLX reuses no buffer (mlx#3886).
    pub(crate) parts_share_keys: bool,
    /// What is not computed yet of the layer before `layer`.
    pub(crate) pieces: Pieces,
}

/// Numbers of tokens that a sliding-window layer sees and stores.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Window {
    pub(crate) tokens: i32,
    pub(crate) room: i32,
}

/// Position of one sequence's tokens in the KV cache.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Span {
    pub(crate) slot: KvSlot,
    /// Position of the first token.
    pub(crate) start: u32,
    /// Position at which its text begins. Not 0 only where a row holds several inputs of an encoding, or for an MTP head.
    pub(crate) origin: u32,
    /// Positions by which its rope is behind the KV cache, after images with M-RoPE.
    pub(crate) rope_lag: u32,
    /// Tokens of the sequence.
    pub(crate) len: u32,
    /// Tokens that are fed, with padding.
    pub(crate) padded_len: u32,
    /// Whether the logits after the last token are wanted.
    pub(crate) wants_logits: bool,
}

/// Tokens of one sequence that are fed in a step, with their position in the KV cache.
#[derive(Debug, Clone)]
pub struct Feed {
    pub slot: KvSlot,
    /// Position of the first token.
    pub start: u32,
    pub tokens: Vec<u32>,
    /// Whether the logits after the last token are wanted.
    pub wants_logits: bool,
}

impl Pass {
    /// A pass over tokens with the embeddings `x`.
    pub(crate) fn new(
        spans: Vec<Span>,
        x: Array,
        ropes: &[Rope],
        window: Option<Window>,
        backend: &Backend,
    ) -> Result<Self, Exception> {
        let positions: Vec<u32> = spans.iter().flat_map(Span::positions).collect();
        Ok(Self {
            x,
            rotations: ropes
                .iter()
                .map(|rope| rope.rotation(&positions, backend))
                .collect::<Result<_, _>>()?,
            query_scales: None,
            per_layer_embeddings: None,
            embeddings: None,
            token_ids: None,
            deepstack: Vec::new(),
            blocks: Vec::new(),
            bidirectional_layers: BidirectionalLayers::None,
            groups: groups(&spans, window, backend)?,
            deferred: Vec::new(),
            has_drafts: false,
            overlay: None,
            last_stored: None,
            mtp_stored: None,
            window,
            layer: 0,
            attention_part: None,
            parts_share_keys: false,
            pieces: Pieces::default(),
            spans,
        })
    }

    /// Scores grow by a factor from a position on, and again from each multiple of it (Llama 4).
    pub(crate) fn scale_queries(
        &mut self,
        growth: Option<(f32, u32)>,
        backend: &Backend,
    ) -> Result<(), Exception> {
        let Some((factor, from)) = growth else {
            return Ok(());
        };
        let positions = self.spans.iter().flat_map(Span::positions);
        let scale = |position: u32| 1.0 + factor * ((1 + position / from) as f32).ln();
        let scales: Vec<f32> = positions.map(scale).collect();
        if scales.iter().any(|scale| *scale > 1.0) {
            let scales = Array::from_slice(&scales, &[scales.len() as i32, 1, 1]);
            self.query_scales = Some(scales.as_dtype(backend.dtype)?);
        }
        Ok(())
    }

    /// Shortens sliding windows by `drafts` tokens that are outside the row.
    pub(crate) fn narrow_windows(&mut self, drafts: u32, backend: &Backend) -> Result<(), Exception> {
        if let Some(window) = &mut self.window {
            window.tokens = (window.tokens - drafts as i32).max(1);
            self.groups = groups(&self.spans, self.window, backend)?;
        }
        Ok(())
    }

    /// The tokens of a group that see each other. Only a chunk has any.
    pub(crate) fn blocks_of(&self, group: &Group) -> &[Range<u32>] {
        self.blocks.get(group.feed).map_or_default(Vec::as_slice)
    }

    /// The position of each row's first token in a group, or in a part of one.
    pub(crate) fn starts_of(&self, group: &Group) -> Vec<u32> {
        let further = &self.spans[group.feed + 1..group.feed + group.rows as usize];
        [group.start as u32].into_iter().chain(further.iter().map(|span| span.start)).collect()
    }

    /// Returns the position of each fed token in its text.
    pub(crate) fn positions(&self) -> Vec<u32> {
        self.spans.iter().flat_map(Span::positions).collect()
    }

    /// Tokens that are fed, with padding.
    pub fn tokens(&self) -> usize {
        self.spans.iter().map(|span| span.padded_len as usize).sum()
    }

    /// Activations `[tokens, hidden]` after the layers so far.
    pub fn x(&self) -> &Array {
        &self.x
    }

    /// Whether it has not been through any layer yet.
    pub fn is_fresh(&self) -> bool {
        self.layer == 0
    }

    /// The KV and states that it has written, to evaluate them.
    pub fn written<'a>(&'a self, kv: &'a KvSlabs) -> impl Iterator<Item = &'a Array> {
        self.written_in(kv, 0..usize::MAX)
    }

    /// The same in some layers, for work that is only queued. MLX holds every array of a submission until its end, also
    /// the computed ones, and a write to a slab that is held copies all of it.
    pub(crate) fn written_in<'a>(
        &'a self,
        kv: &'a KvSlabs,
        layers: Range<usize>,
    ) -> impl Iterator<Item = &'a Array> {
        let slabs: BTreeSet<SlabId> = self.spans.iter().map(|span| span.slot.slab).collect();
        let deferred = self.deferred.iter().map(|write| &write.state);
        slabs.into_iter().flat_map(move |slab| kv.arrays_in(slab, layers.clone())).chain(deferred)
    }

    /// Writes the new states of chunks into their rows, after the last layer. A pass that is dropped before that leaves
    /// them valid for the tokens before it.
    ///
    /// # Errors
    /// MLX fails.
    pub fn commit(&mut self, kv: &mut KvSlabs) -> Result<(), Exception> {
        let mut deferred = self.deferred.drain(..);
        deferred.try_for_each(|write| write.apply(kv, self.spans[write.feed].slot))
    }

    /// Moves an interrupted pass to `places`, the row of each feed. Feeds without a place have ended: their
    /// activations are dropped.
    ///
    /// # Errors
    /// MLX fails.
    pub fn relocate(&mut self, places: &[Option<KvSlot>], backend: &Backend) -> Result<(), Exception> {
        assert_eq!(places.len(), self.spans.len(), "one place a feed");
        let unmoved = |(span, slot): (&Span, &Option<KvSlot>)| *slot == Some(span.slot);
        if self.spans.iter().zip(places).all(unmoved) {
            return Ok(());
        }
        let mut kept = Vec::new();
        let mut spans = Vec::new();
        let mut first = 0;
        for (mut span, kv_slot) in std::mem::take(&mut self.spans).into_iter().zip(places) {
            if let Some(slot) = *kv_slot {
                span.slot = slot;
                kept.extend(first..first + span.padded_len);
                spans.push(span);
            }
            first += span.padded_len;
        }
        if kept.len() < first as usize {
            let kept = Array::from_slice(&kept, &[kept.len() as i32]);
            self.x = self.x.take_axis(&kept, 0)?;
            for by_token in [
                &mut self.per_layer_embeddings,
                &mut self.embeddings,
                &mut self.token_ids,
                &mut self.query_scales,
                &mut self.last_stored,
                &mut self.mtp_stored,
            ]
            .into_iter()
            .flatten()
            .chain(&mut self.deepstack)
            {
                *by_token = by_token.take_axis(&kept, 0)?;
            }
            for rotation in &mut self.rotations {
                *rotation = rotation.take(&kept, first as i32)?;
            }
        }
        let blocks = std::mem::take(&mut self.blocks).into_iter().zip(places);
        self.blocks = blocks.filter_map(|(blocks, place)| place.map(|_| blocks)).collect();
        self.deferred.retain(|write| places[write.feed].is_some());
        for write in &mut self.deferred {
            write.feed = places[..write.feed].iter().flatten().count();
        }
        self.groups = groups(&spans, self.window, backend)?;
        self.spans = spans;
        Ok(())
    }

    /// Whether any feed wants the logits after its last token.
    pub fn wants_logits(&self) -> bool {
        self.spans.iter().any(|span| span.wants_logits)
    }

    /// Where the tokens of each feed are, in the flat order of the pass, without padding.
    pub(crate) fn places(&self) -> Vec<Range<i32>> {
        let mut first = 0;
        let kv_slot = |span: &Span| {
            let kv_slot = first..first + span.len as i32;
            first += span.padded_len as i32;
            kv_slot
        };
        self.spans.iter().map(kv_slot).collect()
    }

    /// Where the tokens are whose logits are wanted, in the flat order of the pass.
    pub(crate) fn wanted_tokens(&self) -> Vec<i32> {
        if self.has_drafts {
            return self.places().into_iter().flatten().collect();
        }
        let spans = self.spans.iter().zip(self.places());
        spans.filter(|(span, _)| span.wants_logits).map(|(_, kv_slot)| kv_slot.end - 1).collect()
    }
}

impl Span {
    /// Positions of its tokens in their text.
    fn positions(&self) -> Range<u32> {
        let first = self.start - self.origin - self.rope_lag;
        first..first + self.padded_len
    }
}

impl Feed {
    /// The span of these tokens. Prompts are padded to a multiple of `padding` where the KV row has room; the padding's
    /// entries are overwritten before a query can see them.
    pub(crate) fn span(&self, padding: u32) -> Span {
        let len = self.tokens.len() as u32;
        let padded = len.next_multiple_of(padding);
        let fits = len > 1 && self.start + padded <= self.slot.capacity;
        Span {
            slot: self.slot,
            start: self.start,
            origin: 0,
            rope_lag: 0,
            len,
            padded_len: if fits { padded } else { len },
            wants_logits: self.wants_logits,
        }
    }
}
