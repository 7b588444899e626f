//! Pomona and mlx_lm.server on an NVIDIA GPU, on the same weights. Where there is none, a folder is packed that measures on
//! another machine: it needs neither network nor Rust there, but Python with transformers, and CUDA 13.

use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::Context;
use serde_json::{Value, json};

use super::rivals::{self, Rivals, Terms};
use super::{quantile, work_folder};
use crate::commands::{output, run};
use crate::load::{Server, agent, closed_loop, mixed, one, text};
use crate::{figures, mlx, model, python, up};

/// Version on the machine with the GPU.
const PYTHON: &str = "3.12";
/// The engine's libraries beside MLX, by the beginnings of their names.
const LIBRARIES: [&str; 3] = ["libopenblas", "libgfortran", "libquadmath"];
const SCRIPTS: [&str; 2] = ["dequantize.py", "random_model.py"];
const MODELS: [&str; 4] = ["8b-bf16", "135m-bf16", "135m-4bit", "8b-4bit"];
const STREAMS: [usize; 3] = [1, 8, 32];
const TOKENS: u32 = 64;
const PROMPTS: [usize; 2] = [512, 4096];
/// Batch streams beside which short requests are measured.
const CROWD: usize = 8;
/// As many sequences as there are streams; the defaults are for laptops.
const CONFIG: &str =
    "[engine]\ntotal_slots = 40\nkv_budget_mib = 16384\n[engine.interactive]\nmax_slots = 36\n";

/// Packs the folder, or measures where it is.
pub(super) fn gpu(rounds: usize) -> anyhow::Result<()> {
    let program = std::env::current_exe()?;
    let here = program.parent().context("no folder")?;
    if here.join("python").exists() {
        return measure(here, rounds);
    }
    let folder = pack(&program)?;
    if figures::gpu().is_none() {
        println!(
            "There is no NVIDIA GPU here. Copy {} to a machine that has one, with CUDA 13 and Python {PYTHON} with \
             transformers, run `./xtask bench gpu` in it there, and bring its gpu.json to docs/benchmarks.",
            folder.display()
        );
        return Ok(());
    }
    let mut packed = Command::new(folder.join("xtask"));
    run(
        "bench gpu",
        packed.args(["bench", "gpu", "--rounds", &rounds.to_string()]),
    )?;
    fs::copy(
        folder.join("gpu.json"),
        crate::root().join("docs/benchmarks/gpu.json"),
    )?;
    figures::write_page()
}

fn pack(program: &Path) -> anyhow::Result<PathBuf> {
    mlx::ensure()?;
    let programs = up::build()?;
    let packages = python::install_alone_for("gpu", PYTHON)?;
    let folder = work_folder("gpu")?;
    let copy = |from: &Path| -> anyhow::Result<()> {
        let name = from.file_name().context("no name")?;
        fs::copy(from, folder.join(name)).with_context(|| format!("cannot copy {}", from.display()))?;
        Ok(())
    };
    let engine = programs.join("pomona-engine");
    copy(program)?;
    copy(&programs.join("pomona"))?;
    copy(&engine)?;
    copy(&model::gguf()?)?;
    for script in SCRIPTS {
        copy(&crate::root().join("xtask/mlx").join(script))?;
    }
    let linked = output("ldd", Command::new("ldd").arg(&engine))?;
    for line in linked.lines() {
        let mut words = line.split_whitespace();
        let name = words.next().unwrap_or_default();
        // MLX for processors brings its own, by longer names.
        if let Some(path) = words.nth(1)
            && LIBRARIES
                .iter()
                .any(|library| name.starts_with(&format!("{library}.so")))
        {
            copy(Path::new(path))?;
        }
    }
    run(
        "copy",
        Command::new("cp")
            .arg("-r")
            .arg(packages)
            .arg(folder.join("python")),
    )?;
    Ok(folder)
}

fn measure(here: &Path, rounds: usize) -> anyhow::Result<()> {
    let work = here.join("work");
    let _ = fs::remove_dir_all(&work);
    fs::create_dir_all(&work)?;
    fs::write(work.join("pomona.toml"), CONFIG)?;
    let environment = environment(here, &work)?;
    let packages = here.join("python");
    let script = |name: &str, arguments: &[&Path]| -> anyhow::Result<()> {
        let mut python = python::python(&packages);
        python
            .arg(here.join(name))
            .args(arguments)
            .envs(environment.clone());
        run(name, &mut python)
    };
    let small = import_small_model(here, &work)?;
    // A machine that was taken away goes on where it stopped.
    let kept = fs::read(here.join("gpu.json")).ok();
    let kept: Value = kept
        .and_then(|kept| serde_json::from_slice(&kept).ok())
        .unwrap_or_default();
    let object = |value: &Value| Value::Object(value.as_object().cloned().unwrap_or_default());
    let (mut results, mut raw) = (object(&kept["figures"]), object(&kept["raw"]));
    for name in MODELS {
        let weights = work.join(name);
        match name {
            "135m-bf16" => script("dequantize.py", &[&small, &weights, Path::new("bfloat16")])?,
            "8b-bf16" => script("random_model.py", &[&small, &weights])?,
            _ => {
                let whole = work.join(name.replace("4bit", "bf16"));
                let mut convert = python::python(&packages);
                convert
                    .args(["-m", "mlx_lm", "convert", "-q", "--hf-path"])
                    .arg(whole)
                    .arg("--mlx-path")
                    .arg(&weights)
                    .envs(environment.clone());
                run("mlx_lm convert", &mut convert)?;
            }
        }
        if !results[name].is_null() {
            continue;
        }
        let of_model = work.join(format!("of-{name}"));
        fs::create_dir_all(&of_model)?;
        let rivals = rivals::start(&Terms {
            programs: here,
            work: &of_model,
            weights: &weights,
            names: &[name],
            packages: &packages,
            environment: &environment,
        })?;
        let rounds = measured(&rivals, rounds)?;
        results[name] = summary(&rounds);
        let bytes = fs::metadata(weights.join("model.safetensors")).map_or(0, |file| file.len());
        if let Some(tokens) = results[name]["tok_s_1: pomona"].as_f64() {
            results[name]["weights read at one stream, GB/s: pomona"] = json!(tokens * bytes as f64 / 1e9);
        }
        results[name]["same_answers"] =
            same_answers(&rivals).unwrap_or_else(|error| json!(format!("{error:#}")));
        raw[name] = rounds.into();
        // After each model, so that a machine that is taken away leaves something.
        figures::write(&here.join("gpu.json"), "gpu", &results, &raw)?;
        println!("{}", json!({ name: results[name] }));
    }
    Ok(())
}

/// Converts the packed GGUF file, and returns the model's folder.
fn import_small_model(here: &Path, work: &Path) -> anyhow::Result<PathBuf> {
    let file = fs::read_dir(here)?
        .filter_map(|entry| Some(entry.ok()?.path()))
        .find(|path| path.extension().is_some_and(|extension| extension == "gguf"))
        .context("the folder has no GGUF file")?;
    model::import(&here.join("pomona"), &work.join("smollm2"), "smollm2", &file)
}

/// What both sides run with: MLX's CUDA library and NVIDIA's, which Python packages bring, come first.
fn environment(here: &Path, work: &Path) -> anyhow::Result<Vec<(&'static str, OsString)>> {
    let find =
        "import glob, sys; print(':'.join(d for p in sys.path for d in glob.glob(p + '/nvidia/*/lib')))";
    let nvidia = output("python3", Command::new("python3").args(["-c", find]))?;
    let mut path = OsString::new();
    for folder in [
        here.join("python/mlx/lib"),
        here.join("python/mlx_cuda_13.libs"),
        here.to_owned(),
    ] {
        path.push(folder);
        path.push(":");
    }
    path.push(nvidia.trim());
    path.push(":");
    path.push(std::env::var_os("LD_LIBRARY_PATH").unwrap_or_default());
    Ok(vec![
        ("LD_LIBRARY_PATH", path),
        ("POMONA_CONFIG", work.join("pomona.toml").into()),
        ("HF_HUB_OFFLINE", "1".into()),
    ])
}

fn measured(rivals: &Rivals, rounds: usize) -> anyhow::Result<Vec<Value>> {
    let sides = [("pomona", &rivals.ours), ("mlx_lm", &rivals.theirs)];
    // Kernels are compiled and planned when they are first used.
    for (_, server) in sides {
        closed_loop(server, 8, 8, 8)?;
    }
    let mut measured = Vec::new();
    for round in 0..rounds {
        for (side, server) in sides {
            let mut entry = json!({ "round": round, "side": side });
            if let Err(error) = measure_round(server, &mut entry) {
                // mlx_lm.server's generation thread may die under load.
                entry["error"] = json!(format!("{error:#}"));
            }
            println!("{entry}");
            measured.push(entry);
        }
    }
    Ok(measured)
}

fn measure_round(server: &Server, entry: &mut Value) -> anyhow::Result<()> {
    for streams in STREAMS {
        let result = closed_loop(server, streams, streams.max(2), TOKENS)?;
        entry[format!("tok_s_{streams}")] = json!(result.tok_s);
    }
    for tokens in PROMPTS {
        let answer = one(&agent(), server, &server.model, &text(tokens), 2, &json!({}))?;
        entry[format!("read_{tokens}_s")] = json!(answer.first_s);
    }
    let pause = Duration::from_millis(100);
    let result = mixed(server, CROWD, Duration::from_secs(3), pause)?;
    entry["unloaded_s"] = json!(result.unloaded_s);
    entry["loaded_s"] = json!(result.loaded_s);
    Ok(())
}

/// Medians of the rounds, and Pomona's ratios to mlx_lm.server.
fn summary(rounds: &[Value]) -> Value {
    let of = |side: &str, field: &str| -> Vec<f64> {
        let rounds = rounds.iter().filter(|round| round["side"] == side);
        let numbers = rounds.flat_map(|round| match &round[field] {
            Value::Array(numbers) => numbers.clone(),
            number => vec![number.clone()],
        });
        numbers.filter_map(|number| number.as_f64()).collect()
    };
    let mut summary = json!({});
    let fields = STREAMS.map(|streams| format!("tok_s_{streams}"));
    for field in fields
        .into_iter()
        .chain(PROMPTS.map(|tokens| format!("read_{tokens}_s")))
    {
        let [ours, theirs] = ["pomona", "mlx_lm"].map(|side| quantile(&of(side, &field), 0.5));
        summary[format!("{field}: pomona")] = json!(ours);
        summary[format!("{field}: mlx_lm")] = json!(theirs);
        let better = if field.starts_with("tok_s") {
            ours / theirs
        } else {
            theirs / ours
        };
        summary[format!("{field}: times as fast")] = json!(better);
    }
    for side in ["pomona", "mlx_lm"] {
        let unloaded = quantile(&of(side, "unloaded_s"), 0.5);
        let loaded = quantile(&of(side, "loaded_s"), 0.95);
        summary[format!("first token beside {CROWD} batch streams, p95: {side}")] = json!(loaded);
        summary[format!("the same, of an idle server's median: {side}")] = json!(loaded / unloaded);
    }
    summary
}

/// Number of questions that both answer with the same words: other rounding may turn a near tie.
fn same_answers(rivals: &Rivals) -> anyhow::Result<Value> {
    let questions = [
        "the sea", "copper", "Lisbon", "a violin", "bees", "rain", "chess", "bread",
    ];
    let mut same = 0;
    for about in questions {
        let answers = [&rivals.ours, &rivals.theirs].map(|server| answer(server, about));
        let [ours, theirs] = answers;
        same += usize::from(ours? == theirs?);
    }
    Ok(json!(format!("{same} of {}", questions.len())))
}

fn answer(server: &Server, about: &str) -> anyhow::Result<String> {
    let body = json!({
        "model": server.model, "max_tokens": 24, "temperature": 0,
        "messages": [{ "role": "user", "content": format!("Tell me about {about}.") }],
    });
    let url = format!("{}/chat/completions", server.base);
    let answer: Value = agent().post(url).send_json(&body)?.body_mut().read_json()?;
    let text = answer["choices"][0]["message"]["content"].as_str();
    Ok(text.context("no answer")?.to_owned())
}
