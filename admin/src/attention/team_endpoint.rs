//! Endpoints of the team that are down, or that have no substitute.

use super::Item;
use super::Severity::{Bad, Warn};
use crate::status::Status;

/// An endpoint that was never open is not down.
pub(super) fn down(status: &Status) -> Vec<Item> {
    let Some(team) = &status.team else {
        return Vec::new();
    };
    let item = |(name, url)| {
        let problem = format!("the team's endpoint {url} on {name} is down");
        match &team.url {
            Some(other) => Item::new(
                Warn,
                problem,
                format!("start its coordinator; until then, clients can use {other}"),
            ),
            None => {
                Item::new(Bad, problem, "start its coordinator, or run `pomona listen --http` on another one")
            }
        }
    };
    // A coordinator knows no offer from before its start. A cluster without keys has never served a team.
    if team.url.is_none() && team.down.is_empty() && team.has_keys && !team.unknown_on.is_empty() {
        let problem = format!(
            "no endpoint of the team answers: it is unknown whether {} had one",
            team.unknown_on.join(", ")
        );
        return vec![Item::new(Warn, problem, "start the unreachable coordinators")];
    }
    team.down.iter().map(item).collect()
}

/// Several coordinators suggest that any one may fail, which is not true of the only one with an open endpoint.
pub fn alone(status: &Status) -> Option<Item> {
    let team = status.team.as_ref().filter(|team| team.unknown_on.is_empty())?;
    let ([url], count @ 2..) = (&team.urls[..], status.coordinators.len()) else {
        return None;
    };
    let problem =
        format!("only one of {count} coordinators serves the team, at {url}: its clients fail with it");
    Some(Item::new(Warn, problem, "run `pomona listen --http` on the other coordinators"))
}
