//! The types against JSON that was recorded from a cluster of the last release.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::{Endpoint, Events, Route};

const GOLDEN: &str = include_str!("../golden/0.10.0.jsonl");

#[derive(Deserialize)]
struct Exchange {
    method: String,
    path: String,
    request: Value,
    /// The response, or one event if the route streams.
    response: Value,
}

/// A route, and a function that reads its request and response and writes the response back.
type Check = (Route, fn(&Exchange) -> serde_json::Result<Value>);

fn round_trip<Q: DeserializeOwned, R: DeserializeOwned + Serialize>(
    exchange: &Exchange,
) -> serde_json::Result<Value> {
    Q::deserialize(&exchange.request)?;
    serde_json::to_value(R::deserialize(&exchange.response)?)
}

fn plain<Q: DeserializeOwned, R: DeserializeOwned + Serialize, const N: usize>(
    endpoint: &Endpoint<Q, R, N>,
) -> Check {
    (endpoint.route, round_trip::<Q, R>)
}

fn stream<E: DeserializeOwned + Serialize>(endpoint: &Endpoint<(), Events<E>>) -> Check {
    (endpoint.route, round_trip::<(), E>)
}

fn checks() -> Vec<Check> {
    vec![
        plain(&crate::acceptance::LIST_STEPS),
        plain(&crate::acceptance::ADD_STEP),
        plain(&crate::acceptance::RENEW_TRIAL),
        plain(&crate::aliases::SHOW),
        plain(&crate::aliases::CHANGE),
        plain(&crate::audit::CHANGES),
        plain(&crate::audit::SPILLS),
        plain(&crate::backup::COPY),
        plain(&crate::clouds::LIST),
        plain(&crate::clouds::APPROVE),
        plain(&crate::clouds::REVOKE),
        plain(&crate::clouds::SET_BUDGET),
        plain(&crate::coordinators::LIST),
        plain(&crate::fallback::SHOW),
        plain(&crate::fallback::CHANGE),
        plain(&crate::gates::SHOW),
        stream(&crate::gates::EVENTS),
        plain(&crate::gates::CLOSE_TICKET),
        plain(&crate::history::HISTORY),
        plain(&crate::keys::LIST),
        plain(&crate::keys::CREATE),
        plain(&crate::keys::CHANGE),
        plain(&crate::keys::REVOKE),
        plain(&crate::keys::ROTATE),
        plain(&crate::knobs::SHOW),
        plain(&crate::knobs::CHANGE),
        plain(&crate::losses::LIST),
        plain(&crate::leases::SET),
        plain(&crate::leases::REMOVE),
        plain(&crate::leases::EVICT),
        plain(&crate::dials::DIAL_TOKEN),
        plain(&crate::dials::DIAL_NODE),
        plain(&crate::membership::LIST_TOKENS),
        plain(&crate::membership::CREATE_TOKEN),
        plain(&crate::membership::REVOKE_TOKEN),
        plain(&crate::membership::SHOW_NODE),
        plain(&crate::membership::CHANGE_NODE),
        plain(&crate::membership::REVOKE_NODE),
        plain(&crate::membership::APPROVE_NODE),
        plain(&crate::models::REMOVE),
        plain(&crate::offload::SET_COMFORT),
        plain(&crate::overview::OVERVIEW),
        plain(&crate::overview::SHEDDING),
        plain(&crate::placement::PLAN),
        plain(&crate::placement::MOVES),
        plain(&crate::placement::EXPLAIN),
        plain(&crate::placement::CHANGE_POLICY),
        plain(&crate::placement::SET_PRIVATE),
        plain(&crate::placement::SET_AVAILABILITY),
        plain(&crate::placement::FORGIVE_KILLS),
        plain(&crate::sampling::SHOW),
        plain(&crate::sampling::CHANGE),
        plain(&crate::sampling::OF_MODEL),
        plain(&crate::slo::SHOW),
        plain(&crate::slo::CHANGE),
        plain(&crate::status::STATUS),
        plain(&crate::usage::CURRENT),
        plain(&crate::usage::MONTH),
    ]
}

/// The places where `new` lacks or changes something of `old`. It may add fields.
fn losses(at: &str, old: &Value, new: Option<&Value>) -> Vec<String> {
    match (old, new) {
        (Value::Object(old), Some(Value::Object(new))) => {
            old.iter().flat_map(|(name, old)| losses(&format!("{at}.{name}"), old, new.get(name))).collect()
        }
        (Value::Array(old), Some(Value::Array(new))) if old.len() == new.len() => {
            old.iter().zip(new).flat_map(|(old, new)| losses(&format!("{at}[]"), old, Some(new))).collect()
        }
        (old, Some(new)) if old == new || are_close(old, new) => Vec::new(),
        (old, Some(new)) => vec![format!("{at}: {old} became {new}")],
        (old, None) => vec![format!("{at}: {old} is missing")],
    }
}

/// The JSON parser may be off in a float's last bit.
fn are_close(old: &Value, new: &Value) -> bool {
    let float = |value: &Value| value.as_f64().filter(|_| value.is_f64());
    float(old).zip(float(new)).is_some_and(|(old, new)| (old - new).abs() <= old.abs() * 1e-14)
}

#[test]
fn recorded_exchanges_round_trip_losslessly() {
    let (checks, mut problems) = (checks(), Vec::new());
    for line in GOLDEN.lines() {
        let exchange: Exchange = serde_json::from_str(line).unwrap();
        let at = format!("{} {} ", exchange.method, exchange.path);
        let (route, _) = Route::find(&exchange.method, &exchange.path).expect(&at);
        let (_, round_trip) = checks.iter().find(|(other, _)| other == route).expect(&at);
        match round_trip(&exchange) {
            Ok(written) => problems.extend(losses(&at, &exchange.response, Some(&written))),
            Err(error) => problems.push(format!("{at}: {error}")),
        }
    }
    assert!(problems.is_empty(), "{problems:#?}");
}

#[test]
fn dropped_null_or_changed_number_is_detected() {
    let old = json!({ "a": null, "b": [1], "c": 0.7, "d": 1 });
    let new = json!({ "b": [1.0], "c": 0.7_f32, "d": 1, "added": 2 });
    assert_eq!(losses("", &old, Some(&new)).len(), 3);
}
