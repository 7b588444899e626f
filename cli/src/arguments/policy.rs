//! Arguments of `pomona fallback`, `knobs`, `slo` and `operator`.

use clap::Subcommand;

#[derive(Debug, Subcommand)]
pub(crate) enum FallbackCommand {
    /// Show the list of each class, and its history.
    Show,
    /// Change the lists of some classes.
    Set {
        /// Such as `batch=rack,rented,pause:20`. A list names targets in order: `local` (the machine whose own endpoint
        /// was called) and kinds of machine (`laptop`, `rack`, `rented`), then approved clouds (`cloud:NAME`, see
        /// `pomona cloud`). A final `pause` or `pause:SECONDS` holds requests that find no free slot, and then refuses
        /// them with a time to retry. Other targets are not used.
        #[arg(required = true, value_name = "CLASS=LIST")]
        lists: Vec<String>,
    },
    /// Restore the lists of an earlier version; 0 restores the defaults.
    Rollback {
        /// As `pomona fallback show` lists it.
        version: u64,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum KnobsCommand {
    /// Show the current knobs, and their history.
    Show,
    /// Change knobs. From the first change on, they replace those in the nodes' configurations.
    Set {
        /// Such as `batch.window_ms=200` or `slice_ms=20`.
        #[arg(required = true, value_name = "NAME=VALUE")]
        knobs: Vec<String>,
        /// Override a gate that forbids it; your name is recorded.
        #[arg(long)]
        force: bool,
    },
    /// Restore the knobs of an earlier version; 0 restores the defaults.
    Rollback {
        /// As `pomona knobs show` lists it.
        version: u64,
        /// Override a gate that forbids it; your name is recorded.
        #[arg(long)]
        force: bool,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum SloCommand {
    /// Show the current service levels, and their history.
    Show,
    /// Change levels. From the first change on, they replace those in the nodes' configurations.
    Set {
        /// Such as `interactive.ttft_ms=600` or `batch.queue=64`. Each class has `queue`, how many requests of it and
        /// of more urgent classes may wait for a slot at one machine; `wait_s`, how long one may wait; `ttft_ms`, the
        /// time to the first token, plus `ttft_us_per_token` for each prompt token that is not in the cache; and
        /// `tok_s`, the tokens per second after that. A budget of 0 means none. Late or slow interactive answers reduce
        /// the share of batch work, and late ones can trip the tail gate; `/metrics` counts missed budgets.
        #[arg(required = true, value_name = "NAME=VALUE")]
        values: Vec<String>,
    },
    /// Restore the levels of an earlier version; 0 restores the defaults.
    Rollback {
        /// As `pomona slo show` lists it.
        version: u64,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum OperatorCommand {
    /// Let a laptop or rack machine operate the cluster, audited under NAME.
    ///
    /// For a machine that has not joined yet, use `pomona token create --operator NAME`.
    Add {
        /// The operator's name in the audit log.
        name: String,
        /// The operator's machine, by name or id.
        #[arg(long)]
        node: String,
    },
    /// List the operators and their machines.
    List,
    /// End an operator's access at once. The machines stay in the cluster.
    Revoke {
        /// The operator's name.
        name: String,
        /// Only on this machine.
        #[arg(long)]
        node: Option<String>,
    },
    /// Show this machine's name in the audit log, and what it may do.
    Whoami,
}
