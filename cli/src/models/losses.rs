//! Asks before a model's name changes its meaning, with the coordinator's list of what is lost.

use std::time::Duration;

use anyhow::bail;
use pomona_admin::losses::{LIST, Loss, LossKind, NameChange};
use pomona_cluster_config::Config;

use crate::client::admin;
use crate::terminal::format::printable;
use crate::terminal::{prompt, tables};

/// This machine's models can be changed without the cluster, so a frozen coordinator must not hold that up. A working
/// one waits up to 5 s for the Macs that keep a copy.
const LISTING_TIMEOUT: Duration = Duration::from_secs(8);

/// Who decides whether a command goes on despite its losses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Consent {
    /// By `--yes`.
    Given,
    Person,
    Script,
}

impl Consent {
    pub(crate) fn of(yes: bool, json: bool) -> Self {
        match (yes, prompt::can_ask(json)) {
            (true, _) => Self::Given,
            (false, true) => Self::Person,
            (false, false) => Self::Script,
        }
    }

    /// Shows the losses, and fails unless the command may go on.
    pub(super) fn require(self, losses: &[Loss]) -> anyhow::Result<()> {
        let lines: Vec<String> = losses.iter().map(|loss| printable(&loss.text)).collect();
        match self {
            _ if losses.is_empty() => {}
            Self::Person => prompt::confirm(&lines.join("\n"))?,
            Self::Script if ends_privacy(losses) => {
                bail!("{}\nNothing was changed: add --yes to accept that", lines.join("\n"))
            }
            Self::Given | Self::Script => {
                lines.iter().for_each(|line| tables::inform(&format!("warning: {line}")))
            }
        }
        Ok(())
    }
}

/// `None` if no coordinator tells in time.
pub(crate) fn list(config: &Config, change: &NameChange) -> Option<Vec<Loss>> {
    admin::call_within(config, LISTING_TIMEOUT, &LIST, [&serde_json::json!(change)])
}

pub(super) fn ends_privacy(losses: &[Loss]) -> bool {
    losses.iter().any(|loss| loss.kind == LossKind::Privacy)
}
