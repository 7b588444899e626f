//! `cargo xtask bench`: ratios against a named peer in one run. Raw samples are kept beside the
//! table in `docs/reference/benchmarks/`; the last line is one JSON object with every figure.

pub(crate) mod agent;
mod before;
mod cluster;
mod embeddings;
mod engine;
mod families;
mod gateway;
mod gauges;
mod gpu;
mod idle;
mod images;
mod kv_bits;
mod laptop;
mod machines;
mod network;
mod percentiles;
mod prefills;
mod prompts;
mod rack;
mod results;
mod rivals;
mod rounds;
mod sharing;
mod single;
mod source;
mod speculation;
mod stages;
mod structured;
mod typing;
mod viewer;

use std::num::NonZero;
use std::path::PathBuf;

use anyhow::Context;
use clap::ValueEnum;
use pomona_common::quantile::quantile;
use pomona_rig::resources;
use serde_json::{Value, json};

pub(crate) use self::gpu::Options as GpuOptions;
use self::rounds::Samples;
use crate::commands::{cargo, output, run};
use crate::{figures, mlx, up};

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Kind {
    /// Jobs and bursts on up to eight simulated Macs, rented and unequal ones too, against HAProxy with least connections.
    /// Runs `sharing` too.
    Cluster,
    /// The part of `cluster` in which agents, editors, lists and jobs share simulated Macs, with whole models.
    Sharing,
    /// A stream's pause when its Mac dies, a write's wait when the leader dies, and the time until work leaves a hot laptop.
    Recovery,
    /// Copies and a job over an office's uplink, and shared prefills at 1 Gbit/s against one Mac. Needs `unshare`, `ip` and `tc`.
    Network,
    /// An idle laptop's wake-ups, programs, memory and traffic beside Ollama's, and its editor beside four agents with and without a
    /// rack. Needs `unshare`, `ip` and micromamba.
    Laptop,
    /// Waits for common text, for the next question and for 32 answers on a simulated Mac, against mlx-lm on the same
    /// device, and a pull from a hub that limits each connection.
    Prefills,
    /// Throughput and TTFT of the engine against mlx_lm.server on the same weights.
    Engine,
    /// Prefix-cache hits and memory over the long conversations of a coding agent, against mlx_lm.server.
    Agent,
    /// Throughput of tiny and real models of every family against mlx_lm.server, on the processor.
    Families,
    /// Short requests beside long prompts, and how long these take, against mlx_lm.server on the same weights.
    Prompts,
    /// Cost of answers that follow a JSON schema, against plain ones.
    Structured,
    /// Inline completion at 200 keystrokes against llama-server, and beside batch work.
    Typing,
    /// Rewriting a file, prose and 8 streams with speculation, against none and against mlx_lm.server; a draft model of the hub.
    Speculation,
    /// The disk cache: a turn after a restart or a model swap, the space of 30 turns, and decode while blocks are written.
    Cache,
    /// KV in 8 bits against the default: loss, speed and usable context.
    KvBits,
    /// Embeddings of 2,000 chunks against Ollama, and on two nodes against one.
    Embeddings,
    /// A cold prompt of 4,000 tokens on two nodes with a core each against one, and an editor's TTFT at a stage.
    Stages,
    /// An editor's TTFT beside a Retina screenshot, the next turn's cache hits and the engine's memory, on the real SmolVLM. With
    /// POMONA_BENCH_BEFORE, also a text model's memory against that build.
    Images,
    /// 4-bit models at real size against mlx-lm on an NVIDIA GPU. Without one, packs a folder that measures on another machine, without
    /// network and Rust.
    Gpu,
    /// Rewrite docs/reference/benchmarks.md and README's figures from the results in docs/reference/benchmarks, such as those of another machine.
    Page,
    /// Latency that coordinator and QUIC add, with the echo engine, and requests per second that one
    /// coordinator core handles, against LiteLLM's proxy.
    Gateway,
    /// `gateway` and a prompt of 100,000 tokens, against the build in POMONA_BENCH_BEFORE. Writes no file.
    Before,
    /// Memory of full histories of 256 nodes, and the share of a core that 5,000 reports a second take.
    Telemetry,
    /// Milliseconds of a plan for 64 nodes × 50 models and 1,000 × 200.
    Planner,
    /// A gigabyte from node to node on loopback, against one plain stream of the same QUIC.
    Weights,
    /// Memory and processor time of an idle cluster, and of a node of its own, without engine.
    Idle,
    /// Processor time that one open page costs a coordinator with 200 nodes.
    Viewer,
}

impl Kind {
    /// Whether the engines run on the simulated device, whose times do not depend on the build.
    fn is_modelled(self) -> bool {
        matches!(
            self,
            Self::Cluster | Self::Sharing | Self::Recovery | Self::Network | Self::Laptop | Self::Prefills
        )
    }
}

/// Threads of OpenBLAS on both sides.
const THREADS: &str = "2";
/// Drafts would inflate the rates of repetitive prompts and random weights.
const SPECULATION_OFF: (&str, &str) = ("POMONA_SPECULATION", "false");
/// Hits on disk would count as hits in memory.
const DISK_CACHE_OFF: (&str, &str) = ("POMONA_DISK_CACHE_MIB", "0");
const ROUNDS: usize = 5;
/// For the benchmarks whose rounds take minutes.
const LONG_ROUNDS: usize = 3;

/// Runs a benchmark and keeps its results. A failed round fails it, after they are written.
pub(crate) fn bench(kind: Kind, rounds: Option<NonZero<usize>>, gpu: &GpuOptions) -> anyhow::Result<()> {
    let of_sharing = if kind == Kind::Cluster { measure(Kind::Sharing, rounds, gpu) } else { Ok(()) };
    measure(kind, rounds, gpu).and(of_sharing)
}

fn measure(kind: Kind, rounds: Option<NonZero<usize>>, gpu: &GpuOptions) -> anyhow::Result<()> {
    let rounds = rounds.map_or_else(|| default_rounds(kind), NonZero::get);
    let programs = match figures::given_programs() {
        Some(folder) => {
            anyhow::ensure!(
                kind.is_modelled()
                    || matches!(
                        kind,
                        Kind::Agent | Kind::Before | Kind::Engine | Kind::Speculation | Kind::Cache
                    ),
                "{} is only for `bench cluster`, `sharing`, `recovery`, `network`, `laptop`, `prefills`, `agent`, `engine`, `speculation`, `cache` and `before`",
                figures::PROGRAMS_VARIABLE
            );
            mlx::ensure()?;
            std::path::absolute(folder)?
        }
        None => {
            build_for(kind)?;
            crate::target().join("release")
        }
    };

    let (name, measured) = match kind {
        Kind::Gpu => return gpu::gpu(gpu, rounds),
        Kind::Before => return before::compare(&programs, rounds),
        Kind::Page => return figures::write_page(),
        Kind::Cluster => ("cluster", cluster::throughput(&programs)),
        Kind::Sharing => ("sharing", sharing::sharing(&programs)),
        Kind::Recovery => ("recovery", cluster::recovery(&programs)),
        Kind::Network => ("network", network::network(&programs)),
        Kind::Laptop => ("laptop", laptop::laptop(&programs)),
        Kind::Prefills => ("prefills", prefills::prefills(&programs)),
        Kind::Engine => ("engine", engine::engine(&programs, rounds)),
        Kind::Agent => ("agent", agent::agent(&programs, rounds)),
        Kind::Families => ("families", families::families(&programs, rounds)),
        Kind::Prompts => ("prompts", prompts::prompts(&programs)),
        Kind::Structured => ("structured", structured::structured(&programs, rounds)),
        Kind::Typing => ("typing", typing::typing(&programs)),
        Kind::Speculation => ("speculation", speculation::speculation(&programs, rounds)),
        Kind::Cache => ("cache", agent::cache::cache(&programs, rounds)),
        Kind::KvBits => ("kv-bits", kv_bits::kv_bits(&programs, rounds)),
        Kind::Embeddings => ("embeddings", embeddings::embeddings(&programs, rounds)),
        Kind::Stages => ("stages", stages::stages(&programs, rounds)),
        Kind::Images => ("images", images::images(&programs, rounds)),
        Kind::Gateway => ("gateway", gateway::beside_litellm(&programs)),
        Kind::Viewer => ("viewer", viewer::viewer(&programs).map(|figures| (figures, Value::Null))),
        Kind::Idle => ("idle", idle::idle(&programs).map(|figures| (figures, Value::Null))),
        Kind::Telemetry => ("telemetry", of_crate("pomona-decide", "telemetry")),
        Kind::Planner => ("planner", of_crate("pomona-decide", "planner")),
        Kind::Weights => ("weights", of_crate("pomona-node", "weights")),
    };
    let (result, raw) = measured.unwrap_or_else(|error| {
        let failed = Samples::from_iter([Err(error)]);
        (json!({ "whole run": failed.cell() }), Value::Null)
    });
    let notes: &[&str] = match kind {
        _ if kind.is_modelled() => &cluster::NOTES,
        Kind::Agent => &agent::NOTES,
        Kind::Speculation => &speculation::NOTES,
        _ => &[],
    };
    figures::keep(name, notes, &result, &raw)?;
    println!("{}", json!({ "figures": result, "ran": [name], "skipped": [] }));
    figures::verdict(&result)
}

fn default_rounds(kind: Kind) -> usize {
    match kind {
        Kind::Gpu
        | Kind::Agent
        | Kind::Speculation
        | Kind::Cache
        | Kind::KvBits
        | Kind::Images
        | Kind::Stages => LONG_ROUNDS,
        _ => ROUNDS,
    }
}

/// Builds the programs that a benchmark starts.
fn build_for(kind: Kind) -> anyhow::Result<()> {
    match kind {
        Kind::Cluster
        | Kind::Sharing
        | Kind::Recovery
        | Kind::Network
        | Kind::Laptop
        | Kind::Prefills
        | Kind::Engine
        | Kind::Agent
        | Kind::Families
        | Kind::Prompts
        | Kind::Structured
        | Kind::Typing
        | Kind::Speculation
        | Kind::Cache
        | Kind::KvBits
        | Kind::Embeddings
        | Kind::Stages
        | Kind::Images => {
            mlx::ensure()?;
            up::build_release().map(drop)
        }
        // Without MLX.
        Kind::Gateway | Kind::Before | Kind::Idle | Kind::Viewer => {
            run("build", cargo().args(["build", "--release", "--locked", "-p", "pomona"]))
        }
        _ => Ok(()),
    }
}

/// A benchmark of one crate; its last line is a JSON object.
fn of_crate(package: &str, name: &str) -> anyhow::Result<(Value, Value)> {
    let mut bench = cargo();
    bench.args(["bench", "--locked", "-p", package, "--bench", name]);
    let text = output(name, &mut bench)?;
    let last = text.lines().last().context("the benchmark said nothing")?;
    let result: Value = serde_json::from_str(last)?;
    Ok((result["figures"].clone(), result["raw"].clone()))
}

fn work_folder(name: &str) -> anyhow::Result<PathBuf> {
    let folder = crate::target().join("bench").join(name);
    let _ = std::fs::remove_dir_all(&folder);
    std::fs::create_dir_all(&folder)?;
    Ok(folder)
}

fn resident_mb(pid: u32) -> anyhow::Result<f64> {
    Ok(resources::rss_kib(pid)? as f64 / 1024.0)
}
