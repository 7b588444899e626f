//! Scenarios whose drivers are part of xtask, as tests that run beside the others.

use std::path::PathBuf;

use super::{METAL_ON_CPU, agent_day, real_size};
use crate::bench::agent::check_counts;
use crate::commands::run;

fn programs() -> PathBuf {
    std::env::var_os("POMONA_TEST_PROGRAMS").expect("run this test through `cargo xtask test slow`").into()
}

#[test]
#[ignore = "needs the built programs"]
fn an_agent_prefills_only_what_differs() -> anyhow::Result<()> {
    check_counts(&programs(), "cpu")
}

#[test]
#[ignore = "needs the built programs"]
fn an_agent_prefills_only_what_differs_on_metals_paths() -> anyhow::Result<()> {
    check_counts(&programs(), METAL_ON_CPU)
}

#[test]
#[ignore = "needs the built programs"]
fn recorded_days_of_agents_keep_their_caches() -> anyhow::Result<()> {
    run("replay", &mut agent_day::replay(&programs())?)
}

#[test]
#[ignore = "needs the built programs, and Linux for the simulated Metal device"]
fn models_run_at_real_size() -> anyhow::Result<()> {
    run("models at real size", &mut real_size::short(&programs())?)
}
