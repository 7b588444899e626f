//! Selects the tier of the next step, then its model.
//!
//! The most urgent tier with work runs. Each less urgent one earns its share of every such step and takes a turn once
//! it has earned a whole one; a turn is a step, or one slice of a step that was interrupted. A tier that only decodes,
//! on the model that runs, needs no step of its own: its rows ride along, except with a stage. Within a tier, slices
//! of the vision tower alternate with steps.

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
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Turn {
    /// The interrupted step of this tier goes on.
    Resume(Tier),
    /// A slice of the vision tower for this sequence.
    Encode(Tier, SequenceId),
    /// A new step of this tier and model; `rides` says which less urgent tiers' decoding rows
    /// take part.
    Begin { tier: Tier, model: ModelName, rides: [bool; Tier::COUNT] },
}

/// Work of one tier that no interrupted step holds.
#[derive(Debug, Clone, Default)]
struct Claim {
    /// Models with work, and whether one of their sequences still waits for its first token.
    models: Vec<(ModelName, bool)>,
    /// Whether all of it is decoding.
    decodes_only: bool,
    parked: bool,
    /// The sequence for which the vision tower has work.
    encoding: Option<SequenceId>,
}

impl Claim {
    fn of(scheduler: &Scheduler, tier: Tier) -> Self {
        if scheduler.knobs.class(tier.class()).is_paused() {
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
            match claim.models.iter_mut().find(|(model, _)| *model == sequence.model) {
                Some((_, first)) => *first |= prefills,
                None => claim.models.push((sequence.model.clone(), prefills)),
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
        self.decodes_only && self.models.iter().all(|(at, _)| at == model)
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
    let rests = |tier| tier == Tier::Batch && scheduler.pace.rest(now).is_some();
    let claims = Tier::ALL.map(|tier| match rests(tier) {
        true => Claim::default(),
        false => Claim::of(scheduler, tier),
    });
    let claim = |tier: Tier| &claims[tier.index()];
    let top = Tier::ALL.into_iter().find(|tier| claim(*tier).exists())?;
    let first_token = top.class() == Class::Interactive && claim(top).models.iter().any(|(_, first)| *first);
    let turns = &mut scheduler.turns;
    for tier in Tier::ALL {
        if tier <= top || !claim(tier).exists() {
            turns.credit[tier.index()] = 0;
        }
    }
    let tier = turns.tier(top, first_token);
    let others = || Tier::ALL.into_iter().filter(|other| *other > top && claim(*other).exists());
    let encoding = turns.encoding(claim(tier));
    // A user waits: others earn credit by each interactive step, not by each slice.
    let earns = match (top.class(), encoding) {
        _ if tier != top => false,
        (Class::Interactive, Some(_)) => turns.count_tower_slice(),
        (Class::Interactive, None) => !claim(top).parked,
        _ => true,
    };
    if earns {
        for other in others() {
            // Turns do not accumulate: a tier that was overtaken gets one, not several in a row.
            let credit = &mut turns.credit[other.index()];
            if *credit < TURN_COST {
                *credit += share(&scheduler.knobs, other);
            }
        }
    }
    if let Some(id) = encoding {
        return Some(Turn::Encode(tier, id));
    }
    if claim(tier).parked {
        return Some(Turn::Resume(tier));
    }
    let model = turns.model(tier, claim(tier), first_token && tier == top)?;
    let mut rides = [false; Tier::COUNT];
    for other in others().filter(|other| *other > tier && tier != Tier::Stage) {
        let credit = &mut turns.credit[other.index()];
        if *credit >= TURN_COST && claim(other).only_decodes_on(&model) {
            *credit -= TURN_COST;
            rides[other.index()] = true;
        }
    }
    Some(Turn::Begin { tier, model, rides })
}

impl Turns {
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
        let last = |model: &ModelName| self.last_run.get(&(tier, model.clone())).copied().unwrap_or(0);
        let (longest, _) = claim.models.iter().min_by_key(|(model, _)| last(model))?;
        let owing = claim.models.iter().filter(|(_, owes)| *owes && first_token);
        let owing = owing.min_by_key(|(model, _)| last(model)).map(|(model, _)| model);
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

    pub(crate) fn forget(&mut self, model: &ModelName) {
        self.last_run.retain(|(_, known), _| known != model);
    }
}

/// Whether a sequence of this tier takes part in a step of `tier`.
pub(crate) fn takes_part(sequence: &Sequence, own: Tier, tier: Tier, rides: [bool; Tier::COUNT]) -> bool {
    match sequence.phase {
        Phase::Waiting => false,
        Phase::Decode => own == tier || rides[own.index()],
        Phase::Prefill { .. } => own == tier && !sequence.is_stalled(),
    }
}
