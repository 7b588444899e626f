//! Figures of simulated clusters, for `cargo xtask sim`.
#![forbid(unsafe_code)]

use std::path::{Path, PathBuf};
use std::time::Instant;

use clap::{Parser, Subcommand};
use pomona_common::EngineKnobs;
use serde::Serialize;
use serde_json::json;

use pomona_sim::day::figures::{Figures, ensure_unbroken};
use pomona_sim::day::kept::{self, Kept};
use pomona_sim::day::report::Report;
use pomona_sim::day::traces::Hour;
use pomona_sim::day::turns::Comparison;
use pomona_sim::day::{self, Case};
use pomona_sim::faults::{self, Faults};
use pomona_sim::models::Agent;
use pomona_sim::policy::{Policy, Rules, Tuning};
use pomona_sim::side_by_side::{AT_ONCE, side_by_side};

/// Figures of simulated clusters.
#[derive(Parser)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// A working day of eight people, under Pomona and under other ways to route.
    Day(DayArguments),
    /// That day with coding agents on Macs of several chips, under routing by load and by finishing time.
    Agents(AgentsArguments),
    /// Clusters in which machines die, sleep and stall, cables break, engines crash, memory runs short and sensors
    /// lie: what breaks.
    Faults(FaultsArguments),
}

#[derive(clap::Args)]
struct FaultsArguments {
    /// Hours of simulated time, over as many seeds as that takes.
    #[arg(long, default_value_t = 200.0)]
    hours: f64,
    /// Seed of the first run.
    #[arg(long, default_value_t = 0)]
    first: u64,
    /// Only this one, with its whole history.
    #[arg(long)]
    seed: Option<u64>,
    /// Stops at the first seed that breaks a promise.
    #[arg(long)]
    until_broken: bool,
    /// Folder for what came of each seed, one JSON object a line.
    #[arg(long, env = "POMONA_SIM_RAW")]
    raw: Option<PathBuf>,
}

#[derive(clap::Args)]
struct AgentsArguments {
    /// Folder with the recorded traces of editors and batches; requests are drawn without it.
    #[arg(long)]
    traces: Option<PathBuf>,
    /// The agents' model. Only `35b-a3b` and `27b` pay for long contexts, and can be prefilled in stages.
    #[arg(long, default_value = "35b-a3b")]
    agent: Agent,
    /// How many days are drawn.
    #[arg(long, default_value_t = 4)]
    seeds: u64,
    /// Seed of the first run.
    #[arg(long, default_value_t = 1)]
    first: u64,
    /// Batch load beside the agents, percent of capacity.
    #[arg(long, default_value_t = 0)]
    load: u32,
    /// Hours of the day that are run.
    #[arg(long, default_value_t = 8, value_parser = clap::value_parser!(u64).range(1..=8))]
    hours: u64,
    /// Folder for the figures of each run, one JSON object a line.
    #[arg(long, env = "POMONA_SIM_RAW")]
    raw: Option<PathBuf>,
}

#[derive(clap::Args)]
struct DayArguments {
    /// Folder with the recorded traces; requests are drawn without it.
    #[arg(long)]
    traces: Option<PathBuf>,
    /// The model of agents and batches.
    #[arg(long, default_value = "dense", conflicts_with = "resume")]
    agent: Agent,
    /// How many days are drawn.
    #[arg(long, default_value_t = 20)]
    seeds: u64,
    /// Seed of the first run.
    #[arg(long, default_value_t = 1)]
    first: u64,
    /// Aggregate loads, percent of capacity.
    #[arg(long, value_delimiter = ',', default_values_t = [70, 110])]
    loads: Vec<u32>,
    /// Hours of the day that are run.
    #[arg(long, default_value_t = 8)]
    hours: u64,
    /// Only these, by their numbers: 0 is Pomona.
    #[arg(long, value_delimiter = ',')]
    policies: Option<Vec<usize>>,
    /// Slots for aggregate work on each machine of the others, to see what suits them best.
    #[arg(long)]
    slots: Option<u32>,
    /// How much slower than the best a machine may be under latency-based routing, likewise.
    #[arg(long)]
    buffer: Option<f64>,
    /// Folder for the figures of each run, one JSON object a line.
    #[arg(long, env = "POMONA_SIM_RAW")]
    raw: Option<PathBuf>,
    /// Goes on where the same command was interrupted: days that lie in that folder are not run again.
    #[arg(long, requires = "raw")]
    resume: bool,
}

fn main() -> anyhow::Result<()> {
    match Arguments::parse().command {
        Command::Day(arguments) => run_days(&arguments),
        Command::Agents(arguments) => run_agents(&arguments),
        Command::Faults(arguments) => run_faults(&arguments),
    }
}

/// Ends with an error when a promise was broken.
fn run_faults(arguments: &FaultsArguments) -> anyhow::Result<()> {
    if let Some(seed) = arguments.seed {
        let (world, broken) = faults::run_one(seed);
        print!("{}", world.trace);
        println!("{}", json!({ "seed": seed, "broken": broken }));
        anyhow::ensure!(broken.is_empty(), "seed {seed} broke a promise");
        return Ok(());
    }
    let seeds = faults::seeds_of(arguments.hours, arguments.first);
    let seeds = arguments.first..arguments.first + seeds;
    let count = seeds.end - seeds.start;
    let began = Instant::now();
    let runs = faults::run(seeds, arguments.until_broken, |done| eprint!("\r{done} of {count} seeds"))?;
    eprintln!();
    keep(arguments.raw.as_deref(), "faults.jsonl", &runs)?;
    let found = Faults::of_all(&runs);
    let speed = found.hours * 3600.0 / began.elapsed().as_secs_f64() / AT_ONCE as f64;
    for (seed, text) in &found.broken {
        println!("seed {seed}: {text}");
    }
    println!(
        "{}",
        json!({
            "faults": found, "times_real_time_a_core": speed.round(), "promised": faults::INVARIANTS,
            "ran": found.seeds, "skipped": [],
        })
    );
    match found.broken.first() {
        Some((seed, _)) => {
            anyhow::bail!("a promise was broken: `cargo xtask sim faults --seed {seed}` shows how")
        }
        None => Ok(()),
    }
}

fn read_hour(traces: Option<&Path>) -> anyhow::Result<Hour> {
    let hour = match traces {
        Some(folder) => Hour::read(folder)?,
        None => Hour::fitted(0),
    };
    println!("requests: {}", hour.source);
    Ok(hour)
}

fn skipped(traces: Option<&Path>) -> Vec<&'static str> {
    match traces {
        Some(_) => Vec::new(),
        None => vec!["recorded traces: give their folder with --traces"],
    }
}

fn run_agents(arguments: &AgentsArguments) -> anyhow::Result<()> {
    let hour = read_hour(arguments.traces.as_deref())?;
    let seeds = arguments.first..arguments.first + arguments.seeds;
    let cases = seeds.flat_map(|seed| {
        Rules::ALL.map(|rules| Case {
            agent: arguments.agent,
            policy: Policy::Pomona,
            rules: Some(rules),
            // The product's own number of slots.
            tuning: Tuning { slots: EngineKnobs::default().batch.max_slots, ..Tuning::BEST },
            load: arguments.load,
            seed,
            hours: arguments.hours,
        })
    });
    let all = arguments.seeds * Rules::ALL.len() as u64;
    let work = |case| day::run(case, &hour);
    let runs = side_by_side(cases, work, |done, _| {
        eprint!("\r{done} of {all} days");
        true
    })?;
    eprintln!();
    keep(arguments.raw.as_deref(), "agents.jsonl", &runs)?;
    let comparison = Comparison::of(&runs);
    print!("{}", comparison.table());
    let skipped = skipped(arguments.traces.as_deref());
    let figures = json!({ "agents": comparison.json(), "requests": hour.source, "ran": runs.len(), "skipped": skipped });
    println!("{figures}");
    ensure_unbroken(&runs)
}

fn run_days(arguments: &DayArguments) -> anyhow::Result<()> {
    let hour = read_hour(arguments.traces.as_deref())?;
    let mut cases = Vec::new();
    for seed in arguments.first..arguments.first + arguments.seeds {
        for load in &arguments.loads {
            for (i, policy) in Policy::ALL.into_iter().enumerate() {
                if arguments.policies.as_ref().is_none_or(|only| only.contains(&i)) {
                    let mut tuning = Tuning::BEST;
                    tuning.slots = arguments.slots.unwrap_or(tuning.slots);
                    tuning.buffer = arguments.buffer.unwrap_or(tuning.buffer);
                    cases.push(Case {
                        agent: arguments.agent,
                        policy,
                        rules: None,
                        tuning,
                        load: *load,
                        seed,
                        hours: arguments.hours,
                    });
                }
            }
        }
    }
    let runs = run_cases(cases, &hour, arguments)?;
    let report = Report::of(&runs);
    print!("{}", report.table());
    let skipped = skipped(arguments.traces.as_deref());
    let figures =
        json!({ "day": report.json(), "requests": hour.source, "ran": runs.len(), "skipped": skipped });
    println!("{figures}");
    ensure_unbroken(&runs)
}

/// What these days come to, or have come to before.
fn run_cases(mut cases: Vec<Case>, hour: &Hour, arguments: &DayArguments) -> anyhow::Result<Vec<Figures>> {
    let all = cases.len();
    let mut runs = Vec::new();
    let mut kept = None;
    if let (Some(folder), Some(case)) = (&arguments.raw, cases.first()) {
        let program = std::fs::read(std::env::current_exe()?)?;
        let origin = kept::origin(&program, hour, case.tuning, case.hours);
        let (file, had) = Kept::open(&folder.join("day.jsonl"), origin, arguments.resume)?;
        kept = Some(file);
        let asked = |run: &Figures| cases.iter().any(|case| run.is_of(case));
        runs = had.into_iter().filter(asked).collect();
        cases.retain(|case| !runs.iter().any(|run| run.is_of(case)));
    }
    let before = runs.len();
    let work = |case| {
        let run = day::run(case, hour)?;
        kept.as_ref().map_or(Ok(()), |kept| kept.add(&run))?;
        Ok(run)
    };
    runs.extend(side_by_side(cases.into_iter(), work, |done, _| {
        eprint!("\r{} of {all} days", before + done);
        true
    })?);
    eprintln!();
    runs.sort_by_key(|run| (run.load, run.policy, run.seed));
    Ok(runs)
}

/// Writes the figures of single runs down, one a line.
fn keep(folder: Option<&Path>, name: &str, runs: &[impl Serialize]) -> anyhow::Result<()> {
    if let Some(folder) = folder {
        let lines: Result<Vec<String>, _> = runs.iter().map(serde_json::to_string).collect();
        std::fs::write(folder.join(name), lines?.join("\n") + "\n")?;
    }
    Ok(())
}
