//! Divides the usual tests into two tiers. The first needs only what the build needs, and the second is all the rest.

use super::ON_METALS_PATHS;
use super::nextest::{Built, filterset_of};
use super::selection::{REAL_PROCESSES, SCENARIOS};

/// The tests of `tests/e2e` in the first tier. They cover the main job on tiny models, and so download none.
const MAIN_JOB: [&str; 6] = [
    "metal_paths::an_agents_turns_are_drafted_and_cached_also_after_a_restart",
    "metal_paths::an_answer_that_repeats_itself_ends_and_says_why",
    "metal_paths::another_node_answers_for_one_that_keeps_computing_nan",
    "kv_transfer::real_engine_answer_leaves_a_drained_node_with_its_kv",
    "sensors::a_laptops_budget_and_heat_come_from_its_script",
    "sensors::the_kv_budget_comes_from_the_scripted_memory",
];
const DEMO: &str = "binary(=demo)";

/// The last line of a run of the first tier. The engine's other run is on the default device, which on a Mac is the GPU.
pub(super) const LEFT_OUT: &str = if cfg!(target_os = "macos") {
    "Left out: the engine's tests on this Mac's GPU, most tests of real processes, and tests that need a browser or a \
     download. `cargo xtask test slow` runs them."
} else {
    "Left out: most tests of real processes, the engine's tests in f32, and tests that need root, a browser or a \
     download. `cargo xtask test slow` runs them."
};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Tiers {
    First,
    Second,
    Both,
}

impl Tiers {
    pub(super) fn has_first(self) -> bool {
        self != Self::Second
    }

    pub(super) fn has_second(self) -> bool {
        self != Self::First
    }

    /// The tests of these tiers on the default device. The first tier also has the run on Metal's paths.
    pub(super) fn filterset(self, built: &Built) -> anyhow::Result<String> {
        Ok(match self {
            Self::First => first_tier(built)?,
            Self::Second => format!("not ({})", first_tier(built)?),
            Self::Both => "all()".to_owned(),
        })
    }
}

fn first_tier(built: &Built) -> anyhow::Result<String> {
    let processes = format!("{REAL_PROCESSES} or {SCENARIOS}");
    // A crate's test is ignored if it needs a tool, a download or minutes.
    let ignored = filterset_of(&built.ignored_tests(&format!("not ({processes})"))?);
    let main_job = MAIN_JOB.map(|name| format!("test(={name})")).join(" or ");

    Ok(format!(
        "{DEMO} or (binary(=e2e) and ({main_job})) or not ({processes} or ({ON_METALS_PATHS}) or {ignored})"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// nextest accepts a name that no test has, so a renamed test would leave the first tier unnoticed.
    #[test]
    fn every_test_of_the_main_job_exists() {
        for name in MAIN_JOB {
            let (module, function) = name.split_once("::").unwrap();
            let file = crate::root().join(format!("tests/e2e/{module}.rs"));

            assert!(
                std::fs::read_to_string(file).unwrap().contains(&format!("#[test]\nfn {function}()")),
                "{name}"
            );
        }
    }
}
