//! Blobs: the inputs and results of batches, as immutable files that are named by their SHA-256. Coordinators and
//! nodes keep them in the same kind of folder, and serve it with the same protocol.

mod client;
mod error;
mod folder;
mod pins;
mod server;
mod stream;
mod temporary;
#[cfg(test)]
mod tests;
mod writer;

pub use client::{BlobClient, PEER_CODE};
pub use error::{BlobError, TransferError};
pub use folder::BlobFolder;
pub use pins::Pin;
pub use server::serve;
pub use writer::{BlobWriter, SealedBlob};
