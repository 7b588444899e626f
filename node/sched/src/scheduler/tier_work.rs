//! Summarises the runnable work of each tier, for the choice of the next turn.

use std::time::Duration;

use pomona_common::{Class, ModelName};

use crate::scheduler::Scheduler;
use crate::sequence::{Phase, SequenceId};
use crate::tier::Tier;

/// The runnable work of one tier. `models` leaves out the sequences of an interrupted step.
#[derive(Debug, Clone, Default)]
pub(super) struct TierWork {
    pub(super) models: Vec<ModelWork>,
    /// Whether the tier has nothing but decodes, so that it can piggyback on another tier's step.
    decodes_only: bool,
    pub(super) parked: bool,
    /// Whether any sequence prefills, also in the interrupted step or behind its image.
    pub(super) owes_first_token: bool,
    pub(super) has_editor: bool,
    /// The sequence whose image the vision tower is encoding.
    pub(super) encoding: Option<SequenceId>,
}

/// A model with work in a tier.
#[derive(Debug, Clone)]
pub(super) struct ModelWork {
    pub(super) model: ModelName,
    /// Whether one of the model's sequences is still prefilling.
    pub(super) owes_first_token: bool,
    has_answers: bool,
}

impl TierWork {
    fn of(scheduler: &Scheduler, tier: Tier, now: Duration) -> Self {
        let rests = tier.class() == Class::Batch && scheduler.pace.rest(now).is_some();
        if rests || scheduler.knobs.class(tier.class()).is_paused() {
            return Self::default();
        }
        let parked = scheduler.parked.contains_key(&tier);
        let encoding = scheduler.encoding.filter(|id| {
            let sequence = scheduler.sequences.get(id);
            sequence.is_some_and(|one| one.is_running() && Tier::of_tower(one.class) == tier)
        });
        let mut tier_work = Self {
            decodes_only: !parked && encoding.is_none(),
            parked,
            owes_first_token: encoding.is_some(),
            encoding,
            ..Self::default()
        };

        for (id, sequence) in scheduler.running() {
            // A sequence's tier may have changed since its step began, for example through long drafts.
            let is_in_step = scheduler.parked.get(&tier).is_some_and(|step| step.has_row_of(*id));
            if !is_in_step && (scheduler.tier(sequence) != tier || sequence.is_stalled()) {
                continue;
            }

            let prefills = matches!(sequence.phase, Phase::Prefill { .. });
            tier_work.owes_first_token |= prefills;
            tier_work.has_editor |= sequence.is_editors();
            if scheduler.is_parked(*id) {
                continue;
            }

            tier_work.decodes_only &= !prefills;
            match tier_work.models.iter_mut().find(|work| work.model == sequence.model) {
                Some(work) => {
                    work.owes_first_token |= prefills;
                    work.has_answers |= !prefills;
                }
                None => tier_work.models.push(ModelWork {
                    model: sequence.model.clone(),
                    owes_first_token: prefills,
                    has_answers: !prefills,
                }),
            }
        }
        tier_work
    }

    pub(super) fn exists(&self) -> bool {
        self.has_steps() || self.encoding.is_some()
    }

    pub(super) fn has_steps(&self) -> bool {
        self.parked || !self.models.is_empty()
    }

    pub(super) fn only_decodes_on(&self, model: &ModelName) -> bool {
        self.decodes_only && self.models.iter().all(|work| work.model == *model)
    }

    pub(super) fn has_answers_on(&self, model: &ModelName) -> bool {
        self.models.iter().any(|work| work.model == *model && work.has_answers)
    }

    /// Whether other tiers' decodes may join the tier's next step on a model. In an interruptible prefill they would
    /// wait for seconds, and a stage of a pipeline-parallel prefill runs only some of the layers.
    pub(super) fn takes_piggybacks(&self, tier: Tier, model: &ModelName) -> bool {
        let only_decodes = self.models.iter().any(|work| work.model == *model && !work.owes_first_token);
        !self.parked && (tier == Tier::Interactive || only_decodes)
    }
}

/// The work of all tiers.
pub(super) struct WorkByTier([TierWork; Tier::COUNT]);

impl WorkByTier {
    pub(super) fn new(scheduler: &Scheduler, now: Duration) -> Self {
        Self(Tier::ALL.map(|tier| TierWork::of(scheduler, tier, now)))
    }

    pub(super) fn of(&self, tier: Tier) -> &TierWork {
        &self.0[tier.index()]
    }

    /// The tiers with work, the most urgent first.
    pub(super) fn tiers(&self) -> impl Iterator<Item = Tier> {
        Tier::ALL.into_iter().filter(|tier| self.of(*tier).exists())
    }

    /// The tiers with work that are less urgent than `tier`.
    pub(super) fn below(&self, tier: Tier) -> impl Iterator<Item = Tier> {
        self.tiers().filter(move |other| *other > tier)
    }

    /// Whether the decodes of `other` can join the next step of `top`, whichever model that is for.
    pub(super) fn can_join(&self, other: Tier, top: Tier) -> bool {
        let work = self.of(top);
        let is_joinable =
            |model: &ModelName| work.takes_piggybacks(top, model) && self.of(other).only_decodes_on(model);
        work.encoding.is_none() && matches!(&work.models[..], [only] if is_joinable(&only.model))
    }
}
