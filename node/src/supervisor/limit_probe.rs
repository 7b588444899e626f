//! The engine's memory: the GPU's limit, the automatic KV budget, and the capacity that the engine reports.

use std::time::Duration;

use pomona_common::machine::capacity::EngineCapacity;
use pomona_common::protocol::engine::EngineCommand;
use tokio::task::JoinSet;

use crate::engine_check;
use crate::supervisor::EngineProgram;
use crate::supervisor::actor::Actor;

/// Longest delay of a node's start by the engine's `info`. A later answer goes out with the next report.
const START_TIMEOUT: Duration = Duration::from_secs(5);

/// Asks for Metal's limit, which placement needs before any engine runs. Other back ends report theirs once they run.
pub(super) struct LimitProbe(JoinSet<Option<u64>>);

impl LimitProbe {
    pub(super) fn start(program: EngineProgram) -> Self {
        let mut task = JoinSet::new();
        if let EngineProgram::Mlx(path) = program
            && cfg!(target_os = "macos")
        {
            task.spawn(async move { engine_check::info(&path).await.ok()?.gpu_limit });
        }
        Self(task)
    }

    /// The limit, if it comes in time for the node's start.
    pub(super) async fn early(&mut self) -> Option<u64> {
        tokio::time::timeout(START_TIMEOUT, self.limit()).await.ok()?
    }

    /// Gives the limit at most once. Cancel-safe.
    pub(super) async fn limit(&mut self) -> Option<u64> {
        self.0.join_next().await?.ok()?
    }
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

    /// Records a limit that came after the node's start, unless a running engine has reported its own.
    pub(super) fn on_late_limit(&mut self, bytes: u64) {
        self.view.capacity.gpu_limit.get_or_insert(bytes);
        self.publish();
    }

    /// Records a capacity. The event that follows it publishes the view.
    pub(super) fn on_capacity(&mut self, engine: EngineCapacity) {
        let capacity = &mut self.view.capacity;
        capacity.gpu_limit = engine.gpu_limit.or(capacity.gpu_limit);
        capacity.engine = Some(engine);
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::*;

    fn answering_after(delay: Duration) -> LimitProbe {
        let mut task = JoinSet::new();
        task.spawn(async move {
            tokio::time::sleep(delay).await;
            Some(7)
        });
        LimitProbe(task)
    }

    #[tokio::test(start_paused = true)]
    async fn a_late_limit_arrives_without_delaying_the_start() {
        let mut timely = answering_after(START_TIMEOUT / 2);
        assert_eq!((timely.early().await, timely.limit().await), (Some(7), None));

        let (mut late, began) = (answering_after(4 * START_TIMEOUT), Instant::now());
        assert_eq!(late.early().await, None);
        assert!(began.elapsed() < 2 * START_TIMEOUT);
        assert_eq!(late.limit().await, Some(7));
    }
}
