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
//! on slow processors, those of interactive prompts may. On a GPU, a layer of a lone interactive prompt may take four or
//! eight slices ([`PrefillCost::idle_slices`]), unless an editor's request has met another within the last minute.
//! Experts need larger chunks than that, and score matrices would allow only small ones. Such a chunk's queries attend in
//! parts of the size that time and memory allow ([`Scheduler::attention_part`]), and a slice may end after each.
//! A GPU gets the next slice of a lone prompt while it computes one, and each is then half as long
//! ([`Scheduler::overlaps_slices`]).
//!
//! **Editors.** For 30 seconds after a request that is marked as interactive, the steps of unmarked requests run in slices
//! too. Their answers still take part in every step of marked requests on the same model. They have the
//! head of the queue, and slots that unmarked requests leave free.
//!
//! **Bursts.** Without an editor, `n` long prompts get `2n²` slices between two steps of answers, for at most 750 ms.
//!
//! **Pace.** Batch, and separately unmarked requests, may be limited to a share of the time ([`Scheduler::set_pace`],
//! [`Scheduler::set_agent_pace`]). A marked interactive request ends any rest.
//!
//! **The bound.** A short interactive request that finds a free slot and memory waits for at most the slice, or the
//! short interactive step, that is running before its own prompt is worked on; a long one also for the long step that
//! is interrupted. A slice ends with a layer or a piece of one, so the second request on an idle GPU may wait for those. A prompt whose
//! row does not fit waits for running sequences to end, a long one for up to an hour.
//!
//! Of long prompts the one with the least left goes first, but none is passed by more tokens than it has left itself.
//! Steps for first tokens pass others at most four times in a row. Between two tokens of an interactive row lie at most
//! one chunk of short prompts, two slices of long ones (more in a burst), one of each less urgent class, and the steps of other models in
//! their turn. Less urgent classes get the turns that their knobs name. Property tests hold this. A part of a model that
//! is being loaded comes on top, see the engine.
//!
//! **Admission** reserves a row for the prompt and the next 1,024 tokens. An answer that fills its row is cached, and
//! continued in a larger one before anything else is admitted. When a more urgent class needs their slot or memory,
//! batch sequences return to the queue; they lose no token. Small sequences overtake one that waits for memory.
//! A batch sequence waits while another one prefills a prefix that they share, and then copies it. Batch rows beyond ten
//! use only spare memory, and no more than ten ride in a more urgent step.
//!
//! **Drafts.** A step in which all rows decode may also feed tokens that an n-gram lookup or the model's drafter
//! expects ([`Scheduler::add_drafts`]). It is sliced like any other of its tier. Drafts beyond
//! [`DraftCost::short_depth`] are for a lone sequence, have to fit the scratch memory, and always run in slices. The
//! drafter's own time comes before the first slice.
//!
//! **Images.** A prompt is read up to its first image without features. The vision tower takes turns of one slice
//! ([`Decision::Encode`]) in the class of the sequence that waits for it, alternating with the steps of that tier; for
//! interactive sequences it counts as a long prompt, with 16 slices as one step. Its memory is lent from the KV budget
//! ([`Scheduler::set_reserve`]).
//! No step, checkpoint or reused prefix ends within an image's first ids, or in an image whose tokens see each other
//! ([`ImageSpan`]). Such an image is one step, even if that exceeds a chunk.
//!
//! **Stages.** A stage computes a range of layers for a prompt that several engines prefill together
//! ([`Scheduler::submit_stage`]). It runs in slices, after interactive work and before other background work, and only up
//! to the position that the engine allows ([`Scheduler::limit_stage`]).
//!
//! **The KV cache** (`kv_cache.rs`) holds running and cached rows under one budget. It decides every allocation, copy
//! and checkpoint, which the engine carries out as [`KvOp`]s.
//!
//! **The disk.** A turn that ends leaves a [`SavePlan`]. Its tails are deferred until they are
//! [due](SavePlan::due_tails), the conversation is idle, or its row is about to go. A prompt that would evict rows waits
//! for their save, for at most a minute. A sequence whose prefix comes from disk or from another node has its slot and
//! row, but takes part in no step.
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
pub use draft_depth::{DraftDepth, Drafting, MAX_DRAFTER_SEQUENCES};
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
pub const REVISION: &str = "sched-6";
