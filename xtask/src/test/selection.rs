//! The tests that a run may leave out, as nextest filtersets. They count as skipped. An ignored test that is not named
//! here runs, unless it lacks its [privileges](super::privileges).

use crate::commands::exists;

pub(super) const REAL_PROCESSES: &str =
    "binary(=e2e) or binary(=cluster) or binary(=bad_input) or binary(=journeys) or binary(=sequence)";
/// The tests of xtask that start the programs.
pub(super) const SCENARIOS: &str = "binary(=demo) or (package(xtask) and test(/^test::scenarios::/))";

/// Tests that run or are skipped together.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Group {
    pub(super) name: &'static str,
    pub(super) filterset: &'static str,
}

pub(super) const AGENT: Group = Group {
    name: "Claude Code's conversation on a real model",
    filterset: "binary(=e2e) and test(main_job::)",
};
pub(super) const ACCEPT: Group = Group {
    name: "repeated acceptance runs",
    filterset: "binary(=e2e) and test(real_engine_run_always_detects_a_slice)",
};
pub(super) const BATCHES: Group =
    Group { name: "large batch jobs under kills", filterset: "binary(=cluster) and test(/^batch_/)" };
pub(super) const CLIENTS: Group = Group {
    name: "coding agents and SDKs",
    filterset: "binary(=e2e) and test(/^(agents|embedding_clients|image_clients|ollama_clients|tool_clients)::/)",
};
pub(super) const INSTALL: Group = Group {
    name: "installation from a git URL",
    filterset: "binary(=e2e) and test(programs_from_a_git_url)",
};
pub(super) const MODELS: Group = Group {
    name: "real models of other families",
    filterset: "binary(=e2e) and test(/real_models_of_other_families|^real_models::|^vectors::/)",
};
pub(super) const RACK: Group = Group {
    name: "shared prefills of every family and under every fault, and standby copies after the idle minute",
    filterset: "binary(=e2e) and test(/^stages::.*long_|^standby::long::/)",
};
pub(super) const FAMILIES: Group =
    Group { name: "caches, moves and drafts of further families", filterset: "test(/further_families_/)" };
pub(super) const SERVERS: Group = Group {
    name: "mlx-lm, vllm-mlx, llama-server, Ollama and LiteLLM",
    filterset: "binary(=e2e) and test(/^litellm::|^fill::|^adopted::.*_is_adopted$|a_live_mlx_lm/)",
};
pub(super) const CODE_MODEL: Group = Group {
    name: "inline completion with Qwen2.5-Coder, beside llama-server",
    filterset: "binary(=e2e) and test(/^fill::/)",
};
pub(super) const UPDATE: Group =
    Group { name: "update of the released versions", filterset: "binary(=cluster) and test(=update)" };
pub(super) const LONG_SCENARIOS: Group = Group {
    name: "scenarios that wait for the gates' own timers or for a long prefill",
    filterset: "binary(=cluster) and test(/^(key_limits|swap|tail|slowed|unload|offload|kv_move)$/)",
};
/// The group's tests always run in f32. A CPU emulates bf16 so slowly that a second run takes as long as all other tests' together.
pub(super) const LONG_ON_METALS_PATHS: Group = Group {
    name: "the four slowest engine tests again on Metal's paths",
    filterset: "test(=parity::logits_match_mlx_lm_for_any_chunking) or test(/^growth::/) \
                or test(=conversations::with_sliding_windows) or test(=states::windows_never_miss_a_token)",
};
pub(super) const DRAFT_COVERAGE: Group = Group {
    name: "lean drafts on real texts",
    filterset: "package(pomona-sched) and test(/^draft_coverage::/)",
};
pub(super) const ADDRESS_SPACES: Group = Group {
    name: "address spaces of kernels",
    filterset: "package(pomona-engine) and test(kernel_tests::clang_)",
};
pub(super) const PAGE: Group =
    Group { name: "the page in a browser", filterset: "binary(=e2e) and test(/^page::/)" };
pub(super) const MONITORING: Group =
    Group { name: "dashboard and alerts", filterset: "binary(=e2e) and test(/^monitoring::/)" };
pub(super) const ALERTS: Group =
    Group { name: "alerts of an outage", filterset: "binary(=e2e) and test(/^monitoring::outage::/)" };
pub(super) const JOURNEYS: Group = Group { name: "the guide's commands", filterset: "binary(=journeys)" };
pub(super) const ZSH: Group =
    Group { name: "commands pasted into zsh", filterset: "binary(=tidy) and test(/^zsh::/)" };
pub(super) const SSH: Group =
    Group { name: "`node add` against sshd", filterset: "binary(=e2e) and test(/^node_add::/)" };
const REAL_SIZE: Group =
    Group { name: "models at real size", filterset: "test(=test::scenarios::models_run_at_real_size)" };
const SYSTEMD: Group = Group {
    name: "systemd's check of the unit",
    filterset: "binary(=e2e) and test(systemd_accepts_the_unit)",
};

/// The groups that this machine cannot run, with the reason.
pub(super) fn unavailable() -> Vec<(Group, &'static str)> {
    let has_systemd = exists("systemd-analyze");
    [
        (REAL_SIZE, cfg!(target_os = "linux"), crate::simulated_mac::NEEDS_LINUX),
        (SYSTEMD, has_systemd, "systemd-analyze is not installed"),
    ]
    .into_iter()
    .filter_map(|(group, is_available, why)| (!is_available).then_some((group, why)))
    .collect()
}

/// The filterset of all tests but those of these groups.
pub(super) fn all_but(groups: &[Group]) -> String {
    let exclusions = groups.iter().map(|group| format!(" and not ({})", group.filterset));
    std::iter::once("all()".to_owned()).chain(exclusions).collect()
}
