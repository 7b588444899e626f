//! The servers that embed.

use std::fs;
use std::path::Path;

use pomona_rig::{Process, free_port, servers};
use serde_json::{Map, Value};

use crate::bench::machines::default_cluster;
use crate::bench::rack::Rack;
use crate::commands::output;
use crate::{hub, model};

pub(super) const MODEL: &str = "all-minilm-l6-v2";
const POOLING: &str = "1_Pooling/config.json";

pub(super) struct Server {
    pub(super) base: String,
    _processes: Vec<Process>,
}

/// `pomona up` on all cores.
pub(super) fn alone(programs: &Path, work: &Path, weights: &Path) -> anyhow::Result<Server> {
    let state = work.join("alone");
    model::import(&programs.join("pomona"), &state, MODEL, weights)?;
    let (process, base) = default_cluster(programs, &state, &work.join("alone.log"))?;
    Ok(Server { base, _processes: vec![process] })
}

/// A coordinator with so many rack nodes.
pub(super) fn rack(programs: &Path, work: &Path, weights: &Path, nodes: usize) -> anyhow::Result<Server> {
    let rack = Rack::start(programs, work, MODEL, weights, nodes)?;
    Ok(Server { base: rack.base, _processes: rack.processes })
}

/// Ollama with its default settings, after its own import of the weights.
pub(super) fn ollama(work: &Path, weights: &Path) -> anyhow::Result<Server> {
    let program = crate::servers::ollama()?;
    let home = work.join("ollama");
    let folder = home.join("import");
    write_for_ollama(weights, &folder)?;
    let port = free_port();
    let ollama = || {
        let mut command = servers::ollama(&program, &home, port);
        command.current_dir(&folder);
        command
    };
    let base = format!("http://127.0.0.1:{port}");
    let ready = format!("{base}/api/version");
    let process = Process::serve(ollama().arg("serve"), &work.join("ollama.log"), &ready)?;
    output("ollama create", ollama().args(["create", MODEL]))?;
    Ok(Server { base, _processes: vec![process] })
}

/// Ollama's import reads no subfolders, so the pooling settings move into `config.json`.
fn write_for_ollama(weights: &Path, folder: &Path) -> anyhow::Result<()> {
    fs::create_dir_all(folder)?;
    for file in hub::EMBEDDER.files.iter().filter(|file| **file != POOLING) {
        fs::copy(weights.join(file), folder.join(file))?;
    }
    let read = |file: &str| -> anyhow::Result<Map<String, Value>> {
        Ok(serde_json::from_slice(&fs::read(weights.join(file))?)?)
    };
    let mut config = read("config.json")?;
    config.extend(read(POOLING)?);
    fs::write(folder.join("config.json"), Value::Object(config).to_string())?;
    let modules = fs::read_to_string(weights.join("modules.json"))?;
    fs::write(folder.join("modules.json"), modules.replace("\"1_Pooling\"", "\".\""))?;
    Ok(fs::write(folder.join("Modelfile"), "FROM .\n")?)
}
