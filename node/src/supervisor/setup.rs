//! The supervisor's configuration.

use std::path::PathBuf;

use pomona_common::policy::timeouts::ProgressTimeouts;
use pomona_common::{EngineKnobs, NodeId, SloSet};

use super::models::ModelSettings;
use super::process::EngineProgram;
use super::settings::Features;

#[derive(Debug, Clone)]
pub(crate) struct Setup {
    pub(crate) node: NodeId,
    pub(crate) program: EngineProgram,
    pub(crate) knobs: EngineKnobs,
    /// Whether the engine derives its KV budget from the machine.
    pub(crate) automatic_kv_budget: bool,
    pub(crate) features: Features,
    pub(crate) models: ModelSettings,
    pub(crate) slos: SloSet,
    pub(crate) timeouts: ProgressTimeouts,
    /// The node's folder, with a record of the running engine.
    pub(crate) folder: PathBuf,
}
