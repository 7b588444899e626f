//! The drain that an update begins and ends.

use std::time::Duration;

use pomona_admin::ErrorCode;
use pomona_admin::placement::{AvailabilityChange, SET_AVAILABILITY};
use pomona_admin::status::Status;
use pomona_cluster_config::Config;
use pomona_decide::Availability;
use serde::{Deserialize, Serialize};

use crate::client::admin;
use crate::cluster::last_copies;
use crate::host::interrupt;
use crate::host::machine::Machine;
use crate::host::wait::{try_wait_until, wait_until};
use crate::lifecycle::update::decide;
use crate::terminal::tables;

/// Time after the deadline in which the node unloads.
const GRACE: Duration = Duration::from_secs(5);
/// Long enough for an election.
const END_TIMEOUT: Duration = Duration::from_secs(15);

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Drain {
    node: String,
    was_cordoned: bool,
    /// The cluster's record of this drain, which tells it from a later one of an operator.
    recorded: Option<Availability>,
}

impl Drain {
    /// Says why if there is none.
    pub(super) fn plan(config: &Config, status: Option<&Status>) -> Option<Self> {
        let node = Machine::of(config).node_id().ok()?;
        let skip = |why: &&str| tables::inform(&format!("This machine is not drained first: {why}."));
        let before = decide::may_drain(status, &node).inspect_err(skip).ok()?;
        Some(Self { node, was_cordoned: before == Availability::Cordoned, recorded: None })
    }

    pub(super) fn begin(&mut self, config: &Config, within_s: u64) -> anyhow::Result<()> {
        self.set(config, &AvailabilityChange::Draining { within_s })?;
        self.recorded = self.availability(config).ok().flatten().filter(|now| now.is_draining());
        Ok(())
    }

    /// Last copies are not waited for: they stay on this disk.
    pub(super) fn wait(&self, config: &Config, within_s: u64) -> anyhow::Result<()> {
        tables::inform(&format!("Draining, for up to {within_s} s: answers move to other machines."));
        try_wait_until(Duration::from_secs(within_s) + GRACE, || {
            interrupt::check()?;
            let held = last_copies::holdings(config, &self.node).ok();
            Ok(held.is_none_or(|held| held.models.is_empty()))
        })?;
        Ok(())
    }

    /// Says what to type if the drain cannot be ended.
    pub(super) fn end(&self, config: &Config) {
        if !wait_until(END_TIMEOUT, || self.try_end(config).is_ok()) {
            tables::inform("warning: this machine may still be drained: `pomona node uncordon` ends that.");
        }
    }

    fn try_end(&self, config: &Config) -> anyhow::Result<()> {
        let is_own = |now: Availability| now.is_draining() && self.recorded.is_none_or(|own| own == now);
        if !self.availability(config)?.is_some_and(is_own) {
            return Ok(());
        }
        if self.was_cordoned {
            match self.set(config, &AvailabilityChange::Cordoned) {
                // A node without a grant returns to its cordon when it ends its own drain.
                Err(error) if admin::code(&error) == Some(ErrorCode::Forbidden) => {}
                outcome => return outcome,
            }
        }
        self.set(config, &AvailabilityChange::Open)
    }

    fn set(&self, config: &Config, change: &AvailabilityChange) -> anyhow::Result<()> {
        admin::call(config, &SET_AVAILABILITY, [&self.node], change)?;
        Ok(())
    }

    fn availability(&self, config: &Config) -> anyhow::Result<Option<Availability>> {
        let nodes = admin::status(config)?.nodes;
        let own = nodes.iter().find(|one| one.id.to_string() == self.node);
        Ok(own.map(|own| own.availability))
    }
}
