//! Step scheduler of the engine: decides which waiting and running sequences take part in the next step, and where
//! their KV cache lies. Pure: no MLX, no clock, no I/O.
//!
//! ```text
//! submit ─▶ waiting ─admit─▶ prefill ─chunks─▶ decode ─finish─▶ gone
//!              ▲                 └──── preempted ────┘
//!              └───────────────────────────┘
//! ```
//!
//! **Slices.** A step without interactive answers may be interrupted between two layers, so it can carry a prefill
//! chunk of an efficient size without delaying more urgent requests by all of it: the engine stops after a slice, and
//! more urgent steps pass ([`Scheduler::interrupt`]). That holds for long interactive prompts as well, those with more
//! than half a chunk left. Chunks are so small that one layer takes no longer than a slice ([`Scheduler::note_layer`]);
//! on slow processors, those of interactive prompts may.
//!
//! **The bound.** A short interactive request that finds a free slot waits for at most the slice, or
//! the short interactive step, that is running before its own prompt is worked on; a long one also
//! for the long step that is interrupted. Of long prompts the one with the least left goes first, but
//! none is passed by more tokens than it has left itself. Steps for first tokens pass others at most
//! four times in a row. Between two tokens of an interactive row lie at most one chunk of short
//! prompts, two slices of long ones, one of each less urgent class, and the steps of other models in
//! their turn. Less urgent classes
//! get the turns that their knobs name. Property tests hold this. A part of a model that is being
//! loaded comes on top, see the engine.
//!
//! **Admission** reserves a row for the prompt and the longest answer, or for the next 1,024 tokens where that is
//! longer than 4,096. An answer that fills its row is kept like a prefix, and gets a row of twice the size before
//! anything else does. When a more urgent class needs their slot, batch sequences return to the queue. They are
//! prefilled again later and lose nothing.
//!
//! **Prefixes** and whole answers stay in the cache, for prompts with the same salt only. They may use an eighth of the
//! KV budget, plus what no running row uses. The least recently used one is evicted first; reused ones live longer.
#![forbid(unsafe_code)]

mod admission;
mod chunk;
mod compose;
pub mod kv_pool;
mod pace;
mod prefixes;
mod row_cost;
pub mod scheduler;
pub mod sequence;
mod steadiness;
mod tier;
mod turns;

pub use kv_pool::{KvOp, KvPool, KvSlot};
pub use prefixes::{PrefixScope, Prefixes, check_budget, should_cache_answer, with_prefix_share};
pub use row_cost::{RowCost, WindowCost};
pub use scheduler::{Decision, Refusal, RowWork, Scheduler, Step};
pub use sequence::{NewSequence, SequenceId};
pub use steadiness::Steadiness;

/// Revision of the scheduling rules; reported with every engine.
pub const REVISION: &str = "sched-3";
