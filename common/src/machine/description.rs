//! The hardware and software of a machine, as tickets record them.

use serde::{Deserialize, Serialize};

use crate::id::NodeId;
use crate::machine::report::{EngineBuild, NodeReport};

/// Stored as JSON in the ledger, so its fields keep their names.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MachineDescription {
    pub id: NodeId,
    pub name: String,
    pub chip: String,
    pub memory_bytes: Option<u64>,
    pub os: String,
    /// Pomona's version.
    pub version: String,
    /// Empty while no engine runs.
    pub build: EngineBuild,
}

impl MachineDescription {
    pub fn new(id: NodeId, name: &str, version: &str, report: &NodeReport) -> Self {
        let machine = &report.machine;
        Self {
            id,
            name: name.to_owned(),
            chip: machine.chip.clone(),
            memory_bytes: machine.memory_total.value().map(|bytes| bytes.get()),
            os: machine.os.clone(),
            version: version.to_owned(),
            build: report.engine.as_ref().map_or_default(|engine| engine.build.clone()),
        }
    }
}
