//! Bounds on everything that input can grow. One place, each with its reason.

use std::time::Duration;

/// Body of a chat or completion request. Agents send all their screenshots again in each turn.
pub const CHAT_BODY_BYTES: usize = 32 * 1024 * 1024;
/// A body of which leaving out the oldest images makes one of [`CHAT_BODY_BYTES`]. An endpoint reads one at a time.
pub const BODY_WITH_IMAGES_BYTES: usize = 128 * 1024 * 1024;
/// Memory of a process for bodies that arrive or are parsed, and for large requests until they are answered.
pub const BODIES_MEMORY_BYTES: usize = 1280 * 1024 * 1024;
/// A body waits this long for that memory.
pub const BODY_MEMORY_WAIT: Duration = Duration::from_mins(1);
/// Text of one prompt, without images: eight bytes for each of a million tokens.
pub const PROMPT_TEXT_BYTES: usize = 8 * 1024 * 1024;
/// Pixels of one image, by its header: more than a phone's 48 megapixels. Decoded, they take 192 to 512 MB.
pub const IMAGE_PIXELS: u64 = 64_000_000;
/// An image's longer side over its shorter one, as in Qwen's processor. Thinner ones fill less than a row of tokens.
pub const IMAGE_ASPECT_RATIO: u32 = 200;
/// Tokens of one image under any model's settings: four times Qwen's high detail.
pub const IMAGE_TOKENS: u32 = 16_384;
/// Schema of an answer; each machine that takes part compiles it.
pub const SCHEMA_BYTES: usize = 2 * 1024 * 1024;
/// Texts of a `guided_choice`. llguidance's parser takes no more, but may compile for seconds before it says so.
pub const GUIDED_CHOICES: usize = 1999;
/// Bytes of an oversized body that are read and dropped, so that the client sees the refusal.
pub const DRAIN_BYTES: usize = 2 * BODY_WITH_IMAGES_BYTES;
/// Body of an admin request.
pub const ADMIN_BODY_BYTES: usize = 64 * 1024;
/// All request headers together (vLLM CVE-2025-48956 was a flood of them).
pub const HEADER_BYTES: usize = 16 * 1024;
/// Number of request headers.
pub const HEADER_COUNT: usize = 64;
pub const URI_BYTES: usize = 4 * 1024;
/// Nesting of a request body; `serde_json` stops at 128 by itself.
pub const JSON_DEPTH: usize = 120;
/// Values of a request body. Parsed, each takes hundreds of bytes.
pub const JSON_VALUES: usize = 512 * 1024;
/// Objects and arrays among them, which take most.
pub const JSON_CONTAINERS: usize = 128 * 1024;
/// Keys of one JSON object.
pub const JSON_OBJECT_KEYS: usize = 1024;
/// Messages in one chat request. Each takes four tokens or more, so a context of 256 Ki tokens is full earlier.
pub const MESSAGES: usize = 65_536;
/// Tools of one request; agents with many extensions send hundreds.
pub const TOOLS: usize = 2048;
/// Texts whose vectors are written at once, which is OpenAI's limit for a whole list.
pub const EMBEDDED_TEXTS: usize = 2048;
/// Numbers that the response to a longer list may hold in memory: as JSON they take 50 MiB. A larger one is streamed.
pub const BUFFERED_VECTOR_VALUES: usize = 4 * 1024 * 1024;
/// One text to embed: 32 bytes for each of 32 Ki tokens. Tokenising takes a hundred times that in memory.
pub const ENCODER_INPUT_BYTES: usize = 1024 * 1024;
/// Padded tokens of one part of a list: an editor's 128 texts make several parts, and a lost one costs little.
pub const ENCODING_PART_TOKENS: usize = 4096;
/// Most parts of one batch list that run at once: two for each of eight machines, and a sixteenth of one queue.
pub const BATCH_PARTS_IN_FLIGHT: usize = 16;
/// The same for other classes, whose parts run on the caller's machine first and have to leave it slots.
pub const PARTS_IN_FLIGHT: usize = 4;
/// A part that meets a full queue is sent again until no part of its list has finished for this long.
pub const PART_RETRY_WAIT: Duration = Duration::from_mins(2);
/// Inputs of one [`Encoding`](crate::Encoding); longer lists are sent in parts. Their vectors fit one frame.
pub const ENCODING_INPUTS: usize = 96;
/// Values of one embedding: twice those of Qwen3-Embedding 8B.
pub const VECTOR_WIDTH: u32 = 8192;
/// Tokens around the cursor that `/infill` keeps. As llama-server's default: each keystroke prefills the suffix again.
pub const FILL_CURSOR_TOKENS: usize = 2048;
/// Other files of one request to `/infill`; llama.vim keeps 16 by default.
pub const FILL_FILES: usize = 1024;
/// Its `response_fields`; an answer has about twenty.
pub const FILL_RESPONSE_FIELDS: usize = 64;
/// Stop strings of one request; role-playing clients send one for each name.
pub const STOP_STRINGS: usize = 32;
/// Length of one stop string.
pub const STOP_STRING_BYTES: usize = 256;
/// Answers of one request: its prompts times `n`.
pub const CHOICES: u32 = 128;
/// Answers of one request that run at once: one tile of Metal's quantised products.
pub const CHOICES_IN_FLIGHT: usize = 32;
/// Running answers of one request that count as ordinary requests. The others get only what no other request needs.
pub const GUARANTEED_CHOICES: usize = 4;
/// Prompts that wait for their [prewarming](crate::Task::Prewarm) in one engine, and that a process prepares at once.
pub const PREWARMS: usize = 8;
/// Alternatives reported per token (`top_logprobs`).
pub const TOP_LOGPROBS: u32 = 20;
pub const LOGIT_BIAS_ENTRIES: usize = 1024;
/// Answer length reserved from a key's limits and requested of a cloud when the client names none. Agents write whole
/// files.
pub const DEFAULT_MAX_TOKENS: u32 = 8192;
/// The same for a key whose limits do not leave that much.
pub const SHORT_MAX_TOKENS: u32 = 1024;
/// Characters of a model name; hub names are far shorter.
pub const MODEL_NAME_CHARS: usize = 128;
/// Models in the catalogue.
pub const MODELS: usize = 256;
/// Nodes in a cluster.
pub const NODES: usize = 256;
pub const MODEL_FILES: usize = 512;
/// Time limit of a pull's download, again of its copies, and of any copy's wait for its source. It outlasts a laptop's
/// night, and 200 GB at 20 Mbit/s.
pub const COPY_TIMEOUT: Duration = Duration::from_hours(24);
pub const MODEL_BYTES: u64 = 2 << 40;
/// A manifest of the largest model.
pub const MANIFEST_FRAME_BYTES: usize = 24 * 1024 * 1024;
/// Interactive answers in one report: no node starts more in a second.
pub const FIRST_TOKENS: usize = 32;
/// Power rails in a report.
pub const RAILS: usize = 16;

/// A client sends its headers within this time.
pub const HEADER_READ_TIMEOUT: Duration = Duration::from_secs(10);
/// A client completes its TLS handshake within this time, the wait for a permit included.
pub const TLS_HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// TLS handshakes of one endpoint at once. Each may buffer 64 KiB for a client that has shown no key.
pub const TLS_HANDSHAKES: usize = 1024;
/// A file of certificates or of a key; real chains have a few KiB.
pub const TLS_FILE_BYTES: u64 = 1 << 20;
/// A client sends its body within this time, and some more for each MiB.
pub const BODY_READ_TIMEOUT: Duration = Duration::from_mins(1);
/// A client takes some of a response within this time, else its connection is closed.
pub const IDLE_WRITE_TIMEOUT: Duration = Duration::from_secs(30);
/// The same for files and results of batch jobs: clients process lines while they download.
pub const TRANSFER_WRITE_TIMEOUT: Duration = Duration::from_mins(10);
/// An upload of a batch job's lines sends some bytes within this time. It has no limit as a whole.
pub const UPLOAD_IDLE_TIMEOUT: Duration = Duration::from_mins(1);
/// Uploads and downloads of batch jobs through one node at once. Stalled ones leave tokens half of the session's window.
pub const NODE_TRANSFERS: usize = (QUIC_CONNECTION_WINDOW / QUIC_STREAM_WINDOW / 2) as usize;
/// Longest wait of an interactive or background request that makes no progress, as in a queue. It is also the default
/// of `timeouts.progress_s`. The total time of an answer has no limit.
pub const MAX_WAIT: Duration = Duration::from_mins(10);
/// The same for batch requests, which queue last and pause when their machine is needed. A limit of ten minutes wasted
/// repeated prefills (`cargo xtask sim day`: half of all work at 70 % load).
pub const BATCH_MAX_WAIT: Duration = Duration::from_hours(1);

/// An SSE comment goes out when nothing else did for this long.
pub const SSE_KEEP_ALIVE: Duration = Duration::from_secs(5);
/// Open HTTP connections of one listener. More than requests, so that a refused one still gets its 429.
pub const HTTP_CONNECTIONS: usize = 4096;
/// Requests of one class that an endpoint answers at once. Each class has its own limit, and so have editors: batch and
/// scripts cannot block the others. Callers [share](crate::policy::callers::SharedLimit) it.
pub const REQUESTS_OF_CLASS: usize = 512;
/// Files and sockets that a process may open: all connections of two listeners, and what else it needs.
pub const OPEN_FILES: u64 = 2 * HTTP_CONNECTIONS as u64 + 1024;
/// Requests waiting for a slot in one process, and how long one waits before its 429.
pub const QUEUE: QueueBound = QueueBound { capacity: 256, wait: Duration::from_secs(30) };
/// Time after its last request for which a model counts as in use, and so gives way to no less urgent work. It outlasts
/// most of an agent's tool calls and a person's pauses in typing.
pub const MODEL_IN_USE: Duration = Duration::from_mins(2);
/// Events buffered for one stream before its sequence is cancelled: at one token an event this
/// is several times the 256 KiB a client may lag behind.
pub const STREAM_EVENTS: usize = 4096;

/// Tokens from which a prompt that may never be continued is saved to disk or copied: a plain completion, or a chat's
/// first turn. Agents' first prompts are longer, and a shorter one is saved with its next turn.
pub const ONE_OFF_SAVED_TOKENS: u32 = 4096;

/// Handshakes under way at once; above half of it clients must prove their address.
pub const QUIC_HANDSHAKES: usize = 64;
/// A QUIC handshake is finished within this time.
pub const QUIC_HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(3);
/// Streams the peer may have open: one per request in flight, of each class and of editors as many as a queue and the
/// slots take, and the control stream and others of its kind.
pub const QUIC_BIDI_STREAMS: u32 = 4 * QUEUE.capacity as u32 + 128;
/// Flow-control window of one stream.
pub const QUIC_STREAM_WINDOW: u32 = 1024 * 1024;
/// Flow-control window of one connection.
pub const QUIC_CONNECTION_WINDOW: u32 = 8 * 1024 * 1024;
/// Interval of keep-alives on an idle session: five fit into the timeout of a LAN.
pub const QUIC_KEEP_ALIVE: Duration = Duration::from_millis(500);

/// One frame of a machine that joins: it has proved nothing yet.
pub const JOIN_FRAME_BYTES: usize = 16 * 1024;
/// Joins under way at once at one coordinator.
pub const JOINS: usize = 16;
/// API keys of a cluster.
pub const KEYS: usize = 4096;
/// Far more commits than a cluster makes in the second that is at least between two epochs.
pub const POSITIONS_PER_EPOCH: u64 = 1 << 30;
/// Weights that the cluster remembers as not public: several versions of each model.
pub const UNPUBLISHED_WEIGHTS: usize = 4 * MODELS;
/// Models that an API key names, for its scope and for limits of their own.
pub const KEY_MODELS: usize = 16;
/// Entries of one usage batch: at most 48 KiB of a command's 64 KiB.
pub const BATCH_ENTRIES: usize = 256;
/// Longest time for which a rotated secret is still accepted; longer ones are shortened to it.
pub const KEY_GRACE_MAX: Duration = Duration::from_hours(720);
/// Entries of the audit log in the replicated state, which each commit copies in memory.
pub const AUDIT_KEPT: usize = 256;
/// Characters that an entry of the audit log says of what was changed, and how.
pub const AUDIT_DETAIL_CHARS: usize = 512;
/// Open join tokens of a cluster.
pub const TOKENS: usize = 64;
/// Machines that one join token can admit.
pub const TOKEN_USES: u32 = 100;
/// Nodes ever revoked; beyond it no node can join.
pub const REVOKED_NODES: usize = 16_384;
/// A join token is good for this long, unless its maker says otherwise.
pub const TOKEN_LIFE: Duration = Duration::from_mins(10);
/// The longest life a join token may be given.
pub const TOKEN_LIFE_MAX: Duration = Duration::from_hours(24);
/// Coordinators of a cluster: more make writes slower and nothing safer.
pub const COORDINATORS: usize = 5;
/// Longest round trip between coordinators that Raft's time limits are made for.
pub const COORDINATOR_ROUND_TRIP_MS: u64 = 250;
/// Recent commands that are remembered, so that a retry after a lost answer is not applied twice: far more than a
/// cluster writes in those seconds.
pub const RAFT_RECENT: u64 = 256;
/// Addresses of coordinators that a process keeps in mind, hints included.
pub const CONTACTS: usize = 256;
/// Characters of a node's name.
pub const NODE_NAME_CHARS: usize = 64;

/// A frame of an admin call, or with a model's origin.
pub const CONTROL_FRAME_BYTES: usize = 256 * 1024;
/// A message between a node and a coordinator, before and after its compression. The largest is a store of [`MODELS`]
/// models, each in an update and with all its replaced versions.
pub const CONTROL_MESSAGE_BYTES: usize = 4 * 1024 * 1024;
/// One frame with a request. For another program's server it has the body, and its text once more.
pub const REQUEST_FRAME_BYTES: usize = 2 * CHAT_BODY_BYTES;
/// A frame of a token stream.
pub const STREAM_FRAME_BYTES: usize = 4 * 1024 * 1024;
/// One frame from an engine to its node.
pub const ENGINE_FRAME_BYTES: usize = 4 * 1024 * 1024;
/// Tokenizer and template of one model: the largest published tokenizers are 35 MB.
pub const TEXT_BUNDLE_BYTES: usize = 64 * 1024 * 1024;
/// KV on its way to the disk. More is dropped, so that a slow disk costs no memory.
pub const KV_WRITE_QUEUE_BYTES: usize = 256 * 1024 * 1024;
/// Waiting reads of KV blocks, and waiting changes: more than the blocks of the longest context.
pub const KV_QUEUE_JOBS: usize = 1024;
/// One KV block or checkpoint on disk, which is read into memory whole.
pub const KV_BLOCK_BYTES: usize = 1024 * 1024 * 1024;
/// KV blocks on disk, so that a search for one to evict stays short.
pub const KV_FILES: usize = 16_384;
/// Wait of the engine for the disk cache to open or close: far below its watchdog.
pub const KV_STORE_WAIT: Duration = Duration::from_secs(2);
/// Wait for a KV block from disk, after which its tokens are prefilled.
pub const KV_READ_WAIT: Duration = Duration::from_secs(10);
/// An engine's request for another's KV: two million tokens as JSON.
pub const KV_REQUEST_BYTES: usize = 16 * 1024 * 1024;
/// KV on its way to another engine, for each transfer: half a second of a gigabit link, which outlasts a step.
pub const KV_UPLOAD_QUEUE_BYTES: usize = 64 * 1024 * 1024;
/// Transfers of KV that a node sends at once, and that it receives: they share one link, so more would finish no sooner.
pub const KV_TRANSFERS: usize = 8;
/// Sequences of a node that may still fetch KV, each with an open socket; also its unused permits.
pub const KV_PENDING_TRANSFERS: usize = 64;
/// Longest silence of a source of KV: far more than a step of its engine.
pub const KV_TRANSFER_STALL: Duration = Duration::from_mins(1);
/// Longest transfer of KV: 7 GB at 4 MB/s.
pub const KV_TRANSFER_TIME: Duration = Duration::from_mins(30);
/// Shortest context whose KV follows it to another node. A Mac prefills a shorter one within a few seconds.
pub const KV_TRANSFER_TOKENS: usize = 1024;
/// Warm-ups before one move of an answer: the first copies the context, and each further one is far shorter.
pub const WARM_UPS: u32 = 3;
/// One warm-up. A target that cannot fetch KV prefills 100,000 tokens in about ten minutes.
pub const WARM_UP_WAIT: Duration = Duration::from_mins(15);
/// Lifetime of batch files and of ended jobs, unless the client asks for a shorter one: OpenAI's default.
pub const BATCH_RETENTION: Duration = Duration::from_hours(720);
/// Batch jobs of a cluster. This and the next bounds keep the replicated state, which each commit copies, small.
pub const BATCH_JOBS: u64 = 512;
/// Batch jobs that have not ended: each has up to `JOB_SEGMENTS` references in the state.
pub const BATCH_RUNNING_JOBS: u64 = 128;
/// Files of the batch APIs, results included.
pub const BATCH_FILES: u64 = 1024;
/// Metadata, errors and file names of all batch jobs and files.
pub const BATCH_TEXT_BYTES: u64 = 256 * 1024;
/// Batch files and results of a cluster: an eighth of the smallest Mac mini's disk, as one machine may hold them all.
pub const BATCH_STORED_BYTES: u64 = 32 * 1024 * 1024 * 1024;
/// One owner gets half of each of these bounds, so that it cannot lock the others out.
pub const BATCH_OWNER_DIVISOR: u64 = 2;
/// Uploads of batch input that a coordinator receives at once: each holds a few buffers and a temporary file.
pub const BATCH_UPLOADS: usize = 16;
/// Batch inputs that a coordinator validates at once: each takes a core, and the memory of its longest line.
pub const BATCH_VALIDATIONS: usize = 2;
/// Longest wait for a turn to upload or validate; then the client gets 429. Shorter than proxies' usual 60 s.
pub const BATCH_PERMIT_WAIT: Duration = Duration::from_secs(30);
/// Bytes of an upload that the form's parser may hold: its text fields, and the chunks on their way to disk.
pub const BATCH_FORM_BYTES: usize = 2 * 1024 * 1024;
/// Body of `POST /v1/batches`, which has only an id and metadata.
pub const JOB_PARAMETERS_BYTES: u64 = 1024 * 1024;
/// Longest completion window: a few machines may need more than OpenAI's 24 hours.
pub const JOB_WINDOW: Duration = Duration::from_hours(168);
/// Age up to which a job counts as the result of an SDK's earlier attempt: three attempts of ten minutes.
pub const JOB_RETRY_WINDOW: Duration = Duration::from_mins(30);
/// Result segments of a running job. Merging keeps them near the logarithm of its lines, which is far fewer.
pub const JOB_SEGMENTS: usize = 32;
/// Requests of one batch job, as at OpenAI.
pub const JOB_LINES: u32 = 50_000;
/// Embedding inputs of one job. OpenAI takes 50,000; this many vectors of 1,024 numbers fit one owner's bytes.
pub const JOB_EMBEDDING_INPUTS: u64 = 1_000_000;
/// A job's JSONL file: OpenAI's 200 MB, in either meaning.
pub const JOB_INPUT_BYTES: u64 = 200 * 1024 * 1024;
/// The body that creates a job in Anthropic's dialect: its 256 MB, in either meaning.
pub const JOB_MESSAGES_BYTES: u64 = 256 * 1024 * 1024;
/// One line of a job: a body, and room for the other members with an escaped `custom_id`.
pub const JOB_LINE_BYTES: usize = CHAT_BODY_BYTES + 4096;
/// Eight times Anthropic's limit, for ids that are paths or URLs.
pub const CUSTOM_ID_BYTES: usize = 512;
/// Different models of one job; each is resolved and scheduled on its own.
pub const JOB_MODELS: usize = 64;
/// The `model` of a job's request: a model's name or alias, with room for a prefix or tag.
pub const JOB_MODEL_BYTES: usize = 2 * MODEL_NAME_CHARS;
/// Faults after which the validation of a job's input stops.
pub const JOB_FAULTS: usize = 100;
/// Pairs in a job's metadata, as at OpenAI.
pub const JOB_METADATA_PAIRS: usize = 16;
pub const JOB_METADATA_KEY_CHARS: usize = 64;
pub const JOB_METADATA_VALUE_CHARS: usize = 512;
/// Stored errors of a failed job: enough to show what is wrong with its input.
pub const JOB_ERRORS: usize = 10;
/// Characters that are kept of a file's name, and of each text of a job's error.
pub const JOB_TEXT_CHARS: usize = 255;
/// Machines that a job's lines are counted for; further ones only add to its sums.
pub const JOB_MACHINES: usize = 32;
/// Free disk space that blobs leave for Raft's databases and the system. Models leave four times as much.
pub const BLOB_DISK_RESERVE_BYTES: u64 = 1024 * 1024 * 1024;
/// Piece of a blob that is written or sent at once: a quarter of a stream's window.
pub const BLOB_CHUNK_BYTES: usize = 256 * 1024;
/// Large blobs that one coordinator transfers at once. Both ends of a connection then fill half of its window at most,
/// and the rest stays free for tokens and Raft.
pub const BLOB_TRANSFERS: usize = 2;
/// Longest wait for the turn of a transfer: the largest upload takes this long at 3.5 Mbit/s.
pub const BLOB_TRANSFER_WAIT: Duration = Duration::from_mins(10);
/// Time for one chunk of a blob, or for a holder to sync or verify a whole one.
pub const BLOB_PROGRESS_TIMEOUT: Duration = Duration::from_secs(30);
/// A holder's list of blobs: over ten times as many as the state can name.
pub const BLOB_LIST_BYTES: usize = 16 * 1024 * 1024;
/// Time for which a blob is kept after a proposal that did not name it at once: Raft may still apply it.
pub const BLOB_PIN_LINGER: Duration = Duration::from_secs(30);
/// Age below which no blob is deleted while a coordinator does not answer: it may be about to propose the blob.
pub const BLOB_GRACE: Duration = Duration::from_mins(10);
/// Absence of a holder after which its blobs are copied again: longer than a restart or an update.
pub const BLOB_HOLDER_ABSENCE: Duration = Duration::from_mins(10);
/// Batch jobs that send lines at a time; further ones wait. Each has an index of up to 2 MB in memory.
pub const ACTIVE_JOBS: usize = 32;
pub const ACTIVE_JOBS_OF_OWNER: usize = 8;
/// The bound on all jobs' lines in flight follows the Macs' slots within this range. The batch class's bound is a third
/// higher, so a quarter of it is left to clients, and it stays within [`HTTP_CONNECTIONS`].
pub const JOB_LINES_IN_FLIGHT: std::ops::RangeInclusive<usize> =
    REQUESTS_OF_CLASS / 4 * 3..=JOB_LINES_AT_MOST;
/// The lines of 48 Macs.
const JOB_LINES_AT_MOST: usize = 2304;
/// Bytes of those lines, about a million tokens. Parsed, rendered and tokenised they take several times as much.
pub const JOB_BYTES_IN_FLIGHT: u64 = 4 * 1024 * 1024;
/// So many bytes of an image count as one of those. That admits 16 photos of 3 MB.
pub const JOB_IMAGE_WEIGHT_DIVISOR: u64 = 16;
/// Finished lines of a job that wait for a commit. Their usage records are in memory, about 5 MB.
pub const JOB_UNSEALED_LINES: u32 = 8192;
/// Attempts at a line that loses its engine or stalls, as it may be the cause.
pub const JOB_LINE_ATTEMPTS: u32 = 3;
/// Raft log entries between snapshots, and those kept before one. A longer log makes each append write another page.
pub const RAFT_LOG_ENTRIES: u64 = 1000;
pub const RAFT_SNAPSHOT_BYTES: usize = 64 * 1024 * 1024;
/// Log entries, or a part of a snapshot, in one call to another coordinator: about 2 s at 1 Mbit/s.
pub const RAFT_CHUNK_BYTES: u64 = 256 * 1024;
/// Tokens that repeat a cycle before the loop guard ends an answer. Tables and test data repeat for far fewer.
pub const LOOP_TOKENS: usize = 2048;
/// Longest cycle that the loop guard finds. It has then been written three times, so a second copy of a file is safe.
pub const LOOP_CYCLE_TOKENS: usize = 1024;
/// Attempts on other grants or after an engine crash, per request.
pub const RETRIES: u32 = 2;

/// A queue has a capacity and a longest wait, always both.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct QueueBound {
    /// Entries; one more is refused at once.
    pub capacity: usize,
    /// Time after which a waiting entry is refused.
    pub wait: Duration,
}
