//! Selects the tier (priority level) and the model that run next.
//!
//! A *step* is one forward pass. An interruptible step runs in *time slices*, between which more urgent work may run. A
//! *turn* is a step, or one time slice of it. Normally the most urgent tier with work (`top`) runs. A less urgent tier
//! gets a turn when it is *due*: it has earned its [share](super::credit) of `top`'s time.
//!
//! A due tier that only has decodes, all on the model that is about to run, needs no step of its own: its decodes
//! *piggyback* on (join) the more urgent step, unless that is an interruptible prefill. Within a tier, time slices of
//! the vision encoder (*vision tower*) alternate with steps.
//!
//! A *burst* is several long prompts in prefill at once. Unless a latency-critical request from a code editor is
//! present or expected, a burst gets extra turns, so that its prompts start decoding close together and can be batched.

use std::time::Duration;

use pomona_common::{Class, ModelName};

use super::credit::{Charge, Credits};
use super::tier_work::{TierWork, WorkByTier};
use super::time_shares::{share, share_in_turn};
use crate::scheduler::Scheduler;
use crate::sequence::{Phase, Sequence, SequenceId};
use crate::tier::Tier;

/// Maximum number of consecutive times that an interactive prefill may run ahead of a tier or model that is due.
/// Running ahead shortens the time to first token.
const FIRST_TOKENS_IN_A_ROW: u32 = 4;
/// A share above the whole turn gives at most so many time slices, so a slow model's answers keep half of the time.
const MAX_EARNED_SLICES: u32 = 2;
/// Time slices that a tier may save up: about two decode steps of a base chip, since a GPU has the second one queued.
const MAX_SAVED_SLICES: u32 = 4;
const MAX_SAVED_SLICES_BESIDE_EDITOR: u32 = 2;
/// A burst gets extra time slices for at most this long after a decode step starts. The aim is at most one second
/// between tokens, with 250 ms left for the last slice and for other tiers.
const MAX_BURST_GAP: Duration = Duration::from_millis(750);

/// Credits and counters for sharing time among tiers and models, kept between steps.
#[derive(Debug, Clone, Default)]
pub(crate) struct Turns {
    credits: Credits,
    /// Number of consecutive times that the prefills of each tier have run ahead of a due tier.
    passes: [u32; Tier::COUNT],
    /// The same for the model that has had least time.
    model_passes: u32,
    /// The tier that has spent credit last. Due tiers take turns, so that none starves behind another.
    last_due: Option<Tier>,
    /// Whether the vision tower ran in the tier's previous turn. If so, a step runs next.
    has_encoded: bool,
    burst: BurstTurns,
}

/// The extra time slices that a burst of long prompts gets between two decode steps.
#[derive(Debug, Clone, Default)]
struct BurstTurns {
    left: u32,
    until: Duration,
    are_used: bool,
}

impl BurstTurns {
    /// Computes the extra time slices that a burst may use after the decode step that begins `now`. Together with the
    /// regular slices, which are about two, `n` prompts get `2n²` slices.
    fn earned(prompts: u32, answering_models: u32, now: Duration) -> Self {
        let left = 2 * (prompts * prompts).saturating_sub(1);
        Self { left, until: now + MAX_BURST_GAP / answering_models.max(1), are_used: false }
    }

    fn take(&mut self, now: Duration) -> bool {
        let is_due = self.left > 0 && now < self.until;
        self.left -= u32::from(is_due);
        self.are_used |= is_due;
        is_due
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Turn {
    /// The interrupted step of this tier resumes.
    Resume(Tier),
    /// A time slice of the vision tower for this sequence.
    Encode(Tier, SequenceId),
    Begin(NewStep),
}

impl Turn {
    pub(crate) fn tier(&self) -> Tier {
        match self {
            Self::Resume(tier) | Self::Encode(tier, _) => *tier,
            Self::Begin(step) => step.tier,
        }
    }
}

/// A step whose tier and model are chosen, but not yet its sequences.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct NewStep {
    pub(crate) tier: Tier,
    pub(crate) model: ModelName,
    /// For each tier, whether its decodes piggyback on this step.
    piggybacks: [bool; Tier::COUNT],
    /// Whether this step excludes prefills, because a burst of long prompts has already delayed the decodes.
    is_for_answers: bool,
}

impl NewStep {
    /// Whether a sequence of the step's model takes part in the step.
    pub(crate) fn takes(&self, scheduler: &Scheduler, id: SequenceId, sequence: &Sequence) -> bool {
        let tier = scheduler.tier(sequence);
        let is_due = match sequence.phase {
            Phase::Waiting => false,
            Phase::Decode => tier == self.tier || self.piggybacks[tier.index()],
            Phase::Prefill { .. } => tier == self.tier && !self.is_for_answers && !sequence.is_stalled(),
        };
        is_due && !scheduler.is_parked(id)
    }
}

/// Why a tier has the next turn.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Claim {
    Top,
    /// The tier is `top`, and its prefill runs ahead of a due tier.
    FirstToken,
    Credit,
    Burst,
}

/// Decides which tier and model run next, and updates the credits; `None` when nothing can run.
pub(crate) fn next(scheduler: &mut Scheduler, now: Duration) -> Option<Turn> {
    let by_tier = WorkByTier::new(scheduler, now);
    let top = by_tier.tiers().next();
    scheduler.turns.credits.end_turn(now);
    scheduler.turns.credits.keep_only(|tier| Some(tier) != top && by_tier.of(tier).exists());
    let top = top?;

    let rests = top.class() == Class::Interactive && scheduler.agent_rest(now).is_some();
    let burst_prompts = if rests { 0 } else { burst_prompts(scheduler, &by_tier, top) };
    if burst_prompts == 0 {
        scheduler.turns.burst.left = 0;
    }
    let (tier, claim) = next_tier(scheduler, &by_tier, top, rests, now)?;

    let tier_work = by_tier.of(tier);
    let mut have_answers_waited = false;
    if tier == top {
        let earned = BurstTurns::earned(burst_prompts, tier_work.models.len() as u32, now);
        have_answers_waited =
            std::mem::replace(&mut scheduler.turns.burst, earned).are_used && burst_prompts > 0;
    }

    let turn = match scheduler.turns.encoding(tier_work) {
        Some(id) => Turn::Encode(tier, id),
        None if tier_work.parked => Turn::Resume(tier),
        None => {
            let first_token = tier == top && top.class() == Class::Interactive;
            let model = scheduler.turns.model(tier, tier_work, first_token)?;
            let piggybacks = piggybacks(scheduler, &by_tier, (tier, claim), &model);
            let is_for_answers = have_answers_waited && tier_work.has_answers_on(&model);
            Turn::Begin(NewStep { tier, model, piggybacks, is_for_answers })
        }
    };

    let charge = charge(scheduler, &by_tier, &turn, claim);
    scheduler.turns.credits.begin_turn(charge, now);
    Some(turn)
}

/// Selects the tier that runs: a less urgent one that has earned a turn, or else `top`. While throttled interactive work
/// `rests`, only due tiers of other classes run.
fn next_tier(
    scheduler: &mut Scheduler,
    by_tier: &WorkByTier,
    top: Tier,
    rests: bool,
    now: Duration,
) -> Option<(Tier, Claim)> {
    let slice = scheduler.slice();
    let turns = &mut scheduler.turns;
    let needs_turn =
        |tier: Tier| if rests { tier.class() != Class::Interactive } else { !by_tier.can_join(tier, top) };
    let due = by_tier.below(top).filter(|tier| needs_turn(*tier) && turns.credits.is_due(*tier, 0, slice));
    let due = due.min_by_key(|tier| (Some(*tier) <= turns.last_due, *tier));

    let first_token = !rests && top.class() == Class::Interactive && by_tier.of(top).owes_first_token;
    if due.is_some() && first_token && turns.passes[top.index()] < FIRST_TOKENS_IN_A_ROW {
        turns.passes[top.index()] += 1;
        return Some((top, Claim::FirstToken));
    }

    turns.passes = Default::default();
    match due {
        Some(tier) => {
            turns.last_due = due;
            Some((tier, Claim::Credit))
        }
        None if rests => None,
        None if !first_token && turns.burst.take(now) => Some((Tier::LongPrompts, Claim::Burst)),
        None => Some((top, Claim::Top)),
    }
}

/// Selects the less urgent tiers whose decodes piggyback on a step. They may count what they will earn in it.
fn piggybacks(
    scheduler: &Scheduler,
    by_tier: &WorkByTier,
    (tier, claim): (Tier, Claim),
    model: &ModelName,
) -> [bool; Tier::COUNT] {
    let mut piggybacks = [false; Tier::COUNT];
    for other in by_tier.below(tier).filter(|_| by_tier.of(tier).takes_piggybacks(tier, model)) {
        let advance = if claim.is_top() { share(scheduler, other) } else { 0 };
        piggybacks[other.index()] = by_tier.of(other).only_decodes_on(model)
            && scheduler.turns.credits.is_due(other, advance, scheduler.slice());
    }
    piggybacks
}

impl Claim {
    fn is_top(self) -> bool {
        matches!(self, Self::Top | Self::FirstToken)
    }
}

/// Determines which tiers earn and pay for a turn.
fn charge(scheduler: &Scheduler, by_tier: &WorkByTier, turn: &Turn, claim: Claim) -> Charge {
    let tier = turn.tier();
    let parked = scheduler.parked.get(&tier);
    let (model, mut payers) = match (turn, parked) {
        (Turn::Begin(step), _) => (Some(&step.model), step.piggybacks),
        (Turn::Resume(_), Some(step)) => {
            let sequences = || step.rows.iter().filter_map(|row| scheduler.sequences.get(&row.id));
            let has_joined = |other| other > tier && sequences().any(|one| scheduler.tier(one) == other);
            (Some(&step.model), Tier::ALL.map(has_joined))
        }
        (Turn::Resume(_) | Turn::Encode(..), _) => (None, [false; Tier::COUNT]),
    };
    payers[tier.index()] = claim == Claim::Credit;

    let share_of = |other: Tier| {
        let has_joined = payers[other.index()];
        // A tier that is passed over would make up for that right after the first token.
        let is_passed_over =
            claim == Claim::FirstToken && scheduler.turns.credits.is_due(other, 0, scheduler.slice());
        let is_waiting = other > tier && by_tier.of(other).exists() && !is_passed_over;

        let earns = claim.is_top() && (has_joined || is_waiting);
        if earns { share_in_turn(scheduler, by_tier, (tier, model), other) } else { 0 }
    };

    let saved_slices =
        if by_tier.of(tier).has_editor { MAX_SAVED_SLICES_BESIDE_EDITOR } else { MAX_SAVED_SLICES };
    Charge {
        tier,
        model: model.cloned(),
        is_top: claim.is_top(),
        payers,
        shares: Tier::ALL.map(share_of),
        max_earned: MAX_EARNED_SLICES * scheduler.slice(),
        max_credit: saved_slices * scheduler.slice(),
    }
}

/// Number of long prompts that compete with the most urgent tier (`Tier::Interactive`); 0 if that tier has no work, or
/// if an editor request is present or expected.
fn burst_prompts(scheduler: &Scheduler, by_tier: &WorkByTier, top: Tier) -> u32 {
    if top != Tier::Interactive || !by_tier.of(Tier::LongPrompts).has_steps() || scheduler.has_editor() {
        return 0;
    }

    let ready = scheduler.running().filter(|(_, sequence)| !sequence.is_stalled());
    ready.filter(|(_, sequence)| scheduler.tier(sequence) == Tier::LongPrompts).count() as u32
}

impl Scheduler {
    /// Whether a burst of long prompts gets extra time slices before the next decode step.
    pub fn is_in_burst(&self) -> bool {
        self.turns.burst.left > 0
    }

    /// Records that the running turn has waited until `now` for work that the previous turn had queued on the device.
    pub fn note_queued_work_ended(&mut self, now: Duration) {
        self.turns.credits.restart_turn(now);
    }
}

impl Turns {
    /// The sequence whose image is encoded in this turn, if any. The vision tower alternates with the tier's steps.
    fn encoding(&mut self, tier_work: &TierWork) -> Option<SequenceId> {
        let id = tier_work.encoding?;
        self.has_encoded = !(self.has_encoded && tier_work.has_steps());
        self.has_encoded.then_some(id)
    }

    /// Selects the model that has had least time. If `first_token` is set, a model with a request in prefill goes first
    /// instead, at most `FIRST_TOKENS_IN_A_ROW` times in a row.
    fn model(&mut self, tier: Tier, tier_work: &TierWork, first_token: bool) -> Option<ModelName> {
        let models: Vec<&ModelName> = tier_work.models.iter().map(|work| &work.model).collect();
        self.credits.level(tier, &models);
        let least_served = self.credits.least_served(tier, models.into_iter())?;

        let owing = tier_work.models.iter().filter(|work| first_token && work.owes_first_token);
        let chosen = match self.credits.least_served(tier, owing.map(|work| &work.model)) {
            Some(owing) if owing != least_served && self.model_passes < FIRST_TOKENS_IN_A_ROW => {
                self.model_passes += 1;
                owing
            }
            _ => {
                self.model_passes = 0;
                least_served
            }
        };
        Some(chosen.clone())
    }

    pub(crate) fn forget(&mut self, model: &ModelName) {
        self.credits.forget(model);
    }
}
