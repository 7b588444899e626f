//! The lease of one run on the nodes.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context, ensure};
use pomona_admin::acceptance::{RENEW_TRIAL, TrialRequest};
use pomona_cluster_config::Config;
use pomona_common::NodeId;
use pomona_common::protocol::trial::{TRIAL_LEASE, Trial, TrialStage, TrialView};
use pomona_report::acceptance::Plan;

use crate::client::admin;

/// Dropping it restores the knobs at once; a killed process leaves that to the end of the lease.
pub(super) struct TrialLease<'a> {
    pub(super) run: u64,
    pub(super) stage: TrialStage,
    /// `None` leaves the choice to the coordinator.
    with_laptops: Option<bool>,
    /// Empty leaves the choice to the coordinator.
    nodes: Vec<NodeId>,
    has_begun: bool,
    config: &'a Config,
    model: String,
    is_interrupted: Arc<AtomicBool>,
}

impl<'a> TrialLease<'a> {
    pub(super) fn new(
        config: &'a Config,
        model: &str,
        nodes: Vec<NodeId>,
        with_laptops: bool,
    ) -> anyhow::Result<Self> {
        Ok(Self {
            run: getrandom::u64().context("the system's random number generator failed")?,
            stage: TrialStage::Baseline,
            with_laptops: with_laptops.then_some(true),
            nodes,
            has_begun: false,
            config,
            model: model.to_owned(),
            is_interrupted: catch_signals()?,
        })
    }

    /// Keeps the run to the machines of its plan.
    pub(super) fn begin(&mut self, plan: &Plan) {
        self.with_laptops = Some(plan.pools.is_any());
        self.nodes = plan.machines.iter().map(|machine| machine.id).collect();
        self.has_begun = true;
    }

    /// Fails after Ctrl-C, and when a gate has tripped.
    pub(super) fn renew(&self) -> anyhow::Result<TrialView> {
        ensure!(!self.is_interrupted.load(Ordering::Relaxed), "it was interrupted");
        self.send(self.stage.clone())?.context("the coordinator ended the trial")
    }

    fn send(&self, stage: TrialStage) -> anyhow::Result<Option<TrialView>> {
        let laptops = self.with_laptops.map_or_default(|with| with.to_string());
        let trial = Trial { run: self.run, stage };
        let request = TrialRequest { trial, nodes: self.nodes.clone(), has_begun: self.has_begun };
        admin::call(self.config, &RENEW_TRIAL, [&self.model, &laptops], &request)
    }
}

impl Drop for TrialLease<'_> {
    fn drop(&mut self) {
        let _ = self.send(TrialStage::Over);
    }
}

fn catch_signals() -> anyhow::Result<Arc<AtomicBool>> {
    let is_interrupted = Arc::new(AtomicBool::new(false));
    let flag = is_interrupted.clone();
    crate::host::runtime::on_interrupt(move || {
        flag.store(true, Ordering::Relaxed);
        std::thread::sleep(TRIAL_LEASE);
        #[expect(
            clippy::exit,
            clippy::disallowed_methods,
            reason = "the coordinator hangs, and the lease is over"
        )]
        std::process::exit(1);
    })?;
    Ok(is_interrupted)
}
