//! Names the models that would be lost with a node, and waits until a drained node has none.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::bail;
use pomona_admin::losses::{LossKind, NameChange};
use pomona_admin::placement::{self as api, LastCopy, NodeHoldings};
use pomona_admin::shell_word;
use pomona_cluster_config::Config;
use pomona_common::{MachineRole, ModelName};
use pomona_decide::planner::copy_duration_s;

use crate::client::admin;
use crate::models::losses;
use crate::terminal::format::printable;
use crate::terminal::prompt::require_yes;
use crate::terminal::tables;

/// Time for which a copy may be blocked.
const GRACE: Duration = Duration::from_secs(15);
/// Time after a drain's deadline in which a busy node unloads. A silent node is disconnected much sooner.
const UNLOAD_TIMEOUT: Duration = Duration::from_mins(2);
/// Longest pause of a copy that is late. A node waits as long for a silent source.
const COPY_SILENCE: Duration = Duration::from_mins(1);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

pub(crate) fn holdings(config: &Config, node: &str) -> anyhow::Result<NodeHoldings> {
    admin::call(config, &api::HOLDINGS, [&node], &())
}

/// Names the models that would be lost with a node and, if `ask`, asks `question`. Fails unless the answer is yes.
pub(crate) fn confirm_loss(
    config: &Config,
    node: &str,
    question: &str,
    ask: bool,
) -> anyhow::Result<Vec<LastCopy>> {
    let holdings = holdings(config, node)?;
    let name = &holdings.name;
    if !holdings.connected {
        tables::inform(&format!("{name} is not connected: it may store the last copy of further models."));
    }
    name_losses(config, &holdings, "Would be lost");
    if ask && holdings.connected && !holdings.last_copies.is_empty() {
        tables::inform(&format!(
            "`pomona node drain {} --wait` copies last copies to other nodes first.",
            shell_word(name)
        ));
    }
    if ask {
        require_yes(question)?;
    }
    Ok(holdings.last_copies)
}

/// Prints a node's last copies after `verdict`, and then the aliases, keys and jobs that would lose them.
pub(crate) fn name_losses(config: &Config, holdings: &NodeHoldings, verdict: &str) {
    for copy in &holdings.last_copies {
        tables::inform(&format!("{verdict}: {copy}."));
    }
    if holdings.connected && holdings.last_copies.is_empty() {
        return;
    }
    match losses::list(config, &NameChange::RemoveNode { node: holdings.node.to_string() }) {
        Some(lost) => {
            let further = lost.iter().filter(|loss| loss.kind != LossKind::Copies);
            further.for_each(|loss| tables::inform(&printable(&loss.text)));
        }
        None => tables::inform("The cluster did not say which aliases, keys and jobs would lose a model."),
    }
}

/// What a wait for a drain does about a last copy that no other node can take.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum IfBlocked {
    /// The weights are about to leave the cluster.
    Fail,
    /// The weights stay on the node's disk, as for a reboot.
    Warn,
}

impl IfBlocked {
    pub(crate) fn for_role(role: MachineRole) -> Self {
        match role {
            MachineRole::Rented => Self::Fail,
            _ => Self::Warn,
        }
    }

    /// Takes out the copies that are not waited for.
    fn skip(self, holdings: &mut NodeHoldings) -> Vec<LastCopy> {
        let is_skipped = |copy: &mut LastCopy| self == Self::Warn && copy.blocked.is_some();
        holdings.last_copies.extract_if(.., is_skipped).collect()
    }
}

/// Waits until a drained node holds no model, and other nodes store all that it stores.
pub(crate) fn wait_until_empty(
    config: &Config,
    node: &str,
    within: Duration,
    if_blocked: IfBlocked,
) -> anyhow::Result<()> {
    let began = Instant::now();
    let mut wait = DrainWait::new(within);
    loop {
        let mut held = holdings(config, node)?;
        let skipped = if_blocked.skip(&mut held);
        if wait.is_over(&held, began.elapsed())? {
            for copy in skipped {
                tables::inform(&format!("warning: not copied: {copy}."));
            }
            return Ok(());
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Decides when waiting for a drain ends. Times count from its start.
struct DrainWait {
    within: Duration,
    /// Longest expected duration of the copies seen so far.
    copying: Duration,
    /// When a last copy was last not blocked.
    unblocked: Duration,
    /// The most bytes seen of each copy.
    copied: BTreeMap<ModelName, u64>,
    /// When a copy last had more bytes than ever before.
    advanced: Option<Duration>,
}

impl DrainWait {
    fn new(within: Duration) -> Self {
        Self {
            within,
            copying: Duration::ZERO,
            unblocked: Duration::ZERO,
            copied: BTreeMap::new(),
            advanced: None,
        }
    }

    fn is_over(&mut self, holdings: &NodeHoldings, elapsed: Duration) -> anyhow::Result<bool> {
        let (name, copies) = (&holdings.name, &holdings.last_copies);
        if !holdings.connected {
            bail!("{name} is not connected: its drain continues when it is back");
        }
        if holdings.models.is_empty() && copies.is_empty() {
            return Ok(true);
        }
        let bytes = copies.iter().map(|copy| copy.bytes).fold(0, u64::saturating_add);
        self.copying = self.copying.max(Duration::from_secs(copy_duration_s(bytes)));
        if copies.is_empty() || copies.iter().any(|copy| copy.blocked.is_none()) {
            self.unblocked = elapsed;
        }
        for copy in copies {
            let most = self.copied.entry(copy.model.clone()).or_default();
            if let Some(bytes) = copy.copied_bytes.filter(|bytes| bytes > most) {
                (*most, self.advanced) = (bytes, Some(elapsed));
            }
        }

        let is_advancing = self.advanced.is_some_and(|at| elapsed <= at + COPY_SILENCE);
        if elapsed <= self.unblocked + GRACE
            && (is_advancing || elapsed <= self.within + self.copying + UNLOAD_TIMEOUT)
        {
            return Ok(false);
        }
        let left: Vec<String> = if copies.is_empty() {
            holdings.models.iter().map(|model| format!("it holds `{model}`")).collect()
        } else {
            copies.iter().map(LastCopy::to_string).collect()
        };
        bail!(
            "{name} is not empty: {}. The drain continues: see `pomona plan show`, or end it with `pomona node uncordon {}`",
            left.join("; "),
            shell_word(name)
        )
    }
}

#[cfg(test)]
mod tests {
    use pomona_common::NodeId;

    use super::*;

    /// A node with no loaded model, and the last copy of one with 20 GB.
    fn unloaded(blocked: Option<&str>) -> NodeHoldings {
        let copy = LastCopy {
            model: "coder".parse().unwrap(),
            bytes: 20_000_000_000,
            nodes: vec!["mini-9".into()],
            awaits_owner: false,
            copied_bytes: None,
            copying_to: None,
            blocked: blocked.map(str::to_owned),
        };
        NodeHoldings {
            node: NodeId::from_bits(9),
            name: "mini-9".into(),
            connected: true,
            models: Vec::new(),
            last_copies: vec![copy],
        }
    }

    #[test]
    fn drain_waits_a_bounded_extra_time_for_a_last_copy() {
        let mut wait = DrainWait::new(Duration::from_secs(5));
        let mut holdings = unloaded(None);
        assert!(!wait.is_over(&holdings, Duration::from_mins(10)).unwrap());
        assert!(wait.is_over(&holdings, Duration::from_hours(1)).is_err());
        holdings.last_copies.clear();
        assert!(wait.is_over(&holdings, Duration::from_secs(601)).unwrap());
    }

    #[test]
    fn drain_waits_for_a_late_copy_while_it_advances() {
        let (mut wait, mut holdings) = (DrainWait::new(Duration::from_secs(5)), unloaded(None));
        for (elapsed_s, bytes, goes_on) in
            [(3600, 1, true), (7200, 2, true), (7250, 2, true), (7261, 2, false)]
        {
            holdings.last_copies[0].copied_bytes = Some(bytes);
            assert_eq!(
                wait.is_over(&holdings, Duration::from_secs(elapsed_s)).is_ok(),
                goes_on,
                "{elapsed_s}"
            );
        }
    }

    #[test]
    fn a_blocked_copy_ends_the_wait_early_with_its_reason() {
        let mut wait = DrainWait::new(Duration::from_mins(5));
        let holdings = unloaded(Some("no disk"));
        assert!(!wait.is_over(&holdings, GRACE).unwrap());
        let error = wait.is_over(&holdings, GRACE * 2).unwrap_err().to_string();
        assert!(error.contains("`coder`") && error.contains("no disk"), "{error}");
    }

    #[test]
    fn only_a_rented_node_waits_for_a_blocked_copy() {
        for (role, blocked, is_over) in [
            (MachineRole::Laptop, Some("no other node"), true),
            (MachineRole::Rack, Some("no other node"), true),
            (MachineRole::Rack, None, false),
            (MachineRole::Rented, Some("no other node"), false),
        ] {
            let mut holdings = unloaded(blocked);
            let skipped = IfBlocked::for_role(role).skip(&mut holdings);
            let ended = DrainWait::new(GRACE).is_over(&holdings, Duration::ZERO).unwrap();
            assert_eq!((ended, !skipped.is_empty()), (is_over, is_over), "{role} {blocked:?}");
        }
    }
}
