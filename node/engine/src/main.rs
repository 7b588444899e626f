//! `pomona-engine`: the only binary that links MLX. Frames come in on standard input and go out
//! on standard output; the end of the input ends the process.

use std::collections::BTreeSet;
use std::io::{BufReader, BufWriter, IsTerminal, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::mpsc;

use anyhow::Context;
use clap::{Parser, Subcommand};
use mlx_rs::transforms::eval;
use pomona_common::lasting::EndOnPanic;
use pomona_common::machine::launch_limits::{LAUNCH_LIMITS_VARIABLE, LaunchLimits};
use pomona_common::machine::selftest::{DISABLE_VARIABLE, FORCE_VARIABLE, FastPath, WRONG_CHECKS_VARIABLE};
use pomona_common::protocol::engine::{CANNOT_LOAD, EngineEvent};
use pomona_engine::checks::selftest::{self, WrongBlocks};
use pomona_engine::models::loader::{self, LoadError};
use pomona_engine::pass::Feed;
use pomona_engine::runtime::backend::Backend;
use pomona_engine::runtime::device::{self, DEVICE_VARIABLE};
use pomona_engine::tuning::bench;
use pomona_engine::worker::{Input, Worker, read_commands};
use pomona_sched::{KvOp, KvSlot};
use pomona_store::ModelFolder;

/// Commands that may wait for the engine's thread; the node keeps its own queue.
const COMMAND_QUEUE_CAPACITY: usize = 1024;
/// Events that may wait for the pipe. When it is full the engine waits: the node is stuck.
const EVENT_QUEUE_CAPACITY: usize = 8192;
const NO_PERIODIC_CANARY_VARIABLE: &str = "POMONA_TEST_NO_PERIODIC_CANARY";

/// Batch inference engine of Pomona; started by the node, speaks frames on its pipes.
#[derive(Parser)]
#[command(version)]
struct Args {
    #[command(subcommand)]
    command: Option<Command>,
}

#[derive(Subcommand)]
enum Command {
    /// Compute one product, and print the back end, precision, threads, build and GPU memory, as JSON.
    Info,
    /// Compare each block on the device with a scalar reference, and print the results as JSON.
    Selftest {
        /// Run only the checks of an engine's first start.
        #[arg(long)]
        short: bool,
    },
    /// Check that a model could be loaded, without reading its weights.
    Check {
        /// Folder with the model's config.json and weights.
        #[arg(long)]
        model: PathBuf,
    },
    /// Print the greedy continuation of token ids, and the logits of the last prompt token.
    Greedy {
        /// Folder with the model's config.json and weights.
        #[arg(long)]
        model: PathBuf,
        /// Prompt token ids, separated by commas.
        #[arg(long)]
        tokens: String,
        /// Number of tokens to generate.
        #[arg(long, default_value_t = 16)]
        count: u32,
        /// Tokens prefilled per step.
        #[arg(long, default_value_t = 64)]
        chunk: usize,
    },
    #[command(hide = true)]
    Trials(bench::Trials),
    #[command(hide = true)]
    Steps(bench::Steps),
}

fn main() -> anyhow::Result<ExitCode> {
    #[expect(unsafe_code, reason = "MLX takes these settings from the environment only")]
    // SAFETY: no other thread exists yet.
    unsafe {
        device::set_mlx_variables();
    }
    tracing_subscriber::fmt()
        .with_env_filter(
            tracing_subscriber::EnvFilter::try_from_env("POMONA_LOG")
                .unwrap_or_else(|_| tracing_subscriber::EnvFilter::new("info")),
        )
        .with_writer(std::io::stderr)
        .with_ansi(std::io::stderr().is_terminal())
        // The report of a failed write would panic, on the same full disk.
        .log_internal_errors(false)
        .init();
    let command = Args::parse().command;
    let backend = backend()?;
    match command {
        None => serve(backend, launch_limits()?),
        Some(Command::Check { model }) => return check(&model, &backend),
        Some(Command::Selftest { short }) => {
            write_line(&serde_json::to_string(&selftest::run(&backend, short)?)?)?;
        }
        Some(Command::Trials(trials)) => trials.run(&backend, |trial| {
            // Fails only if `pomona bench` has ended.
            drop(write_line(&serde_json::json!(trial).to_string()));
        })?,
        Some(Command::Steps(steps)) => write_line(&steps.run(&backend)?.to_string())?,
        Some(Command::Info) => {
            selftest::probe(&backend)?;
            let mut info = serde_json::to_value(backend.build())?;
            info["gpu_limit"] = backend.gpu_limit().into();
            info["mlx_library"] = device::mlx_library().into();
            info["protocol"] = pomona_common::protocol::PROTOCOL.into();
            info["pomona"] = pomona_wire::BUILD.into();
            write_line(&info.to_string())?;
        }
        Some(Command::Greedy { model, tokens, count, chunk }) => {
            let tokens: Vec<u32> = tokens
                .split(',')
                .map(|token| token.trim().parse().context("token ids are numbers"))
                .collect::<anyhow::Result<_>>()?;
            write_line(&greedy(&backend, &model, tokens, count, chunk)?)?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn check(model: &Path, backend: &Backend) -> anyhow::Result<ExitCode> {
    match loader::check(&ModelFolder::open(model)?, backend) {
        Ok(()) => Ok(ExitCode::SUCCESS),
        Err(error @ (LoadError::Missing(_) | LoadError::Shape { .. } | LoadError::GroupSize { .. })) => {
            let _ = writeln!(std::io::stderr(), "{error}");
            Ok(ExitCode::from(CANNOT_LOAD))
        }
        // Not the model's fault, such as too little memory now.
        Err(error) => Err(error.into()),
    }
}

/// The back end that MLX finds, within the choices of the environment.
fn backend() -> anyhow::Result<Backend> {
    let device = std::env::var(DEVICE_VARIABLE).unwrap_or_default();
    let backend = Backend::detect();
    anyhow::ensure!(
        matches!(device.as_str(), "" | "auto" | "cpu") || backend.emulation.is_some(),
        "{DEVICE_VARIABLE} is `{device}`: choose `auto` or `cpu`"
    );
    let paths = |name: &str, parse: fn(&str) -> Result<BTreeSet<FastPath>, String>| {
        parse(&std::env::var(name).unwrap_or_default()).map_err(|why| anyhow::anyhow!("{name}: {why}"))
    };
    Ok(backend
        .without(paths(DISABLE_VARIABLE, FastPath::parse_list)?)
        .forcing(paths(FORCE_VARIABLE, FastPath::parse_variants)?))
}

/// The limits that the node has set.
fn launch_limits() -> anyhow::Result<LaunchLimits> {
    let limits = std::env::var(LAUNCH_LIMITS_VARIABLE).ok();
    limits
        .map_or_else(|| Ok(LaunchLimits::default()), |limits| limits.parse().context(LAUNCH_LIMITS_VARIABLE))
}

fn write_line(text: &str) -> anyhow::Result<()> {
    writeln!(std::io::stdout(), "{text}")?;
    Ok(())
}

fn serve(backend: Backend, launch_limits: LaunchLimits) {
    // Ctrl-C and service managers signal the engine too. It ends with its pipe instead, after saving its KV.
    for signal in [libc::SIGINT, libc::SIGTERM] {
        #[expect(unsafe_code, reason = "the standard library cannot ignore a signal")]
        // SAFETY: no handler is installed.
        unsafe {
            libc::signal(signal, libc::SIG_IGN);
        }
    }
    let build = backend.build();
    tracing::info!(
        backend = build.backend,
        precision = build.precision,
        threads = build.threads,
        blas = build.blas,
        mlx = build.mlx_version,
        disabled = FastPath::list(backend.disabled.iter().copied()),
        forced = FastPath::list(backend.forced.iter().copied()),
        "engine is starting"
    );
    let (command_sender, commands) = mpsc::sync_channel::<Input>(COMMAND_QUEUE_CAPACITY);
    let (event_sender, events) = mpsc::sync_channel::<EngineEvent>(EVENT_QUEUE_CAPACITY);
    // Ends with the node's end of the pipe; dropping the sender ends the worker.
    let reader = std::thread::spawn(move || {
        let _lasting = EndOnPanic;
        read_commands(BufReader::new(std::io::stdin()), &command_sender);
    });
    // Ends when the worker drops its sender or the node its end of the pipe.
    let writer = std::thread::spawn(move || {
        let _lasting = EndOnPanic;
        let mut output = BufWriter::new(std::io::stdout());
        for event in events {
            if pomona_wire::write_to(&mut output, &event).is_err() {
                return;
            }
        }
    });
    let mut worker = Worker::new(backend, event_sender);
    worker.bar_users_of(WrongBlocks::parse(&std::env::var(WRONG_CHECKS_VARIABLE).unwrap_or_default()));
    worker.limit_launches(launch_limits);
    if std::env::var_os(NO_PERIODIC_CANARY_VARIABLE).is_some() {
        worker.skip_periodic_canary();
    }
    worker.run(&commands);
    drop(commands);
    let _ = writer.join();
    // The reader may still block on the pipe; it ends with the process.
    drop(reader);
}

/// One sequence, straight through the model: the engine's arithmetic without its scheduler, to
/// compare with a reference implementation.
fn greedy(
    backend: &Backend,
    folder: &std::path::Path,
    mut tokens: Vec<u32>,
    count: u32,
    chunk: usize,
) -> anyhow::Result<String> {
    let folder = ModelFolder::open(folder)?;
    let model = loader::load(&folder, backend)?;
    let mut kv = model.new_slabs();
    let slot = KvSlot::shared((tokens.len() as u32 + count).next_multiple_of(256), 0);
    kv.apply(KvOp::Resize { slab: slot.slab, rows: 1, capacity: slot.capacity })?;
    let mut first_logits = Vec::new();
    let mut fed = 0;
    let prompt = tokens.len();
    while tokens.len() < prompt + count as usize {
        let end = tokens.len().min(fed + chunk.max(1));
        let feed = Feed {
            slot,
            start: fed as u32,
            tokens: tokens[fed..end].to_vec(),
            wants_logits: end == tokens.len(),
        };
        fed = end;
        let Some(logits) = model.step(vec![feed], &mut kv)? else {
            eval(kv.arrays_of(slot.slab))?;
            continue;
        };
        logits.eval()?;
        let row = logits.as_slice::<f32>();
        if first_logits.is_empty() {
            first_logits = row.to_vec();
        }
        tokens.push(pomona_engine::sampler::likeliest(row));
    }
    Ok(serde_json::to_string(&serde_json::json!({
        "tokens": &tokens[prompt..],
        "logits": first_logits,
    }))?)
}
