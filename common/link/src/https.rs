//! TLS at the HTTP endpoints, with a certificate from files or from the cluster.
//!
//! Clients trust a root of its own, not the cluster's CA. It has the CA's key, so all coordinators issue under it, but
//! another subject, so certificates of one never verify under the other. Its name constraints permit only `.local`
//! names and private addresses.

mod acceptor;
mod advice;
mod certificates;
mod error;
mod issuer;
mod names;
mod source;
#[cfg(test)]
mod tests;

pub use certificates::{Certificates, key_fingerprint};
pub use error::TlsError;
pub use names::{Names, local_name, own_addresses};
pub use source::Tls;
