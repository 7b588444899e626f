//! The share of a more urgent tier's time that each tier earns as [credit](super::credit).

use pomona_common::ModelName;

use super::tier_work::WorkByTier;
use crate::scheduler::Scheduler;
use crate::tier::Tier;

/// Share of the interactive tiers behind `top`, in percent: the work of two models gets equal time.
const INTERACTIVE_SHARE: u32 = 100;
/// Share of work that gives way to an editor or a first token, which so keeps four fifths of its speed.
const YIELDING_SHARE: u32 = 25;
/// Share of a long prompt beside the decodes of its model, and of an editor's beside any. With half of the time beside a
/// small model's short steps, first tokens miss their budgets (`sim day`).
const PROMPT_SHARE: u32 = 400;

/// The percentage of the time of a more urgent tier that `tier` earns.
pub(super) fn share(scheduler: &Scheduler, tier: Tier) -> u32 {
    let knobs = &scheduler.knobs;
    match tier {
        Tier::Interactive | Tier::Unmarked | Tier::EditorPrompts | Tier::LongPrompts => INTERACTIVE_SHARE,
        Tier::Stage | Tier::Background => knobs.background.step_share,
        Tier::Lists => knobs.background.step_share.max(knobs.batch.step_share),
        Tier::Batch => knobs.batch.step_share,
    }
}

/// The same for the work that is present, during a turn of `top` on a model.
pub(super) fn share_in_turn(
    scheduler: &Scheduler,
    by_tier: &WorkByTier,
    (top, model): (Tier, Option<&ModelName>),
    tier: Tier,
) -> u32 {
    let is_editors_turn = by_tier.of(top).has_editor;
    // The first tokens of an interactive `top` go ahead in any case.
    let is_urgent = |other: Tier| {
        let work = by_tier.of(other);
        work.has_editor || (work.owes_first_token && (other != top || other == Tier::Stage))
    };
    let are_agents_on_other_models = || {
        let mut own = scheduler.running().map(|(_, one)| one).filter(|one| scheduler.tier(one) == tier);
        own.all(|one| one.is_unmarked && Some(&one.model) != model)
    };

    match tier {
        Tier::Lists if by_tier.tiers().any(|other| other <= Tier::Stage && is_urgent(other)) => {
            share(scheduler, tier).min(YIELDING_SHARE.max(scheduler.knobs.batch.step_share))
        }
        Tier::LongPrompts if is_editors_turn && are_agents_on_other_models() => YIELDING_SHARE,
        Tier::EditorPrompts | Tier::LongPrompts if !are_agents_on_other_models() => PROMPT_SHARE,
        _ => share(scheduler, tier),
    }
}
