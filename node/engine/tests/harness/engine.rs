//! An engine of its own thread with a tiny model.

use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread::JoinHandle;
use std::time::Duration;

use mlx_rs::Dtype;
use pomona_common::protocol::engine::{EngineCommand, EngineEvent};
use pomona_common::{EngineKnobs, ModelName};
use pomona_engine::backend::Backend;
use pomona_engine::worker::Worker;

use crate::precision::tiny_path;

pub(crate) const EVENT_TIMEOUT: Duration = Duration::from_secs(300);

pub(crate) struct Engine {
    pub(crate) model: ModelName,
    pub(crate) commands: SyncSender<EngineCommand>,
    pub(crate) events: Receiver<EngineEvent>,
    worker: Option<JoinHandle<()>>,
}

impl Drop for Engine {
    /// A process that exits while MLX computes can crash.
    fn drop(&mut self) {
        (self.commands, self.events) = (sync_channel(0).0, sync_channel(0).1);
        let _ = self.worker.take().map(JoinHandle::join);
    }
}

impl Engine {
    /// With one of the tiny models, which gets a context of 8,192 tokens.
    #[allow(dead_code, reason = "not every test program uses it")]
    pub(crate) fn start(tiny: &str, knobs: EngineKnobs, dtype: Dtype) -> Self {
        Self::start_on(tiny, knobs, dtype, false)
    }

    /// The same, with the pipelined decoding of GPUs or without.
    pub(crate) fn start_on(tiny: &str, knobs: EngineKnobs, dtype: Dtype, pipelines: bool) -> Self {
        let tiny = tiny_path(tiny);
        let folder = tempfile::tempdir().unwrap();
        std::fs::copy(
            tiny.join("model.safetensors"),
            folder.path().join("model.safetensors"),
        )
        .unwrap();
        let config = std::fs::read(tiny.join("config.json")).unwrap();
        let mut config: serde_json::Value = serde_json::from_slice(&config).unwrap();
        config["max_position_embeddings"] = 8192.into();
        std::fs::write(folder.path().join("config.json"), config.to_string()).unwrap();
        let (commands, receiver) = sync_channel(64);
        let (sender, events) = sync_channel(8192);
        let worker = std::thread::spawn(move || {
            let backend = Backend {
                dtype,
                pipelines,
                ..Backend::detect()
            };
            Worker::new(backend, sender).run(&receiver);
        });
        let model: ModelName = "tiny".parse().unwrap();
        let load = EngineCommand::Load {
            model: model.clone(),
            folder: folder.path().display().to_string(),
        };
        commands.send(EngineCommand::Knobs(knobs)).unwrap();
        commands.send(load).unwrap();
        let engine = Self {
            model,
            commands,
            events,
            worker: Some(worker),
        };
        loop {
            match engine.events.recv_timeout(EVENT_TIMEOUT).unwrap() {
                EngineEvent::Loaded { .. } => return engine,
                EngineEvent::LoadFailed { reason, .. } => panic!("{reason}"),
                _ => {}
            }
        }
    }
}
