//! Asks the engine's program for the GPU's limit.

use std::path::Path;
use std::time::Duration;

use tokio::task::JoinSet;

use super::process::EngineProgram;
use crate::engines::engine_check;

/// Longest delay of a node's start by the engine's `info`. A later answer goes out with the next report.
const START_TIMEOUT: Duration = Duration::from_secs(5);
/// Devices of NVIDIA's driver, on Linux and under WSL.
const CUDA_DEVICES: [&str; 2] = ["/dev/nvidiactl", "/dev/dxg"];

/// Asks for the GPU's limit before any engine runs. Without it, placement counts weights in f32, as a CPU holds them.
pub(super) struct LimitProbe(JoinSet<Option<u64>>);

impl LimitProbe {
    pub(super) fn start(program: EngineProgram) -> Self {
        let mut task = JoinSet::new();
        if let EngineProgram::Mlx(path) = program
            && may_have_gpu()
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

/// Other machines start without waiting for the engine's program.
fn may_have_gpu() -> bool {
    cfg!(target_os = "macos") || CUDA_DEVICES.iter().any(|device| Path::new(device).exists())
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
