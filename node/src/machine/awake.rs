//! Keeps a Mac awake while its engine works.

use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::supervisor::EngineView;

/// Follows the engine until the stop.
pub(crate) async fn keep_awake(view: watch::Receiver<EngineView>, stopped: CancellationToken) {
    tokio::select! {
        () = pomona_clocks::keep_awake(|| works(&view.borrow())) => {}
        () = stopped.cancelled() => {}
    }
}

fn works(view: &EngineView) -> bool {
    let classes = view.report.iter().flat_map(|report| report.classes.values());
    !view.loading.is_empty() || classes.into_iter().any(|class| class.running + class.waiting > 0)
}
