//! Commands for the rules that the whole cluster follows, and the audit log of their changes.

pub(crate) mod audit;
pub(crate) mod clouds;
pub(crate) mod fallback;
pub(crate) mod gates;
pub(crate) mod keys;
pub(crate) mod knobs;
pub(crate) mod operators;
pub(crate) mod slo;
