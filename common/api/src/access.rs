//! Callers and what they may do: API `keys` with their limits, the sessions of `operators`, the `proxy_marks` of
//! other people's requests, the `pools` of machines that a request keeps to, and the responses that are stored for each key.

pub(crate) mod key_models;
mod keys;
pub(crate) mod operators;
pub(crate) mod owner;
pub(crate) mod pools;
pub(crate) mod proxy_marks;
pub(crate) mod response_store;

pub use keys::{Access, LineOptions, PendingCharge, Tenancy};
pub(crate) use keys::{Caller, KeyReservation, LineSink};
