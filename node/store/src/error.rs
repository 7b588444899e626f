//! Why a model folder or file is refused.

use std::path::{Path, PathBuf};

/// A refusal that names the file and what is wrong with it.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    /// A file cannot be read or written.
    #[error("cannot use {path}")]
    Io {
        path: PathBuf,
        #[source]
        source: std::io::Error,
    },
    /// A file is not what its name says.
    #[error("{path}: {problem}")]
    Invalid { path: PathBuf, problem: String },
}

impl StoreError {
    /// An I/O error at a path.
    pub fn io(path: &Path) -> impl FnOnce(std::io::Error) -> StoreError + use<> {
        let path = path.to_owned();
        move |source| StoreError::Io { path, source }
    }

    pub fn invalid(path: &Path, problem: impl Into<String>) -> StoreError {
        StoreError::Invalid { path: path.to_owned(), problem: problem.into() }
    }
}
