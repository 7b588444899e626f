//! The batch inference engine: decoders on mlx-rs, with continuous batching
//! as `pomona-sched` decides it.
//!
//! One OS thread owns MLX. [`worker::Worker`] takes commands, asks the scheduler, runs one step
//! of one model, and sends events. A step is *mixed*: decoding rows and a chunk of prefill go
//! through the same matrix products, which on a CPU cost nearly the same for 1 and 16 tokens.
//! A step without interactive rows runs in slices of some layers each; between two slices its
//! [`pass::Pass`] may rest while more urgent steps run, of this model or another.
//!
//! Scheduling is in `pomona-sched`; it also decides which KV rows exist, which are copied and which prefixes stay.
//!
//! # Steps
//!
//! - Less urgent steps run in slices of about 30 ms (`engine.slice_ms`). After each slice the engine reads commands
//!   and asks the scheduler. An interrupted step keeps its activations in a `Pass`, while its rows may move or end.
//! - Prefill chunks shrink as the context grows, so that one layer fits into a slice.
//! - Attention runs for each group: consecutive single-token rows of a slab together, each chunk alone.
//! - Models load part by part between steps, so others keep answering.
//!
//! # Back ends
//!
//! MLX selects `cpu`, `metal` or `cuda` at start.
//!
//! - **GPUs**: MLX needs some 10 µs of host time for each operation, so there are few: joined matrices for Q, K and V
//!   and for gate and up, fused rotation and attention, one write for keys and values. The next greedy step is queued
//!   before the tokens of the last one are read. Chunks are eight times as long as the knobs say.
//! - **CUDA**: chunks are padded to multiples of 64 tokens, since cuDNN builds a plan for each new length.
//! - **CPUs**: exponentials are computed as powers of e. MLX's `exp` calls a function for each fused multiply-add
//!   there, and takes three times as long.
//!
//! # KV cache
//!
//! Each model has slabs for capacities of 256 tokens times a power of two. Rows have no holes between them: the last
//! one moves into a hole. Updates happen in place, except in a step that is queued ahead on a GPU.
//!
//! Recurrent layers keep a state of one size beside the rows. Layers with a window have room for its tokens and 1,024
//! more, of which later ones replace the first. So a row is valid for its present length or a few shorter ones. Steps
//! end where the next turn of a conversation will begin, which is kept; no step runs twice on a row, and none is
//! queued ahead.
//!
//! # Models
//!
//! `config.json` becomes a checked `DecoderConfig`, and one decoder follows it layer by layer. `tests/make_tiny.py`
//! makes a model of each kind with mlx-lm's logits. Rotary pairs are permuted at load, so that one code path rotates
//! by halves.
//!
//! Sampling runs on the host, and depends on seed, position and token (the Gumbel-max trick). Greedy rows use the
//! device's argmax. Grammars mask the logits first; where an answer continues elsewhere, their state is built from
//! its text.

pub mod backend;
pub mod blocks;
mod conv;
pub mod decoder;
mod delta;
mod device;
pub mod kv;
mod lane;
pub mod loader;
mod memory;
mod ops;
pub mod pace;
pub mod pass;
pub mod sampler;
mod self_attention;
pub mod stats;
pub mod worker;
