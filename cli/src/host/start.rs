//! The command that starts Pomona on this machine. Beside a service, one in the foreground would lack its settings.

use pomona_cluster_config::Config;

use crate::host::machine::Machine;
use crate::host::part::Part;
use crate::host::service::{self, control};

const UP_SERVICE: &str = "pomona up --service";

/// What this machine has, and what of it runs.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Setup {
    pub(crate) has_coordinator: bool,
    pub(crate) has_joined: bool,
    pub(crate) coordinator: PartState,
    pub(crate) node: PartState,
}

#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct PartState {
    pub(crate) is_service: bool,
    pub(crate) is_running: bool,
}

impl Setup {
    pub(crate) fn of(config: &Config) -> Self {
        let machine = Machine::of(config);
        let state_of = |part| PartState {
            is_service: service::is_installed(config, part),
            is_running: machine.runs(part),
        };
        Self {
            has_coordinator: machine.has_coordinator(),
            has_joined: machine.has_joined(),
            coordinator: state_of(Part::Coordinator),
            node: state_of(Part::Node),
        }
    }

    /// The command that starts the parts that do not run.
    pub(crate) fn start_command(self) -> String {
        let Self { coordinator, node, .. } = self;
        let command = match self.has_coordinator {
            _ if node.is_service => UP_SERVICE,
            // `up --service` would add a node.
            true if coordinator.is_service && !coordinator.is_running => {
                return control::start_command(Part::Coordinator);
            }
            true if coordinator.is_running => "pomona node",
            true if node.is_running => "pomona coordinator",
            false if self.has_joined => "pomona node",
            _ => "pomona up",
        };
        command.to_owned()
    }

    /// The commands that stop everything and start it again, in backticks.
    pub(crate) fn restart_commands(mut self) -> String {
        let is_only_coordinator = self.coordinator.is_running && !self.node.is_running;
        (self.coordinator.is_running, self.node.is_running) = (false, false);
        let start = if is_only_coordinator && !self.has_service() {
            "pomona coordinator".to_owned()
        } else {
            self.start_command()
        };
        format!("`pomona down`, then `{start}`")
    }

    /// What makes a plain node of a machine whose coordinator was removed.
    pub(crate) fn removed_coordinator_remedy(self) -> String {
        let up = if self.has_service() { UP_SERVICE } else { "pomona up" };
        format!("`pomona down`, then `{up}`, restarts it as a plain node")
    }

    fn has_service(self) -> bool {
        self.coordinator.is_service || self.node.is_service
    }
}

pub(crate) fn start_command(config: &Config) -> String {
    Setup::of(config).start_command()
}

#[cfg(test)]
mod tests {
    use super::*;

    const ABSENT: PartState = PartState { is_service: false, is_running: false };
    const SERVICE: PartState = PartState { is_service: true, ..ABSENT };
    const RUNNING: PartState = PartState { is_running: true, ..ABSENT };

    fn founder(coordinator: PartState, node: PartState) -> Setup {
        Setup { has_coordinator: true, has_joined: false, coordinator, node }
    }

    fn member(node: PartState) -> Setup {
        Setup { has_joined: true, node, ..Setup::default() }
    }

    #[test]
    fn a_service_is_started_as_one_and_a_running_part_is_left_alone() {
        for (setup, command) in [
            (Setup::default(), "pomona up"),
            (member(ABSENT), "pomona node"),
            (member(SERVICE), UP_SERVICE),
            (founder(ABSENT, ABSENT), "pomona up"),
            (founder(SERVICE, SERVICE), UP_SERVICE),
            (founder(RUNNING, ABSENT), "pomona node"),
            (founder(ABSENT, RUNNING), "pomona coordinator"),
        ] {
            assert_eq!(setup.start_command(), command, "{setup:?}");
        }
    }

    #[test]
    fn a_machine_with_only_a_coordinator_gains_no_node() {
        let start = founder(SERVICE, ABSENT).start_command();
        assert!(start.starts_with("sudo ") && start.contains("coordinator"), "{start}");
        assert_eq!(founder(RUNNING, ABSENT).restart_commands(), "`pomona down`, then `pomona coordinator`");
        assert_eq!(founder(RUNNING, RUNNING).restart_commands(), "`pomona down`, then `pomona up`");
    }
}
