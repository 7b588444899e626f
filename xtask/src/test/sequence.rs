//! Chooses the seeds of `tests/sequence`.

use std::process::Command;

use super::nextest::Built;

#[derive(Debug, clap::Args)]
#[command(next_help_heading = "Options of `test sequence`")]
pub(crate) struct Options {
    /// First seed to run.
    #[arg(long, default_value_t = 0)]
    first_seed: u32,
    /// Number of seeds; the tests' ports suffice for 400.
    #[arg(long, default_value_t = 200, value_parser = clap::value_parser!(u32).range(1..=400))]
    seeds: u32,
    /// Seeds that run side by side.
    #[arg(long, default_value_t = 8, value_parser = clap::value_parser!(u32).range(1..=64))]
    at_once: u32,
}

pub(super) fn command(built: &Built, options: &Options) -> Command {
    let mut command = built.tests("binary(=sequence) and test(=operators_commands_lose_nothing)");
    command
        .args(["--no-capture", "--final-status-level", "fail"])
        .env("POMONA_TEST_FIRST_SEED", options.first_seed.to_string())
        .env("POMONA_TEST_SEEDS", options.seeds.to_string())
        .env("POMONA_TEST_SEEDS_AT_ONCE", options.at_once.to_string());
    command
}
