//! Every setting, once: its key in the file, its variables, its field and its description. The file, the environment,
//! `pomona config` and its help read this table, and `tests/tidy/settings.rs` writes the manual's table from it.

use crate::Config;
use crate::field::Field;

pub(crate) struct Row {
    pub(crate) key: &'static str,
    /// The variables that override the key. Of two, the first wins.
    pub(crate) variables: &'static [&'static str],
    pub(crate) field: fn(&mut Config) -> Field<'_>,
    /// One line of help. For a switch it says what `true` does.
    pub(crate) description: &'static str,
}

const fn row(
    key: &'static str,
    variables: &'static [&'static str],
    field: fn(&mut Config) -> Field<'_>,
    description: &'static str,
) -> Row {
    Row { key, variables, field, description }
}

// Descriptions that the three classes share.
const WINDOW_MS: &str = "time that the first request waits for a batch to form";
const MAX_SLOTS: &str = "sequences of the class that run at once";
const RESERVED_SLOTS: &str = "slots that no other class may take";
const PREFILL_CHUNK: &str = "prompt tokens of the class in one step, times 8 on a GPU";
const STEP_SHARE: &str = "GPU time beside a more urgent class, in percent of that class's";
const QUEUE: &str = "requests that may wait for a slot on this machine";
const WAIT_S: &str = "longest wait for a slot";

/// In the order in which `pomona config` lists them.
#[rustfmt::skip]
pub(crate) const SETTINGS: &[Row] = &[
    row("state", &["POMONA_STATE"], |c| Field::Path(&mut c.state),
        "folder of this machine's credentials, models and caches"),
    row("http.coordinator", &["POMONA_COORDINATOR_HTTP"], |c| Field::Address(&mut c.coordinator_http),
        "address of the team's endpoint, on a coordinator"),
    row("http.node", &["POMONA_NODE_HTTP"], |c| Field::Address(&mut c.node_http),
        "address of this machine's own endpoint"),
    row("http.origins", &["POMONA_ORIGINS"], |c| Field::Origins(&mut c.origins),
        "web pages that may use the API, like `http://localhost:3000`"),
    row("http.schema_in_prompt", &["POMONA_SCHEMA_IN_PROMPT"], |c| Field::Bool(&mut c.schema_in_prompt),
        "shows a model the schema of its answer"),
    row("tls.issuer", &["POMONA_TLS_ISSUER"], |c| Field::Issuer(&mut c.tls.issuer),
        "`cluster` serves HTTPS with the cluster's certificates"),
    row("tls.certificate", &["POMONA_TLS_CERTIFICATE"], |c| Field::OptionalPath(&mut c.tls.certificate),
        "file of your own certificate for HTTPS; reloaded on a change"),
    row("tls.key", &["POMONA_TLS_KEY"], |c| Field::OptionalPath(&mut c.tls.key),
        "file of that certificate's secret key"),
    row("quic.listen", &["POMONA_QUIC"], |c| Field::Address(&mut c.quic),
        "UDP address at which nodes reach this coordinator"),
    row("quic.node", &["POMONA_NODE_QUIC"], |c| Field::Address(&mut c.node_quic),
        "UDP address at which other nodes copy weights and KV"),
    row("discovery.mdns", &["POMONA_MDNS"], |c| Field::Bool(&mut c.mdns),
        "searches the LAN, and announces this machine there"),
    row("security.approve", &[], |c| Field::Approval(&mut c.approve_manually),
        "`manual`: an operator approves each node that joins"),
    row("security.require_keys", &["POMONA_REQUIRE_KEYS"], |c| Field::Bool(&mut c.require_keys),
        "requires API keys on loopback as well"),
    row("security.proxies_need_keys", &["POMONA_PROXIES_NEED_KEYS"], |c| Field::Bool(&mut c.proxies_need_keys),
        "the team's port and proxies need an API key, once there is one"),
    row("security.metrics_keys", &[], |c| Field::KeyNames(&mut c.metrics_keys),
        "names of the only API keys that open `/metrics`"),
    row("placement.copy_on_demand", &[], |c| Field::Bool(&mut c.copy_on_demand),
        "copies models in demand to rack and rented machines"),
    row("gates.swap.literal", &[], |c| Field::Bool(&mut c.literal_swap),
        "the swap gate counts all swap in use, however old"),
    row("coordinator.shared_prefill", &["POMONA_SHARED_PREFILL"], |c| Field::SharedPrefill(&mut c.shared_prefill),
        "rack machines share a long prefill: `auto`, `off` or `always`"),
    row("node.name", &["POMONA_NODE_NAME"], |c| Field::Name(&mut c.node_name),
        "name with which this node joins, instead of the machine's own"),
    row("node.share", &["POMONA_SHARE"], |c| Field::Share(&mut c.share),
        "when others' requests run here: `always`, `mains` or `never`"),
    row("node.keep_awake", &["POMONA_KEEP_AWAKE"], |c| Field::Bool(&mut c.keep_awake),
        "keeps a Mac on mains awake while it works or others need it"),
    row("node.offload", &["POMONA_OFFLOAD"], |c| Field::Bool(&mut c.offload),
        "a hot laptop sends unmarked requests to other machines"),
    row("node.max_slowdown", &["POMONA_MAX_SLOWDOWN"], |c| Field::Slowdown(&mut c.laptop.max_slowdown),
        "offloads only to machines at most this many times as slow"),
    row("node.prefer_faster", &["POMONA_PREFER_FASTER"], |c| Field::Bool(&mut c.laptop.prefer_faster),
        "even a cool laptop sends long turns to a machine twice as fast"),
    row("node.pace_agents", &["POMONA_PACE_AGENTS"], |c| Field::Bool(&mut c.laptop.pace_agents),
        "slows unmarked requests down to stay within the power budget"),
    row("node.free_after_minutes", &["POMONA_FREE_AFTER_MINUTES"], |c| Field::U32(&mut c.laptop.free_after_minutes),
        "a laptop frees a model that is unused for so long; 0 for never"),
    row("node.standby_copies", &["POMONA_STANDBY_COPIES"], |c| Field::Bool(&mut c.standby_copies),
        "a laptop copies the KV of long turns to a rack machine's disk"),
    row("node.coordinators", &["POMONA_COORDINATORS"], |c| Field::Coordinators(&mut c.coordinators),
        "names or addresses of the coordinators that this node dials"),
    row("disk_cache.max_mib", &["POMONA_DISK_CACHE_MIB"], |c| Field::U64(&mut c.disk_cache.max_mib),
        "size of the KV cache on disk; 0 turns it off and deletes it"),
    row("disk_cache.min_free_mib", &["POMONA_DISK_CACHE_MIN_FREE_MIB"], |c| Field::U64(&mut c.disk_cache.min_free_mib),
        "disk space that the cache leaves free"),
    row("disk_cache.daily_write_mib", &[], |c| Field::U64(&mut c.disk_cache.daily_write_mib),
        "most that the cache writes in a day"),
    row("disk_cache.max_age_days", &[], |c| Field::U32(&mut c.disk_cache.max_age_days),
        "time after its last use at which a block is deleted"),
    row("timeouts.progress_s", &["POMONA_PROGRESS_TIMEOUT_S"], |c| Field::U32(&mut c.timeouts.progress_s),
        "time without progress that ends an answer"),
    row("timeouts.batch_progress_s", &["POMONA_BATCH_PROGRESS_TIMEOUT_S"], |c| Field::U32(&mut c.timeouts.batch_progress_s),
        "the same for a batch answer"),
    row("timeouts.min_prefill_tok_s", &["POMONA_MIN_PREFILL_TOK_S"], |c| Field::U32(&mut c.timeouts.min_prefill_tok_s),
        "slowest prefill of a server that reports no progress"),
    row("probe.interval_ms", &["POMONA_PROBE_INTERVAL_MS"], |c| Field::Millis(&mut c.probe_interval),
        "time between two readings of the sensors"),
    row("probe.power", &["POMONA_PROBE_POWER"], |c| Field::Bool(&mut c.probe_power),
        "reads the power sensors"),
    row("probe.script", &["POMONA_PROBE_SCRIPT"], |c| Field::OptionalPath(&mut c.probe_script),
        "for tests: a JSON file that replaces the sensors' readings"),
    row("engine.kind", &["POMONA_ENGINE"], |c| Field::Engine(&mut c.engine),
        "`mlx`, `none`, or for tests `echo` or `echo:MILLISECONDS`"),
    row("engine.program", &["POMONA_ENGINE_PROGRAM"], |c| Field::OptionalPath(&mut c.engine_program),
        "path of `pomona-engine`, unless it is beside `pomona`"),
    row("engine.total_slots", &["POMONA_TOTAL_SLOTS"], |c| Field::U32(&mut c.knobs.total_slots),
        "sequences that the engine runs at once"),
    row("engine.kv_budget_mib", &["POMONA_KV_BUDGET_MIB"], |c| Field::KvBudget(c),
        "memory for KV caches, which sets the usable context"),
    row("engine.speculation", &["POMONA_SPECULATION"], |c| Field::Bool(&mut c.speculation),
        "drafts tokens, and verifies several in one step"),
    row("engine.loop_guard", &["POMONA_LOOP_GUARD"], |c| Field::Bool(&mut c.loop_guard),
        "ends answers that repeat themselves"),
    row("engine.tune", &["POMONA_TUNE"], |c| Field::Bool(&mut c.tune),
        "an idle engine measures variants of its kernels"),
    row("engine.ignore_selftest", &["POMONA_IGNORE_SELFTEST"], |c| Field::Bool(&mut c.ignore_selftest),
        "loads models although the self-test has found wrong values"),
    row("engine.slice_ms", &[], |c| Field::U32(&mut c.knobs.slice_ms),
        "how often a step checks for more urgent work"),
    row("engine.interactive.window_ms", &[], |c| Field::U32(&mut c.knobs.interactive.window_ms),
        WINDOW_MS),
    row("engine.interactive.max_slots", &[], |c| Field::U32(&mut c.knobs.interactive.max_slots),
        MAX_SLOTS),
    row("engine.interactive.reserved_slots", &[], |c| Field::U32(&mut c.knobs.interactive.reserved_slots),
        RESERVED_SLOTS),
    row("engine.interactive.prefill_chunk", &[], |c| Field::U32(&mut c.knobs.interactive.prefill_chunk),
        PREFILL_CHUNK),
    row("engine.interactive.step_share", &[], |c| Field::U32(&mut c.knobs.interactive.step_share),
        STEP_SHARE),
    row("engine.interactive.queue", &[], |c| Field::U32(&mut c.slos.interactive.queue),
        QUEUE),
    row("engine.interactive.wait_s", &[], |c| Field::U32(&mut c.slos.interactive.wait_s),
        WAIT_S),
    row("engine.background.window_ms", &[], |c| Field::U32(&mut c.knobs.background.window_ms),
        WINDOW_MS),
    row("engine.background.max_slots", &[], |c| Field::U32(&mut c.knobs.background.max_slots),
        MAX_SLOTS),
    row("engine.background.reserved_slots", &[], |c| Field::U32(&mut c.knobs.background.reserved_slots),
        RESERVED_SLOTS),
    row("engine.background.prefill_chunk", &[], |c| Field::U32(&mut c.knobs.background.prefill_chunk),
        PREFILL_CHUNK),
    row("engine.background.step_share", &[], |c| Field::U32(&mut c.knobs.background.step_share),
        STEP_SHARE),
    row("engine.background.queue", &[], |c| Field::U32(&mut c.slos.background.queue),
        QUEUE),
    row("engine.background.wait_s", &[], |c| Field::U32(&mut c.slos.background.wait_s),
        WAIT_S),
    row("engine.batch.window_ms", &["MLX_BATCH_BATCH_WINDOW_MS", "BATCH_WINDOW_MS"], |c| Field::U32(&mut c.knobs.batch.window_ms),
        WINDOW_MS),
    row("engine.batch.max_slots", &["MLX_BATCH_MAX_BATCH_SIZE", "MAX_BATCH_SIZE"], |c| Field::U32(&mut c.knobs.batch.max_slots),
        MAX_SLOTS),
    row("engine.batch.reserved_slots", &[], |c| Field::U32(&mut c.knobs.batch.reserved_slots),
        RESERVED_SLOTS),
    row("engine.batch.prefill_chunk", &["MLX_BATCH_BATCH_PREFILL_STEP_SIZE"], |c| Field::U32(&mut c.knobs.batch.prefill_chunk),
        PREFILL_CHUNK),
    row("engine.batch.step_share", &[], |c| Field::U32(&mut c.knobs.batch.step_share),
        STEP_SHARE),
    row("engine.batch.queue", &[], |c| Field::U32(&mut c.slos.batch.queue),
        QUEUE),
    row("engine.batch.wait_s", &[], |c| Field::U32(&mut c.slos.batch.wait_s),
        WAIT_S),
];

/// Key, default and description of the settings in tables that the user names. `model.rs` and `cloud.rs` read them.
#[rustfmt::skip]
pub(crate) const NAMED_SETTINGS: &[(&str, Option<&str>, &str)] = &[
    ("models.MODEL.kv_bits", Some("16"), "8 stores the model's KV in 8 bits, for longer contexts"),
    ("models.MODEL.draft_model", None, "small model with the same tokenizer that drafts its tokens"),
    ("cloud.NAME.url", None, "address of the cloud's API, like `https://api.openai.com/v1`"),
    ("cloud.NAME.allow_http", Some("false"), "allows plain HTTP to another host, which exposes prompts"),
    ("cloud.NAME.key_env", None, "variable that holds its API key"),
    ("cloud.NAME.key_file", None, "file that holds its API key instead"),
    ("cloud.NAME.parallel", Some("16"), "answers at once"),
    ("cloud.NAME.requests_per_minute", None, "limit of requests, by each coordinator's own count"),
    ("cloud.NAME.tokens_per_minute", None, "the same for tokens of prompts and answers"),
    ("cloud.NAME.first_text_s", Some("60"), "longest wait for its first text"),
    ("cloud.NAME.authorities", None, "file of CA certificates, beside Mozilla's and the system's"),
    ("cloud.NAME.max_tokens_field", Some("max_tokens"), "`max_completion_tokens` if the cloud wants that name"),
    ("cloud.NAME.models.MODEL.name", None, "the model's name at the cloud"),
    ("cloud.NAME.models.MODEL.input", None, "price of a million tokens of prompts"),
    ("cloud.NAME.models.MODEL.output", None, "price of a million tokens of answers"),
];

pub(crate) const FIRST_MODEL_VARIABLE: &str = "POMONA_FIRST_MODEL";
pub(crate) const CLOCK_SCRIPT_VARIABLE: &str = "POMONA_CLOCK_SCRIPT";

/// Variables without a key in the file. Those without a constant are read by the engine's program.
pub(crate) const KEYLESS_VARIABLES: [&str; 6] = [
    "POMONA_ENGINE_DEVICE",
    "POMONA_ENGINE_DISABLE",
    "POMONA_ENGINE_FORCE",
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
