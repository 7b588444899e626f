//! Watches this machine and acts on its readings: reports them, moves load off a laptop, and keeps a working Mac awake.

pub(crate) mod awake;
pub mod offload;
pub(crate) mod reporter;
