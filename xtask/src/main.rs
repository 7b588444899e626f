//! `cargo xtask`: the development commands. Each does the set-up it needs, and reports at its end
//! what ran, and what was skipped and why.
#![forbid(unsafe_code)]
#![expect(clippy::print_stdout, clippy::print_stderr, reason = "this is a tool for the terminal")]

mod apt;
mod bench;
mod commands;
mod conda;
mod darwin;
mod demo;
mod dist;
mod figures;
mod fuzz;
mod git_install;
mod hub;
mod idle;
mod lint;
mod lint_level;
mod load;
mod mlx;
mod model;
mod node;
mod page;
mod planted;
mod prometheus;
mod python;
mod released;
mod report;
mod servers;
mod sim;
mod simulated_mac;
mod test;
mod up;
mod verify;

use std::num::NonZero;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Parser, Subcommand};

use lint_level::LintLevel;
use report::Report;

/// Build, run, test, benchmark and check Pomona.
#[derive(Parser)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Set everything up, build, fetch the default model, and start a cluster on this machine.
    Up(up::BuildOptions),
    /// Set everything up, build, and show a small team at work on this machine: a laptop that gets hot, and two minis.
    Demo(demo::DemoOptions),
    /// Set everything up and build the programs into `target/bin`, without starting them.
    Build(up::BuildOptions),
    /// Build this platform's archive and packages into `target/dist`.
    Dist {
        /// Build for another platform instead, from Linux.
        #[arg(long)]
        target: Option<dist::Target>,
        /// Address under which the files will be published, for `install.sh` and the Homebrew formula.
        #[arg(long)]
        url: Option<String>,
    },
    /// Set everything up and run the first tier of tests, which needs no root, browser or server.
    Test {
        /// Other tests instead, such as the second tier.
        kind: Option<test::Kind>,
        /// Only the tests of the tiers that the changes since this revision can affect, such as HEAD or origin/main.
        #[arg(long, value_name = "REV")]
        since: Option<String>,
        /// Only this half of the second tier.
        #[arg(long, value_parser = clap::value_parser!(u8).range(1..=2))]
        half: Option<u8>,
        #[command(flatten)]
        sequence: test::SequenceOptions,
    },
    /// Check format, lints, dependencies, documentation and tidiness; writes nothing.
    Verify(verify::VerifyOptions),
    /// Type-check and lint for macOS on Apple silicon.
    CheckDarwin,
    /// Format the sources of Rust and of the page.
    Fix,
    /// Run a benchmark, and write its results to `docs/reference/benchmarks`.
    Bench {
        /// The benchmark to run.
        kind: bench::Kind,
        /// Rounds; each measures every side, and a median needs three [default: 5, for agent and gpu 3].
        #[arg(long)]
        rounds: Option<NonZero<usize>>,
        #[command(flatten)]
        gpu: bench::GpuOptions,
    },
    /// Fuzz the parsers of untrusted bytes with libFuzzer.
    Fuzz {
        /// Fuzz target, a folder of `fuzz/corpus`; all by default.
        target: Option<String>,
        /// Seconds to spend on each target.
        #[arg(long, default_value_t = 60)]
        seconds: u32,
    },
    /// Run simulated clusters. `sim day` compares ways to route over a team's working day, `sim faults` injects
    /// faults for hours, `sim planted [DIR]` checks that planted bugs (patches) are caught. `sim --help` lists the
    /// options of the first two.
    #[command(disable_help_flag = true)]
    Sim {
        /// Arguments of the simulator.
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        arguments: Vec<String>,
    },
    /// Only prepare MLX, so that plain `cargo build` works.
    Setup,
}

fn main() -> ExitCode {
    let mut report = Report::default();
    let result = match Arguments::parse().command {
        Command::Up(options) => up::up(&options),
        Command::Demo(options) => demo::demo(&options),
        Command::Build(options) => up::build(&options).map(|pomona| println!("Built {}", pomona.display())),
        Command::Dist { target, url } => dist::dist(target, url.as_deref()),
        Command::Test { kind, since, half, sequence } => {
            test::test(kind, since.as_deref(), half, &sequence, &mut report)
        }
        Command::Verify(options) => mlx::ensure().and_then(|()| verify::verify(&options, &mut report)),
        Command::CheckDarwin => {
            mlx::ensure().and_then(|()| darwin::check(LintLevel::detect(&mut report)?, &mut report))
        }
        Command::Fix => commands::run("fmt", commands::cargo().arg("fmt")).and_then(|()| page::format()),
        Command::Bench { kind, rounds, gpu } => bench::bench(kind, rounds, &gpu),
        Command::Fuzz { target, seconds } => fuzz::fuzz(target.as_deref(), seconds),
        Command::Sim { arguments } => sim::sim(&arguments),
        Command::Setup => mlx::ensure(),
    };
    report.print();
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn root() -> PathBuf {
    let manifest = PathBuf::from(env!("CARGO_MANIFEST_DIR"));
    manifest.parent().map_or(manifest.clone(), PathBuf::from)
}

/// Where generated and downloaded things go.
fn target() -> PathBuf {
    root().join("target")
}
