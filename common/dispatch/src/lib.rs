//! Requests answers from peers, keeps them going when a peer is lost, and serves answers to peers. The shell around
//! `pomona_routing`'s `FailoverStream` that coordinators and nodes share; each decides the order of its targets ([`Targets`]).
//!
//! `FailoverStream` decides how an answer survives the loss of a target. It keeps what was emitted; another target continues
//! at the next position, or the same one when it is back within twelve seconds. Repeated tokens are dropped, and a
//! gap counts as a loss. An answer moves three times at most, and not at all when it kills engines before its first
//! token. `Handover` decides how it leaves a target that still generates.
//!
//! - A coordinator asks nodes for models that they have, so requests never go in circles.
//! - A node's endpoint asks its own engine, then the coordinators.
//! - The endpoint that the client asked holds requests that find no slot, never a coordinator for a node. It also
//!   refuses a prompt that has crashed engines on two Macs.
//! - Clouds and servers of other programs get text instead of token ids. No other target can continue their answers.
#![forbid(unsafe_code)]

mod crashes;
mod failover;
mod granted_stream;
mod hold;
mod lasting_tasks;
mod migration;
mod prewarm;
mod retry;
mod serve;
mod spill;
mod standby;
mod targets;
mod tunnel;

pub use failover::generate;
pub use granted_stream::{
    GrantedStream, StageEvent, StageGrant, Stages, ask, ask_within, fetch_text, request_from_node,
};
pub use hold::{Waiting, soonest_retry};
pub use lasting_tasks::end_process_on_panic;
pub use prewarm::{request_prewarm, taken_over};
pub use retry::fails_everywhere;
pub use serve::{read_request, send_last, serve};
pub use spill::{SPILL_TIMEOUT, request_from_cloud};
pub use standby::request_copy;
pub use targets::{Targets, migration_permits};
pub use tunnel::{AcceptedCall, serve_admin_call, serve_batch_call};
