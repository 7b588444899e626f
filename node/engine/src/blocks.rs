//! Building blocks that model families share.

pub mod activation;
pub mod attention;
pub(crate) mod draft_attention;
pub mod experts;
pub mod hadamard;
pub mod linear;
pub mod low_rank;
pub mod mask;
mod paged_head;
pub(crate) mod pooling;
pub mod quantized;
pub(crate) mod quantized_attention;
pub mod rope;
pub(crate) mod streams;

pub use attention::{Attend, attend};
pub use experts::Experts;
pub use linear::{Embedding, Linear};
pub use paged_head::PagedHead;
pub use rope::Rope;
