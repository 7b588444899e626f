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
//! # Modules
//!
//! From the bottom: [`runtime`], [`sampler`], [`blocks`], [`kv`], [`pass`], `layers`, [`models`], [`vision`], [`checks`],
//! [`tuning`], [`worker`]. Apart from tests, each imports only those before it.
//!
//! # Steps
//!
//! - Less urgent steps run in slices of about 30 ms (`engine.slice_ms`). After each slice the engine reads commands
//!   and asks the scheduler. An interrupted step keeps its activations in a `Pass`, while its rows may move or end.
//! - Prefill chunks shrink as the context grows, so that one layer fits into a slice.
//! - Attention runs for each group: consecutive single-token rows of a slab together, each chunk alone.
//! - A decode step may verify drafts: it samples each position, and keeps the states after the drafts that were right.
//!   They come from the scheduler's n-gram lookup, or from an MTP head or a draft model (`worker/drafts.rs`).
//! - Models load part by part between steps, so others keep answering.
//!
//! # Back ends
//!
//! MLX selects `cpu`, `metal` or `cuda` at start.
//!
//! - **GPUs**: MLX needs some 10 µs of host time for each operation, so there are few: joined matrices for Q, K and V
//!   and for gate and up, fused rotation and attention, one kernel for the delta rule. Tokens are drawn on the device,
//!   and the next step is queued before they are read. Chunks are eight times as long as the knobs say.
//! - **CUDA**: chunks are padded to multiples of 64 tokens, since cuDNN builds a plan for each new length.
//! - **CPUs**: exponentials are computed as powers of e. MLX's `exp` calls a function for each fused multiply-add
//!   there, and takes three times as long. On Linux, products of few rows are matrix-vector products
//!   (`xtask/mlx/shim.c`).
//!
//! [`checks::selftest`] compares each block with scalar code. A fast path that it finds wrong can be switched off by name
//! ([`runtime::backend::Backend::uses`]). [`tuning`] chooses among variants on the user's machine, and
//! [`runtime::emulation`] lets tests take Metal's paths on a CPU.
//!
//! # KV cache
//!
//! Short rows share slabs with capacities of 256 to 4,096 tokens, without holes: the last row moves into one. A longer
//! row is a slab of its own, and stays as the cache entry of its conversation. Steps update keys and values in place.
//!
//! Recurrent layers keep a state of one size beside the rows. Layers with a window have a ring for its tokens and 1,024
//! more. Such rows go back to checkpoints, at which the scheduler ends prefill steps. No step runs twice on a row.
//! A ring's spare places do not slow decoding on Metal, whose kernels read no masked key (`sdpa_vector.h`). The tokens
//! after a turn's checkpoint take a second pass: about 3 % of a modelled turn of 450 tokens on Gemma 4 31B.
//!
//! With `kv_bits = 8`, full-attention layers store packed numbers (`blocks/quantized_attention.rs`). Metal decodes over
//! them in place; prefill and other back ends dequantise as many heads of one layer as the scratch memory holds.
//!
//! Finished turns are copied to disk between steps, and a prompt that has more on disk than in memory is restored before
//! it is prefilled. The same blocks move between engines (`worker/transfers.rs`).
//!
//! A step that fails or is not finite drops the whole KV cache of its model. Its answers are retried on plain operations,
//! and then continue elsewhere (`checks/recovery.rs`). After an error of the GPU itself the process reports it and ends. The node
//! starts a new one, with smaller launches if macOS's watchdog was the cause.
//!
//! A canary compares a model with its state at the load: after a trial, after a step that fails on plain operations too,
//! and before KV goes to disk or to another engine. A model that differs is unloaded, and the node loads it again.
//!
//! # Models
//!
//! `config.json` becomes a checked `DecoderConfig`, and one decoder follows it layer by layer. `tests/make_tiny.py`
//! makes a model of each kind with mlx-lm's logits. Rotary pairs are permuted at load, so that one code path rotates
//! by halves.
//!
//! BERT and XLM-RoBERTa have an encoder of their own, without a KV cache; Qwen3-Embedding is the decoder without its
//! head, and Qwen3-Reranker has two rows of it. `tests/make_encoders.py` and `tests/make_rerankers.py` make tiny ones
//! with the results of transformers and mlx-lm. `worker/encodings.rs` describes their steps.
//!
//! Sampling depends on seed, position and token (the Gumbel-max trick). It runs on the host for CPUs, penalties,
//! log-probabilities and grammars. Grammars mask the logits first; where an answer continues elsewhere, their state is
//! built from its text.

pub mod blocks;
pub mod checks;
#[cfg(test)]
mod fixtures;
pub mod kv;
mod layers;
pub mod models;
pub mod pass;
pub mod runtime;
pub mod sampler;
pub mod tuning;
pub mod vision;
pub mod worker;
