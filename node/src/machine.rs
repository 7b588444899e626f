//! Watches this machine and acts on its readings: reports them, moves load off a laptop, and keeps a working Mac awake.

pub mod offload;
pub(crate) mod reporter;

use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::supervisor::EngineView;

/// Keeps a Mac awake while its engine works, until the stop.
pub(crate) async fn keep_awake(view: watch::Receiver<EngineView>, stopped: CancellationToken) {
    stopped.run_until_cancelled(pomona_clocks::keep_awake(|| works(&view.borrow()))).await;
}

fn works(view: &EngineView) -> bool {
    let classes = view.report.iter().flat_map(|report| report.classes.values());
    !view.loading.is_empty() || classes.into_iter().any(|class| class.running + class.waiting > 0)
}
