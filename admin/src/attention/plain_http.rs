//! Endpoints that serve plain HTTP to the network.

use pomona_common::MachineRole;

use super::Item;
use super::Severity::Warn;
use crate::status::{NodeStatus, Status};

const RISK: &str = "serves plain HTTP, so others on the network can read API keys and prompts";

pub(super) fn endpoints(status: &Status) -> Vec<Item> {
    let urls = status.team.iter().flat_map(|team| &team.urls).filter(|url| url.starts_with("http:"));
    let of_team = urls.map(|url| {
        Item::new(
            Warn,
            format!("the team's endpoint {url} {RISK}"),
            "run `pomona listen --http --tls` on its machine, and rotate the keys for new invitations",
        )
    });
    of_team.chain(status.nodes.iter().filter_map(of_node)).collect()
}

fn of_node(node: &NodeStatus) -> Option<Item> {
    let port = node.plain_http_port?;
    let remedy = match node.role {
        MachineRole::Rented => "run `pomona config set tls.certificate FILE tls.key FILE` there, and restart",
        MachineRole::Laptop | MachineRole::Rack => {
            "run `pomona config set tls.issuer cluster` there, and restart"
        }
    };
    Some(Item::new(Warn, format!("the endpoint of {} on port {port} {RISK}", node.name), remedy).on(node.id))
}
