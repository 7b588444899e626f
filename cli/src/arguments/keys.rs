//! `pomona key`.

use clap::{Args, Subcommand};

#[derive(Debug, Subcommand)]
pub(crate) enum KeyCommand {
    /// Create a key. It is shown only once: the cluster keeps a hash of it.
    Create {
        /// Name of the key, such as a team or a program.
        name: String,
        /// Days until it expires; never by default.
        #[arg(long)]
        days: Option<f64>,
        #[command(flatten)]
        terms: KeyOptions,
    },
    /// List the keys, with their permissions, limits and today's use.
    List,
    /// Give a key a new secret, which is shown only once. The old one keeps working for a while, so that
    /// programs can be switched over.
    Rotate {
        /// Its name or id.
        key: String,
        /// Hours until the old secret expires; 0 ends it now.
        #[arg(long, default_value_t = 24.0)]
        grace_hours: f64,
    },
    /// Change a key's permissions, limits or end. Others stay unchanged.
    Change {
        /// Its name or id.
        key: String,
        /// Days from now until it expires. An expired key works again, and keeps its batch jobs.
        #[arg(long)]
        days: Option<f64>,
        #[command(flatten)]
        terms: KeyOptions,
    },
    /// Revoke a key, and name the machines that may still admit it.
    Revoke {
        /// Its name or id.
        key: String,
        /// Do not ask for confirmation on a terminal.
        #[arg(long)]
        yes: bool,
    },
}

/// Permissions and limits of a key; unrestricted by default.
#[derive(Debug, Default, Args)]
pub(crate) struct KeyOptions {
    /// Fixed class of its requests: interactive, background or batch; `any` lets each request choose.
    #[arg(long)]
    pub(crate) class: Option<String>,
    /// A class that its requests may have (may be repeated); `any` for all.
    #[arg(long = "allow-class", value_name = "CLASS")]
    pub(crate) classes: Vec<String>,
    /// A model that it may use (may be repeated); `any` for all.
    #[arg(long = "model", value_name = "MODEL")]
    pub(crate) models: Vec<String>,
    /// Accept a model that the cluster does not have yet, even if its name is close to an existing one.
    #[arg(long)]
    pub(crate) allow_missing_model: bool,
    /// A kind of machine that may answer, laptop, rack or rented (may be repeated); `any` for all.
    #[arg(long = "pool", value_name = "ROLE")]
    pub(crate) pools: Vec<String>,
    /// Keep its requests out of the disk cache, and off rented machines unless `--pool rented` is set.
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "true|false")]
    pub(crate) private: Option<bool>,
    /// NAME=N, or MODEL:NAME=N for one model (may be repeated): concurrency (at each endpoint),
    /// requests_per_minute, tokens_per_minute, tokens_per_day; LiteLLM's max_parallel_requests, rpm and tpm mean the same.
    /// NAME=none lifts a limit.
    #[arg(long = "limit", value_name = "[MODEL:]NAME=N")]
    pub(crate) limits: Vec<String>,
}
