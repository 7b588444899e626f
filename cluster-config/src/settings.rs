//! Every fixed setting, once: its key in the file, its variables, and its field. The file, the environment and
//! `pomona config` all read this table, and docs/reference/configuration.md explains it.

use crate::Config;
use crate::field::Field;

pub(crate) struct Row {
    pub(crate) key: &'static str,
    /// The variables that override the key. Of two, the first wins.
    pub(crate) variables: &'static [&'static str],
    pub(crate) field: fn(&mut Config) -> Field<'_>,
}

const fn row(
    key: &'static str,
    variables: &'static [&'static str],
    field: fn(&mut Config) -> Field<'_>,
) -> Row {
    Row { key, variables, field }
}

/// In the order in which `pomona config` lists them.
#[rustfmt::skip]
pub(crate) const SETTINGS: &[Row] = &[
    row("state", &["POMONA_STATE"], |c| Field::Path(&mut c.state)),
    row("http.coordinator", &["POMONA_COORDINATOR_HTTP"], |c| Field::Address(&mut c.coordinator_http)),
    row("http.node", &["POMONA_NODE_HTTP"], |c| Field::Address(&mut c.node_http)),
    row("http.origins", &["POMONA_ORIGINS"], |c| Field::Origins(&mut c.origins)),
    row("tls.issuer", &["POMONA_TLS_ISSUER"], |c| Field::Issuer(&mut c.tls.issuer)),
    row("tls.certificate", &["POMONA_TLS_CERTIFICATE"], |c| Field::OptionalPath(&mut c.tls.certificate)),
    row("tls.key", &["POMONA_TLS_KEY"], |c| Field::OptionalPath(&mut c.tls.key)),
    row("quic.listen", &["POMONA_QUIC"], |c| Field::Address(&mut c.quic)),
    row("quic.node", &["POMONA_NODE_QUIC"], |c| Field::Address(&mut c.node_quic)),
    row("discovery.mdns", &["POMONA_MDNS"], |c| Field::Bool(&mut c.mdns)),
    row("security.approve", &[], |c| Field::Approval(&mut c.approve_manually)),
    row("security.require_keys", &["POMONA_REQUIRE_KEYS"], |c| Field::Bool(&mut c.require_keys)),
    row("security.proxies_need_keys", &["POMONA_PROXIES_NEED_KEYS"], |c| Field::Bool(&mut c.proxies_need_keys)),
    row("security.metrics_keys", &[], |c| Field::KeyNames(&mut c.metrics_keys)),
    row("placement.copy_on_demand", &[], |c| Field::Bool(&mut c.copy_on_demand)),
    row("gates.swap.literal", &[], |c| Field::Bool(&mut c.literal_swap)),
    row("coordinator.shared_prefill", &["POMONA_SHARED_PREFILL"], |c| Field::SharedPrefill(&mut c.shared_prefill)),
    row("node.name", &["POMONA_NODE_NAME"], |c| Field::Name(&mut c.node_name)),
    row("node.share", &["POMONA_SHARE"], |c| Field::Share(&mut c.share)),
    row("node.keep_awake", &["POMONA_KEEP_AWAKE"], |c| Field::Bool(&mut c.keep_awake)),
    row("node.offload", &["POMONA_OFFLOAD"], |c| Field::Bool(&mut c.offload)),
    row("node.max_slowdown", &["POMONA_MAX_SLOWDOWN"], |c| Field::Slowdown(&mut c.laptop.max_slowdown)),
    row("node.prefer_faster", &["POMONA_PREFER_FASTER"], |c| Field::Bool(&mut c.laptop.prefer_faster)),
    row("node.pace_agents", &["POMONA_PACE_AGENTS"], |c| Field::Bool(&mut c.laptop.pace_agents)),
    row("node.standby_copies", &["POMONA_STANDBY_COPIES"], |c| Field::Bool(&mut c.standby_copies)),
    row("node.coordinators", &["POMONA_COORDINATORS"], |c| Field::Coordinators(&mut c.coordinators)),
    row("disk_cache.max_mib", &["POMONA_DISK_CACHE_MIB"], |c| Field::U64(&mut c.disk_cache.max_mib)),
    row("disk_cache.min_free_mib", &["POMONA_DISK_CACHE_MIN_FREE_MIB"], |c| Field::U64(&mut c.disk_cache.min_free_mib)),
    row("disk_cache.daily_write_mib", &[], |c| Field::U64(&mut c.disk_cache.daily_write_mib)),
    row("disk_cache.max_age_days", &[], |c| Field::U32(&mut c.disk_cache.max_age_days)),
    row("timeouts.progress_s", &["POMONA_PROGRESS_TIMEOUT_S"], |c| Field::U32(&mut c.timeouts.progress_s)),
    row("timeouts.batch_progress_s", &["POMONA_BATCH_PROGRESS_TIMEOUT_S"], |c| Field::U32(&mut c.timeouts.batch_progress_s)),
    row("timeouts.min_prefill_tok_s", &["POMONA_MIN_PREFILL_TOK_S"], |c| Field::U32(&mut c.timeouts.min_prefill_tok_s)),
    row("probe.interval_ms", &["POMONA_PROBE_INTERVAL_MS"], |c| Field::Millis(&mut c.probe_interval)),
    row("probe.power", &["POMONA_PROBE_POWER"], |c| Field::Bool(&mut c.probe_power)),
    row("probe.script", &["POMONA_PROBE_SCRIPT"], |c| Field::OptionalPath(&mut c.probe_script)),
    row("engine.kind", &["POMONA_ENGINE"], |c| Field::Engine(&mut c.engine)),
    row("engine.program", &["POMONA_ENGINE_PROGRAM"], |c| Field::OptionalPath(&mut c.engine_program)),
    row("engine.total_slots", &["POMONA_TOTAL_SLOTS"], |c| Field::U32(&mut c.knobs.total_slots)),
    row("engine.kv_budget_mib", &["POMONA_KV_BUDGET_MIB"], |c| Field::KvBudget(c)),
    row("engine.speculation", &["POMONA_SPECULATION"], |c| Field::Bool(&mut c.speculation)),
    row("engine.loop_guard", &["POMONA_LOOP_GUARD"], |c| Field::Bool(&mut c.loop_guard)),
    row("engine.tune", &["POMONA_TUNE"], |c| Field::Bool(&mut c.tune)),
    row("engine.slice_ms", &[], |c| Field::U32(&mut c.knobs.slice_ms)),
    row("engine.interactive.window_ms", &[], |c| Field::U32(&mut c.knobs.interactive.window_ms)),
    row("engine.interactive.max_slots", &[], |c| Field::U32(&mut c.knobs.interactive.max_slots)),
    row("engine.interactive.reserved_slots", &[], |c| Field::U32(&mut c.knobs.interactive.reserved_slots)),
    row("engine.interactive.prefill_chunk", &[], |c| Field::U32(&mut c.knobs.interactive.prefill_chunk)),
    row("engine.interactive.step_share", &[], |c| Field::U32(&mut c.knobs.interactive.step_share)),
    row("engine.interactive.queue", &[], |c| Field::U32(&mut c.slos.interactive.queue)),
    row("engine.interactive.wait_s", &[], |c| Field::U32(&mut c.slos.interactive.wait_s)),
    row("engine.background.window_ms", &[], |c| Field::U32(&mut c.knobs.background.window_ms)),
    row("engine.background.max_slots", &[], |c| Field::U32(&mut c.knobs.background.max_slots)),
    row("engine.background.reserved_slots", &[], |c| Field::U32(&mut c.knobs.background.reserved_slots)),
    row("engine.background.prefill_chunk", &[], |c| Field::U32(&mut c.knobs.background.prefill_chunk)),
    row("engine.background.step_share", &[], |c| Field::U32(&mut c.knobs.background.step_share)),
    row("engine.background.queue", &[], |c| Field::U32(&mut c.slos.background.queue)),
    row("engine.background.wait_s", &[], |c| Field::U32(&mut c.slos.background.wait_s)),
    row("engine.batch.window_ms", &["MLX_BATCH_BATCH_WINDOW_MS", "BATCH_WINDOW_MS"], |c| Field::U32(&mut c.knobs.batch.window_ms)),
    row("engine.batch.max_slots", &["MLX_BATCH_MAX_BATCH_SIZE", "MAX_BATCH_SIZE"], |c| Field::U32(&mut c.knobs.batch.max_slots)),
    row("engine.batch.reserved_slots", &[], |c| Field::U32(&mut c.knobs.batch.reserved_slots)),
    row("engine.batch.prefill_chunk", &["MLX_BATCH_BATCH_PREFILL_STEP_SIZE"], |c| Field::U32(&mut c.knobs.batch.prefill_chunk)),
    row("engine.batch.step_share", &[], |c| Field::U32(&mut c.knobs.batch.step_share)),
    row("engine.batch.queue", &[], |c| Field::U32(&mut c.slos.batch.queue)),
    row("engine.batch.wait_s", &[], |c| Field::U32(&mut c.slos.batch.wait_s)),
];

pub(crate) const FIRST_MODEL_VARIABLE: &str = "POMONA_FIRST_MODEL";
pub(crate) const CLOCK_SCRIPT_VARIABLE: &str = "POMONA_CLOCK_SCRIPT";

/// Variables without a key in the file. Those without a constant are read by the engine's program.
pub(crate) const KEYLESS_VARIABLES: [&str; 7] = [
    "POMONA_ENGINE_DEVICE",
    "POMONA_ENGINE_DISABLE",
    "POMONA_ENGINE_FORCE",
    // Version 0.4.0 reads it, so it is no misspelling.
    "POMONA_ENGINE_TRY",
    FIRST_MODEL_VARIABLE,
    "POMONA_WIRE_WEIGHTS",
    CLOCK_SCRIPT_VARIABLE,
];

pub(crate) fn by_key(key: &str) -> Option<&'static Row> {
    SETTINGS.iter().find(|row| row.key == key)
}

/// Whether fixed settings lie in a table of this name.
pub(crate) fn is_section(name: &str) -> bool {
    let prefix = format!("{name}.");
    SETTINGS.iter().any(|row| row.key.starts_with(&prefix))
}

pub(crate) fn key_of_variable(name: &str) -> Option<&'static str> {
    let row = SETTINGS.iter().find(|row| row.variables.contains(&name))?;
    Some(row.key)
}

/// The names of all variables that are read.
pub fn variable_names() -> impl Iterator<Item = &'static str> {
    SETTINGS.iter().flat_map(|row| row.variables).copied().chain(KEYLESS_VARIABLES)
}
