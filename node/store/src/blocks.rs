//! The disk tier of the KV cache: immutable, encrypted files with opaque payloads.
//!
//! Blocks form a tree. A block's name is a keyed hash of its parent's name and its tokens, and the root's is one of
//! weights and layout. Each scope (the cache salt of an API key) has its own folder and keys. Every fault is a miss.
//!
//! | path | content |
//! |---|---|
//! | `SCOPE/WEIGHTS-PARENT-KIND-TOKENS-NAME` | ciphertext, tag and nonce; its modification time is that of the last use |
//! | `counters.json` | counters and the bytes written today |

mod counters;
mod folder;
mod index;
mod io_thread;
mod name;
mod policy;
mod seal;
mod state;
mod store;
#[cfg(test)]
mod tests;

pub use counters::Counters;
pub use folder::{
    Summary, Usage, clear, delete_scope, expire, retain_scopes, retain_weights, scopes, summarize,
};
pub use name::{BlockId, Chain};
pub use policy::{copy_limit_bytes, limit_bytes};
pub use seal::{Miss, SealKey};
pub use state::{Room, Validator};
pub use store::{BlockStore, Pending};
