//! The command that starts Pomona on this machine. Beside a service, one in the foreground would lack its settings.

use pomona_cluster_config::Config;

use crate::host::service::{self, control};
use crate::host::settings::Settings;

const UP_SERVICE: &str = "pomona up --service";

/// What this machine has, and what of it runs.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Setup {
    pub(crate) has_coordinator: bool,
    pub(crate) has_joined: bool,
    pub(crate) coordinator: Part,
    pub(crate) node: Part,
}

#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Part {
    pub(crate) is_service: bool,
    pub(crate) is_running: bool,
}

impl Setup {
    pub(crate) fn of(config: &Config) -> Self {
        let part = |name| Part {
            is_service: service::is_installed(config, name),
            is_running: Settings::of_running(&config.state, name).is_some(),
        };
        Self {
            has_coordinator: config.state.join("cluster/ca.key").exists(),
            has_joined: config.state.join("node/membership").exists(),
            coordinator: part("coordinator"),
            node: part("node"),
        }
    }

    /// The command that starts the parts that do not run.
    pub(crate) fn start_command(self) -> String {
        let Self { coordinator, node, .. } = self;
        let command = match self.has_coordinator {
            _ if node.is_service => UP_SERVICE,
            // `up --service` would add a node.
            true if coordinator.is_service && !coordinator.is_running => {
                return control::start_command("coordinator");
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
        let start = match is_only_coordinator && !self.has_service() {
            true => "pomona coordinator".to_owned(),
            false => self.start_command(),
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

    const ABSENT: Part = Part { is_service: false, is_running: false };
    const SERVICE: Part = Part { is_service: true, ..ABSENT };
    const RUNNING: Part = Part { is_running: true, ..ABSENT };

    fn founder(coordinator: Part, node: Part) -> Setup {
        Setup { has_coordinator: true, has_joined: false, coordinator, node }
    }

    fn member(node: Part) -> Setup {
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
