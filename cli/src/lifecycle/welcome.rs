//! The end of `pomona up`'s start: the first model, then the URLs and what to type next.

use std::time::Duration;

use pomona_admin::shell_word;
use pomona_admin::status::{NodeStatus, Status};
use pomona_cluster_config::{Config, EngineKind};
use pomona_common::NodeId;
use pomona_common::machine::capacity::{GpuLimit, NodeCapacity};

use crate::client::admin;
use crate::host::store_node;
use crate::host::wait::wait_until;
use crate::inspect::urls::{endpoints, endpoints_once_connected, node_origin};
use crate::models::advice::{self, MAX_FIRST_WAIT, Recommendation};
use crate::models::first_model;
use crate::models::fit::{FIRST_PROMPT_TOKENS, Hardware, MacSpeed};
use crate::terminal::progress::Progress;
use crate::terminal::tables;

/// Longest wait for a model to load, so that its log lines come first.
const LOAD_TIMEOUT: Duration = Duration::from_secs(30);
/// Longest wait for the node's capacity when no model loads; it only refines the advice.
const CAPACITY_TIMEOUT: Duration = Duration::from_secs(3);

fn has_loaded(node: &NodeStatus) -> bool {
    // Adopted servers have no capacity.
    node.capacity.as_deref().is_some_and(holds_model)
        || node.engine().is_some_and(|engine| !engine.models.is_empty())
}

fn holds_model(capacity: &NodeCapacity) -> bool {
    let engine = capacity.engine.as_ref();
    engine.is_some_and(|engine| !engine.contexts.is_empty())
}

fn capacity(status: &Status, node: NodeId) -> Option<&NodeCapacity> {
    status.node(node)?.capacity.as_deref()
}

/// What a machine's engine computes on.
#[derive(Debug, Clone, Copy)]
enum Device {
    Gpu(Hardware),
    Cpu,
    /// Only Metal's limit is known before an engine has run.
    Unknown,
}

/// Works in the background. A stop does not wait for it; the next start resumes a download.
pub(crate) fn start(config: &Config, node: NodeId, progress: &Progress) {
    let (config, progress) = (config.clone(), progress.clone());
    std::thread::spawn(move || {
        let program = shell_word(&std::env::args_os().next().unwrap_or_default().to_string_lossy());
        if config.engine != EngineKind::Mlx {
            let endpoints = serving(&config);
            return tables::say(&format!(
                "{endpoints}\nTry in another terminal:\n  {program} status\n  {program} page"
            ));
        }
        let expects_load = first_model::ensure(&config, &progress) && store_node::has_models(&config);
        let status = settled_status(&config, node, expects_load);
        let device = device(&config, capacity(&status, node));
        tables::say(&message(&program, &serving(&config), &status, expects_load, device));
    });
}

/// As [`start`], on a machine that has joined a cluster as a node.
pub(crate) fn start_joined(config: &Config) {
    let config = config.clone();
    std::thread::spawn(move || tables::say(&endpoints_once_connected(&config)));
}

/// The status once this node has reported its capacity, and a loaded model if one is expected; else the latest.
fn settled_status(config: &Config, node: NodeId, expects_load: bool) -> Status {
    let limit = if expects_load { LOAD_TIMEOUT } else { CAPACITY_TIMEOUT };
    let mut status = Status::default();
    wait_until(limit, || {
        status = admin::status(config).unwrap_or_default();
        capacity(&status, node).is_some_and(|capacity| !expects_load || holds_model(capacity))
    });
    status
}

fn device(config: &Config, capacity: Option<&NodeCapacity>) -> Device {
    let (Some(capacity), Some(memory)) =
        (capacity, pomona_probe::usable_memory(config.probe_script.as_deref()))
    else {
        return Device::Unknown;
    };
    let gpu = match capacity.gpu_limit {
        Some(bytes) if cfg!(target_os = "macos") => GpuLimit::Unified(bytes),
        Some(bytes) => GpuLimit::Dedicated(bytes),
        None if capacity.engine.is_some() => return Device::Cpu,
        None => return Device::Unknown,
    };
    let (chip, os) = pomona_probe::chip_and_os(config.probe_script.as_deref());
    Device::Gpu(Hardware {
        memory,
        gpu: Some(gpu),
        kv_budget: (!config.automatic_kv_budget).then_some(config.knobs.kv_budget_bytes),
        speed: MacSpeed::of(&chip, &os, memory),
    })
}

/// Scripts wait for the first line, and read its URL.
fn serving(config: &Config) -> String {
    format!("Pomona serves {}/v1\n{}", node_origin(config), endpoints(config))
}

/// `program` is the word that started this process: a checkout has no `pomona` on its `PATH`.
fn message(program: &str, endpoints: &str, status: &Status, expects_load: bool, device: Device) -> String {
    let models = &status.models;
    let mut lines = vec![String::new(), endpoints.to_owned()];
    if models.is_empty() {
        lines.push(format!("There is no model yet: `{program} model pull` adds one."));
    } else if expects_load && !status.nodes.iter().any(has_loaded) {
        lines.push(format!(
            "No model is loaded yet. See why in another terminal:\n  {program} models\n  {program} doctor"
        ));
        // Advice to pull another model would bury this.
        return lines.join("\n");
    } else if models.iter().any(|model| model.record.task().is_chat()) {
        lines.push(format!("Try in another terminal:\n  {program} chat Hello\n  {program} page"));
    }
    if !models.iter().any(|model| advice::suits_agents(&model.record)) {
        lines.push(agent_advice(program, device));
    }
    lines.join("\n")
}

fn agent_advice(program: &str, device: Device) -> String {
    let hardware = match device {
        Device::Gpu(hardware) => hardware,
        Device::Cpu => {
            return format!(
                "This machine computes on its CPU, which is too slow for coding agents: their prompts have 13,000 \
                 tokens or more. `{program} token create` adds a Mac."
            );
        }
        Device::Unknown => {
            return format!("`{program} model pull` takes a Hugging Face name, a file or a folder.");
        }
    };
    match advice::agent_model(hardware) {
        Some(recommendation) => pull_advice(program, recommendation, hardware.speed),
        None if hardware.kv_budget.is_some() => {
            "No model for coding agents fits with this engine.kv_budget_mib: try `auto`.".to_owned()
        }
        None => format!(
            "No model for coding agents fits this machine's memory. `{program} token create` adds a larger one."
        ),
    }
}

/// Ends with the command, where it is easiest to copy.
fn pull_advice(program: &str, recommendation: Recommendation, speed: Option<MacSpeed>) -> String {
    let Recommendation { choice, too_slow } = recommendation;
    let mut lines = Vec::new();
    let mut condition = String::new();
    if let Some(wait) = choice.first_wait {
        lines.push(format!(
            "A coding agent's first prompt has {},000 tokens or more. Estimated wait for that many with the model \
             below: {}. Later turns reuse the cache.",
            FIRST_PROMPT_TOKENS / 1000,
            advice::rough_duration(wait)
        ));
        if wait <= MAX_FIRST_WAIT {
            condition = format!(" and starts within {}", advice::rough_duration(MAX_FIRST_WAIT));
        }
    }
    if let Some(slow) = too_slow
        && let Some(wait) = slow.first_wait
    {
        let (name, wait) = (slow.model.name, advice::rough_duration(wait));
        lines.push(format!("{name} ranks higher and fits too, but would take {wait}."));
    }
    if let Some(chip) = speed.and_then(|speed| speed.substitute) {
        lines.push(format!("Pomona has no speeds for this chip, and assumes those of an {chip}."));
    }
    if speed.is_some_and(|speed| speed.needs_os_update) {
        lines.push(
            "This chip reads prompts about three times as fast from macOS 26.2 on: update, then install Pomona again."
                .to_owned(),
        );
    }
    lines.push(format!(
        "The best model for coding agents that fits this machine{condition} ({:.0} GB, about {},000 tokens of \
         context):\n  {program} model pull {}",
        choice.model.download_bytes as f64 / 1e9,
        choice.context / 1000,
        choice.model.name
    ));
    lines.join("\n")
}

#[cfg(test)]
mod tests {
    use pomona_admin::status::ModelStatus;
    use pomona_common::ModelDigests;
    use pomona_common::machine::capacity::EngineCapacity;

    use super::*;
    use crate::inspect::status::fixtures;

    const MAC_16_GB: Hardware =
        Hardware { memory: 16 << 30, gpu: Some(GpuLimit::Unified(12 << 30)), kv_budget: None, speed: None };

    fn model(weight_bytes: u64, context: u32) -> ModelStatus {
        fixtures::model("model", weight_bytes, context)
    }

    fn printed(models: &[ModelStatus], device: Device) -> String {
        let status = Status { models: models.to_vec(), ..Status::default() };
        message("pomona", "ENDPOINTS", &status, false, device)
    }

    #[test]
    fn a_chat_is_not_suggested_until_the_expected_model_is_loaded() {
        let mut loaded = EngineCapacity::default();
        loaded.contexts.insert("model".parse().unwrap(), 8192);
        for (engine, reported, is_loaded) in [
            (None, &[][..], false),
            (Some(EngineCapacity::default()), &[], false),
            (Some(loaded), &[], true),
            (None, &["model"], true),
        ] {
            let mut node = fixtures::node("studio", reported);
            let capacity = NodeCapacity { engine, ..NodeCapacity::default() };
            node.capacity = Some(capacity.into());
            let status =
                Status { nodes: vec![node], models: vec![model(270 << 20, 8192)], ..Status::default() };
            let text = message("pomona", "ENDPOINTS", &status, true, Device::Cpu);
            assert_eq!(text.contains("pomona chat"), is_loaded, "{text}");
            assert_eq!(text.ends_with("pomona models\n  pomona doctor"), !is_loaded, "{text}");
        }
    }

    #[test]
    fn welcome_suggests_pull_until_an_agent_model_is_stored() {
        let gpu = Device::Gpu(MAC_16_GB);
        let ending =
            "(6 GB, about 144,000 tokens of context):\n  pomona model pull mlx-community/Qwen3.5-9B-4bit";
        for models in [&[][..], &[model(270 << 20, 131_072)], &[model(5 << 30, 8192)]] {
            let text = printed(models, gpu);
            assert!(text.contains("ENDPOINTS\n") && text.ends_with(ending), "{text}");
            assert_eq!(text.contains("pomona chat"), !models.is_empty(), "{text}");
        }
        let mut adopted = model(0, 0);
        adopted.record.digests = ModelDigests::adopted("00");
        for stored in [model(5 << 30, 32_768), adopted] {
            let text = printed(&[model(270 << 20, 8192), stored], gpu);
            assert!(text.ends_with("pomona page"), "{text}");
        }
    }

    fn advice_for_32_gb(chip: &str, os: &str) -> String {
        let hardware = Hardware {
            memory: 32 << 30,
            gpu: Some(GpuLimit::Unified(24 << 30)),
            kv_budget: None,
            speed: MacSpeed::of(chip, os, 32 << 30),
        };
        agent_advice("pomona", Device::Gpu(hardware))
    }

    #[test]
    fn a_base_m4_gets_a_fast_model_and_the_wait_of_the_best_one() {
        let expected = [
            "A coding agent's first prompt has 13,000 tokens or more. Estimated wait for that many with the model \
             below: 30 seconds. Later turns reuse the cache.",
            "mlx-community/Qwen3.8-27B-4bit ranks higher and fits too, but would take 4 minutes.",
            "The best model for coding agents that fits this machine and starts within 2 minutes (20 GB, about \
             176,000 tokens of context):",
            "  pomona model pull mlx-community/Qwen3.6-35B-A3B-4bit",
        ];
        assert_eq!(advice_for_32_gb("Apple M4", "Darwin 15.5"), expected.join("\n"));
    }

    #[test]
    fn an_estimate_names_what_it_assumes() {
        let notes = ["Estimated wait", "those of an Apple M5 Pro.", "macOS 26.2"];
        for (chip, os, expected) in [
            ("Apple M5 Pro", "Darwin 26.3", [true, false, false]),
            ("Apple M9 Pro", "Darwin 30.0", [true, true, false]),
            ("Apple M5", "Darwin 26.1", [true, false, true]),
            ("Apple M1 (Virtual)", "Darwin 15.5", [false; 3]),
            ("AMD EPYC 9654 96-Core Processor", "Ubuntu 24.04", [false; 3]),
        ] {
            let text = advice_for_32_gb(chip, os);
            assert_eq!(notes.map(|note| text.contains(note)), expected, "{text}");
            assert_eq!(text.contains("starts within"), expected[0], "{text}");
        }
    }

    #[test]
    fn a_machine_that_cannot_serve_agents_gets_the_reason_and_no_model() {
        let small = Hardware { gpu: Some(GpuLimit::Dedicated(4 << 30)), ..MAC_16_GB };
        let configured = Hardware { kv_budget: Some(64 << 20), ..MAC_16_GB };
        for (device, reason) in [
            (Device::Cpu, "CPU"),
            (Device::Gpu(small), "this machine's memory"),
            (Device::Gpu(configured), "engine.kv_budget_mib"),
        ] {
            let text = printed(&[], device);
            assert!(text.contains(reason) && !text.contains("mlx-community"), "{text}");
            assert!(text.contains("`pomona model pull` adds one"), "{text}");
        }
    }

    #[test]
    fn a_path_with_spaces_is_quoted() {
        assert_eq!(shell_word("target/release/pomona"), "target/release/pomona");
        assert_eq!(shell_word("/Jo's code/pomona"), r"'/Jo'\''s code/pomona'");
    }
}
