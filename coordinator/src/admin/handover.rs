//! What a coordinator passes on before it removes itself: the team's endpoint, and its machine's right to operate.

use pomona_admin::coordinators::{CoordinatorStatus, Handover};
use pomona_clocks::wall_s;
use pomona_common::NodeId;
use pomona_decide::Command;

use super::{AdminCaller, write};
use crate::coordinators::raft_link::{self, OPEN_ENDPOINT_CODE};

/// The holder of the grant if the shell's user cannot be one, such as for the name's letters.
const FALLBACK_OPERATOR: &str = "operator";

/// Passes on what it can, and names the rest. Repeating it changes nothing.
pub(super) async fn hand_over(
    admin: &AdminCaller,
    coordinators: Vec<CoordinatorStatus>,
    node: Option<NodeId>,
) -> Handover {
    let mut handover = Handover::default();
    let (address, has_tls) = admin.listening.http();
    if !address.ip().is_loopback() {
        match open_endpoint(admin, coordinators, has_tls).await {
            Ok(url) => handover.url = Some(url),
            Err(why) => handover.url_problem = Some(why),
        }
    }
    if let Some(node) = node {
        match grant(admin, node).await {
            Ok(name) => handover.operator = Some(name),
            Err(why) => handover.operator_problem = Some(why),
        }
    }
    handover
}

/// The other coordinators that are up: first those that stay on, then voters.
fn successors(mut coordinators: Vec<CoordinatorStatus>) -> Vec<CoordinatorStatus> {
    coordinators.retain(|one| one.connected && !one.this);
    coordinators.sort_by_key(|one| (one.laptop, !one.votes, one.number));
    coordinators
}

/// Asks only the first successor: after a call that timed out, a second one might open two.
async fn open_endpoint(
    admin: &AdminCaller,
    coordinators: Vec<CoordinatorStatus>,
    has_tls: bool,
) -> Result<String, String> {
    let first = successors(coordinators).into_iter().next();
    let connected = first.and_then(|one| Some((admin.peers.session(one.number)?, one.name)));
    let (session, name) = connected.ok_or("no other coordinator is connected")?;
    let answer = raft_link::call(&session, OPEN_ENDPOINT_CODE, has_tls.to_string().as_bytes()).await;
    let answer = answer.map_err(|error| format!("{name}: {error}"))?;
    let url = serde_json::from_slice(&answer).unwrap_or_else(|error| Err(error.to_string()));
    url.map_err(|why: String| format!("{name}: {why}"))
}

async fn grant(admin: &AdminCaller, node: NodeId) -> Result<String, String> {
    if let Some(grant) = admin.backend.replica.known().operators.of_nodes.get(&node) {
        return Ok(grant.name.clone());
    }
    let mut problem = String::new();
    for name in [admin.by.as_str(), FALLBACK_OPERATOR] {
        let command = Command::GrantFormerCoordinator { node, name: name.to_owned(), now_s: wall_s() };
        match write(admin, command).await {
            Ok(_) => return Ok(name.to_owned()),
            Err(error) => problem = error.to_string(),
        }
    }
    Err(problem)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoint_goes_to_a_connected_machine_that_stays_on() {
        let one = |number, laptop, votes, connected| CoordinatorStatus {
            number,
            laptop,
            votes,
            connected,
            this: number == 1,
            ..CoordinatorStatus::default()
        };
        let all = vec![
            one(1, false, true, true),
            one(2, true, true, true),
            one(3, false, true, false),
            one(4, false, false, true),
            one(5, false, true, true),
        ];
        let order: Vec<_> = successors(all).iter().map(|one| one.number).collect();
        assert_eq!(order, [5, 4, 2]);
    }
}
