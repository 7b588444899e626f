//! `GET /admin/v1/overview`: what the page shows of each node every second. `status` has whole reports with their
//! histograms, which are many times as large.

use axum::Router;
use axum::routing::get;
use pomona_clocks::wall_s;
use pomona_common::machine::report::NodeReport;
use pomona_decide::{presence, standing};
use serde_json::{Value, json};

use super::{Admin, AdminCaller, Json};
use crate::inventory::signals;

/// How long the latest requests may name a machine that was removed.
const FORMER_NAME_S: u64 = 7 * 86_400;

pub(super) fn routes() -> Router<Admin> {
    Router::new()
        .route("/admin/v1/overview", get(overview))
        .route("/admin/v1/shedding", get(shedding))
}

async fn shedding(admin: AdminCaller) -> Json {
    Json(json!(*admin.shed_history.borrow()))
}

async fn overview(admin: AdminCaller) -> Json {
    let (backend, now_s) = (&admin.backend, wall_s());
    let (state, signals) = (backend.replica.known(), signals(&backend.sessions));
    let nodes = state.nodes.iter().map(|(id, record)| {
        let connected = backend.sessions.get(*id);
        let connected = connected.as_ref();
        let report = connected.and_then(|connected| Some(connected.report()?.1));
        let mut node = json!({
            "id": id,
            "name": record.name,
            "role": record.role,
            "joined_s": record.joined_s,
            "approved": record.approved,
            "presence": connected.map_or(presence(record.role, None), |connected| connected.presence(record.role)),
            "availability": state.availability(*id, now_s),
            "lease": state.leases.of_nodes.get(id),
            "shed": state.offload.shed.get(id).map(|shed| {
                json!({ "level": shed.shedding.shed_level, "since_s": shed.since_s, "reason": shed.reason })
            }),
            "progress": connected.map(|connected| connected.progress()),
            "stalled": standing(*id, &signals, &state, now_s),
            "comfort_watts": report.as_ref().and_then(|report| state.comfort(*id, &report.machine.chip)),
        });
        // `json!` would copy these values.
        node["report"] = report.as_deref().map(readings).into();
        node
    });
    let mut body = json!({ "moves": backend.dispatcher.moves.newest_first() });
    body["nodes"] = nodes.collect();
    let former = state
        .revoked
        .iter()
        .filter(|(_, node)| node.revoked_s + FORMER_NAME_S > now_s);
    body["former"] = former
        .map(|(id, node)| (id.to_string(), node.name.clone()))
        .collect();
    Json(body)
}

fn readings(report: &NodeReport) -> Value {
    let machine = &report.machine;
    let classes = report.engine.iter().flat_map(|engine| &engine.classes);
    let classes = classes.map(|(class, of)| json!({ "class": class, "running": of.running, "waiting": of.waiting, "tokens": of.tokens }));
    let mut readings = json!({
        "at_ms": report.wall_ms,
        "chip": machine.chip,
        "watts": machine.power.value(),
        "power_source": machine.power_source,
        "supply": machine.conditions.supply.value(),
        "battery": machine.conditions.battery.value(),
        "thermal": machine.thermal.value(),
        "memory_total": machine.memory_total.value(),
        "memory_available": machine.memory_available.value(),
        "swap": machine.swap_used.value(),
        "blocked": report.blocked,
        "models": report.engine.as_ref().map_or(0, |engine| engine.models.len()),
        "slots": report.engine.as_ref().map(|engine| engine.knobs.total_slots),
    });
    readings["classes"] = classes.collect();
    readings
}
