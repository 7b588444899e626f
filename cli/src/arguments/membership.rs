//! Arguments of `pomona token`, `join`, `leave` and `logs`.

use std::net::SocketAddr;

use clap::{Args, Subcommand};
use pomona_common::{HostPort, MachineRole, ModelName, limits};

/// Default length of the drain before a lease ends.
pub(crate) const DRAIN_MINUTES: u64 = 10;

#[derive(Debug, Subcommand)]
pub(crate) enum TokenCommand {
    /// Create a token, and print the line that joins and starts a machine. It is shown only once.
    Create(CreateToken),
    /// List the open tokens.
    List,
    /// Revoke an open token.
    Revoke {
        /// Its id, as `pomona token list` shows it.
        id: String,
    },
}

#[derive(Debug, Args)]
pub(crate) struct CreateToken {
    /// Minutes until the token expires.
    #[arg(long, default_value_t = 10)]
    pub(crate) minutes: u64,
    /// Kind of machine: laptop, rack or rented.
    #[arg(long, default_value_t = MachineRole::Laptop)]
    pub(crate) role: MachineRole,
    /// Name of the machine; its own by default.
    #[arg(long, default_value = "")]
    pub(crate) name: String,
    /// Lease of a rented machine, in hours; at its end the machine leaves and deletes its cluster data.
    #[arg(long)]
    pub(crate) lease_hours: Option<f64>,
    /// Minutes of draining before the lease ends.
    #[arg(long, default_value_t = DRAIN_MINUTES)]
    pub(crate) drain_minutes: u64,
    /// Let the machine operate the cluster; the audit log names this operator.
    #[arg(long, value_name = "NAME", conflicts_with = "lease_hours")]
    pub(crate) operator: Option<String>,
    /// Number of machines that may join with it. Removing one of them closes the token.
    #[arg(long, value_name = "N", default_value_t = 1)]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=i64::from(limits::TOKEN_USES)))]
    pub(crate) uses: u32,
    /// Let the coordinators dial the machine at HOST or HOST:PORT (UDP 7713), if it cannot reach them.
    #[arg(long, value_name = "HOST", value_parser = super::addresses::parse_dial_address, conflicts_with = "uses")]
    pub(crate) dial: Option<HostPort>,
    /// Also let this machine's coordinator listen on the network, as `pomona listen` does.
    #[arg(long)]
    pub(crate) listen: bool,
}

#[derive(Debug, Args)]
pub(crate) struct Leave {
    /// Deadline of the drain, in seconds.
    #[arg(long, default_value_t = 300)]
    pub(crate) within: u64,
    /// Do not ask, even if the cluster loses a model that no other machine could keep.
    #[arg(long)]
    pub(crate) yes: bool,
    /// Leave without draining or telling the cluster, for when no coordinator is reachable.
    #[arg(long)]
    pub(crate) force: bool,
}

#[derive(Debug, Args)]
pub(crate) struct Logs {
    /// Show only this log, where node and coordinator are separate processes.
    #[arg(value_parser = ["node", "coordinator"])]
    pub(crate) part: Option<String>,
    /// Keep printing new lines, until Ctrl-C.
    #[arg(long, short)]
    pub(crate) follow: bool,
    /// Number of latest lines to show.
    #[arg(long, short = 'n', default_value_t = 100)]
    pub(crate) lines: u32,
}

#[derive(Debug, Args)]
pub(crate) struct Join {
    /// Token from `pomona token create`; `-` reads it from standard input.
    pub(crate) token: String,
    /// Address of a coordinator, HOST or HOST:PORT, which is kept; by default those in the configuration, else one found on the
    /// LAN, else this machine.
    #[arg(long)]
    pub(crate) coordinator: Option<String>,
    /// Wait for the coordinators to dial this machine, now and after restarts; needs a token made with --dial.
    #[arg(long, value_name = "IP:PORT", conflicts_with = "coordinator")]
    #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "0.0.0.0:7713")]
    pub(crate) dial_back: Option<SocketAddr>,
    /// Name of this machine, unless the token sets one; its host name by default.
    #[arg(long)]
    pub(crate) name: Option<String>,
    /// Then run in this terminal, until Ctrl-C.
    #[arg(long, group = "starts", conflicts_with = "service")]
    pub(crate) start: bool,
    /// Then install and start a service, which survives a logout and a reboot. It may ask for sudo's password.
    #[arg(long, group = "starts")]
    pub(crate) service: bool,
    /// Once started, copy this model of the cluster to this machine. May be repeated.
    ///
    /// By default a laptop is offered the cluster's best chat model that fits its memory.
    #[arg(long, value_name = "MODEL", requires = "starts")]
    pub(crate) pull: Vec<ModelName>,
    /// Offer no model.
    #[arg(long, conflicts_with = "pull")]
    pub(crate) no_pull: bool,
    /// Give up the cluster that this machine ran alone, and keep its models.
    #[arg(long)]
    pub(crate) replace: bool,
    /// With a coordinator's token: listen on the network, as `pomona listen` does.
    #[arg(long)]
    pub(crate) listen: bool,
}
