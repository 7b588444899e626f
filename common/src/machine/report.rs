//! State of a node, reported every second.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::histogram::Histogram;
use crate::id::ModelName;
use crate::machine::conditions::Conditions;
use crate::policy::class::Class;
use crate::policy::knobs::EngineKnobs;
use crate::unit::{Bytes, Percent, Reading, Watts};

/// Version of the report's meaning, apart from the frame's.
pub const REPORT_VERSION: u16 = 2;
/// Time for which a report and its sensors may still show a request that has ended.
pub const REPORT_LAG: Duration = Duration::from_secs(2);
/// Follows the model's name in [`NodeReport::blocked`]. Reports are positional, so the name cannot get a field.
const BLOCKED_SEPARATOR: &str = ": ";

/// The state of a node at one moment.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct NodeReport {
    /// [`REPORT_VERSION`] of the sender.
    pub version: u16,
    /// Wall clock of the node, milliseconds since 1970.
    pub wall_ms: u64,
    /// Counts reports of this process; a gap is a lost report.
    pub sequence: u64,
    pub machine: MachineReport,
    /// The engine; `None` while it is not running.
    pub engine: Option<EngineReport>,
    /// Milliseconds that clients of the node's own endpoint waited for the first SSE byte.
    pub first_byte_ms: BTreeMap<Class, Histogram>,
    /// Whether the node's engine turns all weights into 32-bit floats, running or not.
    pub dequantizes: bool,
    /// KV budget of the node's engine in bytes, running or not.
    pub kv_budget_bytes: u64,
    /// Engine exits by signal or abort since the node started.
    pub engine_kills: u64,
    /// Generation of the target the node has reached.
    pub reached_generation: u64,
    /// Why it has not reached a newer one, if so.
    pub blocked: Option<String>,
    /// Models of the target that could not be loaded.
    pub failed: Vec<ModelName>,
}

/// The text of [`NodeReport::blocked`], which `/v1/ready` lists too.
pub fn blocked_text(model: &ModelName, why: &str) -> String {
    format!("{model}{BLOCKED_SEPARATOR}{why}")
}

/// Splits a [`blocked_text`] of any version into the model's name and the reason.
pub fn split_blocked(text: &str) -> Option<(&str, &str)> {
    text.split_once(BLOCKED_SEPARATOR)
}

/// Bytes of a model that have reached a node's disk, or its engine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ModelProgress {
    pub model: ModelName,
    pub is_copy: bool,
    pub done: u64,
    /// 0 until it is known.
    pub total: u64,
}

/// Readings of the machine.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct MachineReport {
    /// Power of the whole package or system, as the source defines it.
    pub power: Reading<Watts>,
    /// Source of `power` (`rapl`, `macmon`, `scripted`); empty when unavailable.
    pub power_source: String,
    pub swap_used: Reading<Bytes>,
    pub memory_total: Reading<Bytes>,
    /// Physical memory that can be had without swapping.
    pub memory_available: Reading<Bytes>,
    pub pressure: Reading<Percent>,
    pub thermal: Reading<Thermal>,
    /// The node's own process.
    pub agent: ProcessReport,
    pub engine: ProcessReport,
    /// Chip or processor name.
    pub chip: String,
    /// Operating system and build.
    pub os: String,
    pub conditions: Conditions,
}

/// Memory of one process.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub struct ProcessReport {
    pub rss: Reading<Bytes>,
    /// `phys_footprint` of macOS: what jetsam counts, Metal memory included.
    pub footprint: Reading<Bytes>,
}

/// Thermal state as macOS names it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Thermal {
    /// The chip is not throttled.
    Nominal,
    /// The temperature is slightly elevated.
    Fair,
    /// High; the system throttles.
    Serious,
    /// As high as it gets.
    Critical,
}

impl std::fmt::Display for Thermal {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Thermal::Nominal => "nominal",
            Thermal::Fair => "fair",
            Thermal::Serious => "serious",
            Thermal::Critical => "critical",
        })
    }
}

/// [`EngineBuild::backend`] where a server of another program does the work.
pub const ADOPTED_BACKEND: &str = "adopted";

/// Build and environment of the engine.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EngineBuild {
    pub mlx_version: String,
    /// Hash over MLX library, engine version and back end: equal hashes give equal answers.
    pub build: String,
    /// `cpu`, `metal`, `cuda`, `echo` or [`ADOPTED_BACKEND`].
    pub backend: String,
    /// Number type of weights and activations.
    pub precision: String,
    /// BLAS threads of the CPU back end; 0 elsewhere.
    pub threads: u32,
    /// BLAS library of the CPU back end; empty elsewhere.
    pub blas: String,
    /// Revision of the scheduler.
    pub scheduler: String,
}

/// State and counters of the engine since it started.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct EngineReport {
    pub build: EngineBuild,
    pub knobs: EngineKnobs,
    pub models: BTreeMap<ModelName, LoadedModel>,
    pub classes: BTreeMap<Class, ClassReport>,
    /// Bytes of KV cache in slabs.
    pub kv_used: u64,
    pub steps: u64,
    /// Milliseconds of a step.
    pub step_ms: Option<Histogram>,
}

impl EngineReport {
    /// Paused batch sequences, for the power budget or because the node sheds work.
    pub fn standing(&self) -> u32 {
        let gets_none = self.knobs.batch.max_slots == 0 || self.knobs.batch.is_paused();
        let batch = self.classes.get(&Class::Batch).filter(|_| gets_none);
        batch.map_or(0, |batch| batch.running + batch.waiting)
    }
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct LoadedModel {
    /// Number of running sequences.
    pub running: u32,
    /// Number of waiting sequences.
    pub waiting: u32,
    /// Number of tokens emitted.
    pub tokens: u64,
    /// Bytes of weights as loaded.
    pub weight_bytes: u64,
}

/// One class of load.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ClassReport {
    /// Sequences waiting for a slot.
    pub waiting: u32,
    /// Sequences in a slot.
    pub running: u32,
    /// Running sequences that are paused in favour of a more urgent class.
    pub paused: u32,
    /// Number of finished sequences.
    pub finished: u64,
    /// Number of cancelled sequences.
    pub cancelled: u64,
    /// Number of tokens emitted.
    pub tokens: u64,
    /// Batches: groups admitted together.
    pub batches: u64,
    /// Milliseconds that the window held the first of a group.
    pub window_ms: Histogram,
    /// Rows of the class in a step.
    pub batch_size: Histogram,
    /// Milliseconds from arrival at the engine to the first token.
    pub ttft_ms: Histogram,
    /// Tokens per second of one slot, over a whole answer.
    pub slot_tok_s: Histogram,
}

impl Default for ClassReport {
    fn default() -> Self {
        Self {
            waiting: 0,
            running: 0,
            paused: 0,
            finished: 0,
            cancelled: 0,
            tokens: 0,
            batches: 0,
            window_ms: Histogram::for_millis(),
            batch_size: Histogram::for_counts(),
            ttft_ms: Histogram::for_millis(),
            slot_tok_s: Histogram::for_counts(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_blocked_model_is_written_and_read_as_in_released_versions() {
        let released = "org/m: config.json: no room";
        assert_eq!(blocked_text(&"org/m".parse().unwrap(), "config.json: no room"), released);
        assert_eq!(split_blocked(released), Some(("org/m", "config.json: no room")));
        assert_eq!(split_blocked("no model is loaded yet"), None);
    }
}
