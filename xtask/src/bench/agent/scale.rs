//! Scale models: real token counts, and 1/256 of the KV bytes under 1/256 of a 32 GB Mac's budget.

use std::path::PathBuf;
use std::process::Command;

use anyhow::Context;
use serde_json::Value;

use crate::commands::{output, run};
use crate::python;

pub(super) const SCALE: u64 = 256;

/// The sizes of a model that `xtask/mlx/scale_models.py` writes.
#[derive(Debug)]
pub(super) struct ScaleModel {
    pub(super) name: &'static str,
    /// The real model that it stands for.
    pub(super) like: &'static str,
    /// Scaled automatic KV budget of the real model, rounded down.
    pub(super) budget_mib: u64,
    /// KV bytes of a token in the layers with full attention.
    token_bytes: u64,
    /// Bytes of a sequence's recurrent state, or of the tokens within its window.
    state_bytes: u64,
    pub(super) trained_context: u64,
}

pub(super) const ATTENTION: ScaleModel = ScaleModel {
    name: "attention",
    like: "Qwen3-Coder-30B",
    budget_mib: 23,
    token_bytes: 384,
    state_bytes: 0,
    trained_context: 262_144,
};

pub(super) const MODELS: [ScaleModel; 3] = [
    ATTENTION,
    ScaleModel {
        name: "recurrent",
        like: "Qwen3.5-27B",
        budget_mib: 27,
        token_bytes: 256,
        state_bytes: 4 * (256 * 575 + 3 * (2 * 256 + 575)),
        trained_context: 262_144,
    },
    ScaleModel {
        name: "windowed",
        like: "gpt-oss-20b",
        budget_mib: 38,
        token_bytes: 96,
        state_bytes: 128 * 96,
        trained_context: 131_072,
    },
];

impl ScaleModel {
    /// Bytes that a sequence needs at least, without padding and checkpoints.
    pub(super) fn kv_bytes(&self, tokens: u64) -> u64 {
        tokens * self.token_bytes + self.state_bytes
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Turn,
    SubAgent,
    /// The first request of another conversation with the same system prompt and tools.
    SecondConversation,
}

/// A request of `xtask/mlx/agent_requests.py`.
#[derive(Debug, Clone)]
pub(super) struct Request {
    pub(super) kind: Kind,
    pub(super) tokens: u64,
    /// Tokens after the longest prefix that an earlier request had, or that was foreseeable after the last answer.
    pub(super) differing: u64,
    /// Tokens at the end of the previous turn that a question changes.
    pub(super) outdated: u64,
    pub(super) body: Value,
}

/// The written models, in a folder that also takes states and logs.
pub(super) struct ScaleModels {
    pub(super) work: PathBuf,
    packages: PathBuf,
}

impl ScaleModels {
    pub(super) fn write(work: PathBuf) -> anyhow::Result<Self> {
        let packages = python::install_alone("scale")?;
        let models = Self { work, packages };
        run("scale models", models.script("scale_models.py").arg(models.work.join("models")))?;
        Ok(models)
    }

    pub(super) fn folder(&self, name: &str) -> PathBuf {
        self.work.join("models").join(name)
    }

    /// An agent's requests, in order, from a system prompt of `system` tokens to prompts of nearly `longest`.
    pub(super) fn requests(&self, name: &str, system: u64, longest: u64) -> anyhow::Result<Vec<Request>> {
        let mut script = self.script("agent_requests.py");
        script.arg(self.folder(name)).args([system.to_string(), longest.to_string()]);
        let printed: Vec<Value> = serde_json::from_str(&output("agent's requests", &mut script)?)?;
        let requests: Option<Vec<Request>> = printed.into_iter().map(request).collect();
        requests.context("a request lacks its kind or its counts")
    }

    fn script(&self, name: &str) -> Command {
        let mut command = python::python(&self.packages);
        command.arg(crate::root().join("xtask/mlx").join(name));
        command
    }
}

fn request(mut printed: Value) -> Option<Request> {
    let kind = match printed["kind"].as_str()? {
        "turn" => Kind::Turn,
        "sub-agent" => Kind::SubAgent,
        "second conversation" => Kind::SecondConversation,
        _ => return None,
    };
    Some(Request {
        kind,
        tokens: printed["tokens"].as_u64()?,
        differing: printed["differing"].as_u64()?,
        outdated: printed["outdated"].as_u64()?,
        body: printed["body"].take(),
    })
}

#[cfg(test)]
mod tests {
    use pomona_common::machine::capacity::{GpuLimit, MemoryBudget};

    use super::*;

    /// The 4-bit weights are those of docs/reference/models.md. The GPU may use three quarters of the memory.
    #[test]
    fn budgets_match_a_32_gb_mac() {
        let budget =
            |weights| MemoryBudget::for_machine(32 << 30, Some(GpuLimit::Unified(24 << 30)), weights);
        let weights = [17_200_000_000, 16_100_000_000, 12_100_000_000];
        let budgets = weights.map(|weights| (budget(weights).kv / SCALE) >> 20);
        assert_eq!(MODELS.map(|model| model.budget_mib), budgets);
    }
}
