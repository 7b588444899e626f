//! The status that a node gives of itself, for commands on a machine that is away from its cluster.

use std::path::PathBuf;
use std::sync::Arc;

use pomona_admin::network_check::NetworkCheck;
use pomona_admin::readiness::UnavailableModel;
use pomona_admin::status::{ModelStatus, NodeStatus, Status, WrongClock};
use pomona_common::protocol::join::{DUPLICATE, DUPLICATE_REMEDY};
use pomona_common::{ClusterId, ModelRecord, NodeId};
use tokio::sync::watch;

use crate::cluster::coordinators::Coordinators;
use crate::cluster::keys::Keys;
use crate::machine::reporter::Reporter;
use crate::store::Store;
use crate::supervisor::Supervisor;
use pomona_common::protocol::instructions::Instructions;

/// The parts of a node that its status is read from.
#[derive(Clone)]
pub(crate) struct OwnStatus {
    pub(crate) id: NodeId,
    pub(crate) name: String,
    pub(crate) cluster: Option<ClusterId>,
    pub(crate) state_folder: PathBuf,
    pub(crate) keys: Keys,
    pub(crate) store: Store,
    pub(crate) supervisor: Supervisor,
    pub(crate) reporter: Reporter,
    pub(crate) instructions: watch::Receiver<Instructions>,
}

impl OwnStatus {
    /// This node with its models. The cluster's other models are listed as unavailable.
    pub(super) fn read(&self, coordinators: &Coordinators) -> Status {
        let problem = coordinators.version_problem();
        let (cause, advice) = match &problem {
            _ if coordinators.is_duplicate() => (DUPLICATE, DUPLICATE_REMEDY),
            Some((cause, remedy)) => (cause.as_str(), *remedy),
            None => {
                ("the cluster is unreachable", "it answers again when this machine reaches a coordinator")
            }
        };

        let stored = self.store.models().borrow().clone();
        let elsewhere = self.instructions.borrow().models_elsewhere(&stored);
        let loaded: Vec<_> = self.supervisor.view().borrow().loaded.iter().cloned().collect();
        let node = self.node();
        let model = |record: &ModelRecord| ModelStatus {
            record: record.clone(),
            task: record.known_task(),
            trained_context: Some(record.context),
            usable_context: node.context(&record.name),
            fingerprint: self.store.fingerprint(record),
            is_public: false,
        };
        let models = stored.iter().chain(&elsewhere).map(model).collect();
        let unavailable = elsewhere.into_iter().map(|record| UnavailableModel {
            model: record.name,
            expected: "on the cluster".to_owned(),
            cause: cause.to_owned(),
            advice: advice.to_owned(),
        });
        let jumped = pomona_clocks::jump().map(|jump| WrongClock::Jumped {
            name: self.name.clone(),
            by_s: jump.by_s,
            left_s: jump.left_s,
        });
        Status {
            wrong_clocks: Vec::from_iter(jumped),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            cluster: self.cluster,
            nodes: vec![node],
            models,
            loaded,
            not_ready: vec![cause.to_owned()],
            unavailable: unavailable.collect(),
            restricted: true,
            ..Status::default()
        }
    }

    /// The problem and its remedy, if this process may not send to its coordinators' network.
    pub(super) fn network_denial(&self) -> Option<String> {
        let denial = NetworkCheck::read_own(&self.state_folder)?.denial()?;
        Some(format!("{}: {}", denial.problem(&self.name), denial.remedy()))
    }

    fn node(&self) -> NodeStatus {
        let role = self.keys.role().unwrap_or_default();
        let mut node = NodeStatus::without_session(self.id, self.name.clone(), role);
        node.version = Some(env!("CARGO_PKG_VERSION").to_owned());
        node.report = Some(self.reporter.latest().borrow().report.clone());
        node.capacity = Some(Arc::new(self.supervisor.capacity()));
        node.gpu_limits.clone_from(&self.supervisor.view().borrow().gpu_limits);
        let progress = self.reporter.latest().borrow().progress.clone();
        node.loading = progress.into_iter().filter(|one| !one.is_copy).map(|one| one.model).collect();
        node.dormant = self.supervisor.view().borrow().dormant.keys().cloned().collect();
        node.folder_problem = self.store.folder_problem();
        node.keys_save_error.clone_from(&self.keys.save_error().borrow());
        node.selftest_problem.clone_from(&self.supervisor.view().borrow().selftest_problem);
        node.illness = self.supervisor.illness().map(|illness| illness.symptom);
        node.prefills = self.supervisor.prefills();
        node.comfort_watts = self.instructions.borrow().power_budget;
        node.derive_state();
        node
    }
}
