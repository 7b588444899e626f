//! Pomona with default settings against mlx-lm on an NVIDIA GPU, on random 4-bit weights in the shapes of real models.

mod cases;
mod folder;
mod sides;
mod steps;
mod summary;
mod tuning;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow};
use clap::builder::PossibleValuesParser;
use serde_json::{Value, json};

use self::cases::{Part, Side, Workload, sampling};
use self::folder::Folder;
use self::sides::Session;
use super::rounds::Samples;
use crate::commands::run;
use crate::figures;
use crate::mlx::wheels::MLX_VERSION;

/// The shapes of `xtask/mlx/gpu_model.py`.
const MODELS: [&str; 4] = ["qwen3.5-9b", "qwen3-coder-30b", "gemma3-12b", "llama-8b"];
const CONTEXTS: [usize; 2] = [13_000, 64_000];
const DRY_RUN_CONTEXTS: [usize; 2] = [300, 600];

#[derive(Debug, clap::Args)]
#[command(next_help_heading = "Options of `bench gpu`")]
pub(crate) struct Options {
    /// Parts to run. The results of `steps` go to gpu-steps.json, beside those of the comparison.
    #[arg(long, value_delimiter = ',', default_values = ["comparison", "steps"])]
    parts: Vec<Part>,
    /// Model shapes to measure.
    #[arg(long, value_delimiter = ',', default_values = MODELS, value_parser = PossibleValuesParser::new(MODELS))]
    models: Vec<String>,
    /// Prompt lengths in tokens [default: 13000,64000].
    #[arg(long, value_delimiter = ',')]
    contexts: Vec<usize>,
    /// Concurrent streams of the throughput row; 0 leaves it out.
    #[arg(long, default_value_t = 8)]
    streams: usize,
    /// Sides to measure. Logits are compared when both `pomona` and `loop` are chosen.
    #[arg(long, value_delimiter = ',', default_values = ["pomona", "server", "loop"])]
    sides: Vec<Side>,
    /// A request times out after 10 s plus its prompt at this many tokens a second. The server gets more time.
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u32).range(1..))]
    min_prefill_rate: u32,
    /// Longest time that Pomona idles after a load, for its tuner. The default covers two sessions and the rest between.
    #[arg(long, value_name = "SECONDS", default_value_t = 420)]
    tuning_wait: u32,
    /// File of the results; a run resumes from it [default: gpu.json in the packed folder].
    #[arg(long)]
    out: Option<PathBuf>,
    /// Repeat the chosen measurements even if the file has them.
    #[arg(long)]
    again: bool,
    /// Try the benchmark on the CPU, with tiny shapes and the programs of this folder.
    #[arg(long, value_name = "PROGRAMS")]
    dry_run: Option<PathBuf>,
}

impl Options {
    fn contexts(&self) -> Vec<usize> {
        let mut contexts = match (self.contexts.as_slice(), &self.dry_run) {
            ([], None) => CONTEXTS.to_vec(),
            ([], Some(_)) => DRY_RUN_CONTEXTS.to_vec(),
            (chosen, _) => chosen.to_vec(),
        };
        contexts.sort_unstable();
        contexts
    }

    /// The streams run last, because Pomona may keep its prefill chunks small for a while after concurrent requests.
    fn workloads(&self, side: Side) -> Vec<Workload> {
        let logits = (side == Side::Loop && self.sides.contains(&Side::Pomona)).then_some(Workload::Logits);
        let contexts = self.contexts().into_iter().map(Workload::Context);
        let streams = (side != Side::Loop && self.streams > 0).then_some(Workload::Streams(self.streams));
        logits.into_iter().chain(contexts).chain(streams).collect()
    }
}

/// Packs the folder, or measures where it is.
pub(super) fn gpu(options: &Options, rounds: usize) -> anyhow::Result<()> {
    if let Some(programs) = &options.dry_run {
        return measure(&Folder::dry_run(programs)?, options, rounds);
    }
    if let Some(folder) = Folder::packed()? {
        return measure(&folder, options, rounds);
    }
    let packed = folder::pack()?;
    if figures::gpu().is_none() {
        println!(
            "There is no NVIDIA GPU here. Copy {} to a machine that has one, with CUDA 13 and Python {} with \
             transformers. Run `./xtask bench gpu` in it there, bring its gpu*.json to docs/reference/benchmarks, and run \
             `cargo xtask bench page`.",
            packed.display(),
            folder::PYTHON
        );
        return Ok(());
    }
    let mut xtask = Command::new(packed.join("xtask"));
    let verdict = run("bench gpu", xtask.args(std::env::args_os().skip(1)));
    for (part, file) in [(Part::Comparison, "gpu.json"), (Part::Steps, steps::FILE)] {
        let results = packed.join(file);
        if options.parts.contains(&part) && options.out.is_none() && results.exists() {
            fs::copy(results, figures::results_folder().join(file))?;
            figures::write_page()?;
        }
    }
    verdict
}

/// A run and the results that it has so far, by model, side and workload.
struct Run<'a> {
    folder: &'a Folder,
    options: &'a Options,
    rounds: usize,
    out: PathBuf,
    commit: Option<String>,
    began: Instant,
    raw: Value,
}

fn measure(folder: &Folder, options: &Options, rounds: usize) -> anyhow::Result<()> {
    let out = options.out.clone().unwrap_or_else(|| folder.results());
    let mut verdict = Ok(());
    for part in &options.parts {
        let results = match part {
            Part::Comparison => compare(folder, options, rounds, out.clone())?,
            Part::Steps => time_steps(folder, options, rounds, &out.with_file_name(steps::FILE))?,
        };
        println!("{}", figures::table(&results));
        verdict = verdict.and(figures::verdict(&results));
    }
    verdict
}

fn time_steps(folder: &Folder, options: &Options, rounds: usize, out: &Path) -> anyhow::Result<Value> {
    let mut raw = resume(out)?;
    let conditions = json!({ "rounds": rounds, "commit": figures::commit() });
    folder.prepare(&options.models.iter().map(String::as_str).collect::<Vec<_>>())?;
    for model in &options.models {
        for context in options.contexts() {
            let name = Workload::Context(context).name();
            if options.again || raw[model][&name]["conditions"] != conditions {
                println!("{model}: steps at {context} tokens");
                let rows = steps::measure(folder, model, context, rounds);
                raw[model][&name] = json!({ "conditions": conditions, "rows": rows });
                steps::write(out, &raw)?;
            }
        }
    }
    Ok(steps::figures(&raw))
}

fn compare(folder: &Folder, options: &Options, rounds: usize, out: PathBuf) -> anyhow::Result<Value> {
    let mut run = Run {
        folder,
        options,
        rounds,
        raw: resume(&out)?,
        out,
        commit: figures::commit(),
        began: Instant::now(),
    };
    let mut models: Vec<&str> = options.models.iter().map(String::as_str).collect();
    models.retain(|model| options.sides.iter().any(|side| !run.pending(model, *side).is_empty()));
    folder.prepare(&models)?;
    run.log("weights are ready");
    for model in models {
        for side in &options.sides {
            run.measure_side(model, *side)?;
        }
    }
    Ok(summary::figures(&run.raw))
}

fn resume(out: &Path) -> anyhow::Result<Value> {
    if !out.exists() {
        return Ok(json!({}));
    }
    let mut kept: Value =
        serde_json::from_slice(&fs::read(out)?).with_context(|| format!("{} is damaged", out.display()))?;
    let is_ours = |raw: &&mut Value| raw.as_object().is_some_and(|raw| raw.values().all(Value::is_object));
    let raw = kept.get_mut("raw").filter(is_ours).map(Value::take);
    raw.with_context(|| format!("{} has no results of this benchmark", out.display()))
}

impl Run<'_> {
    fn log(&self, line: &str) {
        println!("{:4} s  {line}", self.began.elapsed().as_secs());
    }

    /// Stored results are reused only when this is unchanged.
    fn conditions(&self, model: &str, side: Side, workload: Workload) -> Value {
        match (side, workload) {
            (_, Workload::Logits) => json!({ "commit": self.commit }),
            (Side::Pomona, _) => {
                json!({ "rounds": self.rounds, "commit": self.commit, "sampling": sampling(model) })
            }
            _ => json!({ "rounds": self.rounds, "mlx": MLX_VERSION, "sampling": sampling(model) }),
        }
    }

    fn pending(&self, model: &str, side: Side) -> Vec<Workload> {
        let mut workloads = self.options.workloads(side);
        workloads.retain(|workload| {
            let stored = &self.raw[model][side.name()][workload.name()];
            self.options.again || stored["conditions"] != self.conditions(model, side, *workload)
        });
        workloads
    }

    fn measure_side(&mut self, model: &str, side: Side) -> anyhow::Result<()> {
        let mut session: Option<Session> = None;
        for workload in self.pending(model, side) {
            let stored = &self.raw[model][side.name()];
            let skipped = summary::skip_reason(stored, side, workload, self.options.min_prefill_rate);
            let is_skipped = skipped.is_some();
            let cells: Vec<Value> = match skipped {
                Some(reason) => {
                    self.log(&format!("{model}, {}, {}: {reason}", side.name(), workload.name()));
                    vec![json!(reason); workload.rows().len()]
                }
                None => {
                    let samples = self.measure_workload(&mut session, model, side, workload);
                    samples.iter().map(Samples::cell).collect()
                }
            };
            let note = session.as_ref().and_then(Session::take_note).filter(|_| !is_skipped);
            if let Some(note) = &note {
                self.log(&format!("{model}, {}: {note}", workload.name()));
            }
            let rows: Value = workload.rows().into_iter().zip(cells).collect();
            self.raw[model][side.name()][workload.name()] = json!({
                "conditions": self.conditions(model, side, workload), "context": workload.context(), "rows": rows,
                "note": note,
            });
            let (results, notes) = (summary::figures(&self.raw), summary::notes(&self.raw));
            let notes: Vec<_> = notes.iter().map(String::as_str).collect();
            figures::write(&self.out, "gpu", &notes, &results, &self.raw)?;
        }
        Ok(())
    }

    /// Stops at the first failed round, and ends that side's process: it may still be busy.
    fn measure_workload(
        &self,
        session: &mut Option<Session>,
        model: &str,
        side: Side,
        workload: Workload,
    ) -> Vec<Samples> {
        let rows = workload.rows();
        let mut samples = vec![Samples::default(); rows.len()];
        let rounds = if workload == Workload::Logits { 1 } else { self.rounds };
        let tuning_wait = Duration::from_secs(self.options.tuning_wait.into());
        for round in 1..=rounds {
            let label = format!("{model}, {}, round {round}", side.name());
            let running =
                session.take().map_or_else(|| Session::start(self.folder, model, side, tuning_wait), Ok);
            let measured = running.and_then(|running| {
                let running = session.insert(running);
                running.measure(self.folder, model, workload, self.options.min_prefill_rate)
            });
            match measured {
                Ok(values) => {
                    for ((row, samples), value) in rows.iter().zip(&mut samples).zip(values) {
                        self.log(&format!("{label}: {row}: {value:.3}"));
                        samples.push(Ok(value));
                    }
                }
                Err(error) => {
                    *session = None;
                    self.log(&format!("{label}: {} FAILED: {error:#}", workload.name()));
                    self.folder.print_log_tail(model, side);
                    for samples in &mut samples {
                        samples.push(Err(anyhow!("{error:#}")));
                    }
                    break;
                }
            }
        }
        samples
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Arguments {
        #[command(flatten)]
        options: Options,
    }

    #[test]
    fn by_default_both_servers_run_and_their_streams_come_last() {
        let options = Arguments::parse_from(["gpu"]).options;
        let [short, long] = CONTEXTS.map(Workload::Context);
        for side in [Side::Pomona, Side::Server] {
            assert!(options.sides.contains(&side));
            assert_eq!(options.workloads(side), [short, long, Workload::Streams(8)]);
        }
        assert_eq!(options.workloads(Side::Loop), [Workload::Logits, short, long]);
    }

    #[test]
    fn only_the_peers_get_sampling_values_in_their_requests() {
        for model in MODELS {
            let values = sampling(model);
            assert!(values["temperature"].is_number() && values["top_p"].is_number(), "{model}");
            assert_eq!(Side::Pomona.sampling_fields(model), json!({}));
            assert_eq!(Side::Server.sampling_fields(model), values);
            assert_eq!(Side::Loop.sampling_fields(model), values);
        }
    }
}
