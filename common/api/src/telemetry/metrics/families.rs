//! Every metric's name, type, labels and help text. Dashboards depend on the first three.

use prometheus::proto::MetricType;

pub(super) struct Family {
    pub(super) name: &'static str,
    pub(super) kind: MetricType,
    pub(super) labels: &'static [&'static str],
    pub(super) help: &'static str,
}

macro_rules! families {
    ($($constant:ident = $kind:ident $name:literal [$($label:ident)*] $help:literal;)*) => {
        $(pub(super) const $constant: Family = Family {
            name: $name,
            kind: MetricType::$kind,
            labels: &[$(stringify!($label)),*],
            help: $help,
        };)*

        #[cfg(test)]
        pub(super) const ALL: &[Family] = &[$($constant),*];
    };
}

families! {
    REQUESTS_TOTAL = COUNTER "pomona_requests_total" [class reason]
        "Requests admitted at this endpoint, by class and by what chose the class.";
    REQUEST_OUTCOMES_TOTAL = COUNTER "pomona_request_outcomes_total" [class outcome]
        "Requests that have ended at this endpoint: finished, left, rejected, overloaded or failed.";
    READY = GAUGE "pomona_ready" []
        "1 while this endpoint is ready and no model is unavailable.";
    HAS_LEADER = GAUGE "pomona_has_leader" []
        "1 while this coordinator knows a leader, and reaches a majority that can vote.";
    RAFT_TERM = GAUGE "pomona_raft_term" []
        "Raft's term at this coordinator. It grows with every election.";
    MODEL_UNAVAILABLE = GAUGE "pomona_model_unavailable" [model]
        "Always 1. Lists the models that are expected to answer, but cannot.";
    FIRST_BYTE_SECONDS = HISTOGRAM "pomona_first_byte_seconds" [class]
        "Time from a request's arrival to its first content.";
    SLO_JUDGED_TOTAL = COUNTER "pomona_slo_judged_total" [class budget]
        "Requests that had this budget.";
    SLO_MISSED_TOTAL = COUNTER "pomona_slo_missed_total" [class budget]
        "Requests that missed this budget.";
    PROMPT_TOKENS_TOTAL = COUNTER "pomona_prompt_tokens_total" [source]
        "Prompt tokens of this endpoint's answers, by source: memory, disk, peer (another Mac) or prefill.";
    DRAFTED_TOKENS_TOTAL = COUNTER "pomona_drafted_tokens_total" []
        "Tokens that speculation drafted for this endpoint's answers.";
    ACCEPTED_TOKENS_TOTAL = COUNTER "pomona_accepted_tokens_total" []
        "Drafted tokens that became part of an answer.";
    SHARED_PREFILLS_TOTAL = COUNTER "pomona_shared_prefills_total" []
        "Prompts that this coordinator had replicas prefill together.";
    SHARED_PREFILLS_FAILED_TOTAL = COUNTER "pomona_shared_prefills_failed_total" []
        "Shared prefills in which a stage was refused or lost.";
    USAGE_RECORDS_LOST_TOTAL = COUNTER "pomona_usage_records_lost_total" []
        "Usage records that could not be written.";
    NODE_STATE = GAUGE "pomona_node_state" [node name role state]
        "Always 1. Lists every member, connected or not, with its state.";
    NODE_UP = GAUGE "pomona_node_up" [node name role]
        "1 while the member's reports reach this coordinator on time.";
    NODE_EXPECTED = GAUGE "pomona_node_expected" [node name role]
        "1 if the member's absence is an outage.";
    NODE_UNWELL = GAUGE "pomona_node_unwell" [node name role]
        "1 while the member's engine crashes, fails its steps or does not respond.";
    NODE_SLOW = GAUGE "pomona_node_slow" [node name role]
        "1 while the member's engine runs at under half its usual speed, unless a laptop's heat or build explains that.";
    NODE_REQUEST_OUTCOMES_TOTAL = COUNTER "pomona_node_request_outcomes_total" [node name class outcome]
        "Requests that have ended at the node's own endpoint, as it reports them to coordinators.";
    NODE_REPORT_AGE_SECONDS = GAUGE "pomona_node_report_age_seconds" [node name]
        "Age of the node's last report.";
    NODE_RELIEF_RUNG = GAUGE "pomona_node_relief_rung" [node name]
        "Load shedding level, from 0 (none) to 6 (unloads models).";
    STANDING_SECONDS = GAUGE "pomona_standing_seconds" [node name reason]
        "Time for which the node's batch requests have been stalled.";
    NODE_GATE_STAGE = GAUGE "pomona_node_gate_stage" [node name gate]
        "Stage of a gate: 0 clear, 1 tripped, 2 escalated.";
    NODE_MEMORY_TOTAL_BYTES = GAUGE "pomona_node_memory_total_bytes" [node name]
        "Physical memory.";
    NODE_MEMORY_AVAILABLE_BYTES = GAUGE "pomona_node_memory_available_bytes" [node name]
        "Memory that is available without swapping.";
    NODE_MEMORY_PRESSURE_PERCENT = GAUGE "pomona_node_memory_pressure_percent" [node name]
        "Memory pressure.";
    NODE_SWAP_USED_BYTES = GAUGE "pomona_node_swap_used_bytes" [node name]
        "Swap in use.";
    NODE_COMPRESSED_BYTES = GAUGE "pomona_node_compressed_bytes" [node name]
        "Physical memory that holds compressed pages.";
    NODE_POWER_WATTS = GAUGE "pomona_node_power_watts" [node name source]
        "Power of the package or system, as the source defines it.";
    NODE_RAIL_WATTS = GAUGE "pomona_node_rail_watts" [node name rail]
        "Power of one rail, such as the GPU.";
    NODE_GPU_PERCENT = GAUGE "pomona_node_gpu_percent" [node name]
        "Share of time in which the GPU was busy.";
    NODE_BATTERY_PERCENT = GAUGE "pomona_node_battery_percent" [node name]
        "Battery charge.";
    NODE_ON_BATTERY = GAUGE "pomona_node_on_battery" [node name]
        "1 while the machine runs on battery.";
    NODE_LOW_POWER = GAUGE "pomona_node_low_power" [node name]
        "1 in low power mode.";
    NODE_INDEXING = GAUGE "pomona_node_indexing" [node name]
        "1 while Xcode builds or indexes.";
    NODE_VIDEO = GAUGE "pomona_node_video" [node name]
        "1 while video is encoded or decoded.";
    NODE_CAPTURE = GAUGE "pomona_node_capture" [node name]
        "1 while a camera or microphone is in use.";
    NODE_LOCKED = GAUGE "pomona_node_locked" [node name]
        "1 while the screen is locked.";
    NODE_IDLE_SECONDS = GAUGE "pomona_node_idle_seconds" [node name]
        "Time since the last keyboard or pointer input.";
    AGENT_RESIDENT_BYTES = GAUGE "pomona_agent_resident_bytes" [node name]
        "Resident memory of the node's process.";
    AGENT_FOOTPRINT_BYTES = GAUGE "pomona_agent_footprint_bytes" [node name]
        "Physical footprint of the node's process on macOS.";
    ENGINE_RESIDENT_BYTES = GAUGE "pomona_engine_resident_bytes" [node name]
        "Resident memory of the engine's process.";
    ENGINE_FOOTPRINT_BYTES = GAUGE "pomona_engine_footprint_bytes" [node name]
        "Physical footprint of the engine's process on macOS, Metal memory included.";
    ENGINE_KILLS_TOTAL = COUNTER "pomona_engine_kills_total" [node name]
        "Engine exits by signal or abort since the node started.";
    ENGINE_INFO = GAUGE "pomona_engine_info" [node name backend precision mlx build scheduler]
        "Always 1. The labels describe the engine's build.";
    ENGINE_KV_BYTES = GAUGE "pomona_engine_kv_bytes" [node name]
        "KV cache in use.";
    ENGINE_KV_BUDGET_BYTES = GAUGE "pomona_engine_kv_budget_bytes" [node name]
        "Memory budget for KV caches.";
    ENGINE_KV_CACHED_BYTES = GAUGE "pomona_engine_kv_cached_bytes" [node name]
        "Cached prefixes, which are evicted when memory is needed, and memory lent to a vision tower.";
    ENGINE_SCRATCH_BYTES = GAUGE "pomona_engine_scratch_bytes" [node name]
        "Memory budget for the temporary arrays of a step.";
    ENGINE_PEAK_MEMORY_BYTES = GAUGE "pomona_engine_peak_memory_bytes" [node name]
        "Peak memory of MLX since the last model was loaded.";
    ENGINE_GPU_LIMIT_BYTES = GAUGE "pomona_engine_gpu_limit_bytes" [node name]
        "Memory limit of the GPU. Absent on a CPU.";
    ENGINE_STEPS_TOTAL = COUNTER "pomona_engine_steps_total" [node name]
        "Steps of the engine.";
    ENGINE_STEP_SECONDS = HISTOGRAM "pomona_engine_step_seconds" [node name]
        "Duration of a step.";
    SEQUENCES_WAITING = GAUGE "pomona_sequences_waiting" [node name class]
        "Sequences that wait for a slot.";
    SEQUENCES_RUNNING = GAUGE "pomona_sequences_running" [node name class]
        "Sequences in a slot.";
    SEQUENCES_PAUSED = GAUGE "pomona_sequences_paused" [node name class]
        "Sequences in a slot that are paused for a more urgent class.";
    SEQUENCES_STANDING = GAUGE "pomona_sequences_standing" [node name class]
        "Batch sequences that are stalled by a power budget or by load shedding.";
    SEQUENCES_FINISHED_TOTAL = COUNTER "pomona_sequences_finished_total" [node name class]
        "Finished sequences.";
    SEQUENCES_CANCELLED_TOTAL = COUNTER "pomona_sequences_cancelled_total" [node name class]
        "Cancelled sequences.";
    TOKENS_TOTAL = COUNTER "pomona_tokens_total" [node name class]
        "Generated tokens, by class.";
    TTFT_SECONDS = HISTOGRAM "pomona_ttft_seconds" [node name class]
        "Time from arrival at the engine to the first token.";
    BATCH_WINDOW_SECONDS = HISTOGRAM "pomona_batch_window_seconds" [node name class]
        "Time for which the batching window held the first sequence of a group.";
    BATCH_SIZE = HISTOGRAM "pomona_batch_size" [node name class]
        "Sequences of the class in a step.";
    SLOT_TOKENS_PER_SECOND = HISTOGRAM "pomona_slot_tokens_per_second" [node name class]
        "Decoding speed of one sequence, over its whole length.";
    MODEL_TOKENS_TOTAL = COUNTER "pomona_model_tokens_total" [node name model]
        "Generated tokens, by model.";
    MODEL_WEIGHT_BYTES = GAUGE "pomona_model_weight_bytes" [node name model]
        "Size of a model's weights as loaded.";
    MODEL_USABLE_CONTEXT_TOKENS = GAUGE "pomona_model_usable_context_tokens" [node name model]
        "Longest prompt plus completion that fits into memory.";
}
