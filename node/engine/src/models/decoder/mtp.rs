//! The head for multi-token prediction (MTP) of Qwen3.5 and Qwen3-Next: one more layer, which predicts token `p + 1`
//! from token `p` and the model's hidden state after token `p - 1`.
//!
//! The head's keys and values, and the last hidden state, are layers of the model's KV cache. They depend on the prefix only,
//! so checkpoints, the disk and other nodes carry them like the rest of a row.

#[cfg(test)]
pub(crate) mod fixture;
#[cfg(test)]
mod tests;

use mlx_rs::Array;
use mlx_rs::error::Exception;
use mlx_rs::fast::rms_norm;
use mlx_rs::ops::concatenate;
use pomona_common::machine::selftest::FastPath;
use pomona_common::vision::is_image_id;
use pomona_sched::DraftVocabulary;

use super::{Decoder, Layer};
use crate::blocks::{Linear, PagedHead};
use crate::kv::KvSlabs;
use crate::kv::state_write::{Overlay, StateWrite};
use crate::layers::conv::{after_past, past_after};
use crate::layers::states::States;
use crate::pass::{Feed, Pass};
use crate::runtime::backend::Backend;
use crate::runtime::ops;

/// Part of the usable context that a head may take, as a divisor. Its KV takes up to a seventh in published models.
const MAX_CONTEXT_LOSS_DIVISOR: u32 = 5;

/// Judges a head by the usable contexts with and without it.
pub(crate) fn is_worth_its_memory(with: u32, without: u32) -> bool {
    with >= without - without / MAX_CONTEXT_LOSS_DIVISOR
}

#[derive(Debug)]
pub(crate) struct MtpHead {
    pub(crate) embedding_norm: Array,
    pub(crate) hidden_norm: Array,
    /// Projects an embedding and a hidden state, in this order, to the input of the layer.
    pub(crate) input: Linear,
    pub(crate) layer: Layer,
    pub(crate) norm: Array,
}

impl MtpHead {
    /// The input of its layer; all are `[tokens, hidden]`.
    fn combine(
        &self,
        embeddings: &Array,
        hidden: &Array,
        eps: f32,
        backend: &Backend,
    ) -> Result<Array, Exception> {
        let both = [
            rms_norm(embeddings, Some(&self.embedding_norm), eps)?,
            rms_norm(hidden, Some(&self.hidden_norm), eps)?,
        ];
        self.input.apply(&concatenate(&both, 1)?, backend)
    }
}

impl Decoder {
    pub(crate) fn has_mtp_head(&self) -> bool {
        self.mtp_head.is_some()
    }

    /// The empty KV cache of this model without its head, or with one if it has none.
    pub(crate) fn other_slabs(&self) -> Option<KvSlabs> {
        let other = || KvSlabs::of(&self.config.with_mtp_head(!self.config.has_mtp_head), &self.backend);
        self.config.supports_mtp_head.then(other)
    }

    /// Writes the head's keys and values of a pass that has been through all layers, and its last hidden states.
    pub(super) fn update_mtp_head(&self, pass: &mut Pass, kv: &mut KvSlabs) -> Result<(), Exception> {
        // A sliced pass gets here twice, but has its embeddings only once.
        let (Some(head), Some(embeddings)) = (&self.mtp_head, pass.embeddings.take()) else {
            return Ok(());
        };
        let (eps, width) = (self.config.rms_norm_eps, pass.x.dim(1));
        let hidden = rms_norm(&pass.x, Some(&self.norm), eps)?;
        let mut deferred = std::mem::take(&mut pass.deferred);
        let mut states = self.mtp_states(kv, &mut deferred, pass.has_drafts);
        let mut before = Vec::with_capacity(pass.groups.len());
        for group in &pass.groups {
            let tokens = group.rows * group.len;
            let its = ops::slice(&hidden, &[group.first, 0], &[group.first + tokens, width])?;
            let all = after_past(&its.reshape(&[group.rows, group.len, width])?, group, &mut states)?;
            before.push(past_after(&all, 0, group.len)?.reshape(&[tokens, width])?);
        }
        let x = head.combine(&embeddings, &concatenate(&before, 0)?, eps, &self.backend)?;
        // MLX is lazy: without its result, the attention only writes keys and values.
        let normed = || rms_norm(&x, Some(&head.layer.input_norm), self.config.rms_norm_eps);
        self.mix(&head.layer, normed, pass, &mut states)?;
        pass.mtp_stored = states.stored;
        pass.deferred = deferred;
        Ok(())
    }

    /// The tokens that the head drafts from after a text; `None` for all.
    pub(crate) fn draft_vocabulary(&self, prompt: &[u32], answer: &[u32]) -> Option<DraftVocabulary> {
        if !self.backend.uses(FastPath::LeanDrafts) {
            return None;
        }
        DraftVocabulary::after(prompt, answer, self.config.vocab_size)
    }

    /// Drafts `depth` tokens after the one token of `feed`, whose row has all before it and stays unchanged. `sample`
    /// picks a token `[1]` from the earlier drafts and a row of logits: those of `vocabulary`, or else of all tokens.
    /// An image id gets no drafts.
    pub(crate) fn draft(
        &self,
        feed: &Feed,
        rope_lag: u32,
        depth: u32,
        vocabulary: Option<&DraftVocabulary>,
        kv: &mut KvSlabs,
        mut sample: impl FnMut(&Array, &[Array]) -> Result<Array, Exception>,
    ) -> Result<Vec<Array>, Exception> {
        let (Some(head), [last], 1..) = (&self.mtp_head, &feed.tokens[..], feed.start) else {
            return Err(Exception::custom("a draft needs an MTP head, and one token after a prompt"));
        };
        if is_image_id(*last) {
            return Ok(Vec::new());
        }
        let (eps, last) = (self.config.rms_norm_eps, Array::from_slice(&[*last], &[1]));
        // The first token has no hidden state before it, so the head was trained without it.
        let stored = u32::from(feed.start > 1)..feed.start;
        let (mut deferred, mut overlay) = (Vec::new(), Overlay::new());
        let mut states = self.mtp_states(kv, &mut deferred, false);
        states.overlay = Some(&mut overlay);
        let paged = vocabulary.map(|kept| self.paged_head(kept)).transpose()?;
        let (mut drafts, mut predicted) = (Vec::new(), None);
        for position in feed.start..feed.start + depth {
            let token = drafts.last().unwrap_or(&last);
            let mut pass = self.begin_draft(feed.slot, stored.clone(), position, rope_lag, token)?;
            let hidden = match predicted.take() {
                Some(hidden) => hidden,
                None => states.read(&pass.groups[0], 0)?.reshape(pass.x.shape())?,
            };
            pass.x = head.combine(&pass.x, &hidden, eps, &self.backend)?;
            let x = self.apply_layer(&head.layer, &pass, &mut states)?;
            let hidden = rms_norm(x, Some(&head.norm), eps)?;
            #[cfg(test)]
            crate::runtime::timeline::simulated::note_draft();
            let logits = match &paged {
                Some(paged) => paged.logits(&hidden, &self.backend)?,
                None => self.logits_of(&hidden)?,
            };
            drafts.push(sample(&logits, &drafts)?);
            predicted = Some(hidden);
        }
        Ok(drafts)
    }

    /// No family with an MTP head caps its logits.
    fn paged_head(&self, vocabulary: &DraftVocabulary) -> Result<PagedHead, Exception> {
        let layer = self.head.clone().unwrap_or_else(|| Linear::new(self.embedding.weight.clone(), None));
        PagedHead::new(&layer, vocabulary.pages())
    }

    fn mtp_states<'a>(
        &self,
        kv: &'a mut KvSlabs,
        deferred: &'a mut Vec<StateWrite>,
        has_drafts: bool,
    ) -> States<'a> {
        States::new(kv, self.config.mtp_state_layer() as usize, deferred, has_drafts)
    }
}
