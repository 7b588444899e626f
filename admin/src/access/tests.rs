use std::assert_matches;

use pomona_common::{ClusterId, KeyPrint, TokenId, TokenVerifier};
use pomona_decide::{Comfort, Reply, TokenRecord, apply};

use super::*;
use crate::operators::{Identity, OperatorList};

const OPERATOR: NodeId = NodeId::from_bits(1 << 120);
const FORMER_OPERATOR: NodeId = NodeId::from_bits(2 << 120);
const LAPTOP: NodeId = NodeId::from_bits(3 << 120);
const RENTED: NodeId = NodeId::from_bits(4 << 120);
const OTHER: NodeId = NodeId::from_bits(5 << 120);
const NEW: NodeId = NodeId::from_bits(6 << 120);

// The expected permissions, written apart from the endpoints' declarations. Any other route is for operators.
const LOCAL_ONLY: &[&str] = &["POST backup", "PUT listen"];
const ANY_NODE: &[&str] = &["GET ping", "GET status", "GET whoami"];
const OWN_NODE: &[&str] = &[
    "GET nodes/{node}",
    "GET nodes/{node}/batches",
    "GET nodes/{node}/last-copies",
    "GET nodes/{node}/models",
    "GET nodes/{node}/spare-copies",
    "DELETE nodes/{node}/spare-copies/{*name}",
    "PUT nodes/{node}/copies/{*name}",
    "POST nodes/{node}/certificate",
    "POST nodes/{node}/departure",
    "PUT nodes/{node}/availability",
    "PUT nodes/{node}/comfort",
    "PUT nodes/{node}/stops/{*name}",
];
/// The areas that laptop and rack nodes could read in 0.2.0, `copies`, which `plan` shows too, and those of later versions.
const READABLE: &[&str] = &[
    "acceptance",
    "aliases",
    "attention",
    "coordinators",
    "copies",
    "fallback",
    "gates",
    "history",
    "knobs",
    "losses",
    "overview",
    "plan",
    "presence",
    "sampling",
    "shedding",
    "slo",
    "tls",
    "truncation",
    "updates",
];
/// Routes that they may read in other areas.
const READABLE_ROUTES: &[&str] =
    &["GET nodes/{node}/history/{series}/{span_s}", "GET usage/series/{since_s}/{step_s}"];

fn token(admits: Admits) -> TokenRecord {
    TokenRecord {
        verifier: TokenVerifier([0; 32]),
        admits,
        name: String::new(),
        expires_s: 100,
        used_by: None,
    }
}

fn open_token(id: u128, admits: Admits, operator: Option<&str>) -> Command {
    let (id, token, now_s) = (TokenId::from_bits(id), token(admits), 1);
    match operator.map(str::to_owned) {
        Some(operator) => Command::OpenOperatorToken { id, token, operator, now_s },
        None => Command::OpenToken { id, token, lease: None, now_s },
    }
}

fn join(token: u128, node: NodeId, name: &str) -> Command {
    Command::ConsumeToken {
        token: TokenId::from_bits(token),
        node,
        name: name.into(),
        key: KeyPrint([node.to_string().as_bytes()[1]; 32]),
        approved: true,
        now_s: 2,
    }
}

fn grant(node: NodeId, name: &str) -> Command {
    Command::GrantOperator { node, name: name.into(), now_s: 3 }
}

fn revoke(name: &str, node: Option<NodeId>) -> Command {
    Command::RevokeOperator { name: name.into(), node }
}

#[track_caller]
fn done(state: &mut ClusterState, command: &Command) {
    assert_eq!(apply(state, command), Reply::Done, "{command:?}");
}

#[track_caller]
fn refused(state: &mut ClusterState, command: &Command) {
    let before = state.clone();
    assert_matches!(apply(state, command), Reply::Refused(_), "{command:?}");
    assert_eq!(*state, before);
}

fn cluster() -> ClusterState {
    let mut state = ClusterState::default();
    done(&mut state, &Command::Found(ClusterId::from_bits(1)));
    for record in state.coordinators.values_mut() {
        record.name = "studio".into();
    }
    let machines = [
        (OPERATOR, "anns-mac", MachineRole::Laptop, Some("ann")),
        (FORMER_OPERATOR, "bobs-mac", MachineRole::Laptop, Some("bob")),
        (LAPTOP, "laptop", MachineRole::Laptop, None),
        (RENTED, "rented", MachineRole::Rented, None),
        (OTHER, "other", MachineRole::Rack, None),
    ];
    for (id, (node, name, role, operator)) in (1..).zip(machines) {
        done(&mut state, &open_token(id, Admits::Node(role), operator));
        done(&mut state, &join(id, node, name));
    }
    done(&mut state, &revoke("bob", None));
    state
}

fn authorize(state: &ClusterState, caller: Caller, route: &Route, node: &str) -> Result<(), AdminError> {
    let path = route.path.replace("{node}", node).replace(['{', '}', '*'], "x");
    caller.authorize(state, route, &path)
}

fn route(method: &str, path: &str) -> &'static Route {
    Route::find(method, path).unwrap().0
}

#[test]
fn every_route_admits_exactly_its_callers() {
    let state = cluster();
    let mut labels = Vec::new();
    for route in crate::routes() {
        let path = route.path.strip_prefix("/admin/v1/").unwrap();
        let label = format!("{} {path}", route.method.as_str());
        let listed = |list: &[&str]| list.contains(&label.as_str());
        let is_readable = label.starts_with("GET ") && READABLE.contains(&path.split('/').next().unwrap());
        let is_readable = is_readable || listed(READABLE_ROUTES);
        let (any, own) = (listed(ANY_NODE), listed(OWN_NODE));
        for (caller, target, expected) in [
            (OPERATOR, "other", !listed(LOCAL_ONLY)),
            (FORMER_OPERATOR, "bobs-mac", any || is_readable || own),
            (FORMER_OPERATOR, "other", any || is_readable),
            (LAPTOP, "laptop", any || is_readable || own),
            (LAPTOP, "other", any || is_readable),
            (RENTED, "rented", any || own),
            (RENTED, "other", any),
            (NEW, "other", any),
        ] {
            let verdict = authorize(&state, Caller::Node(caller), route, target).map_err(|error| error.code);
            let expected = if expected { Ok(()) } else { Err(ErrorCode::Forbidden) };
            assert_eq!(verdict, expected, "{label} by {} on {target}", state.node_name(caller));
        }
        assert_eq!(authorize(&state, Caller::Local, route, "other"), Ok(()), "{label}");
        labels.push(label);
    }
    for expected in [LOCAL_ONLY, ANY_NODE, OWN_NODE, READABLE_ROUTES].concat() {
        assert!(labels.iter().any(|label| label == expected), "{expected} is no route");
    }
}

#[test]
fn node_cannot_impersonate_another_by_name() {
    let mut state = cluster();
    let comfort = route("PUT", "/admin/v1/nodes/x/comfort");
    let (own, other) = (LAPTOP.to_string(), OTHER.to_string());
    for text in ["laptop", "%6Captop", &own, &own[..8]] {
        assert_eq!(authorize(&state, Caller::Node(LAPTOP), comfort, text), Ok(()), "{text}");
    }
    for name in [&other, &other[..8]] {
        done(&mut state, &Command::RenameNode { node: LAPTOP, name: name.into() });
        assert!(authorize(&state, Caller::Node(LAPTOP), comfort, name).is_err(), "{name}");
    }
}

#[test]
fn denial_names_the_coordinator_and_the_grant_command() {
    let mut state = cluster();
    let keys = route("GET", "/admin/v1/keys");
    let message =
        |state: &ClusterState, node| authorize(state, Caller::Node(node), keys, "").unwrap_err().message;
    let hint = "run it on studio, or grant access there with `pomona operator add NAME --node";
    assert!(message(&state, LAPTOP).ends_with(&format!("{hint} laptop`")));
    assert!(!message(&state, RENTED).contains("operator add"));
    done(&mut state, &Command::RenameNode { node: LAPTOP, name: "Zoë's Mac".into() });
    assert!(message(&state, LAPTOP).ends_with(&format!("{hint} {LAPTOP}`")));
}

#[test]
fn only_a_coordinators_machine_adds_coordinators() {
    let state = cluster();
    let add = || open_token(9, Admits::Coordinator, None);
    assert!(Caller::Local.permit(&state, add()).is_ok());
    assert!(Caller::Node(OPERATOR).permit(&state, add()).is_err());
    let rack = open_token(9, Admits::Node(MachineRole::Rack), None);
    assert!(Caller::Node(OPERATOR).permit(&state, rack).is_ok());
}

#[test]
fn a_node_commits_only_changes_to_itself() {
    let state = cluster();
    for own in [LAPTOP, RENTED, FORMER_OPERATOR] {
        let permits = |command| Caller::Node(own).permit(&state, command).is_ok();
        for node in [own, OTHER] {
            let (comfort, now_s) = (Comfort::Off, 5);
            assert_eq!(permits(Command::SetComfort { node, comfort }), node == own);
            assert_eq!(permits(Command::RevokeNode { node, now_s }), node == own);
            assert_eq!(permits(set_availability(node, Availability::Open)), node == own);
            assert!(!permits(set_availability(node, Availability::Cordoned)));
            assert!(!permits(Command::SetLease { node, lease: None, now_s }));
            assert!(!permits(grant(node, "eve")));
        }
    }
}

fn set_availability(node: NodeId, availability: Availability) -> Command {
    Command::SetAvailability { node, availability }
}

#[test]
fn a_node_undoes_its_own_drain_but_not_an_operators() {
    use Availability::{Cordoned, Open};
    let mut state = cluster();
    let drain = Availability::Draining { until_s: 50 };
    let own = |availability| {
        Caller::Node(RENTED).permit(&cluster(), set_availability(RENTED, availability)).unwrap()
    };
    for before in [Open, Cordoned] {
        apply(&mut state, &set_availability(RENTED, before));
        done(&mut state, &own(drain));
        done(&mut state, &own(Availability::Draining { until_s: 60 }));
        done(&mut state, &own(Open));
        assert_eq!(state.placement.availability(RENTED), before);
    }
    refused(&mut state, &own(Open));
    // An operator takes over a drain by repeating it.
    done(&mut state, &own(drain));
    done(&mut state, &set_availability(RENTED, drain));
    refused(&mut state, &own(Open));
    refused(&mut state, &own(Availability::Draining { until_s: 900 }));
}

#[test]
fn invalid_grants_change_nothing() {
    let mut state = cluster();
    refused(&mut state, &grant(RENTED, "eve"));
    refused(&mut state, &grant(OPERATOR, "eve"));
    refused(&mut state, &grant(NEW, "eve"));
    refused(&mut state, &open_token(9, Admits::Node(MachineRole::Rented), Some("eve")));
    refused(&mut state, &open_token(9, Admits::Coordinator, Some("eve")));
    for name in ["", "..", "ann@studio", "a b", "zoë", &"a".repeat(33)] {
        refused(&mut state, &grant(LAPTOP, name));
        refused(&mut state, &open_token(9, Admits::Node(MachineRole::Laptop), Some(name)));
    }
    // A rented member that joins again keeps its role.
    done(&mut state, &open_token(9, Admits::Node(MachineRole::Laptop), Some("eve")));
    done(&mut state, &join(9, RENTED, "rented"));
    assert!(!state.operators.of_nodes.contains_key(&RENTED));
}

#[test]
fn revocation_invalidates_grants_and_unused_tokens() {
    let mut state = cluster();
    done(&mut state, &grant(LAPTOP, "ann"));
    done(&mut state, &grant(OTHER, "ann"));
    done(&mut state, &open_token(9, Admits::Node(MachineRole::Laptop), Some("ann")));
    done(&mut state, &revoke("ann", Some(LAPTOP)));
    done(&mut state, &Command::RevokeNode { node: OTHER, now_s: 5 });
    let list = OperatorList::of(&state, 5);
    assert_eq!((list.grants.len(), list.grants[0].node, list.tokens.len()), (1, OPERATOR, 1));
    assert!(OperatorList::of(&state, 100).tokens.is_empty());
    done(&mut state, &revoke("ann", None));
    refused(&mut state, &join(9, NEW, "new"));
    assert_eq!(state.operators, pomona_decide::Operators::default());
    // Replaying the token that carried a grant does not bring it back.
    assert_eq!(apply(&mut state, &join(1, OPERATOR, "anns-mac")), Reply::Unchanged);
    assert_eq!(Caller::Node(OPERATOR).role(&state), Role::Node);
}

#[test]
fn an_identity_lists_the_callers_routes() {
    let state = cluster();
    let of = |node| {
        let caller = Caller::Node(node);
        Identity::of(&state, caller, caller.audit_name(&state).unwrap())
    };
    let (operator, rented) = (of(OPERATOR), of(RENTED));
    assert_eq!((operator.name.as_str(), operator.is_operator), ("ann@anns-mac", true));
    assert!(
        operator.allowed.contains(&"POST /admin/v1/keys".to_owned()) && operator.own_node_only.is_empty()
    );
    assert_eq!((rented.name.as_str(), rented.is_operator), ("node:rented", false));
    assert_eq!((rented.allowed.len(), rented.own_node_only.len()), (ANY_NODE.len(), OWN_NODE.len()));
}
