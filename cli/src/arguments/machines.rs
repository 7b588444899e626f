//! Arguments of `pomona node` and `pomona coordinator`.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use pomona_common::{HostPort, MachineRole};

use super::Connect;

#[derive(Debug, Subcommand)]
pub(crate) enum NodeCommand {
    /// Install Pomona on another machine over SSH, and add it to the cluster. For a member, update it.
    Add(AddNode),
    /// Show or change the addresses at which this machine looks for coordinators.
    Connect(Connect),
    /// Set where coordinators dial a node that joined with --dial-back, for example after its address changed.
    #[command(group = clap::ArgGroup::new("dial").required(true))]
    Dial {
        /// Its name or id, as `pomona nodes` shows it.
        node: String,
        /// HOST or HOST:PORT of the node; the UDP port is 7713 by default.
        #[arg(group = "dial", value_parser = super::addresses::parse_dial_address)]
        address: Option<HostPort>,
        /// Stop dialling it.
        #[arg(long, group = "dial")]
        off: bool,
        /// Do not ask for confirmation on a terminal.
        #[arg(long)]
        yes: bool,
    },
    /// Place no more models on a node; it keeps those it has, and still answers requests.
    ///
    /// The node stays cordoned until `pomona node uncordon`.
    Cordon {
        /// Its name or id, as `pomona nodes` shows it.
        node: String,
    },
    /// Let a cordoned or drained node take models and requests again.
    Uncordon {
        /// Its name or id, as `pomona nodes` shows it; this machine by default.
        node: Option<String>,
    },
    /// Move all work off a node. Idle models leave once other nodes hold them, the rest at the deadline;
    /// answers that still run then continue elsewhere. Models that no other node stores are copied first.
    ///
    /// The node stays drained until `pomona node uncordon`.
    Drain {
        /// Its name or id, as `pomona nodes` shows it; this machine by default.
        node: Option<String>,
        /// Deadline of the drain, in seconds.
        #[arg(long, default_value_t = 300)]
        within: u64,
        /// Wait until the node is empty, and other nodes store its last copies.
        #[arg(long)]
        wait: bool,
    },
    /// Approve a node that joined while `security.approve` was `manual`.
    Approve {
        /// Its name or id, as `pomona nodes` shows it.
        node: String,
        /// Skip the prompt to compare the machine's key fingerprint (a few words).
        #[arg(long)]
        yes: bool,
    },
    /// Show all nodes, as `pomona nodes` does.
    List {
        /// Show everything, as without a terminal.
        #[arg(long)]
        all: bool,
    },
    /// Set what kind of machine a node is: batch work goes to rack machines before laptops.
    Role {
        /// Its name or id, as `pomona nodes` shows it.
        node: String,
        /// `laptop` or `rack`; a rented machine joins as one.
        role: MachineRole,
    },
    /// Remove a node for good: its sessions end at once, and its id and key are never accepted
    /// again.
    #[command(visible_alias = "remove")]
    Revoke {
        /// Its name or id, as `pomona nodes` shows it.
        node: String,
        /// Do not ask for confirmation on a terminal.
        #[arg(long)]
        yes: bool,
    },
    /// Set when the lease of a rented node ends. By then it is drained, deletes its cluster data, and is
    /// revoked.
    #[command(group = clap::ArgGroup::new("end").required(true))]
    Lease {
        /// Its name or id, as `pomona nodes` shows it.
        node: String,
        /// End the lease this many hours from now.
        #[arg(long, group = "end")]
        hours: Option<f64>,
        /// Let the lease run without an end.
        #[arg(long, group = "end")]
        none: bool,
        /// Minutes of draining before the end.
        #[arg(long, default_value_t = super::membership::DRAIN_MINUTES)]
        drain_minutes: u64,
        /// Do not ask on a terminal when the lease is too short to copy the node's last copies.
        #[arg(long)]
        yes: bool,
    },
    /// Set the power budget of a machine, which keeps it cool and quiet. Above the budget it sheds batch work.
    #[command(group = clap::ArgGroup::new("comfort").required(true))]
    Comfort {
        /// Its name or id, as `pomona nodes` shows it; this machine by default.
        node: Option<String>,
        /// Watts of the whole machine.
        #[arg(long, group = "comfort")]
        watts: Option<u16>,
        /// Set no power limit for this node.
        #[arg(long, group = "comfort")]
        off: bool,
        /// The default for a laptop's chip; other machines have no limit.
        #[arg(long, group = "comfort")]
        usual: bool,
    },
    /// Run the node of this machine as a service: a launchd daemon, or a systemd unit. It gets the
    /// settings of the current environment.
    InstallService(ServiceOptions),
    /// Stop the service and remove it.
    UninstallService,
    /// End the lease of a rented node now: it deletes its cluster data, and is revoked. Models that no
    /// other node stores are named, and lost; `drain --wait` copies them first.
    Evict {
        /// Its name or id, as `pomona nodes` shows it.
        node: String,
        /// Do not ask for confirmation.
        #[arg(long)]
        yes: bool,
    },
    /// Give a node another name.
    Rename {
        /// Its name or id, as `pomona nodes` shows it.
        node: String,
        /// New name of the node.
        name: String,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum CoordinatorCommand {
    /// Create a token that makes one machine a coordinator. It is shown only once.
    ///
    /// It gives access to the cluster's certificate authority: its holder can impersonate the cluster.
    ///
    /// The new coordinator opens the team's endpoint too, if another one serves it on all interfaces with the cluster's
    /// certificate. It stays closed on a laptop, and if the others use plain HTTP, your own certificate or
    /// `security.metrics_keys`: set it up there, and run `pomona listen --http`.
    Add {
        /// Lifetime of the token, in minutes.
        #[arg(long, default_value_t = 10)]
        minutes: u64,
        /// Name of the machine; its own by default.
        #[arg(long, default_value = "")]
        name: String,
    },
    /// List the coordinators: which lead, vote, follow, and are reachable.
    List,
    /// Remove a coordinator from the cluster, reachable or not.
    ///
    /// It first waits until another coordinator has its usage records. If none can take them, it warns, and they stay
    /// in the removed coordinator's folder `ledger`.
    Remove {
        /// Its number, as `pomona coordinator list` shows it.
        number: u64,
        /// Do not ask for confirmation on a terminal.
        #[arg(long)]
        yes: bool,
    },
    /// Remove this machine's coordinator: the others take over.
    ///
    /// It first waits until another coordinator has its usage records. If none can take them, it warns, and they stay
    /// in the removed coordinator's folder `ledger`.
    Move {
        /// Do not ask for confirmation on a terminal.
        #[arg(long)]
        yes: bool,
    },
    /// Continue without the other coordinators, when a majority is lost for good.
    ///
    /// Stop this machine's coordinator first. Afterwards it is the only one, and refuses the others. Changes that only
    /// they had are lost.
    Recover {
        /// Do not ask for confirmation.
        #[arg(long)]
        yes: bool,
    },
    /// Run the coordinator of this machine as a service: a launchd daemon, or a systemd unit.
    InstallService(ServiceOptions),
    /// Stop the service and remove it.
    UninstallService {
        /// Do not ask for confirmation on a terminal.
        #[arg(long)]
        yes: bool,
    },
}

#[derive(Debug, Args)]
pub(crate) struct ServiceOptions {
    /// Show what would be written and run, and do nothing.
    #[arg(long)]
    pub(crate) print: bool,
}

#[derive(Debug, Args)]
pub(crate) struct AddNode {
    /// The machine, as you give it to ssh; a host of your SSH configuration works too.
    #[arg(value_name = "USER@HOST")]
    pub(crate) destination: String,
    /// Kind of machine: rack, rented or laptop; rack by default.
    #[arg(long)]
    pub(crate) role: Option<MachineRole>,
    /// Lease of a rented machine, in hours from now; at its end the machine leaves and deletes its cluster data.
    #[arg(long, value_name = "HOURS")]
    pub(crate) lease_hours: Option<f64>,
    /// Name of the machine; its own by default.
    #[arg(long)]
    pub(crate) name: Option<String>,
    /// Archive to install, or the folder that has it; by default this machine's own installation.
    #[arg(long, value_name = "PATH")]
    pub(crate) package: Option<PathBuf>,
    /// Option for ssh, such as IdentityFile=~/.ssh/rented. May be repeated.
    #[arg(long = "ssh-option", short = 'o', value_name = "OPTION")]
    pub(crate) ssh_options: Vec<String>,
    /// Port of its SSH server.
    #[arg(long, short = 'p')]
    pub(crate) port: Option<u16>,
    /// Address at which coordinators dial the machine if it cannot reach them; by default SSH's host, UDP port 7713.
    #[arg(long, value_name = "HOST[:PORT]")]
    pub(crate) address: Option<String>,
    /// Copy no model to the new machine now.
    #[arg(long)]
    pub(crate) no_pull: bool,
}
