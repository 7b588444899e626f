//! The command line.

mod addresses;
mod batch;
mod cloud;
mod configure;
mod documents;
pub(crate) mod help;
pub(crate) mod keys;
mod launch;
mod machines;
mod measure;
mod membership;
mod models;
mod policy;
mod remote;
mod upkeep;

pub(crate) use addresses::{Connect, parse_dial_address};
pub(crate) use batch::{BatchCommand, BatchOutput, BatchRun};
pub(crate) use cloud::CloudCommand;
pub(crate) use configure::{CacheCommand, ConfigCommand, EngineCommand, ImportCommand, Listen, TlsCommand};
pub(crate) use documents::{Format, Output, Report, TicketCommand};
pub(crate) use launch::Launch;
pub(crate) use machines::{AddNode, CoordinatorCommand, NodeCommand, ServiceOptions};
pub(crate) use measure::{Accept, Bench};
pub(crate) use membership::{CreateToken, DRAIN_MINUTES, Join, Leave, Logs, TokenCommand};
pub(crate) use models::{
    ModelCommand, Place, PlanCommand, Prune, PullArguments, Purpose, RemoveArguments, Rm, Stop,
};
pub(crate) use policy::{FallbackCommand, KnobsCommand, OperatorCommand, SloCommand};
pub(crate) use remote::Remote;
pub(crate) use upkeep::{Uninstall, Update};

use std::path::PathBuf;

use clap::builder::{PossibleValuesParser, TypedValueParser};
use clap::{Args, Parser, Subcommand};
use pomona_common::Effort;
use pomona_common::plain_text::Encoding;
use pomona_common::policy::timeouts::ProgressTimeouts;

/// Turns a team's Macs into one inference service.
///
/// `pomona up` starts a whole cluster on this machine. Its editors and agents use the
/// OpenAI-compatible endpoint at http://127.0.0.1:7710/v1. `pomona status` shows the URL for
/// the rest of the team.
#[derive(Debug, Parser)]
#[command(version, max_term_width = 100)]
pub(crate) struct Arguments {
    /// Configuration file, instead of config.toml in the state folder; the environment overrides it.
    #[arg(long, global = true, env = "POMONA_CONFIG")]
    pub(crate) config: Option<PathBuf>,
    /// Print JSON instead of tables, for scripts.
    #[arg(long, global = true)]
    pub(crate) json: bool,
    #[command(subcommand)]
    pub(crate) command: Command,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Start coordinator, node and engine on this machine, until Ctrl-C.
    ///
    /// A cluster that never had a model downloads a small one.
    Up {
        /// Install and start them as a service, which survives a logout and a reboot. It may ask for sudo's password.
        #[arg(long)]
        service: bool,
    },
    /// Start Claude Code, Codex or OpenCode with a model of the cluster; their own settings stay unchanged.
    Launch(Launch),
    /// Show each setting with its source, or change one for good.
    Config {
        #[command(subcommand)]
        command: Option<ConfigCommand>,
    },
    /// Install a newer package on this machine.
    ///
    /// If it fails to start, the present version returns, except on a coordinator that has voted or
    /// committed a change meanwhile. A single coordinator usually has, so run `pomona backup` first.
    Update(Update),
    /// Stop Pomona, and remove its services and programs from this machine. Models and state stay.
    Uninstall(Uninstall),
    /// Create a cluster: its id and its certificate authority. `up` and `coordinator` also do this at
    /// their first start.
    Init,
    /// Start only a coordinator, or manage the coordinators of the cluster.
    ///
    /// Three coordinators tolerate the loss of one, five the loss of two. Each answers requests and
    /// accepts changes.
    Coordinator {
        #[command(subcommand)]
        command: Option<CoordinatorCommand>,
    },
    /// Start only a node, or manage the nodes of the cluster.
    ///
    /// Without a subcommand it starts a node, which connects to the coordinators of the cluster that it
    /// joined, or to those in the configuration.
    Node {
        #[command(subcommand)]
        command: Option<NodeCommand>,
    },
    /// Create, list and revoke the tokens that machines join with.
    Token {
        #[command(subcommand)]
        command: TokenCommand,
    },
    /// Let other machines operate the cluster, list them, or revoke their access.
    Operator {
        #[command(subcommand)]
        command: OperatorCommand,
    },
    /// Show the audit log of changes to the cluster, and verify that it was not altered.
    Audit {
        /// Number of latest changes to show.
        #[arg(long, default_value_t = 50)]
        last: usize,
        /// Last line of an earlier `pomona audit`, NUMBER:HASH: fail unless the log still has it.
        #[arg(long)]
        noted: Option<String>,
    },
    /// Create, list, change, rotate and revoke API keys, with their permissions and limits.
    ///
    /// On loopback no key is needed, but requests that send one count toward it. An endpoint that other
    /// machines reach requires a key for every request. Once there is a key, requests that a proxy or
    /// tunnel has marked need one too.
    Key {
        #[command(subcommand)]
        command: keys::KeyCommand,
    },
    /// Print the certificate that clients trust to reach the endpoints over HTTPS.
    Tls {
        #[command(subcommand)]
        command: TlsCommand,
    },
    /// Join a cluster, as a node or as a coordinator: the token decides which.
    Join(Join),
    /// Let other machines reach this coordinator, now and after restarts.
    Listen(Listen),
    /// Drain this machine, remove it from its cluster, and stop its node.
    Leave(Leave),
    /// Stop the node and the coordinator of this machine. A service starts again at the next boot.
    Down {
        /// Do not ask for confirmation on a terminal.
        #[arg(long)]
        yes: bool,
    },
    /// Show the log of this machine's node or coordinator.
    Logs(Logs),
    /// Show the cluster's state: machines, models, URLs, and what is not ready.
    Status {
        /// Show everything, as without a terminal.
        #[arg(long)]
        all: bool,
    },
    /// List the loaded models by machine, with context and running requests.
    Ps,
    /// Explain what runs on this machine, what was sent elsewhere, and which sensor reading caused it.
    Why {
        /// Show everything, as without a terminal.
        #[arg(long)]
        all: bool,
    },
    /// Open the cluster's page in a browser, as an operator.
    Page {
        /// Only print the link.
        #[arg(long)]
        print: bool,
    },
    /// List the nodes with their load, memory and power.
    Nodes {
        /// Refresh every second until Ctrl-C, with the power of the last minute.
        #[arg(long)]
        watch: bool,
        /// Show everything, as without a terminal.
        #[arg(long)]
        all: bool,
    },
    /// List the models of the cluster.
    Models(Remote),
    /// List the models of the cluster; the same as `models`.
    #[command(visible_alias = "ls")]
    List(Remote),
    /// Download or import a model, here or on other machines; the same as `model pull`.
    ///
    /// It waits up to ten seconds until scripts can use the model. If the endpoint needs a key, set POMONA_API_KEY.
    Pull(PullArguments),
    /// Chat with a model, and pull it first if the cluster lacks it.
    ///
    /// Piped input goes before the message. Without a message, each piped line is one, unless --stdin is given.
    /// With --url it pulls nothing.
    ///
    /// It waits up to ten minutes for a pipe's end, and then fails; --stdin waits longer, and `< /dev/null` sends the
    /// message alone. Node and other programs give it a socket instead: if that stays silent for 5 seconds, it warns
    /// and sends only the message.
    Run(Run),
    /// Unload a model to free its memory; the next request loads it again.
    ///
    /// Running answers end first. Pins and other placement settings stay as they are. The model returns with the next
    /// request at this machine's node, or the next one that no other machine can answer; after an hour, with any request.
    Stop(Stop),
    /// Delete models from this machine's disk, or from other machines.
    ///
    /// As `model remove`, but for several models, and an unknown name is an error that deletes nothing.
    Rm(Rm),
    /// Show which model is on which node, what changed, and why.
    Plan {
        #[command(subcommand)]
        command: PlanCommand,
    },
    /// Use another inference server on this machine (mlx_lm.server, LM Studio, Ollama, …) as its node's engine.
    Engine {
        #[command(subcommand)]
        command: EngineCommand,
    },
    /// Show or clear this machine's KV cache on disk, which spares conversations a second prefill.
    Cache {
        #[command(subcommand)]
        command: Option<CacheCommand>,
    },
    /// Convert another program's configuration to Pomona's.
    Import {
        #[command(subcommand)]
        command: ImportCommand,
    },
    /// Manage cloud services that answer when no machine can: approve them, and see their use and cost.
    Cloud {
        #[command(subcommand)]
        command: CloudCommand,
    },
    /// Show or change where requests of each class are sent, in which order, and how long they are held.
    Fallback {
        #[command(subcommand)]
        command: FallbackCommand,
    },
    /// Show or change how the request classes share a machine, on all nodes at once.
    Knobs {
        #[command(subcommand)]
        command: KnobsCommand,
    },
    /// Try a change of knobs under load; keep it if every budget holds, else roll it back.
    ///
    /// The run ends in a ticket, and fails if the change does not pass. POMONA_API_KEY is sent if it is set.
    Accept(Accept),
    /// Measure a model's speed and energy on this machine, alone or against another server; --json makes a report.
    ///
    /// The benchmark loads the model in a node of its own, and leaves the cluster and its caches as they are.
    Bench(Bench),
    /// Show or export the evidence of acceptance runs and gates.
    Ticket {
        #[command(subcommand)]
        command: TicketCommand,
    },
    /// Sum up a month by key, model and machine: tokens, waiting times, energy, rent and clouds.
    ///
    /// Finding no machine counts as a miss only in classes with a TTFT budget, and not if a header limited the request
    /// to certain machines. An endpoint that is down records nothing. An answer that moved is listed under its last
    /// machine, without the energy used before the move.
    Report(Report),
    /// Show or change the service levels of each class: queue length, waiting time, time to first token, and tokens
    /// per second.
    Slo {
        #[command(subcommand)]
        command: SloCommand,
    },
    /// Show which nodes exceeded a threshold (swap, late answers, memory, kills, watts), and the action
    /// taken.
    Gates {
        #[command(subcommand)]
        command: Option<GatesCommand>,
    },
    /// Manage models: pull, show, list, place, alias, remove.
    Model {
        #[command(subcommand)]
        command: ModelCommand,
    },
    /// Back up this machine's coordinator to one file, even while it runs. Models, batch data and settings are not included.
    Backup {
        /// The file. It contains the cluster's private key: keep it as safe as a password.
        file: PathBuf,
    },
    /// Restore a coordinator from a backup, on a machine without a cluster or on a stopped node of the same one.
    Restore {
        /// File written by `pomona backup`.
        file: PathBuf,
    },
    /// Find what keeps this machine from working in a cluster, and say how to fix it.
    Doctor,
    /// Test the engine, a cluster, the sensors and the network on this machine; --report makes a bug report.
    ///
    /// The test downloads nothing, and uses a temporary folder and ports of its own.
    Selftest {
        /// Also write a bug report to this file, without prompts, addresses or names, even if the test fails.
        #[arg(long, value_name = "FILE")]
        report: Option<PathBuf>,
    },
    /// Talk to a model; the answer streams into the terminal. POMONA_API_KEY is sent if it is set.
    ///
    /// Piped input goes before the message, as with `run`.
    Chat(Chat),
    /// Answer every row of a CSV or JSONL file, in a job that outlives this command.
    ///
    /// POMONA_API_KEY is sent if it is set. A job belongs to its key, or without one to this machine.
    Batch {
        #[command(subcommand)]
        command: BatchCommand,
    },
    /// Print the completions of this program for a shell.
    Completions {
        /// The shell that reads them.
        shell: clap_complete::Shell,
    },
    /// Pull a model of the hub for the page, with progress as lines of JSON.
    #[command(hide = true)]
    PullForPage { model: pomona_common::ModelName },
    /// Write the manual pages into a folder.
    #[command(hide = true)]
    ManPages { folder: PathBuf },
    /// Speak the engine protocol for a server of another program.
    #[command(hide = true)]
    AdoptedEngine {
        /// Seconds without progress after which an answer fails.
        #[arg(long, default_value_t = ProgressTimeouts::default().progress_s)]
        progress_s: u32,
        /// The same for batch answers.
        #[arg(long, default_value_t = ProgressTimeouts::default().batch_progress_s)]
        batch_progress_s: u32,
        /// Slowest prefill of a server, in tokens a second.
        #[arg(long, default_value_t = ProgressTimeouts::default().min_prefill_tok_s)]
        min_prefill_tok_s: u32,
    },
    /// Speak the engine protocol with made-up tokens (benchmarks and tests).
    #[command(hide = true)]
    EchoEngine {
        /// Duration of each step, in milliseconds.
        #[arg(long, default_value_t = 0)]
        step_ms: u64,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum GatesCommand {
    /// Show the gates that are not clear, open tickets, and the latest events (the default).
    Show,
    /// What each gate measures, when it trips and clears, and what it does.
    Rules,
    /// Print each gate that trips or clears, until Ctrl-C.
    Watch,
    /// Close a resolved ticket; some close by themselves when their gate clears.
    Close {
        /// Number of the ticket to close.
        ticket: u64,
    },
    /// Allow a model again on a node whose engine was killed with it.
    Forgive {
        /// Name or id of the node.
        node: String,
        /// Name of the model.
        model: String,
    },
}

#[derive(Debug, Args)]
pub(crate) struct Chat {
    /// The model; by default the one that `pomona launch` would choose.
    #[arg(long, short)]
    pub(crate) model: Option<String>,
    #[command(flatten)]
    pub(crate) remote: Remote,
    #[command(flatten)]
    pub(crate) options: ChatOptions,
}

#[derive(Debug, Args)]
pub(crate) struct Run {
    /// A model of the cluster, or a source for `pomona pull` that needs no --name; by default the one that
    /// `pomona launch` would choose.
    pub(crate) model: Option<String>,
    #[command(flatten)]
    pub(crate) remote: Remote,
    #[command(flatten)]
    pub(crate) options: ChatOptions,
}

/// Lists the efforts in the help, and in completions.
fn encoding(label: &str) -> Result<&'static Encoding, &'static str> {
    Encoding::for_label_no_replacement(label.as_bytes())
        .ok_or("use a label of https://encoding.spec.whatwg.org, such as windows-1252, macintosh, shift_jis or utf-16le")
}

fn effort_parser() -> impl TypedValueParser<Value = Effort> {
    PossibleValuesParser::new(Effort::ALL.map(Effort::as_str)).try_map(|word| word.parse::<Effort>())
}

#[derive(Debug, Clone, Args)]
pub(crate) struct ChatOptions {
    /// Message; without one, the chat continues until /bye or the end of input.
    pub(crate) message: Vec<String>,
    /// Attach a PNG, JPEG, WebP or GIF file to the first message; may be repeated.
    #[arg(long = "image", value_name = "FILE")]
    pub(crate) images: Vec<PathBuf>,
    /// Instructions for the model.
    #[arg(long)]
    pub(crate) system: Option<String>,
    /// Sampling temperature; 0 is deterministic. By default the model's own, or 0.7 if it has none.
    #[arg(long)]
    pub(crate) temperature: Option<f32>,
    /// Longest answer in tokens, with its reasoning. By default it may fill the model's context.
    #[arg(long)]
    pub(crate) max_tokens: Option<u32>,
    /// How much a model that reasons thinks before its answer; `none` turns that off. By default the model's own.
    #[arg(long, value_parser = effort_parser())]
    pub(crate) effort: Option<Effort>,
    /// Print the model's reasoning as it arrives, on standard error.
    #[arg(long)]
    pub(crate) show_thinking: bool,
    /// Read standard input to its end, however long it is silent, and send it as one prompt, before any message.
    #[arg(long)]
    pub(crate) stdin: bool,
}
