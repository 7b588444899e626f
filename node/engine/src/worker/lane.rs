//! One loaded model with its memory.

use pomona_common::failure::InvalidCode;
use pomona_common::machine::speed::Staging;
use pomona_common::{Failure, Request};
use pomona_grammar::{Constraint, GrammarError, Vocabulary};
use pomona_sched::MAX_DRAFTING_SEQUENCES;
use pomona_store::EncoderConfig;

use crate::checks::canary::Canary;
use crate::checks::recovery::Recovery;
use crate::kv::KvSlabs;
use crate::models::decoder::Decoder;
use crate::models::draft_model::{self, DraftModel};
use crate::models::encoder::Encoder;
use crate::vision::TowerSource;

/// A loaded model with its KV cache.
#[derive(Debug)]
pub(crate) struct Lane {
    pub(crate) decoder: Decoder,
    pub(crate) kv: KvSlabs,
    /// With the weights and the KV cache of a draft model.
    pub(crate) weight_bytes: u64,
    pub(crate) vocab: u32,
    /// For answers that keep to a grammar.
    pub(crate) vocabulary: Result<Vocabulary, GrammarError>,
    /// Set for a decoder that makes vectors instead of text.
    pub(crate) embeds: Option<EncoderConfig>,
    /// Set for a model that sees. The worker loads its tower at the first image.
    pub(crate) vision: Option<TowerSource>,
    pub(crate) drafter: Option<Drafter>,
    pub(crate) recovery: Recovery,
    pub(crate) canary: Canary,
}

impl Lane {
    /// Leaves the lane with an empty KV cache, and returns the old one.
    pub(crate) fn take_kv(&mut self) -> KvSlabs {
        std::mem::replace(&mut self.kv, self.decoder.new_slabs())
    }

    /// How its prefill can be split into stages; `None` if it makes vectors.
    pub(crate) fn staging(&self) -> Option<Staging> {
        self.embeds.is_none().then(|| Staging {
            layers: self.decoder.prefill_layers() as u32,
            kv_bytes_per_token: self.kv.cost().token,
            activation_bytes_per_token: self.decoder.activation_bytes() as u64,
            layout: self.stage_layout(),
        })
    }

    /// Equal on engines whose stages fit together. An MTP head does not count: only the engine that decodes computes it.
    pub(crate) fn stage_layout(&self) -> u64 {
        let digest = self.kv.of_layers(0..self.decoder.layer_count()).layout();
        u64::from_str_radix(&digest[..16], 16).unwrap_or_default()
    }

    /// Grammar constraint of an answer, advanced past the tokens that it has already.
    pub(crate) fn constraint(
        &self,
        request: &Request,
        answer: &[u32],
    ) -> Result<Option<Constraint>, Failure> {
        let Some(grammar) = &request.grammar else {
            return Ok(None);
        };
        let constraint = self.vocabulary.as_ref().map_err(Clone::clone);
        let constraint = constraint.and_then(|vocabulary| {
            let mut constraint = Constraint::new(vocabulary, grammar, &request.stop_tokens)?;
            constraint.accept(answer)?;
            Ok(constraint)
        });
        constraint.map(Some).map_err(unconstrained)
    }
}

/// Failure for a grammar that this model or engine cannot follow.
pub(crate) fn unconstrained(error: GrammarError) -> Failure {
    Failure::invalid("response_format", InvalidCode::Unsupported, error.to_string())
}

/// Source of drafts for text that the n-gram lookup does not find.
#[derive(Debug)]
pub(crate) enum Drafter {
    /// The head in the lane's decoder.
    MtpHead,
    Model(Box<DraftModel>),
}

impl Drafter {
    /// Number of running sequences up to which it drafts. Every pass writes a head's KV for all its rows.
    pub(crate) fn max_sequences(&self) -> usize {
        match self {
            Self::MtpHead => MAX_DRAFTING_SEQUENCES,
            Self::Model(_) => draft_model::MAX_SEQUENCES,
        }
    }
}

/// A loaded encoder, which has no KV cache.
#[derive(Debug)]
pub(crate) struct EncoderLane {
    pub(crate) encoder: Encoder,
    pub(crate) weight_bytes: u64,
}
