//! The table of what fits. The planner and every command that advises on it are tested against these rows.

use std::sync::Arc;

use pomona_admin::status::NodeStatus;
use pomona_common::machine::capacity::NodeCapacity;
use pomona_common::machine::report::NodeReport;
use pomona_common::unit::Reading;
use pomona_common::{Bytes, MachineRole, ModelDigests, ModelRecord, NodeId};
use pomona_decide::{ClusterState, Command, Inventory, NodeInventory, apply, plan};

use super::{Hardware, fit};
use crate::models::fleet;
use crate::models::shape::Shape;

const GIB: u64 = 1 << 30;
const GPT_OSS_20B: u64 = 12_100_000_000;

/// A model on a Mac. Sizes are in bytes.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Case {
    pub(crate) weights: u64,
    memory: u64,
    gpu_limit: u64,
    kv_budget: Option<u64>,
    pub(crate) fits: bool,
}

pub(crate) fn cases() -> impl Iterator<Item = Case> {
    // Weights; memory, GPU limit and configured KV budget in MiB; the verdict.
    let rows: [(u64, u64, u64, Option<u64>, bool); 11] = [
        (GPT_OSS_20B, 16_384, 12_288, None, false),
        (GPT_OSS_20B, 16_384, 14_336, None, true),
        (GPT_OSS_20B, 16_384, 12_288, Some(512), true),
        (GPT_OSS_20B, 24_576, 18_432, None, true),
        (GPT_OSS_20B, 24_576, 18_432, Some(8192), false),
        (10 * GIB, 16_384, 12_288, None, true),
        (10 * GIB + 1, 16_384, 12_288, None, false),
        // Some Macs leave their GPU two thirds of the memory.
        (19 * GIB, 32_768, 21_845, None, true),
        (20 * GIB, 32_768, 21_845, None, false),
        // The reserve holds also if the GPU may take everything.
        (12 * GIB, 16_384, 16_384, None, true),
        (12 * GIB + 1, 16_384, 16_384, None, false),
    ];
    rows.into_iter().map(|(weights, memory_mib, gpu_limit_mib, kv_budget_mib, fits)| Case {
        weights,
        memory: memory_mib << 20,
        gpu_limit: gpu_limit_mib << 20,
        kv_budget: kv_budget_mib.map(|mib| mib << 20),
        fits,
    })
}

impl Case {
    pub(crate) fn record(self) -> ModelRecord {
        ModelRecord {
            name: "model".parse().unwrap(),
            digests: ModelDigests::default(),
            weight_bytes: self.weights,
            dequantized_bytes: 8 * self.weights,
            kv_bytes_per_token: 1,
            context: 131_072,
            created_s: 0,
        }
    }

    /// The Mac as the cluster's status has it.
    pub(crate) fn node(self) -> NodeStatus {
        let mut report =
            NodeReport { kv_budget_bytes: self.kv_budget.unwrap_or(GIB), ..NodeReport::default() };
        report.machine.chip = "Apple M4".to_owned();
        report.machine.memory_total = Reading::Measured(Bytes(self.memory));
        NodeStatus {
            report: Some(Arc::new(report)),
            capacity: Some(self.capacity().into()),
            ..NodeStatus::without_session(NodeId::from_bits(1), "mini".to_owned(), MachineRole::Rack)
        }
    }

    pub(crate) fn hardware(self) -> Hardware {
        fleet::hardware_of(&self.node()).unwrap()
    }

    fn capacity(self) -> NodeCapacity {
        NodeCapacity { is_automatic: self.kv_budget.is_none(), gpu_limit: Some(self.gpu_limit), engine: None }
    }
}

#[test]
fn the_planner_places_what_fits() {
    for case in cases() {
        let id = NodeId::from_bits(1);
        let mut state = ClusterState::default();
        apply(&mut state, &Command::AddModel(case.record()));
        apply(&mut state, &Command::AdmitNode { id, name: "mini".to_owned(), now_s: 0 });
        let mut node = NodeInventory {
            stored: vec![case.record()],
            memory_total: Some(case.memory),
            kv_budget: case.kv_budget.unwrap_or(GIB),
            ..NodeInventory::default()
        };
        node.apply_capacity(&case.capacity());

        let outcome = plan(&state, &Inventory::from([(id, node)]), 1_000_000);

        let is_placed = outcome.step.is_some_and(|step| step.moves.iter().any(|change| change.load));
        assert_eq!(is_placed, case.fits, "{case:?}");
    }
}

#[test]
fn a_search_shows_what_fits() {
    for case in cases() {
        assert_eq!(fit(&Shape::of_size(case.weights), case.hardware()).is_some(), case.fits, "{case:?}");
    }
}
