//! Why an endpoint cannot use a certificate.

use std::path::PathBuf;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TlsError {
    #[error("cannot read the TLS file {path}: {cause}")]
    Read { path: PathBuf, cause: String },
    #[error("the TLS certificate is invalid: {0}")]
    Certificate(String),
    #[error("the TLS key is invalid: {0}")]
    Key(String),
    #[error("the TLS certificate does not match its key: give the key that the certificate was issued for")]
    Mismatch,
    #[error("the cluster issued no TLS certificate: {0}")]
    NotIssued(String),
}
