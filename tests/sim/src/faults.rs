//! Many hours of faults, and the invariants that broke. Of eight seeds, seven run minutes of mixed faults ([`trouble`]),
//! and one runs most of an hour for the slow gates ([`gates`]).

use serde::Serialize;

use crate::side_by_side::side_by_side;
use crate::world::World;
use crate::world::client::{Client, End};
use crate::{gates, trouble};

/// Results of some runs.
#[derive(Debug, Clone, Default, Serialize)]
pub struct Faults {
    /// Simulated hours, and those of them in gate runs.
    pub hours: f64,
    pub hours_of_gates: f64,
    /// The first seed, and how many there were.
    pub first: u64,
    pub seeds: u64,
    pub answers: usize,
    pub finished: usize,
    /// Answers that failed before their first token: no node had room or was reachable.
    pub refused: usize,
    /// Answers that clients gave up, or that died with their endpoint.
    pub left: usize,
    /// Answers that failed after the maximum number of moves.
    pub unlucky: usize,
    /// Wedged engines that were detected.
    pub wedged: u64,
    /// Steps of the offload ladder.
    #[serde(rename = "rungs")]
    pub shed_levels: usize,
    /// Number of gate transitions.
    pub gates: u64,
    /// Cloud requests that the log allowed, and those that it refused.
    pub spills: (usize, usize),
    /// Invariants that were broken, each with its seed: the first ones.
    pub broken: Vec<(u64, String)>,
}

fn hours(ms: u64) -> f64 {
    ms as f64 / 3_600_000.0
}

/// Invariants that are checked for every seed; violations are in [`Faults::broken`].
pub const INVARIANTS: [&str; 9] = [
    "no interactive answer leaves a node that is well: has the model, is cool, and has no build beside it",
    "nothing is planned past the memory reserve, or onto a node that drains",
    "nothing goes to a cloud without an approval, past a ceiling, or though it is private",
    "no node swings: down a rung and up again within the ladder's times",
    "no batch answer that has begun is lost",
    "every token of every answer comes once, in its order",
    "every gate trips, escalates and clears in its time, and no other does",
    "what keys are charged is what was told, once",
    "when trouble is over all coordinators agree, the plan rests, and nobody works for nobody",
];

/// Violations that are reported.
const MAX_REPORTED_VIOLATIONS: usize = 20;

/// One seed in this many tests gates.
const OF_GATES: u64 = 8;

fn is_of_gates(seed: u64) -> bool {
    seed % OF_GATES == OF_GATES - 1
}

/// Milliseconds of this seed's run.
fn length(seed: u64) -> u64 {
    if is_of_gates(seed) { gates::LENGTH } else { trouble::LENGTH }
}

/// How many seeds from this one on make so many hours.
pub fn seeds_of(hours: f64, first: u64) -> u64 {
    let (mut left, mut seed) = (hours * 3_600_000.0, first);
    while left > 0.0 {
        left -= length(seed) as f64;
        seed += 1;
    }
    seed - first
}

/// One seed's run, and what broke in it.
pub fn run_one(seed: u64) -> (World, Vec<String>) {
    let world = if is_of_gates(seed) { gates::run(seed / OF_GATES) } else { trouble::run(seed) };
    let broken = trouble::broken(&world);
    (world, broken)
}

/// Runs these seeds; with `until_broken` it stops at the first violation. `on_progress` gets the number of finished runs.
///
/// # Errors
/// A run panicked.
pub fn run(
    seeds: std::ops::Range<u64>,
    until_broken: bool,
    on_progress: impl Fn(usize) + Sync,
) -> anyhow::Result<Vec<Faults>> {
    let of_seed = |seed| Ok(Faults::of(seed));
    let mut runs = side_by_side(seeds, of_seed, |done, run| {
        on_progress(done);
        !until_broken || run.broken.is_empty()
    })?;
    runs.sort_by_key(|run| run.first);
    Ok(runs)
}

impl Faults {
    fn of(seed: u64) -> Self {
        let (world, broken) = run_one(seed);
        let ended = |is_so: &dyn Fn(&Client) -> bool| {
            let clients = world.clients.values();
            clients.filter(|client| is_so(client)).count()
        };
        let ends = |end| ended(&|client| client.end == Some(end));
        Self {
            first: seed,
            seeds: 1,
            hours: hours(length(seed)),
            hours_of_gates: if is_of_gates(seed) { hours(length(seed)) } else { 0.0 },
            answers: world.clients.len(),
            finished: ends(End::Finished),
            refused: ended(&|client| {
                client.got == 0 && matches!(client.end, Some(End::Failed { moves }) if moves < 3)
            }),
            left: ends(End::WithEntry) + ends(End::GivenUp),
            unlucky: ends(End::Failed { moves: 3 }),
            wedged: world.nodes.iter().map(|node| node.wedged).sum(),
            shed_levels: world.shed_levels.len(),
            gates: world.gates_passed(),
            spills: (world.book.let_out, world.book.refused),
            broken: broken.into_iter().map(|text| (seed, text)).collect(),
        }
    }

    /// All of them together.
    pub fn of_all(runs: &[Self]) -> Self {
        let first = runs.first().map_or(0, |run| run.first);
        runs.iter().cloned().fold(Self { first, ..Self::default() }, Self::and)
    }

    fn and(mut self, other: Self) -> Self {
        self.hours += other.hours;
        self.hours_of_gates += other.hours_of_gates;
        self.seeds += other.seeds;
        self.answers += other.answers;
        self.finished += other.finished;
        self.refused += other.refused;
        self.left += other.left;
        self.unlucky += other.unlucky;
        self.wedged += other.wedged;
        self.shed_levels += other.shed_levels;
        self.gates += other.gates;
        self.spills.0 += other.spills.0;
        self.spills.1 += other.spills.1;
        let room = MAX_REPORTED_VIOLATIONS.saturating_sub(self.broken.len());
        self.broken.extend(other.broken.into_iter().take(room));
        self
    }
}
