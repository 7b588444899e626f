//! This machine as its state folder shows it: where things are kept, what it is in a cluster, and what runs.

use std::net::SocketAddr;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;

use anyhow::Context;
use pomona_cluster_config::Config;
use pomona_coordinator::LostState;
use pomona_link::coordinator_credentials;
use pomona_link::coordinator_credentials::RemovalState;

use crate::host::part::Part;
use crate::host::settings::{Settings, running_config};

/// Caches nothing: every answer is read from the state folder, so it can be polled.
#[derive(Clone, Copy)]
pub(crate) struct Machine<'a> {
    config: &'a Config,
}

impl<'a> Machine<'a> {
    pub(crate) fn of(config: &'a Config) -> Self {
        Self { config }
    }

    pub(crate) fn admin_socket(self) -> PathBuf {
        self.config.state_folder().admin_socket()
    }

    pub(crate) fn node_folder(self) -> PathBuf {
        self.config.state_folder().node()
    }

    pub(crate) fn models_folder(self) -> PathBuf {
        self.config.state_folder().models()
    }

    /// Whether it has a coordinator, running or not.
    pub(crate) fn has_coordinator(self) -> bool {
        self.config.state_folder().has_coordinator()
    }

    /// Whether the cluster goes on without its coordinator, whose files are still in place.
    pub(crate) fn removal(self) -> RemovalState {
        RemovalState::read(&self.config.state_folder().authority())
    }

    /// Where its coordinator's last start found the one that its state folder is a copy of.
    pub(crate) fn original_coordinator(self) -> Option<SocketAddr> {
        coordinator_credentials::read_original(&self.config.state_folder().authority())
    }

    /// The loss of a database that kept its coordinator from its last start.
    pub(crate) fn lost_state(self) -> Option<LostState> {
        pomona_coordinator::lost_state(&self.config.state_folder())
    }

    pub(crate) fn has_unfinished_restore(self) -> bool {
        let state = self.config.state_folder();
        state.unpacked_backup().exists() && !state.coordinator().exists()
    }

    /// Whether its node has a membership, with or without a coordinator beside it.
    pub(crate) fn has_joined(self) -> bool {
        self.config.state_folder().has_joined()
    }

    /// Whether it is a node, with the coordinators on other machines.
    pub(crate) fn is_member(self) -> bool {
        !self.has_coordinator() && self.has_joined()
    }

    /// The id of its node as a command's argument, for a command that cannot do without it.
    pub(crate) fn node_id(self) -> anyhow::Result<String> {
        let id = self.config.state_folder().node_id();
        let id = id.context("no node runs on this machine: `pomona nodes` lists the cluster's nodes")?;
        Ok(id.to_string())
    }

    /// The settings that a part publishes while it runs.
    pub(crate) fn running(self, part: Part) -> Option<Settings> {
        Settings::of_running(&self.config.state, part)
    }

    pub(crate) fn runs(self, part: Part) -> bool {
        self.running(part).is_some()
    }

    /// The part whose endpoint serves the owner's own tools: the node, unless only a coordinator runs. The team's
    /// endpoint does not prefer this machine.
    pub(crate) fn part_for_tools(self) -> Part {
        if self.runs(Part::Coordinator) && !self.runs(Part::Node) { Part::Coordinator } else { Part::Node }
    }

    /// The process id of a running part, if its version publishes one.
    pub(crate) fn pid(self, part: Part) -> Option<u32> {
        self.running(part)?.pid
    }

    /// Whether a process listens on the admin socket: the coordinator, or on a member the node.
    pub(crate) fn serves_admin(self) -> bool {
        UnixStream::connect(self.admin_socket()).is_ok()
    }

    /// Where a part serves HTTP: by its own settings while it runs, else by the shell's.
    pub(crate) fn http(self, part: Part) -> SocketAddr {
        let config = running_config(self.config, part);
        match part {
            Part::Coordinator => config.own_http(),
            Part::Node => config.own_node_http(),
        }
    }
}
