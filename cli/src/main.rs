//! The program `pomona`. This file only parses and dispatches. A room imports only rooms above it in this table.
//!
//! | room | holds |
//! |---|---|
//! | `terminal` | lines, tables, JSON, progress bars, confirmations |
//! | `arguments` | the command line and its help |
//! | `host` | this machine's settings, processes, services and log files |
//! | `client` | clients of the admin API and of `/v1` |
//! | `configure` | `config`, `import`, `listen`, `tls`, `engine`, `cache` |
//! | `models` | `pull`, `model`, `plan`; the first and the recommended model |
//! | `inspect` | `status`, `nodes`, `why`, `logs`, `page`, `doctor`, `selftest` |
//! | `cluster` | `token`, and the subcommands of `node` and `coordinator` |
//! | `policy` | `key`, `operator`, `cloud`, `fallback`, `knobs`, `slo`, `gates`, `audit` |
//! | `lifecycle` | `up`, `down`, `join`, `leave`, `backup`, `restore`, `update`, `uninstall` |
//! | `measure` | `bench`, `accept`, `ticket`, `report` |
//! | `inference` | `chat`, `run`, `launch`, `batch` |
#![forbid(unsafe_code)]

mod arguments;
mod client;
mod cluster;
mod configure;
mod host;
mod inference;
mod inspect;
mod lifecycle;
mod measure;
mod models;
mod policy;
mod terminal;

use std::io::IsTerminal;
use std::process::ExitCode;

use pomona_cluster_config::Config;
use pomona_common::policy::timeouts::ProgressTimeouts;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;

use arguments::{Arguments, Command, ModelCommand, NodeCommand, help};
use cluster::{coordinators, cut_off, membership, node_commands};
use configure::{cache, config_command, engines, import, listen, tls};
use host::lasting_warnings::LastingWarnings;
use host::log_rotation;
use host::settings::{self, Process};
use inference::{batch, chat, launch};
use inspect::{doctor, logs, nodes, page, selftest, status, why};
use lifecycle::{backup, join, leave, restore, run, uninstall, up_service, update};
use measure::{accept, bench, report, tickets};
use models::{aliases, plan, sampling, search, stop, store, truncate};
use policy::{audit, clouds, fallback, gates, keys, knobs, operators, slo};
use terminal::progress::Progress;
use terminal::tables;

/// Default log filter. openraft logs every call to an unreachable coordinator, and every read without a quorum, dozens
/// of times a second. Pomona logs once that a coordinator is lost, or has stopped writing.
const DEFAULT_LOG_FILTER: &str = "info,openraft=off";
/// A command that probes a coordinator reports a failed send itself, in the user's terms.
const COMMAND_LOG_FILTER: &str = "info,openraft=off,quinn_udp=error";
/// The private node of `pomona bench` would bury its progress under log lines.
const BENCH_LOG_FILTER: &str = "error";
/// The configuration is wrong (`EX_USAGE` of sysexits.h).
const EXIT_USAGE: u8 = 64;

fn main() -> ExitCode {
    let arguments = help::parse();
    let progress = Progress::default();
    start_log(&arguments.command, progress.clone());
    let _rotation = log_rotation::LogRotation::start(&arguments.command);
    if let Command::EchoEngine { step_ms } = arguments.command {
        return finish(pomona_node::echo::run(std::time::Duration::from_millis(step_ms)).map_err(Into::into));
    }
    if let Command::AdoptedEngine { progress_s, batch_progress_s, min_prefill_tok_s } = arguments.command {
        return finish(run::adopted_engine(ProgressTimeouts {
            progress_s,
            batch_progress_s,
            min_prefill_tok_s,
        }));
    }
    if let Command::Selftest { report } = &arguments.command {
        let file = arguments.config.as_deref();
        return finish(selftest::run(file, &Process, report.as_deref(), arguments.json));
    }
    if let Command::Config { command } = &arguments.command {
        let file = arguments.config.as_deref();
        return finish(config_command::run(file, &Process, command.as_ref(), arguments.json));
    }
    let config = match settings::load(arguments.config.as_deref(), &Process) {
        Ok(config) => config,
        Err(error) => {
            tables::complain(&error);
            return ExitCode::from(EXIT_USAGE);
        }
    };
    if let Some(script) = &config.clock_script {
        tracing::warn!(script = %script.display(), "the clocks of this process follow a script");
        pomona_clocks::follow_script(script.clone());
    }
    if config.keep_awake && pomona_common::platform::is_macos() {
        pomona_clocks::enable_sleep_prevention(host::awake::power_source);
    }
    let _awake = copies_an_archive(&arguments.command).then(pomona_clocks::stay_awake);
    if let Command::Batch { command } = &arguments.command {
        return match batch::run(&config, command, arguments.json, &progress) {
            Ok(status) if tables::is_printed() => status,
            outcome => finish(outcome.map(drop)),
        };
    }
    let is_service = is_service(&arguments.command);
    match dispatch(&config, arguments, &progress) {
        // Its output is a log. A failure for lost lines would start a stopped service again.
        Ok(()) if is_service => ExitCode::SUCCESS,
        outcome => finish(outcome),
    }
}

fn is_service(command: &Command) -> bool {
    matches!(
        command,
        Command::Up { service: false }
            | Command::Node { command: None }
            | Command::Coordinator { command: None }
    )
}

/// Pulls keep the machine awake themselves, since servers run them too.
fn copies_an_archive(command: &Command) -> bool {
    match command {
        Command::Update(options) => options.package.is_some() && !options.stored_version,
        Command::Node { command } => matches!(command, Some(NodeCommand::Add(_))),
        Command::Backup { .. } | Command::Restore { .. } => true,
        _ => false,
    }
}

fn start_log(command: &Command, progress: Progress) {
    let filter = match command {
        Command::Bench(_) => BENCH_LOG_FILTER,
        _ if is_service(command) => DEFAULT_LOG_FILTER,
        _ => COMMAND_LOG_FILTER,
    };
    tracing_subscriber::fmt()
        .with_env_filter(
            tracing_subscriber::EnvFilter::try_from_env("POMONA_LOG")
                .unwrap_or_else(|_| tracing_subscriber::EnvFilter::new(filter)),
        )
        .with_writer(move || progress.log())
        .with_ansi(std::io::stderr().is_terminal())
        // The report of a failed write would panic, on the same full disk.
        .log_internal_errors(false)
        .finish()
        .with(LastingWarnings::default())
        .init();
}

fn dispatch(config: &Config, arguments: Arguments, progress: &Progress) -> anyhow::Result<()> {
    let json = arguments.json;
    let file = arguments.config.as_deref();
    cut_off::confirm(config, &arguments.command, json)?;
    match arguments.command {
        Command::Up { service: false } => run::run(config, file, run::Parts::Both, progress),
        Command::Up { service: true } => up_service::run((config, file), json, progress),
        Command::Launch(options) => launch::run(config, &options, json),
        Command::Update(options) => update::run((config, file), &options, json),
        Command::Uninstall(options) => uninstall::run(config, &options, json),
        Command::Init => run::init(config, json),
        Command::Coordinator { command: None } => run::run(config, file, run::Parts::Coordinator, progress),
        Command::Coordinator { command: Some(command) } => coordinators::run(config, file, &command, json),
        Command::Node { command: None } => run::run(config, file, run::Parts::Node, progress),
        Command::Node { command: Some(command) } => node_commands::run(config, file, &command, json),
        Command::Token { command } => membership::token(config, &command, json),
        Command::Audit { last, noted } => audit::changes(config, last, noted.as_deref(), json),
        Command::Operator { command } => operators::run(config, &command, json),
        Command::Engine { command } => engines::run(config, &command, json),
        Command::Import { command } => import::run(&command, json),
        Command::Cloud { command } => clouds::run(config, &command, json),
        Command::Key { command } => keys::run(config, &command, json),
        Command::Tls { command } => tls::run(config, &command, json),
        Command::Join(options) => join::run((config, file), &options, json, progress),
        Command::Listen(options) => listen::run(config, &options, json),
        Command::Leave(options) => leave::run(config, &options),
        Command::Down { .. } => run::down(config),
        Command::Logs(options) => logs::run(config, &options),
        Command::Backup { file: archive } => backup::back_up((config, file), &archive, json),
        Command::Restore { file: archive } => restore::restore((config, file), &archive, json),
        Command::Doctor => doctor::run(config, json),
        Command::Status { all } => status::show(config, all, json),
        Command::Ps => status::ps(config, json),
        Command::Page { print } => page::open(config, print, json),
        Command::Why { all } => why::run(config, all, json),
        Command::Nodes { watch: false, all } => nodes::list_once(config, all, json),
        Command::Nodes { watch: true, all } => nodes::watch(config, all, json),
        Command::Models(remote) | Command::List(remote) => status::models(config, &remote, json),
        Command::Fallback { command } => fallback::run(config, &command, json),
        Command::Knobs { command } => knobs::run(config, &command, json),
        Command::Accept(accept) => accept::run(config, &accept, json, progress),
        Command::Bench(options) => bench::run(config, &options, json),
        Command::Ticket { command } => tickets::run(config, &command, json),
        Command::Report(report) => report::run(config, &report, json),
        Command::Slo { command } => slo::run(config, &command, json),
        Command::Gates { command } => gates::run(config, command.as_ref(), json),
        Command::Cache { command } => cache::run(config, command.as_ref(), json),
        Command::Plan { command } => plan::run(config, &command, json),
        Command::Model { command } => dispatch_model(config, command, json, progress),
        Command::Pull(pull) => store::pull(config, &pull, json, progress),
        Command::Run(run) => chat::run(config, &run, progress),
        Command::Stop(options) => stop::run(config, &options, json),
        Command::Rm(options) => store::rm(config, &options, json),
        Command::Chat(chat) => chat::chat(config, &chat),
        Command::Completions { shell } => {
            tables::put(&help::completions(shell));
            Ok(())
        }
        Command::PullForPage { model } => store::pull_for_page(config, &model),
        Command::ManPages { folder } => Ok(clap_mangen::generate_to(help::full_command(), folder)?),
        Command::EchoEngine { .. }
        | Command::AdoptedEngine { .. }
        | Command::Selftest { .. }
        | Command::Config { .. }
        | Command::Batch { .. } => Ok(()),
    }
}

fn dispatch_model(
    config: &Config,
    command: ModelCommand,
    json: bool,
    progress: &Progress,
) -> anyhow::Result<()> {
    match command {
        ModelCommand::Search { words, purpose } => search::run(config, &words, purpose, json),
        ModelCommand::Pull(pull) => store::pull(config, &pull, json, progress),
        ModelCommand::Show { name } => store::show(config, &name, json),
        ModelCommand::List { partial } => store::list(config, partial, json),
        ModelCommand::Alias { alias, model, remove, yes } => {
            aliases::run(config, (alias.as_deref(), model.as_deref()), remove, yes, json)
        }
        ModelCommand::Sampling { model, settings, reset } => {
            sampling::run(config, model.as_deref(), &settings, reset, json)
        }
        ModelCommand::Truncate { model, setting } => {
            truncate::run(config, model.as_deref(), setting.as_deref(), json)
        }
        ModelCommand::Place(place) => plan::place(config, &place),
        ModelCommand::Prune(prune) => store::prune(config, &prune, json),
        ModelCommand::Remove(remove) => store::remove(config, &remove, json),
    }
}

fn finish(result: anyhow::Result<()>) -> ExitCode {
    match result {
        Ok(()) if tables::is_printed() => ExitCode::SUCCESS,
        Ok(()) => ExitCode::FAILURE,
        Err(error) => {
            tables::complain(&error);
            ExitCode::FAILURE
        }
    }
}
