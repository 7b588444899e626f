//! Measurements of a run, and their medians and ratios.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use pomona_common::quantile::quantile;
use serde::Serialize;

use crate::terminal::format;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Side {
    NoDrafts,
    Drafts,
    /// The server of `--against`.
    Other,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Phase {
    Prefill,
    Decode,
    /// Decoding an answer that copies a file of its prompt.
    Rewrite,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub(super) struct Workload {
    pub(super) context: u32,
    pub(super) phase: Phase,
    pub(super) streams: u32,
}

/// One workload on one side in one round.
#[derive(Debug, Clone, Serialize)]
pub(super) struct Row {
    pub(super) round: u32,
    pub(super) side: Side,
    #[serde(flatten)]
    pub(super) workload: Workload,
    #[serde(flatten)]
    pub(super) outcome: Outcome,
}

#[derive(Debug, Clone, Serialize)]
#[serde(tag = "result", rename_all = "snake_case")]
pub(super) enum Outcome {
    Measured(Figures),
    /// Nothing went wrong, but there is no true figure.
    Unavailable {
        reason: String,
    },
    Failed {
        reason: String,
    },
}

/// Counts are sums over the streams.
#[derive(Debug, Clone, Default, Serialize)]
pub(super) struct Figures {
    pub(super) tok_s: f64,
    pub(super) seconds: f64,
    pub(super) joules_per_token: Option<f64>,
    pub(super) bandwidth_share: Option<f64>,
    pub(super) prompt_tokens: u64,
    pub(super) answer_tokens: u64,
    pub(super) cached_tokens: Option<u64>,
    pub(super) drafted_tokens: Option<u64>,
    pub(super) accepted_tokens: Option<u64>,
}

/// Medians of one workload on one side, over the rounds that gave figures.
#[derive(Debug, Serialize)]
pub(super) struct Summary {
    pub(super) side: Side,
    #[serde(flatten)]
    pub(super) workload: Workload,
    pub(super) rounds: usize,
    pub(super) tok_s: Option<f64>,
    pub(super) joules_per_token: Option<f64>,
    pub(super) bandwidth_share: Option<f64>,
    /// Share of the answers' tokens that came from drafts.
    pub(super) draft_share: Option<f64>,
    /// Tokens that a stream gets from one step of the model.
    pub(super) tokens_per_step: Option<f64>,
    /// Speed over the other server's in the same round.
    pub(super) ratio: Option<f64>,
}

impl Figures {
    /// Each step gives one token beyond its accepted drafts.
    fn tokens_per_step(&self) -> Option<f64> {
        let steps = self.answer_tokens.checked_sub(self.accepted_tokens?)?;
        (steps > 0).then(|| self.answer_tokens as f64 / steps as f64)
    }
}

impl Row {
    pub(super) fn figures(&self) -> Option<&Figures> {
        match &self.outcome {
            Outcome::Measured(figures) => Some(figures),
            Outcome::Unavailable { .. } | Outcome::Failed { .. } => None,
        }
    }
}

pub(super) fn summarize(rows: &[Row]) -> Vec<Summary> {
    let by_round = |workload: Workload, side: Side| {
        let own = rows.iter().filter(|row| row.workload == workload && row.side == side);
        own.filter_map(|row| Some((row.round, row.figures()?))).collect::<BTreeMap<_, _>>()
    };
    let summary = |(workload, side): (Workload, Side)| {
        let (own, other) = (by_round(workload, side), by_round(workload, Side::Other));
        let of = |figure: fn(&Figures) -> Option<f64>| median(own.values().copied().filter_map(figure));
        let ratios = own.iter().filter_map(|(round, own)| Some(own.tok_s / other.get(round)?.tok_s));
        let writes = workload.phase != Phase::Prefill;
        Summary {
            side,
            workload,
            rounds: own.len(),
            tok_s: of(|one| Some(one.tok_s)),
            joules_per_token: of(|one| one.joules_per_token),
            bandwidth_share: of(|one| one.bandwidth_share),
            draft_share: of(|one| Some(one.accepted_tokens? as f64 / one.answer_tokens as f64))
                .filter(|_| writes && side == Side::Drafts),
            tokens_per_step: of(Figures::tokens_per_step).filter(|_| writes),
            ratio: median(ratios).filter(|_| side != Side::Other),
        }
    };
    let pairs: BTreeSet<_> = rows.iter().map(|row| (row.workload, row.side)).collect();
    pairs.into_iter().map(summary).collect()
}

fn median(samples: impl Iterator<Item = f64>) -> Option<f64> {
    let samples: Vec<_> = samples.collect();
    (!samples.is_empty()).then(|| quantile(&samples, 0.5))
}

impl fmt::Display for Side {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::NoDrafts => "no drafts",
            Self::Drafts => "drafts",
            Self::Other => "other server",
        })
    }
}

impl fmt::Display for Workload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.phase {
            Phase::Prefill => write!(f, "prefill of {}", self.context),
            Phase::Rewrite => write!(f, "rewrite at {}", self.context),
            Phase::Decode => {
                write!(f, "decode at {}, {}", self.context, format::counted(self.streams, "stream"))
            }
        }
    }
}

impl fmt::Display for Row {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "round {}, {}, {}: ", self.round, self.side, self.workload)?;
        match &self.outcome {
            Outcome::Measured(figures) => write!(f, "{:.1} tok/s", figures.tok_s),
            Outcome::Unavailable { reason } => write!(f, "unavailable: {reason}"),
            Outcome::Failed { reason } => write!(f, "failed: {reason}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tokens_a_step_need_a_count_of_accepted_drafts() {
        let per_step = |phase, accepted_tokens| {
            let row = Row {
                round: 1,
                side: Side::Drafts,
                workload: Workload { context: 1000, phase, streams: 1 },
                outcome: Outcome::Measured(Figures {
                    answer_tokens: 256,
                    accepted_tokens,
                    ..Figures::default()
                }),
            };
            summarize(&[row])[0].tokens_per_step
        };
        assert_eq!(per_step(Phase::Rewrite, Some(240)), Some(16.0));
        assert_eq!(per_step(Phase::Decode, Some(0)), Some(1.0));
        assert_eq!(per_step(Phase::Prefill, Some(240)), None);
        for accepted in [None, Some(256), Some(300)] {
            assert_eq!(per_step(Phase::Rewrite, accepted), None);
        }
    }

    #[test]
    fn ratios_pair_rounds_and_failed_rounds_count_nowhere() {
        let row = |round, side, tok_s: Option<f64>| Row {
            round,
            side,
            workload: Workload { context: 1000, phase: Phase::Decode, streams: 1 },
            outcome: match tok_s {
                Some(tok_s) => Outcome::Measured(Figures { tok_s, ..Figures::default() }),
                None => Outcome::Failed { reason: "down".into() },
            },
        };
        let summaries = summarize(&[
            row(1, Side::NoDrafts, None),
            row(1, Side::Drafts, Some(30.0)),
            row(1, Side::Other, Some(20.0)),
            row(2, Side::Other, None),
            row(2, Side::Drafts, Some(10.0)),
        ]);
        let found: Vec<_> = summaries.iter().map(|one| (one.rounds, one.tok_s, one.ratio)).collect();
        assert_eq!(found, [(0, None, None), (2, Some(20.0), Some(1.5)), (1, Some(20.0), None)]);
        assert!(summaries.iter().all(|one| one.joules_per_token.is_none()));
    }
}
