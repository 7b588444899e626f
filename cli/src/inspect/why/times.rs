//! The time of the latest unmarked turn on this machine, and on the fastest rack or rented one.

use pomona_admin::status::{NodeStatus, Status};
use pomona_common::MachineRole;
use pomona_node::offload::LatestTurn;
use serde::Serialize;

#[derive(Debug, Serialize)]
pub(super) struct TurnTimes {
    #[serde(flatten)]
    turn: LatestTurn,
    /// `None` if no other machine has measured the model.
    elsewhere: Option<Elsewhere>,
}

/// The time on another machine while it is idle, and has as much of the prompt cached.
#[derive(Debug, Serialize)]
struct Elsewhere {
    name: String,
    ms: u64,
}

impl TurnTimes {
    pub(super) fn new(turn: LatestTurn, status: &Status, own: &NodeStatus) -> Self {
        let is_target = |node: &&NodeStatus| node.id != own.id && node.role != MachineRole::Laptop;
        let times = status.nodes.iter().filter(is_target).filter_map(|node| {
            Some(Elsewhere { ms: turn.ms_at(node.model_speeds.get(&turn.model)?)?, name: node.name.clone() })
        });
        let elsewhere = times.min_by_key(|elsewhere| elsewhere.ms);
        Self { turn, elsewhere }
    }

    pub(super) fn lines(&self) -> Vec<String> {
        let turn = &self.turn;
        let elsewhere = match &self.elsewhere {
            Some(Elsewhere { name, ms }) => {
                format!(" and {} on {name}, if that is idle and has the same cache", seconds(*ms))
            }
            None => "; no rack machine has measured the model".to_owned(),
        };
        let times = format!(
            "The latest unmarked turn ({} new tokens, {} of answer) takes about {} here{elsewhere}.",
            turn.prompt_tokens.saturating_sub(turn.cached_tokens),
            turn.answer_tokens,
            seconds(turn.here_ms),
        );
        let bound = turn.within_ms.map(|ms| {
            // A slowdown is at least 1.
            let setting = if ms < turn.here_ms { "prefer_faster" } else { "max_slowdown" };
            format!("With `node.{setting}`, it leaves only for a machine that needs at most {}.", seconds(ms))
        });
        [times].into_iter().chain(bound).collect()
    }
}

fn seconds(ms: u64) -> String {
    format!("{:.1} s", ms as f64 / 1e3)
}

#[cfg(test)]
mod tests {
    use pomona_common::NodeId;
    use pomona_common::machine::speed::ModelSpeed;

    use super::*;

    fn node(name: &str, role: MachineRole, decode_ms: u64) -> NodeStatus {
        let speed = ModelSpeed {
            prefill_ns_per_token: Some(2_000_000),
            context_unit: u32::MAX,
            decode_ns_per_token: Some(decode_ms * 1_000_000),
            staging: None,
        };
        let id = NodeId::from_bits(decode_ms.into());
        let mut node = NodeStatus::without_session(id, name.to_owned(), role);
        node.model_speeds.insert("coder".parse().unwrap(), speed);
        node
    }

    fn explained(nodes: Vec<NodeStatus>, within_ms: Option<u64>) -> String {
        let turn = LatestTurn {
            model: "coder".parse().unwrap(),
            prompt_tokens: 13_000,
            cached_tokens: 12_000,
            answer_tokens: 500,
            here_ms: 6000,
            within_ms,
        };
        let status = Status { nodes, ..Status::default() };
        TurnTimes::new(turn, &status, &status.nodes[0]).lines().join("\n")
    }

    #[test]
    fn names_the_fastest_rack_machine_and_the_setting_that_bounds_it() {
        let nodes = vec![
            node("mine", MachineRole::Laptop, 10),
            node("neighbour", MachineRole::Laptop, 5),
            node("mini-1", MachineRole::Rack, 80),
            node("mini-2", MachineRole::Rack, 40),
        ];
        assert_eq!(
            explained(nodes.clone(), Some(12_000)),
            "The latest unmarked turn (1000 new tokens, 500 of answer) takes about 6.0 s here and 22.0 s on mini-2, \
             if that is idle and has the same cache.\n\
             With `node.max_slowdown`, it leaves only for a machine that needs at most 12.0 s."
        );
        assert!(explained(nodes.clone(), Some(3000)).contains("`node.prefer_faster`"));
        let alone = explained(nodes[..2].to_vec(), None);
        assert!(alone.ends_with("6.0 s here; no rack machine has measured the model."), "{alone}");
    }
}
