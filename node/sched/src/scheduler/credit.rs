//! Accounts for the device's time, so that tiers and models share it however long their steps are.
//!
//! A *turn* is a step, or one time slice of it. It lasts from one decision of the scheduler to the next. While the most
//! urgent tier with work (`top`) runs, each waiting tier earns its share of that time as *credit*. A tier that has earned a
//! turn is *due*. It pays for the turn afterwards, so a long one leaves a debt.

use std::collections::BTreeMap;
use std::time::Duration;

use pomona_common::ModelName;

use crate::tier::Tier;

/// A longer turn has probably included a stall, for which no tier should pay.
const MAX_TURN: Duration = Duration::from_secs(1);
/// A turn that is too short for the clock still counts.
const MIN_TURN: Duration = Duration::from_micros(1);
/// Bound on the time for which a model waits after its own steps, while others catch up: a long prompt's step.
const MAX_MODEL_LEAD: Duration = Duration::from_secs(4);
/// The same among people's answers: two decode steps of a large model.
const MAX_ANSWER_LEAD: Duration = Duration::from_millis(250);

/// The tiers that earn and pay for the time of a turn.
#[derive(Debug, Clone)]
pub(super) struct Charge {
    pub(super) tier: Tier,
    /// `None` for the vision tower.
    pub(super) model: Option<ModelName>,
    pub(super) is_top: bool,
    /// The tier itself if it has spent credit on the turn, and the tiers whose decodes join it.
    pub(super) payers: [bool; Tier::COUNT],
    /// The percentage of the time that each tier earns.
    pub(super) shares: [u32; Tier::COUNT],
    /// Bound on what a tier earns in a turn, unless the turn itself is longer.
    pub(super) max_earned: Duration,
    pub(super) max_credit: Duration,
}

#[derive(Debug, Clone, Default)]
pub(super) struct Credits {
    nanos: [i64; Tier::COUNT],
    /// Length of the latest turn of `top`.
    top_turn: Option<Duration>,
    /// The time that each model has had in a tier, beyond the model that has had least.
    leads: BTreeMap<(Tier, ModelName), Duration>,
    /// The running turn, with its start.
    running: Option<(Charge, Duration)>,
    previous: Option<Charge>,
}

impl Credits {
    pub(super) fn begin_turn(&mut self, charge: Charge, now: Duration) {
        self.running = Some((charge, now));
    }

    pub(super) fn end_turn(&mut self, now: Duration) {
        self.previous = None;
        let Some((charge, began)) = self.running.take() else {
            return;
        };

        let took = now.saturating_sub(began).clamp(MIN_TURN, MAX_TURN);
        if charge.is_top {
            self.top_turn = Some(took);
        }
        self.book(&charge, took);
        self.previous = Some(charge);
    }

    /// Charges the time until `now` to the previous turn, whose queued work the running turn has waited for.
    pub(super) fn restart_turn(&mut self, now: Duration) {
        let (Some((_, began)), Some(mut charge)) = (&mut self.running, self.previous.take()) else {
            return;
        };
        let waited = now.saturating_sub(std::mem::replace(began, now)).min(MAX_TURN);

        // Decodes that had joined the queued step pay when they take its tokens.
        charge.payers = Tier::ALL.map(|tier| tier == charge.tier && charge.payers[tier.index()]);
        self.book(&charge, waited);
    }

    fn book(&mut self, charge: &Charge, time: Duration) {
        for (index, credit) in self.nanos.iter_mut().enumerate() {
            let paid = if charge.payers[index] { time } else { Duration::ZERO };
            let earned = (time * charge.shares[index] / 100).min(time.max(charge.max_earned));
            *credit += nanos(earned) - nanos(paid);
            *credit = nanos(charge.max_credit.max(MIN_TURN)).min(*credit);
        }

        if let Some(model) = &charge.model {
            let lead = self.leads.entry((charge.tier, model.clone())).or_default();
            let bound = if charge.tier <= Tier::Unmarked { MAX_ANSWER_LEAD } else { MAX_MODEL_LEAD };
            *lead = bound.min(*lead + time);
        }
    }

    /// Resets the credit of the tiers that do not wait, so that none saves up time. The decodes of a tier that have
    /// joined the previous turn are still in its step.
    pub(super) fn keep_only(&mut self, is_waiting: impl Fn(Tier) -> bool) {
        for tier in Tier::ALL {
            let has_joined = |charge: &Charge| charge.tier != tier && charge.payers[tier.index()];
            if !is_waiting(tier) && !self.previous.as_ref().is_some_and(has_joined) {
                self.nanos[tier.index()] = 0;
            }
        }
    }

    /// Whether a tier has earned a slice, or a turn of `top` if those are shorter. It is granted `advance` percent of that.
    pub(super) fn is_due(&self, tier: Tier, advance: u32, slice: Duration) -> bool {
        let turn = self.top_turn.unwrap_or(slice).min(slice).max(MIN_TURN);
        self.nanos[tier.index()] + nanos(turn * advance / 100) >= nanos(turn)
    }

    /// The first of the models that have had least time in a tier.
    pub(super) fn least_served<'a>(
        &self,
        tier: Tier,
        models: impl Iterator<Item = &'a ModelName>,
    ) -> Option<&'a ModelName> {
        models.min_by_key(|model| self.lead(tier, model))
    }

    /// Forgets the other models of a tier, so that none saves up time while it has no work.
    pub(super) fn level(&mut self, tier: Tier, models: &[&ModelName]) {
        let least = models.iter().map(|model| self.lead(tier, model)).min().unwrap_or_default();
        self.leads.retain(|(of, model), lead| {
            if *of == tier {
                *lead = lead.saturating_sub(least);
            }
            *of != tier || models.contains(&model)
        });
    }

    fn lead(&self, tier: Tier, model: &ModelName) -> Duration {
        self.leads.get(&(tier, model.clone())).copied().unwrap_or_default()
    }

    pub(super) fn forget(&mut self, model: &ModelName) {
        self.leads.retain(|(_, known), _| known != model);
    }
}

fn nanos(time: Duration) -> i64 {
    i64::try_from(time.as_nanos()).unwrap_or(i64::MAX)
}
