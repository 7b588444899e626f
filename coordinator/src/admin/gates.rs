//! State of the nodes' gates, their events and their tickets.

use std::future::{Ready, ready};
use std::sync::Arc;

use futures_util::stream::{self, BoxStream, StreamExt};
use pomona_admin::gates::{self as api, EngineKills, GateEvent, GateRule, GateTicket, Gates, OpenGate};
use pomona_admin::{Changed, Event};
use pomona_clocks::wall_s;
use pomona_common::NodeId;
use pomona_common::policy::gate::Gate;
use pomona_common::unit::exact;
use pomona_decide::gates::rules::{RULES, Rule};
use pomona_decide::gates::{GateOptions, Ticket};
use pomona_decide::{ClusterState, Command, Transition};
use pomona_ledger::TicketSetup;
use tokio::sync::watch;

use super::{AdminCaller, AdminError, Routes, bad_request, current, write};

pub(super) fn routes() -> Routes {
    Routes::new().add(&api::SHOW, show).stream(&api::EVENTS, events).add(&api::CLOSE_TICKET, close)
}

fn name(state: &ClusterState, node: NodeId) -> Option<String> {
    state.nodes.get(&node).map(|record| record.name.clone())
}

fn event(state: &ClusterState, transition: &Transition) -> GateEvent {
    GateEvent {
        number: transition.number,
        at_s: transition.at_s,
        node: transition.node,
        name: name(state, transition.node).unwrap_or_else(|| transition.node.to_string()),
        gate: transition.subject.0,
        model: transition.subject.1.clone(),
        from: transition.from,
        to: transition.to,
        reason: transition.reason.clone(),
        samples: transition.samples.clone(),
        relocates: transition.relocates.clone(),
    }
}

fn ticket(state: &ClusterState, ticket: &Ticket, setups: &[TicketSetup]) -> GateTicket {
    let own =
        setups.iter().filter(|setup| (setup.number, setup.opened_s) == (ticket.number, ticket.opened_s));
    GateTicket {
        number: ticket.number,
        node: ticket.node,
        name: name(state, ticket.node),
        gate: ticket.subject.0,
        model: ticket.subject.1.clone(),
        opened_s: ticket.opened_s,
        closed: ticket.closed,
        text: ticket.text.clone(),
        reason: ticket.reason.clone(),
        samples: ticket.samples.clone(),
        setup: own.min_by_key(|setup| setup.noted_s).cloned(),
    }
}

fn rule(rule: &Rule, options: GateOptions) -> GateRule {
    let measures = match rule.gate {
        Gate::Swap if options.literal_swap => "all swap in use",
        _ => rule.measures,
    };
    GateRule {
        gate: rule.gate,
        measures: measures.to_owned(),
        unit: rule.unit.to_owned(),
        trips_above: exact(rule.limit),
        trips_after_s: rule.trips_after.as_secs(),
        clears_at: exact(rule.clears_at),
        clears_after_s: rule.clears_after.as_secs(),
        remedy: rule.remedy,
        secondary: rule.secondary.map(|(_, remedy)| remedy),
        secondary_after_s: rule.secondary.map(|(after, _)| after.as_secs()),
        forbidden: rule.forbidden.to_vec(),
    }
}

async fn show(admin: AdminCaller, []: [String; 0], (): ()) -> Result<Gates, AdminError> {
    let state = current(&admin).await?;
    let (book, now_s) = (&state.gates, wall_s());
    let setups = admin.gatherer.ticket_setups(&state).await;
    let open = book.open.keys().flat_map(|node| OpenGate::of_node(&state, *node));
    let kills = book.kills.iter();
    let kills = kills
        .flat_map(|(node, kills)| kills.within_week(now_s).map(move |kills| (*node, kills)))
        .map(|(node, (model, at_s))| {
            let connected = admin.backend.sessions.get(node);
            EngineKills {
                node,
                name: name(&state, node),
                model: model.clone(),
                at_s,
                latest: connected.and_then(|connected| connected.snapshot().kill_causes.get(model).cloned()),
            }
        });
    Ok(Gates {
        rules: RULES.iter().map(|one| rule(one, admin.choices)).collect(),
        open: open.collect(),
        kills: kills.collect(),
        tickets: book.tickets.iter().map(|one| ticket(&state, one, &setups)).collect(),
        transitions: book.transitions.iter().map(|one| event(&state, one)).collect(),
    })
}

fn events(
    admin: AdminCaller,
    []: [String; 0],
    (): (),
    last_id: Option<u64>,
) -> Ready<Result<BoxStream<'static, Event<GateEvent>>, AdminError>> {
    let replica = &admin.backend.replica;
    let seen = last_id.unwrap_or_else(|| replica.known().gates.last_number());
    let batches = stream::unfold((replica.state(), seen), |(mut states, seen)| async move {
        let (events, seen) = next_events(&mut states, seen).await?;
        Some((stream::iter(events), (states, seen)))
    });
    ready(Ok(batches.flatten().boxed()))
}

/// Waits for transitions after number `seen`; `None` when the coordinator stops.
async fn next_events(
    states: &mut watch::Receiver<Arc<ClusterState>>,
    seen: u64,
) -> Option<(Vec<Event<GateEvent>>, u64)> {
    let state = states.wait_for(|state| state.gates.last_number() > seen).await;
    let state = state.ok()?.clone();
    let new = state.gates.transitions.iter().filter(|one| one.number > seen);
    let events = new.map(|transition| Event {
        id: Some(transition.number),
        name: "gate",
        data: event(&state, transition),
    });
    Some((events.collect(), state.gates.last_number()))
}

async fn close(admin: AdminCaller, [number]: [String; 1], (): ()) -> Result<Changed, AdminError> {
    let invalid = |_| bad_request(format!("`{number}` is not a ticket's number; see `pomona gates`"));
    let number: u64 = number.parse().map_err(invalid)?;
    write(&admin, Command::CloseTicket(number)).await
}
