//! The engine's memory: the GPU's limit, the automatic KV budget, and the capacity that the engine reports.

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use pomona_common::machine::capacity::EngineCapacity;
use pomona_common::protocol::engine::EngineCommand;
use tokio::process::Command;

use crate::supervisor::EngineProgram;
use crate::supervisor::actor::Actor;

/// Longest delay of a node's start by the engine's `info`. After it, the first running engine reports the limit.
const INFO_TIMEOUT: Duration = Duration::from_secs(5);

/// Metal's limit, which placement needs before any engine runs. Other back ends report theirs once they run.
pub(super) async fn metal_limit(program: &EngineProgram) -> Option<u64> {
    match program {
        EngineProgram::Mlx(path) if cfg!(target_os = "macos") => reported_gpu_limit(path).await,
        _ => None,
    }
}

async fn reported_gpu_limit(program: &Path) -> Option<u64> {
    let mut command = Command::new(program);
    command.arg("info").stdin(Stdio::null()).kill_on_drop(true);
    let output = tokio::time::timeout(INFO_TIMEOUT, command.output())
        .await
        .ok()?
        .ok()?;
    let info: serde_json::Value = serde_json::from_slice(&output.stdout).ok()?;
    info.get("gpu_limit")?.as_u64()
}

impl Actor {
    /// Tells a new engine to derive its KV budget, unless the configuration sets one.
    pub(super) fn send_budget(&self) {
        let Some(engine) = self.engine.as_ref().filter(|_| self.view.capacity.is_automatic) else {
            return;
        };
        match pomona_probe::usable_memory() {
            Some(memory_bytes) => {
                engine.send(EngineCommand::AutomaticBudget { memory_bytes });
            }
            None => tracing::warn!(
                bytes = self.knobs.kv_budget_bytes,
                "the machine's memory is unknown, using the default KV budget"
            ),
        }
    }

    /// Records a capacity. The event that follows it publishes the view.
    pub(super) fn on_capacity(&mut self, engine: EngineCapacity) {
        let capacity = &mut self.view.capacity;
        capacity.gpu_limit = engine.gpu_limit.or(capacity.gpu_limit);
        capacity.engine = Some(engine);
    }
}
