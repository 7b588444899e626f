//! Draws the steps of a seed among those that make sense in the expected cluster. Pure.

use std::collections::BTreeSet;

use pomona_tests::Random;

use crate::expected::{Expected, Part, Status};
use crate::step::{FAULTS, KINDS, Kind, MODELS, Step};

/// Steps between the opening and the closing ones, besides the jobs among them.
const DRAWN_STEPS: usize = 10;
const MAX_MACHINES: usize = 5;
const MAX_COORDINATORS: usize = 3;
const CI_SEED_COUNT: usize = 4;
/// The seeds among which those of CI are chosen.
const CI_CANDIDATES: u64 = 200;
/// One seed in so many runs real engines.
const REAL_ENGINE_INTERVAL: u64 = 10;
const MAIN_KINDS: [Kind; 16] = [
    Kind::PullChanged,
    Kind::PullBroken,
    Kind::PullWithoutGrant,
    Kind::RemoveModel,
    Kind::AddCoordinator,
    Kind::Promote,
    Kind::Move,
    Kind::Drain,
    Kind::Evict,
    Kind::Restore,
    Kind::RotateKey,
    Kind::RevokeKey,
    Kind::Kill,
    Kind::Return,
    Kind::SubmitWithKey,
    Kind::Mistake,
];

/// The steps that follow [`Expected::founded`]. They end with a cluster in which every job can finish.
pub(crate) fn plan(seed: u64) -> Vec<Step> {
    let mut steps = commands(seed);
    // A stream of their own, so that the faults change no seed's commands.
    let mut random = Random::new(!seed);
    for kind in FAULTS {
        insert_fault(&mut steps, kind, &mut random);
    }
    steps
}

pub(crate) fn has_real_engines(seed: u64) -> bool {
    seed % REAL_ENGINE_INTERVAL == REAL_ENGINE_INTERVAL - 1
}

/// Faults follow the restore, which would otherwise end the checks of the jobs that they have interrupted.
fn insert_fault(steps: &mut Vec<Step>, kind: Kind, random: &mut Random) {
    let mut expected = Expected::founded();
    let mut moments = Vec::new();
    for (index, step) in steps.iter().enumerate() {
        expected.apply(step);
        if step.kind == Kind::Restore {
            moments.clear();
        }
        if is_possible(&expected, kind) {
            moments.push((index + 1, expected.clone()));
        }
    }
    // Only three coordinators leave a survivor, and few plans have them.
    let has_three = |(_, expected): &(usize, Expected)| expected.coordinator_count() == MAX_COORDINATORS;
    if matches!(kind, Kind::LoseQuorum | Kind::LoseDatabases | Kind::CutFollower)
        && moments.iter().any(has_three)
    {
        moments.retain(has_three);
    }
    // A copy has notices only for other coordinators, and a lone one is no follower.
    let has_several = |(_, expected): &(usize, Expected)| expected.coordinator_count() > 1;
    if matches!(kind, Kind::RecoveredCopy | Kind::CutFollower) && moments.iter().any(has_several) {
        moments.retain(has_several);
    }
    if !moments.is_empty() {
        let (index, expected) = pick(random, &moments);
        steps.insert(index, draw_step(random, &expected, kind));
    }
}

fn commands(seed: u64) -> Vec<Step> {
    let mut planner = Planner { random: Random::new(seed), expected: Expected::founded(), steps: Vec::new() };
    planner.add_one_of(&[(Kind::AddRack, 2), (Kind::AddLaptop, 1)]);
    planner.add_one_of(&[(Kind::CreateKey, 1)]);
    for drawn in 0..DRAWN_STEPS {
        if drawn == 0 || planner.random.one_in(3) {
            planner.add_one_of(&[(Kind::Submit, 1), (Kind::SubmitWithKey, 1)]);
        }
        planner.add_one_of(&KINDS);
    }
    planner.add_one_of(&[(Kind::Return, 1)]);
    planner.add_one_of(&[(Kind::Uncordon, 1)]);
    while has_job_without_model(&planner.expected) {
        planner.add_one_of(&[(Kind::PullNew, 1)]);
    }
    planner.steps
}

/// Chooses each seed for the most main kinds that the earlier ones lack, so a change of the plans loses none.
/// The last one adds real engines.
pub(crate) fn ci_seeds() -> Vec<u64> {
    let mut candidates: Vec<_> = (0..CI_CANDIDATES).map(|seed| (seed, kinds_of(seed))).collect();
    let mut missing = BTreeSet::from(MAIN_KINDS);
    let mut seeds = Vec::new();
    for _ in 0..CI_SEED_COUNT {
        candidates.sort_by_key(|(seed, kinds)| (missing.difference(kinds).count(), *seed));
        let (seed, kinds) = candidates.remove(0);
        missing.retain(|kind| !kinds.contains(kind));
        seeds.push(seed);
    }
    seeds.extend((0..CI_CANDIDATES).find(|seed| has_real_engines(*seed) && !seeds.contains(seed)));
    seeds
}

fn kinds_of(seed: u64) -> BTreeSet<Kind> {
    plan(seed).iter().map(|step| step.kind).collect()
}

fn has_job_without_model(expected: &Expected) -> bool {
    let mut jobs = expected.jobs.values();
    jobs.any(|job| expected.models[job.model].status != Status::Wanted)
}

struct Planner {
    random: Random,
    expected: Expected,
    steps: Vec<Step>,
}

impl Planner {
    /// Adds a step of one of these weighted kinds, unless none is possible.
    fn add_one_of(&mut self, kinds: &[(Kind, usize)]) {
        let mut possible: Vec<Kind> = Vec::new();
        for &(kind, weight) in kinds {
            if is_possible(&self.expected, kind) {
                possible.extend(std::iter::repeat_n(kind, weight));
            }
        }
        if possible.is_empty() {
            return;
        }
        let kind = pick(&mut self.random, &possible);
        let step = draw_step(&mut self.random, &self.expected, kind);
        self.expected.apply(&step);
        self.steps.push(step);
    }
}

fn draw_step(random: &mut Random, expected: &Expected, kind: Kind) -> Step {
    Step {
        kind,
        at: pick(random, &places(expected, kind)),
        subject: pick(random, &subjects(expected, kind)),
        variant: random.between(0, 1 << 20) as usize,
    }
}

fn pick<T: Clone>(random: &mut Random, choices: &[T]) -> T {
    choices[random.between(0, choices.len() as u64) as usize].clone()
}

fn is_possible(expected: &Expected, kind: Kind) -> bool {
    is_allowed(expected, kind) && !places(expected, kind).is_empty() && !subjects(expected, kind).is_empty()
}

/// Leaves out the steps after which the manual promises nothing.
fn is_allowed(expected: &Expected, kind: Kind) -> bool {
    let are_all_present = expected.away.is_none();
    let is_calm = are_all_present && expected.drained.is_none();
    let has_room = expected.machines.len() < MAX_MACHINES;
    let rented = expected.present(|part| part == Part::Rented);
    let coordinators = expected.coordinator_count();
    if kind.changes_members() && !are_all_present {
        return false;
    }
    match kind {
        Kind::AddRack | Kind::AddLaptop | Kind::AddOperator => has_room,
        Kind::AddRented => has_room && rented.is_empty(),
        Kind::AddCoordinator => has_room && coordinators < MAX_COORDINATORS,
        Kind::Promote => coordinators < MAX_COORDINATORS,
        Kind::Move => coordinators > 1,
        Kind::Evict => expected.drained.is_none_or(|machine| rented.contains(&machine)),
        // A machine that is away would bring the model back.
        Kind::RemoveModel | Kind::KillAll => are_all_present,
        Kind::JumpClock | Kind::CutPower | Kind::FillDisk | Kind::FormerCoordinator => are_all_present,
        Kind::FailGpu | Kind::RecoveredCopy | Kind::LoseDatabases => is_calm,
        Kind::FreezeEngine | Kind::CutFollower => is_calm,
        // A machine has to be left that can report it.
        Kind::LoseQuorum => are_all_present && expected.machines.len() > coordinators.min(2),
        Kind::Drain | Kind::Backup | Kind::SwitchOff | Kind::FallAsleep | Kind::GoPrivate | Kind::Stall => {
            is_calm
        }
        // A second lost disk could have the other copy of a job's data.
        Kind::Restore => is_calm && !expected.has_lost_disk,
        Kind::Submit => accepts_uploads(expected),
        Kind::SubmitWithKey => accepts_uploads(expected) && !expected.keys.is_empty(),
        _ => true,
    }
}

/// Uploads are planned only with a second machine, which may be a sleeping laptop.
fn accepts_uploads(expected: &Expected) -> bool {
    let away = expected.away.map(|machine| expected.machines[&machine]);
    expected.team().len() > 1 || matches!(away, Some(Part::Laptop | Part::Operator))
}

/// The machines that can run a step of this kind.
fn places(expected: &Expected, kind: Kind) -> Vec<usize> {
    let mut places = match kind {
        Kind::PullUnchanged | Kind::Submit | Kind::SubmitWithKey => expected.team(),
        Kind::PullWithoutGrant | Kind::CommandWithoutGrant => expected.present(|part| !part.operates()),
        Kind::AddCoordinator | Kind::Promote | Kind::Backup | Kind::SignalCommand => {
            expected.present(|part| part == Part::Coordinator)
        }
        _ => expected.present(Part::operates),
    };
    if kind.is_pull() {
        places.retain(|&machine| expected.drained != Some(machine));
    }
    places
}

fn subjects(expected: &Expected, kind: Kind) -> Vec<usize> {
    let wanted = expected.wanted_models();
    match kind {
        Kind::PullNew => (0..MODELS.len()).filter(|model| !wanted.contains(model)).collect::<Vec<_>>(),
        Kind::PullChanged
        | Kind::PullUnchanged
        | Kind::PullBroken
        | Kind::PullWithoutGrant
        | Kind::RemoveModel
        | Kind::Submit
        | Kind::SubmitWithKey => wanted,
        Kind::AddRack | Kind::AddLaptop | Kind::AddOperator | Kind::AddRented | Kind::AddCoordinator => {
            vec![expected.machine_count]
        }
        Kind::Promote => expected.present(|part| matches!(part, Part::Rack | Part::Laptop)),
        Kind::Move
        | Kind::LoseQuorum
        | Kind::FormerCoordinator
        | Kind::RecoveredCopy
        | Kind::CutFollower
        | Kind::LoseDatabases => expected.present(|part| part == Part::Coordinator),
        Kind::Evict => expected.present(|part| part == Part::Rented),
        Kind::Drain
        | Kind::Restart
        | Kind::Kill
        | Kind::Freeze
        | Kind::JumpClock
        | Kind::FillDisk
        | Kind::Stall => expected.present(|_| true),
        Kind::SwitchOff | Kind::FallAsleep => {
            let keeps_quorum = expected.coordinator_count() == MAX_COORDINATORS;
            expected.present(|part| keeps_quorum || part != Part::Coordinator)
        }
        Kind::GoPrivate | Kind::FailGpu | Kind::FreezeEngine => expected.team(),
        Kind::Uncordon => Vec::from_iter(expected.drained),
        Kind::Return => Vec::from_iter(expected.away),
        Kind::Restore => Vec::from_iter(expected.backup.as_ref().map(|backup| backup.0)),
        Kind::CreateKey => vec![expected.secret_count],
        Kind::RotateKey | Kind::LimitKey | Kind::RevokeKey => expected.keys.keys().copied().collect(),
        Kind::Cancel => Vec::from_iter(expected.jobs.keys().next_back().copied()),
        Kind::Backup
        | Kind::KillAll
        | Kind::CutPower
        | Kind::Mistake
        | Kind::CommandWithoutGrant
        | Kind::SignalCommand => vec![0],
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_seed_decides_its_plan() {
        assert_eq!(plan(7), plan(7));
        assert_ne!(plan(7), plan(8));
    }

    #[test]
    fn faults_leave_the_commands_of_a_seed_alone() {
        for seed in 0..200 {
            let mut steps = plan(seed);
            steps.retain(|step| !FAULTS.contains(&step.kind));
            assert_eq!(steps, commands(seed), "seed {seed}");
        }
    }

    #[test]
    fn every_kind_occurs_in_200_seeds() {
        let plans: Vec<_> = (0..200).map(kinds_of).collect();
        for (kind, _) in KINDS {
            let count = plans.iter().filter(|kinds| kinds.contains(&kind)).count();
            assert!(count >= 5, "{kind:?} is in {count} plans");
        }
    }

    #[test]
    fn the_seeds_of_ci_cover_the_main_kinds() {
        let covered: BTreeSet<_> = ci_seeds().into_iter().flat_map(kinds_of).collect();
        for kind in MAIN_KINDS.into_iter().chain(FAULTS) {
            assert!(covered.contains(&kind), "{kind:?}");
        }
    }

    #[test]
    fn plans_keep_a_quorum_and_let_every_job_end() {
        for seed in 0..200 {
            let mut expected = Expected::founded();
            for step in plan(seed) {
                assert_ne!(expected.away, Some(step.at), "seed {seed}");
                expected.apply(&step);
                let present = expected.present(|part| part == Part::Coordinator);
                assert!(2 * present.len() > expected.coordinator_count(), "seed {seed}");
            }
            assert_eq!((expected.away, expected.drained), (None, None), "seed {seed}");
            assert!(!has_job_without_model(&expected), "seed {seed}");
        }
    }
}
