//! Step scheduler of the engine: decides which waiting and running sequences take part in the next step, and where
//! their KV cache lies. Pure: no MLX, no clock, no I/O.
//!
//! ```text
//! submit ─▶ waiting ─admit─▶ prefill ─chunks─▶ decode ─finish─▶ gone
//!              ▲                 └──── preempted ────┘
//!              └───────────────────────────┘
//! ```
//!
//! | term | meaning |
//! |---|---|
//! | step | One forward pass of one model over a batch of sequences. |
//! | slice | The time for which an interruptible step runs before more urgent work may preempt it. |
//! | turn | What the scheduler grants: a step, or one slice of it. In the KV cache, one request of a conversation. |
//! | class | A request's priority: interactive, background or batch. A [`Tier`] subdivides it. |
//! | editor request | A request that its client marked as interactive, such as a code completion. |
//! | unmarked request | A request that names no class, typically an agent's: interactive, but behind editors. |
//! | answer | A sequence's generated tokens, or a sequence that is decoding. |
//! | slot | Room for one running sequence. The *knobs* are the settings that share slots and time among classes. |
//! | row | The contiguous KV buffer of one sequence, and that sequence's entry in a step. |
//! | pace | A duty cycle: the share of time for which work runs. The pauses between its turns are *rests*. |
//!
//! **Slices.** A step without interactive decodes may be interrupted between two layers: the engine stops after a
//! slice, and more urgent steps run first ([`Scheduler::interrupt`]). Such a step can therefore carry a prefill chunk
//! of an efficient size. This also applies to *long* interactive prompts, meaning prompts with more than half a chunk
//! left. Chunks are sized so that one layer fits in a slice ([`Scheduler::note_layer`]), though interactive chunks may
//! exceed a slice on slow processors. On a GPU, when an interactive prompt runs alone, one layer may take four or eight
//! slices ([`PrefillCost::idle_slices`]), unless an editor request has competed with another request within the last
//! minute.
//!
//! Mixture-of-experts layers need larger chunks than that, while attention score matrices allow only small ones. The
//! attention of such a chunk is split into parts that fit the time and memory ([`Scheduler::attention_part`]), and a
//! slice may end after each part. For a lone prompt, a GPU is given the next slice while it computes the current one,
//! and slices are then half as long ([`Scheduler::overlaps_slices`]).
//!
//! **Shares.** While a tier runs, each less urgent one earns a share of that time: all of it for interactive tiers, and
//! `step_share` for the others. Beside short decode steps of its model, a long prompt earns up to four times as much. A
//! tier may save up four slices. The models of a tier get equal time.
//!
//! **Editors.** For 30 seconds after an editor request, the steps of unmarked requests run in slices too. Their decodes
//! still join every step of editor requests on the same model. Editor requests go to the head of the queue, and have
//! reserved slots. During their turns, lists and agents' prompts on other models earn only a quarter, and no tier saves
//! more than two slices.
//!
//! **Bursts.** While no editor is active, `n` long prompts together may run for `2n²` slices, but at most 750 ms,
//! between two decode steps.
//!
//! **Pace.** Batch work and unmarked requests can each be limited to a share of the time ([`Scheduler::set_pace`],
//! [`Scheduler::set_agent_pace`]). An editor request ends any rest.
//!
//! **Latency bounds.** A short interactive request that finds a free slot and memory waits at most for the current
//! slice or short interactive step before its prefill starts. A long prompt also waits for any interrupted step of
//! other long prompts, but an editor's not for an agent's on another model. A slice can end only after a layer or a part
//! of a layer, so the second request on an otherwise idle GPU may wait for a whole layer. A prompt whose row does not fit
//! in memory waits for running sequences to end; a long prompt waits for up to an hour.
//!
//! Among long prompts, the prompt with the fewest tokens left goes first, but no prompt is overtaken by more tokens
//! than it has left itself. Turns that lead to first tokens overtake others at most four times in a row. The gap
//! between two tokens of an interactive sequence is at most one chunk of short prompts, the saved time and one more slice
//! of each less urgent tier (more in a burst), and the time of other models in their turn. Property tests check these
//! bounds. Loading part of a model adds to the delays; see the engine.
//!
//! **Admission** reserves a row for the prompt and the next 1,024 tokens. A sequence that fills its row is cached, and
//! continues in a larger row before anything else is admitted. Batch sequences are preempted when a more urgent class
//! needs their slot or memory, and lose no token. Small sequences may overtake one that waits for memory. A
//! sequence waits while another one prefills a prefix that they share, if that is quicker, and then copies it. Batch
//! has ten guaranteed slots. Its further, overflow slots use only memory that no other class needs, and at most ten
//! batch decodes piggyback on a more urgent step. Likewise, a list's further answers yield to other requests
//! (`surplus.rs`).
//!
//! **Prewarming.** The start of a conversation's next prompt is prefilled as batch work, while no other sequence
//! exists.
//!
//! **Drafts.** A decode-only step may also verify speculative tokens from an n-gram lookup, an MTP head or a draft
//! model ([`Scheduler::add_drafts`]). The step is sliced like any other of its tier. Drafts beyond
//! [`DraftCost::short_depth`] need a lone sequence, have to fit the scratch memory, and always run in slices. Drafting
//! itself comes before the first slice.
//!
//! **Images.** A prompt is prefilled up to its first image that is not encoded yet. The vision tower takes turns of one
//! slice ([`Decision::Encode`]) in the class of the sequence that waits for it, alternating with that tier's steps. For
//! interactive sequences it counts as a long prompt. Its memory is reserved from the KV budget
//! ([`Scheduler::set_reserve`]). No step, checkpoint or reused prefix ends within an image's first ids, or
//! within an image with bidirectional attention ([`ImageSpan`]). Such an image is one step, even if that exceeds a
//! chunk.
//!
//! **Stages.** In a pipelined prefill, several engines each compute a range of layers, their *stage*
//! ([`Scheduler::submit_stage`]). A stage runs in slices, after interactive work and before other background work, and
//! only up to the position that the engine allows ([`Scheduler::limit_stage`]).
//!
//! **The KV cache** (`kv_cache.rs`) holds running and cached rows under one budget. It decides every allocation, copy
//! and checkpoint, which the engine executes as [`KvOp`]s.
//!
//! **The disk.** A finished conversation turn produces a [`SavePlan`]. Its state snapshots (*tails*) are deferred until
//! they are [due](SavePlan::due_tails), the conversation is idle, or its row is about to be evicted. A prompt that
//! would evict rows waits up to a minute for their save. A sequence whose prefix is being restored from disk or from
//! another node has its slot and row, but takes part in no step.
#![forbid(unsafe_code)]

mod caching;
mod canary_timer;
mod chunk;
mod draft_cost;
mod draft_depth;
mod draft_vocabulary;
mod fetch;
mod image_span;
mod kv_cache;
mod kv_pool;
mod lookup;
mod pace;
mod prefill_cost;
mod repetition;
mod row_cost;
pub mod scheduler;
pub mod sequence;
mod speed_meter;
mod steadiness;
mod step;
mod tier;
mod tuning;

pub use caching::{Caching, FollowUp};
pub use canary_timer::CanaryTimer;
pub use draft_cost::DraftCost;
pub use draft_depth::{DraftDepth, Drafting, MAX_DRAFTING_SEQUENCES};
pub use draft_vocabulary::DraftVocabulary;
pub use fetch::{FetchProgress, MIN_FETCHED_TOKENS, StageDeadline, stage_ends};
pub use image_span::ImageSpan;
pub use kv_cache::{BLOCK_TOKENS, KvSource, SavePlan, budget_for_context, restore_target, usable_context};
pub use kv_cache::{CopiedTurn, CopyPlan, CopyVerdict, MAX_UNCOPIED_TOKENS, StoredPrefix, plan_copy};
pub use kv_pool::{CheckpointId, KvOp, KvSlot, SlabId};
pub use prefill_cost::PrefillCost;
pub use repetition::LoopGuard;
pub use row_cost::{RowCost, WindowCost};
pub use scheduler::{
    Admission, Decision, MAX_STAGE_CHUNK, PendingImages, PrefillSoFar, Refusal, Scheduler, SequenceCounts,
};
pub use sequence::{NewSequence, SequenceId};
pub use steadiness::Steadiness;
pub use step::{RowWork, Step};
pub use tier::Tier;
pub use tuning::{Samples, StallWatch, Tuning, TuningPace, judge, slow_from};

/// Revision of the scheduling rules; reported with every engine.
pub const REVISION: &str = "sched-8";
