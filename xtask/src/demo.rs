//! `cargo xtask demo`: a small team on this machine, as real processes with scripted sensors.

mod clients;
mod machine;
mod story;
mod team;

use std::fs;
use std::io::IsTerminal;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use pomona_common::{ModelName, StateFolder};
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};

use self::machine::{DemoMachine, HOT_WATTS};
use self::team::Team;
use crate::{mlx, up};

const GIB: f64 = (1_u64 << 30) as f64;
/// Three engines with the default model in a CPU's f32, and four Pomonas.
const NEEDED_GIB: f64 = 3.0;
const POLL_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug, clap::Args)]
pub(crate) struct DemoOptions {
    /// Use the echo engine, which makes its answers up, and download no model.
    #[arg(long)]
    echo: bool,
}

/// The model and the engine of every node.
struct Workload {
    /// Whether the engine computes, with a model of the hub.
    is_real: bool,
    /// The argument of `pomona pull`.
    source: &'static str,
    model: &'static str,
    engine: &'static str,
    /// Nearly the model's context, so that an agent's answer outlasts the story.
    agent_tokens: u32,
}

const DEFAULT_MODEL: &str = "HuggingFaceTB/SmolLM2-135M-Instruct";
const REAL: Workload = Workload {
    is_real: true,
    source: DEFAULT_MODEL,
    model: DEFAULT_MODEL,
    engine: "mlx",
    agent_tokens: 8000,
};
const ECHO: Workload = Workload {
    is_real: false,
    source: concat!(env!("CARGO_MANIFEST_DIR"), "/../node/engine/tests/vision/qwen3_5"),
    model: "tiny",
    engine: "echo:80",
    agent_tokens: 3800,
};

/// Set by Ctrl-C, `kill`, or a terminal that closes.
#[derive(Default)]
struct Interrupt(Arc<AtomicBool>);

impl Interrupt {
    fn register() -> anyhow::Result<Self> {
        let interrupt = Self::default();
        for signal in [SIGINT, SIGTERM, SIGHUP] {
            signal_hook::flag::register(signal, Arc::clone(&interrupt.0))?;
        }
        Ok(interrupt)
    }

    fn is_set(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}

pub(crate) fn demo(options: &DemoOptions) -> anyhow::Result<()> {
    let workload = if options.echo { &ECHO } else { &REAL };
    if workload.is_real {
        let available = pomona_probe::Probe::new(false, None).sample(None).memory_available.value();
        available.map(|bytes| check_memory(bytes.get())).transpose()?;
    }
    let programs = match std::env::var_os("POMONA_TEST_PROGRAMS") {
        Some(built) => std::path::absolute(built)?,
        None => mlx::ensure_for_gpu().and_then(|()| up::build_shared())?,
    };

    let interrupt = Interrupt::register()?;
    let folder = tempfile::Builder::new().prefix("pomona-demo-").tempdir()?;
    let ended = run(&programs, workload, folder.path(), &interrupt);
    // Ctrl-C also reaches the machines, whose end is no failure then.
    if interrupt.is_set() {
        return Ok(folder.close()?);
    }

    let Err(error) = ended else {
        return Ok(());
    };
    match keep_logs(folder.path())? {
        Some(logs) => bail!("{error:#}; the machines' logs are in {}", logs.display()),
        None => Err(error),
    }
}

/// Returns at an interrupt or a failure, when every machine has ended.
fn run(programs: &Path, workload: &Workload, folder: &Path, interrupt: &Interrupt) -> anyhow::Result<()> {
    let model = pull(programs, workload, folder)?;
    println!(
        "Starting a coordinator, two minis and a laptop as processes on this machine, with {} on the {} engine.\n\
         Their sensors are scripted: the chips, the watts and the battery are made up. Each line below is observed.\n",
        workload.model,
        if workload.is_real { "real" } else { "echo" },
    );
    let mut team = Team::start(programs, workload, &model, folder, interrupt)?;
    open_dashboard(&team.coordinator)?;

    story::tell(&mut team, workload, interrupt)?;
    print_ways_in(&team, workload);

    while !interrupt.is_set() {
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}

fn check_memory(available_bytes: u64) -> anyhow::Result<()> {
    let available_gib = available_bytes as f64 / GIB;
    ensure!(
        available_gib >= NEEDED_GIB,
        "the demo's three engines need {NEEDED_GIB} GiB of memory, and {available_gib:.1} GiB are available: close other programs, or run `cargo xtask demo --echo`"
    );
    Ok(())
}

/// Returns the stored model's folder. A download stays in `target` for the next demo.
fn pull(programs: &Path, workload: &Workload, folder: &Path) -> anyhow::Result<PathBuf> {
    let home = if workload.is_real { crate::target().join("demo") } else { folder.to_owned() };
    let store = DemoMachine::create("store", &home, programs, "none")?;
    let name: ModelName = workload.model.parse()?;
    let model = StateFolder::new(store.state()).models().join(name.as_folder());
    if model.exists() {
        return Ok(model);
    }

    if workload.is_real {
        println!("Downloading {DEFAULT_MODEL} (0.25 GiB) from the Hugging Face hub, once.");
    }
    let pulled = store.json(&["pull", "--name", workload.model, workload.source]);
    pulled.context("the demo has no model (`cargo xtask demo --echo` needs no download)")?;
    Ok(model)
}

/// Prints the link, and starts a browser only if the output is a terminal.
fn open_dashboard(coordinator: &DemoMachine) -> anyhow::Result<()> {
    let arguments: &[&str] = if std::io::stdout().is_terminal() { &["page"] } else { &["page", "--print"] };
    let printed = coordinator.output(arguments)?;
    println!("Dashboard: {}\n", printed.lines().next().unwrap_or_default());
    Ok(())
}

fn print_ways_in(team: &Team, workload: &Workload) {
    let pomona = team.laptop.launcher().display().to_string();
    println!(
        "\nThe team keeps running. In another terminal, this script is the laptop's `pomona`:\n\n  \
         {pomona} chat --max-tokens 60 \"Why do apples fall?\"\n  \
         {pomona} why\n  \
         {pomona} report\n  \
         {pomona} page --print\n\n\
         Tools connect to {}, with the model {}.\n\
         To heat the laptop, set power_watts to {HOT_WATTS} in {}.\n\
         Ctrl-C ends the team and deletes its state.",
        team.laptop.ports.node_url("/v1"),
        workload.model,
        team.laptop.readings().display(),
    );
}

/// Copies the machines' logs out of the folder that is about to be deleted; `None` if no machine has started.
fn keep_logs(folder: &Path) -> anyhow::Result<Option<PathBuf>> {
    let logs = crate::target().join("demo/logs");
    let mut kept = None;
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        let log = entry.path().join(machine::LOG_FILE);
        if log.exists() {
            fs::create_dir_all(&logs)?;
            fs::copy(log, logs.join(entry.file_name()).with_added_extension("log"))?;
            kept = Some(logs.clone());
        }
    }
    Ok(kept)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_model_is_the_first_one_of_pomona_up() {
        assert_eq!(DEFAULT_MODEL, pomona_cluster_config::STARTER_MODEL);
    }

    #[test]
    fn too_little_memory_gives_both_amounts_and_a_remedy() {
        let message = check_memory(1 << 30).unwrap_err().to_string();

        assert!(["3 GiB", "1.0 GiB", "--echo"].iter().all(|part| message.contains(part)), "{message}");
        assert!(check_memory(4 << 30).is_ok());
    }
}
