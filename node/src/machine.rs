//! Watches this machine and acts on its readings: reports them, and moves load off a laptop.

pub mod offload;
pub(crate) mod reporter;

use crate::supervisor::EngineView;

/// Whether the engine loads or answers. Tuning does not count.
pub(crate) fn has_work(view: &EngineView) -> bool {
    let classes = view.report.iter().flat_map(|report| report.classes.values());
    !view.loading.is_empty() || classes.into_iter().any(|class| class.running + class.waiting > 0)
}
