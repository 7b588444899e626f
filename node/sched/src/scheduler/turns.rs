//! Selects the tier (priority level) and the model that run next.
//!
//! A *step* is one forward pass. An interruptible step runs in *time slices*, between which more urgent work may run. A
//! *turn* is a step, or one time slice of it. Normally the most urgent tier with work (`top`) runs. With each step of
//! `top`, every less urgent tier earns *credit*. A tier with `TURN_COST` credit is *due*, and spends it on a turn.
//!
//! A due tier that only has decodes, all on the model that is about to run, needs no step of its own: its decodes
//! *piggyback* on (join) the more urgent step, unless that step is a stage of a pipeline-parallel prefill. Within a
//! tier, time slices of the vision encoder (*vision tower*) alternate with steps.
//!
//! A *burst* is several long prompts in prefill at once. Unless a latency-critical request from a code editor is
//! present or expected, a burst gets extra turns, so that its prompts start decoding close together and can be batched.

use std::collections::BTreeMap;
use std::time::Duration;

use pomona_common::{Class, EngineKnobs, ModelName};

use crate::scheduler::Scheduler;
use crate::sequence::{Phase, Sequence, SequenceId};
use crate::tier::Tier;

/// Maximum number of consecutive times that an interactive prefill may run ahead of a tier or model that is due.
/// Running ahead shortens the time to first token.
const FIRST_TOKENS_IN_A_ROW: u32 = 4;
/// Credit that a tier spends on one turn (a step or time slice). Credit is counted in percent of a turn.
const TURN_COST: u32 = 100;
/// Credit that the long-prompt tier earns with each step of a more urgent tier: enough for two time slices. On a CPU
/// with one decoding sequence, prefill and decode then each get about half of the time.
const LONG_PROMPTS_SHARE: u32 = 2 * TURN_COST;
/// A burst gets extra time slices for at most this long after a decode step starts. The aim is at most one second
/// between tokens, with 250 ms left for the last slice and for other tiers.
const MAX_BURST_GAP: Duration = Duration::from_millis(750);
/// Other tiers earn one step's credit for every this many time slices of the vision tower. For comparison, a step of a
/// long prompt takes half a slice to one slice per layer, and models have 32 layers or more.
const TOWER_SLICES_PER_STEP: u32 = 16;

/// Credits and counters for sharing time among tiers and models, kept between steps.
#[derive(Debug, Clone, Default)]
pub(crate) struct Turns {
    /// The run time that each tier has earned, in percent of a turn.
    credit: [u32; Tier::COUNT],
    /// Number of consecutive times that a due tier had to wait because an interactive prefill ran first.
    passed_tier: u32,
    /// Number of consecutive times that the next model in round-robin order had to wait for such a prefill.
    passed_model: u32,
    /// The step number at which each model last ran in each tier, for round-robin order.
    last_run: BTreeMap<(Tier, ModelName), u64>,
    steps: u64,
    /// Whether the vision tower ran in the tier's previous turn. If so, a step runs next.
    has_encoded: bool,
    /// Time slices that the vision tower has used for interactive requests since the other tiers last earned credit.
    tower_slices: u32,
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
    /// two regular slices (`LONG_PROMPTS_SHARE`), `n` prompts get `2n²` slices.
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

/// The runnable work of one tier. `models` leaves out the sequences of an interrupted step.
#[derive(Debug, Clone, Default)]
struct TierWork {
    models: Vec<ModelWork>,
    /// Whether the tier has nothing but decodes, so that it can piggyback on another tier's step.
    decodes_only: bool,
    parked: bool,
    /// The sequence whose image the vision tower is encoding.
    encoding: Option<SequenceId>,
}

/// A model with work in a tier.
#[derive(Debug, Clone)]
struct ModelWork {
    model: ModelName,
    /// Whether one of the model's sequences is still prefilling.
    owes_first_token: bool,
    has_answers: bool,
}

impl TierWork {
    fn of(scheduler: &Scheduler, tier: Tier, now: Duration) -> Self {
        let rests = tier == Tier::Batch && scheduler.pace.rest(now).is_some();
        if rests || scheduler.knobs.class(tier.class()).is_paused() {
            return Self::default();
        }
        let parked = scheduler.parked.contains_key(&tier);
        let encoding = scheduler.encoding.filter(|id| {
            let sequence = scheduler.sequences.get(id);
            sequence.is_some_and(|one| one.is_running() && Tier::of_tower(one.class) == tier)
        });
        let mut tier_work =
            Self { models: Vec::new(), decodes_only: !parked && encoding.is_none(), parked, encoding };
        for (id, sequence) in scheduler.running() {
            if scheduler.tier(sequence) != tier || sequence.is_stalled() || scheduler.is_parked(*id) {
                continue;
            }
            let prefills = matches!(sequence.phase, Phase::Prefill { .. });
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

    fn exists(&self) -> bool {
        self.has_steps() || self.encoding.is_some()
    }

    fn has_steps(&self) -> bool {
        self.parked || !self.models.is_empty()
    }

    fn only_decodes_on(&self, model: &ModelName) -> bool {
        self.decodes_only && self.models.iter().all(|work| work.model == *model)
    }

    fn has_answers_on(&self, model: &ModelName) -> bool {
        self.models.iter().any(|work| work.model == *model && work.has_answers)
    }

    fn owes_first_token(&self) -> bool {
        self.models.iter().any(|work| work.owes_first_token)
    }
}

/// The work of all tiers.
struct WorkByTier([TierWork; Tier::COUNT]);

impl WorkByTier {
    fn of(&self, tier: Tier) -> &TierWork {
        &self.0[tier.index()]
    }

    /// The tiers with work, the most urgent first.
    fn tiers(&self) -> impl Iterator<Item = Tier> {
        Tier::ALL.into_iter().filter(|tier| self.of(*tier).exists())
    }

    /// The tiers with work that are less urgent than `tier`.
    fn below(&self, tier: Tier) -> impl Iterator<Item = Tier> {
        self.tiers().filter(move |other| *other > tier)
    }
}

/// Credit that `tier` earns with each step of a more urgent tier, in percent of a turn.
fn share(knobs: &EngineKnobs, tier: Tier) -> u32 {
    match tier {
        Tier::Unmarked => TURN_COST,
        Tier::LongPrompts => LONG_PROMPTS_SHARE,
        _ => knobs.class(tier.class()).step_share,
    }
}

/// Decides which tier and model run next, and updates the credits; `None` when nothing can run.
pub(crate) fn next(scheduler: &mut Scheduler, now: Duration) -> Option<Turn> {
    let by_tier = WorkByTier(Tier::ALL.map(|tier| TierWork::of(scheduler, tier, now)));
    let top = by_tier.tiers().next()?;
    // An interactive request that waits for its first token may overtake tiers and models whose turn is due.
    let first_token = top.class() == Class::Interactive && by_tier.of(top).owes_first_token();
    let rests = top.class() == Class::Interactive && scheduler.agent_rest(now).is_some();
    let burst_prompts = if rests { 0 } else { burst_prompts(scheduler, &by_tier, top) };
    let turns = &mut scheduler.turns;
    turns.drop_unused_credit(&by_tier, top);
    if burst_prompts == 0 {
        turns.burst.left = 0;
    }

    let tier = if rests {
        turns.tier_in_rest()?
    } else if !first_token && !turns.is_any_due(top) && turns.burst.take(now) {
        Tier::LongPrompts
    } else {
        turns.tier(top, first_token)
    };
    let tier_work = by_tier.of(tier);
    let encoding = turns.encoding(tier_work);
    let mut have_answers_waited = false;
    if tier == top && turns.counts_for_others(top, tier_work, encoding.is_some()) {
        turns.earn_credit(&by_tier, top, &scheduler.knobs);
        let earned = BurstTurns::earned(burst_prompts, tier_work.models.len() as u32, now);
        have_answers_waited = std::mem::replace(&mut turns.burst, earned).are_used && burst_prompts > 0;
    }

    if let Some(id) = encoding {
        return Some(Turn::Encode(tier, id));
    }
    if tier_work.parked {
        return Some(Turn::Resume(tier));
    }
    let model = turns.model(tier, tier_work, first_token && tier == top)?;
    let piggybacks = turns.take_piggybacks(&by_tier, tier, &model);
    let is_for_answers = have_answers_waited && tier_work.has_answers_on(&model);
    Some(Turn::Begin(NewStep { tier, model, piggybacks, is_for_answers }))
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
}

impl Turns {
    /// Resets the credit of every tier that is not waiting behind `top`, so that idle tiers cannot save up turns.
    fn drop_unused_credit(&mut self, by_tier: &WorkByTier, top: Tier) {
        for tier in Tier::ALL {
            if tier <= top || !by_tier.of(tier).exists() {
                self.credit[tier.index()] = 0;
            }
        }
    }

    /// Whether the less urgent tiers earn credit for this turn of `top`. They earn credit once per step if `top` is
    /// interactive, and once per time slice otherwise.
    fn counts_for_others(&mut self, top: Tier, tier_work: &TierWork, is_encoding: bool) -> bool {
        if top.class() != Class::Interactive {
            true
        } else if is_encoding {
            self.count_tower_slice()
        } else {
            !tier_work.parked
        }
    }

    fn earn_credit(&mut self, by_tier: &WorkByTier, top: Tier, knobs: &EngineKnobs) {
        for other in by_tier.below(top) {
            // A tier that is already due earns no more credit, so that it cannot save up turns while it is delayed.
            let credit = &mut self.credit[other.index()];
            if *credit < TURN_COST {
                *credit += share(knobs, other);
            }
        }
    }

    /// Selects the less urgent tiers whose decodes piggyback on this model's step, and deducts `TURN_COST` from the
    /// credit of each.
    fn take_piggybacks(
        &mut self,
        by_tier: &WorkByTier,
        tier: Tier,
        model: &ModelName,
    ) -> [bool; Tier::COUNT] {
        let mut piggybacks = [false; Tier::COUNT];
        // A stage of a pipeline-parallel prefill runs only some of the layers, so no decode can join its step.
        if tier == Tier::Stage {
            return piggybacks;
        }
        for other in by_tier.below(tier) {
            let credit = &mut self.credit[other.index()];
            if *credit >= TURN_COST && by_tier.of(other).only_decodes_on(model) {
                *credit -= TURN_COST;
                piggybacks[other.index()] = true;
            }
        }
        piggybacks
    }

    fn is_any_due(&self, top: Tier) -> bool {
        Tier::ALL.into_iter().any(|tier| tier > top && self.credit[tier.index()] >= TURN_COST)
    }

    /// Selects the tier that runs: a less urgent one that has earned a turn, or else `top`.
    fn tier(&mut self, top: Tier, first_token: bool) -> Tier {
        let earned = Tier::ALL.into_iter().find(|tier| *tier > top && self.credit[tier.index()] >= TURN_COST);
        match earned {
            Some(_) if first_token && self.passed_tier < FIRST_TOKENS_IN_A_ROW => {
                self.passed_tier += 1;
                top
            }
            Some(tier) => {
                self.passed_tier = 0;
                self.credit[tier.index()] -= TURN_COST;
                tier
            }
            None => {
                self.passed_tier = 0;
                top
            }
        }
    }

    /// Selects a due non-interactive tier to run while throttled interactive work pauses, and deducts its credit.
    fn tier_in_rest(&mut self) -> Option<Tier> {
        let mut others = Tier::ALL.into_iter().filter(|tier| tier.class() != Class::Interactive);
        let tier = others.find(|tier| self.credit[tier.index()] >= TURN_COST)?;
        self.credit[tier.index()] -= TURN_COST;
        Some(tier)
    }

    /// The sequence whose image is encoded in this turn, if any. The vision tower alternates with the tier's steps.
    fn encoding(&mut self, tier_work: &TierWork) -> Option<SequenceId> {
        let id = tier_work.encoding?;
        self.has_encoded = !(self.has_encoded && tier_work.has_steps());
        self.has_encoded.then_some(id)
    }

    /// Counts a time slice of the vision tower. Returns `true` once every `TOWER_SLICES_PER_STEP` calls.
    fn count_tower_slice(&mut self) -> bool {
        self.tower_slices = (self.tower_slices + 1) % TOWER_SLICES_PER_STEP;
        self.tower_slices == 0
    }

    /// Selects the model that has waited longest. If `first_token` is set, a model with a request in prefill goes first
    /// instead, at most `FIRST_TOKENS_IN_A_ROW` times in a row.
    fn model(&mut self, tier: Tier, tier_work: &TierWork, first_token: bool) -> Option<ModelName> {
        let longest = self.longest_waiting(tier, tier_work.models.iter())?;
        let owing = tier_work.models.iter().filter(|work| first_token && work.owes_first_token);
        let owing = self.longest_waiting(tier, owing);
        let chosen = match owing {
            Some(owing) if owing != longest && self.passed_model < FIRST_TOKENS_IN_A_ROW => {
                self.passed_model += 1;
                owing
            }
            _ => {
                self.passed_model = 0;
                longest
            }
        };
        self.steps += 1;
        self.last_run.insert((tier, chosen.clone()), self.steps);
        Some(chosen.clone())
    }

    fn longest_waiting<'a>(
        &self,
        tier: Tier,
        works: impl Iterator<Item = &'a ModelWork>,
    ) -> Option<&'a ModelName> {
        let models = works.map(|work| &work.model);
        models.min_by_key(|model| self.last_run.get(&(tier, (*model).clone())).copied().unwrap_or(0))
    }

    pub(crate) fn forget(&mut self, model: &ModelName) {
        self.last_run.retain(|(_, known), _| known != model);
    }
}
