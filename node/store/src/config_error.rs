//! Why a `config.json` is refused.

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ConfigError {
    /// The file is sound, but its model cannot run, so the refusal suggests another model.
    #[error("{0}")]
    Unsupported(String),
    /// A field is missing, out of range, or contradicts another.
    #[error("{0}")]
    Invalid(String),
}

impl From<String> for ConfigError {
    fn from(problem: String) -> Self {
        Self::Invalid(problem)
    }
}

impl From<&str> for ConfigError {
    fn from(problem: &str) -> Self {
        Self::Invalid(problem.to_owned())
    }
}
