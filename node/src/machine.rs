//! Watches this machine and acts on its readings: reports them, moves load off a laptop, and declines other
//! people's requests.

pub mod offload;
pub(crate) mod reporter;
pub mod share;

use crate::supervisor::EngineView;

/// Whether the engine loads or answers. Tuning does not count.
pub(crate) fn has_work(view: &EngineView) -> bool {
    let classes = view.report.iter().flat_map(|report| report.classes.values());
    !view.loading.is_empty() || classes.into_iter().any(|class| class.running + class.waiting > 0)
}
