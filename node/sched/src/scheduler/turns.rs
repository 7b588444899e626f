//! Selects the tier of the next step, then its model.
//!
//! The most urgent tier with work runs. Each less urgent one earns its share of every such step and takes a turn once
//! it has earned a whole one; a turn is a step, or one slice of a step that was interrupted. A tier that only decodes,
//! on the model that runs, needs no step of its own: its rows ride along, except with a stage. Within a tier, slices
//! of the vision tower alternate with steps.
//!
//! Several long prompts are a burst. Without an editor they earn more turns, so that their answers begin soon after each
//! other and share their steps.

use std::collections::BTreeMap;
use std::time::Duration;

use pomona_common::{Class, EngineKnobs, ModelName};

use crate::scheduler::Scheduler;
use crate::sequence::{Phase, Sequence, SequenceId};
use crate::tier::Tier;

/// Number of times in a row that steps for first tokens may overtake a tier or model that is due.
const FIRST_TOKENS_IN_A_ROW: u32 = 4;
/// Credit that a turn costs, in percent.
const TURN_COST: u32 = 100;
/// Credit that long interactive prompts earn by each step of short ones and of answers: two slices, so that beside one
/// stream on a CPU both have about half of the time.
const LONG_PROMPTS_SHARE: u32 = 2 * TURN_COST;
/// Time from the start of a step of answers after which a burst's prompts get no further turn before the next. It leaves
/// a quarter of a second for the last slice and for other classes.
const MAX_BURST_GAP: Duration = Duration::from_millis(750);
/// Slices of the vision tower that earn others as much as one step of a long prompt. Such a step takes half a slice to a
/// whole one for each layer, and models have 32 layers or more.
const TOWER_SLICES_PER_STEP: u32 = 16;

/// State kept between steps.
#[derive(Debug, Clone, Default)]
pub(crate) struct Turns {
    /// Credit of each tier, in percent of a turn.
    credit: [u32; Tier::COUNT],
    /// Steps in a row for first tokens that overtook a tier, or a model, that was due.
    passed_tier: u32,
    passed_model: u32,
    /// The step in which each model last ran for a tier.
    last_run: BTreeMap<(Tier, ModelName), u64>,
    steps: u64,
    /// Whether the vision tower had the last turn of its tier.
    has_encoded: bool,
    /// Interactive slices of the tower that have earned others nothing yet.
    tower_slices: u32,
    burst: BurstTurns,
}

/// Turns of long prompts beyond their usual share, between two steps of answers.
#[derive(Debug, Clone, Default)]
struct BurstTurns {
    left: u32,
    until: Duration,
    are_used: bool,
}

impl BurstTurns {
    /// The turns earned by a step of answers that begins `now`. With the usual two, `n` prompts get `2n²` slices.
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
    /// The interrupted step of this tier goes on.
    Resume(Tier),
    /// A slice of the vision tower for this sequence.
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

/// A step whose rows are not chosen yet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct NewStep {
    pub(crate) tier: Tier,
    pub(crate) model: ModelName,
    /// The less urgent tiers whose decoding rows take part.
    rides: [bool; Tier::COUNT],
    /// Whether prompts wait for the next step, because answers have waited long for this one.
    is_for_answers: bool,
}

impl NewStep {
    /// Whether a sequence of its model takes part.
    pub(crate) fn takes(&self, scheduler: &Scheduler, id: SequenceId, sequence: &Sequence) -> bool {
        let tier = scheduler.tier(sequence);
        let is_due = match sequence.phase {
            Phase::Waiting => false,
            Phase::Decode => tier == self.tier || self.rides[tier.index()],
            Phase::Prefill { .. } => tier == self.tier && !self.is_for_answers && !sequence.is_stalled(),
        };
        is_due && !scheduler.is_parked(id)
    }
}

/// Work of one tier that no interrupted step holds.
#[derive(Debug, Clone, Default)]
struct Claim {
    models: Vec<ModelWork>,
    /// Whether all of it is decoding.
    decodes_only: bool,
    parked: bool,
    /// The sequence for which the vision tower has work.
    encoding: Option<SequenceId>,
}

/// A model with work in a tier.
#[derive(Debug, Clone)]
struct ModelWork {
    model: ModelName,
    /// Whether one of its sequences still waits for its first token.
    owes_first_token: bool,
    has_answers: bool,
}

impl Claim {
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
        let mut claim =
            Self { models: Vec::new(), decodes_only: !parked && encoding.is_none(), parked, encoding };
        for (id, sequence) in scheduler.running() {
            if scheduler.tier(sequence) != tier || sequence.is_stalled() || scheduler.is_parked(*id) {
                continue;
            }
            let prefills = matches!(sequence.phase, Phase::Prefill { .. });
            claim.decodes_only &= !prefills;
            match claim.models.iter_mut().find(|work| work.model == sequence.model) {
                Some(work) => {
                    work.owes_first_token |= prefills;
                    work.has_answers |= !prefills;
                }
                None => claim.models.push(ModelWork {
                    model: sequence.model.clone(),
                    owes_first_token: prefills,
                    has_answers: !prefills,
                }),
            }
        }
        claim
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
struct Claims([Claim; Tier::COUNT]);

impl Claims {
    fn of(&self, tier: Tier) -> &Claim {
        &self.0[tier.index()]
    }

    /// The tiers with work, the most urgent first.
    fn tiers(&self) -> impl Iterator<Item = Tier> {
        Tier::ALL.into_iter().filter(|tier| self.of(*tier).exists())
    }

    /// Those that are less urgent than this one.
    fn below(&self, tier: Tier) -> impl Iterator<Item = Tier> {
        self.tiers().filter(move |other| *other > tier)
    }
}

/// Credit that a tier earns by a step of a more urgent one, in percent of a turn.
fn share(knobs: &EngineKnobs, tier: Tier) -> u32 {
    match tier {
        Tier::Unmarked => TURN_COST,
        Tier::LongPrompts => LONG_PROMPTS_SHARE,
        _ => knobs.class(tier.class()).step_share,
    }
}

/// Decides and records the turn; `None` when nothing runs.
pub(crate) fn next(scheduler: &mut Scheduler, now: Duration) -> Option<Turn> {
    let claims = Claims(Tier::ALL.map(|tier| Claim::of(scheduler, tier, now)));
    let top = claims.tiers().next()?;
    // An interactive request without its first token may overtake the tiers and models that are due.
    let first_token = top.class() == Class::Interactive && claims.of(top).owes_first_token();
    let rests = top.class() == Class::Interactive && scheduler.agent_rest(now).is_some();
    let burst_prompts = if rests { 0 } else { burst_prompts(scheduler, &claims, top) };
    let turns = &mut scheduler.turns;
    turns.drop_unused_credit(&claims, top);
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
    let claim = claims.of(tier);
    let encoding = turns.encoding(claim);
    let mut have_answers_waited = false;
    if tier == top && turns.counts_for_others(top, claim, encoding.is_some()) {
        turns.earn_credit(&claims, top, &scheduler.knobs);
        let earned = BurstTurns::earned(burst_prompts, claim.models.len() as u32, now);
        have_answers_waited = std::mem::replace(&mut turns.burst, earned).are_used && burst_prompts > 0;
    }

    if let Some(id) = encoding {
        return Some(Turn::Encode(tier, id));
    }
    if claim.parked {
        return Some(Turn::Resume(tier));
    }
    let model = turns.model(tier, claim, first_token && tier == top)?;
    let rides = turns.take_rides(&claims, tier, &model);
    let is_for_answers = have_answers_waited && claim.has_answers_on(&model);
    Some(Turn::Begin(NewStep { tier, model, rides, is_for_answers }))
}

/// Number of long prompts that wait behind answers, unless an editor is active.
fn burst_prompts(scheduler: &Scheduler, claims: &Claims, top: Tier) -> u32 {
    if top != Tier::Interactive || !claims.of(Tier::LongPrompts).has_steps() || scheduler.has_editor() {
        return 0;
    }

    let ready = scheduler.running().filter(|(_, sequence)| !sequence.is_stalled());
    ready.filter(|(_, sequence)| scheduler.tier(sequence) == Tier::LongPrompts).count() as u32
}

impl Scheduler {
    /// Whether the prompts of a burst run between this step of answers and the next.
    pub fn is_in_burst(&self) -> bool {
        self.turns.burst.left > 0
    }
}

impl Turns {
    /// Leaves credit only to the tiers that have work and wait behind the top one.
    fn drop_unused_credit(&mut self, claims: &Claims, top: Tier) {
        for tier in Tier::ALL {
            if tier <= top || !claims.of(tier).exists() {
                self.credit[tier.index()] = 0;
            }
        }
    }

    /// Whether this turn of the top tier earns the others credit. Where a user waits, each step does, not each slice.
    fn counts_for_others(&mut self, top: Tier, claim: &Claim, is_encoding: bool) -> bool {
        if top.class() != Class::Interactive {
            true
        } else if is_encoding {
            self.count_tower_slice()
        } else {
            !claim.parked
        }
    }

    fn earn_credit(&mut self, claims: &Claims, top: Tier, knobs: &EngineKnobs) {
        for other in claims.below(top) {
            // Turns do not accumulate: a tier that was overtaken gets one, not several in a row.
            let credit = &mut self.credit[other.index()];
            if *credit < TURN_COST {
                *credit += share(knobs, other);
            }
        }
    }

    /// Spends the turns of the less urgent tiers that only decode on this model, whose rows then join the step.
    fn take_rides(&mut self, claims: &Claims, tier: Tier, model: &ModelName) -> [bool; Tier::COUNT] {
        let mut rides = [false; Tier::COUNT];
        // The step of a stage has only some of the layers.
        if tier == Tier::Stage {
            return rides;
        }
        for other in claims.below(tier) {
            let credit = &mut self.credit[other.index()];
            if *credit >= TURN_COST && claims.of(other).only_decodes_on(model) {
                *credit -= TURN_COST;
                rides[other.index()] = true;
            }
        }
        rides
    }

    fn is_any_due(&self, top: Tier) -> bool {
        Tier::ALL.into_iter().any(|tier| tier > top && self.credit[tier.index()] >= TURN_COST)
    }

    /// The tier that runs: the top one, or a less urgent one that has earned its turn.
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

    /// The tier that runs while agents rest: one of another class that has earned its turn.
    fn tier_in_rest(&mut self) -> Option<Tier> {
        let mut others = Tier::ALL.into_iter().filter(|tier| tier.class() != Class::Interactive);
        let tier = others.find(|tier| self.credit[tier.index()] >= TURN_COST)?;
        self.credit[tier.index()] -= TURN_COST;
        Some(tier)
    }

    /// The sequence whose image gets this turn of a tier, if any.
    fn encoding(&mut self, claim: &Claim) -> Option<SequenceId> {
        let id = claim.encoding?;
        self.has_encoded = !(self.has_encoded && claim.has_steps());
        self.has_encoded.then_some(id)
    }

    /// Returns whether this slice completes the equivalent of a step.
    fn count_tower_slice(&mut self) -> bool {
        self.tower_slices = (self.tower_slices + 1) % TOWER_SLICES_PER_STEP;
        self.tower_slices == 0
    }

    /// Selects the model that has waited longest; one that owes a first token overtakes it, but only a few times in a
    /// row.
    fn model(&mut self, tier: Tier, claim: &Claim, first_token: bool) -> Option<ModelName> {
        let longest = self.longest_waiting(tier, claim.models.iter())?;
        let owing = claim.models.iter().filter(|work| first_token && work.owes_first_token);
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
