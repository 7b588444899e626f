//! `pomona bench`: measures a stored model on this machine, alone or in turn with another server.
//!
//! Pomona's side is a private node, started once without drafts and once with them in each round. So no request leaves
//! the machine, no cache outlives a round, and one HTTP client times every side.
//!
//! The benchmark's node has this machine's engine settings and tuning records, has no disk cache, and does not tune. Every second
//! round runs in reverse, and each turn begins with a warm-up. All sides of a round get the same generated prompts,
//! whose random first line defeats prefix caches. Several streams share the prompt that one stream has just cached.
//!
//! Requests are streamed chats at temperature 0, with `ignore_eos` unless the server refuses it, and tokens are counted
//! by the server. A rewrite asks for a copy of a file; whether the model copies it is not checked.

mod client;
mod footprint;
mod meter;
mod plan;
mod private_node;
mod prompt;
mod rates;
mod report;
mod results;
mod rounds;
mod variants;

use std::collections::BTreeSet;
use std::sync::mpsc::{Receiver, sync_channel};

use anyhow::{Context, anyhow, bail, ensure};
use pomona_admin::unknown_name;
use pomona_cluster_config::{Config, EngineKind};
use pomona_common::machine::chip::ChipSpeed;
use pomona_common::{Bytes, ModelRecord, ModelTask};
use pomona_node::{NodeError, engine_check};
use pomona_probe::Probe;
use pomona_store::ModelFolder;

use crate::arguments::Bench;
use crate::host::machine::Machine;
use crate::host::part::Part;
use crate::host::runtime;
use crate::host::settings;
use crate::models::store;
use crate::terminal::{format, tables};
use client::Server;
use footprint::Footprint;
use meter::Meter;
use plan::Plan;
use private_node::NodeLauncher;
use report::Report;
use rounds::{Event, Runner};
use variants::Trials;

const EVENT_QUEUE_CAPACITY: usize = 16;

pub(crate) fn run(shell: &Config, options: &Bench, json: bool) -> anyhow::Result<()> {
    let config = Config { engine: EngineKind::Mlx, ..settings::running_config(shell, Part::Node) };
    let store = Machine::of(&config).models_folder();
    let model = choose_model(pomona_node::store::scan(&store), options.model.as_deref())?;
    let other = other_server(options, &model)?;

    let program = pomona_node::engine_path(&config).ok_or(NodeError::NoEngine)?;
    let engine = runtime::current_thread()?.block_on(engine_check::info(&program))?;
    let kv_bits = config.models.get(&model.name).and_then(|model| model.kv_bits);
    let kv_bits = kv_bits.filter(|_| !model.ignores_kv_bits());
    let folder = store.join(model.name.as_folder());
    let footprint = Footprint::new(&ModelFolder::open(&folder)?, &engine, kv_bits);
    let mut probe = Probe::new(config.probe_power, config.probe_script.clone());
    let machine = probe.sample(None);
    let memory = pomona_probe::usable_memory(config.probe_script.as_deref())
        .context("the size of this machine's memory is unavailable")?;
    let speed = ChipSpeed::of(&machine.chip, memory).filter(|_| engine.backend == "metal");
    let plan = Plan {
        contexts: options.contexts.iter().copied().collect::<BTreeSet<_>>(),
        tokens: options.tokens,
        streams: options.streams,
        rounds: options.rounds,
        kv_budget_bytes: if config.automatic_kv_budget {
            footprint.kv_budget(memory, &engine)
        } else {
            config.knobs.kv_budget_bytes
        },
        bandwidth_bytes_per_s: speed.map(|speed| speed.bandwidth_bytes_per_s),
        footprint,
    };
    let available = machine.memory_available.value().map(Bytes::get);
    check_memory(&config, &model, plan.needed_bytes()?, available)?;

    let mut report = Report::new((&model, kv_bits), (&machine, memory), &engine, &plan, other.as_ref());
    let temporary = temporary_folder()?;
    let launcher = NodeLauncher::new(config, model.name, temporary.path())?;
    let meter = Meter::start(probe);
    let (sender, events) = sync_channel(EVENT_QUEUE_CAPACITY);
    let to_main = sender.clone();
    runtime::on_interrupt(move || {
        drop(to_main.send(Event::End(Err(anyhow!("the benchmark was interrupted")))));
    })?;
    let trials = Trials::new(&program, &folder, plan.kv_budget_bytes, kv_bits);
    let trials = (!options.no_variants).then_some(trials);
    let runner = Runner { plan, other, meter: meter.clone(), events: sender };
    // Not joined: after Ctrl-C it may wait for a long prefill, and its engine ends with this process.
    std::thread::spawn(move || runner.run(launcher, trials));
    let outcome = collect(&events, &mut report);
    if json {
        tables::print_json(&report.to_json(&meter.conditions(), outcome.as_ref().err()))
    } else {
        report.print(&meter.conditions())
    }
    outcome?;
    match report.failures() {
        0 => Ok(()),
        count => bail!("{} failed", format::counted(count, "measurement")),
    }
}

fn temporary_folder() -> anyhow::Result<tempfile::TempDir> {
    let folder = tempfile::Builder::new().prefix("pomona-bench-").tempdir();
    folder.context("cannot make a temporary folder: set TMPDIR to one that you can write to")
}

fn collect(events: &Receiver<Event>, report: &mut Report) -> anyhow::Result<()> {
    loop {
        match events.recv()? {
            Event::Row(row) => report.rows.push(row),
            Event::Variants(variants) => report.variants = variants,
            Event::Trial(trial) => report.trials.push(trial),
            Event::End(outcome) => return outcome,
        }
    }
}

fn choose_model(stored: Vec<ModelRecord>, typed: Option<&str>) -> anyhow::Result<ModelRecord> {
    let is_chat = |model: &ModelRecord| model.known_task() == Some(ModelTask::Chat);
    let Some(typed) = typed else {
        let largest = stored.into_iter().filter(is_chat).max_by_key(|model| model.weight_bytes);
        return largest
            .context("this machine stores no chat model: download one with `pomona pull OWNER/MODEL`");
    };
    let named = |name: &str| stored.iter().find(|model| model.name.as_str() == name);
    let exact = named(typed).or_else(|| named(store::default_name(typed)?.as_str()));
    let Some(model) = exact.or_else(|| pomona_api::resolve_model(typed, &stored)) else {
        let names: Vec<_> = stored.iter().map(|model| model.name.to_string()).collect();
        bail!("{} (only this machine's models count)", unknown_name("model", typed, names));
    };
    ensure!(is_chat(model), "{} is no chat model of Pomona's engine, so it cannot be measured", model.name);
    Ok(model.clone())
}

fn other_server(options: &Bench, model: &ModelRecord) -> anyhow::Result<Option<Server>> {
    let Some(url) = &options.against else {
        return Ok(None);
    };
    let read_key = |name: &str| {
        let key = std::env::var(name).ok().filter(|key| !key.is_empty());
        key.with_context(|| format!("the variable {name} of --against-key-env is not set"))
    };
    let key = options.against_key_env.as_deref().map(read_key).transpose()?;
    let name = options.against_model.as_deref().unwrap_or(model.name.as_str());
    Server::connect(url, name, key).map(Some)
}

/// Refuses to push a running node's models into swap.
fn check_memory(
    config: &Config,
    model: &ModelRecord,
    needed: u64,
    available: Option<u64>,
) -> anyhow::Result<()> {
    let has_node = Machine::of(config).runs(Part::Node);
    if available.is_none_or(|available| available < needed) {
        let available =
            available.map_or_else(|| "an unknown amount".into(), |bytes| format::gib(bytes as f64));
        let (name, needed) = (&model.name, format::gib(needed as f64));
        let shortage = format!("measuring {name} takes {needed} of memory, and {available} is available");
        ensure!(!has_node, "{shortage} beside the running node: stop it with `pomona down`, and try again");
        tables::inform(&format!("warning: {shortage}; swapping would lower the figures"));
    } else if has_node {
        tables::inform("warning: this machine's node is running; its work would lower the figures");
    }
    Ok(())
}
