//! An engine on a thread of its own, which a test reaches by commands and events.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread::JoinHandle;
use std::time::Duration;

use mlx_rs::Dtype;
use pomona_common::protocol::engine::{EngineCommand, EngineEvent, EngineSettings, ModelOptions};
use pomona_common::{EngineKnobs, Request};
use pomona_engine::runtime::backend::Backend;
use pomona_engine::worker::Worker;

use crate::fixtures::{Answer, model_name, with_long_context};

const EVENT_TIMEOUT: Duration = Duration::from_mins(5);
/// Enough for the worker to run ahead of a test.
pub(crate) const BUFFERED_EVENTS: usize = 8192;

pub(crate) struct Engine {
    commands: SyncSender<EngineCommand>,
    events: Receiver<EngineEvent>,
    worker: Option<JoinHandle<()>>,
    /// Answers of the submitted sequences, until they are taken.
    answers: BTreeMap<u64, Answer>,
}

impl Drop for Engine {
    /// A process that exits while MLX computes can crash.
    fn drop(&mut self) {
        self.commands = sync_channel(0).0;
        self.events = sync_channel(0).1;
        if let Some(worker) = self.worker.take() {
            let has_ended_well = worker.join().is_ok();
            assert!(has_ended_well || std::thread::panicking(), "the worker panicked");
        }
    }
}

impl Engine {
    /// With one of the tiny models, which gets a long context.
    pub(crate) fn start(tiny: &str, knobs: EngineKnobs, dtype: Dtype) -> Self {
        Self::start_on(tiny, knobs, dtype, false)
    }

    /// The same, with the pipelined decoding of GPUs or without.
    pub(crate) fn start_on(tiny: &str, knobs: EngineKnobs, dtype: Dtype, pipelines: bool) -> Self {
        let folder = with_long_context(tiny);
        let mut engine = Self::without_model(dtype, pipelines, BUFFERED_EVENTS);
        engine.load(folder.path(), knobs);
        engine
    }

    /// Its worker waits while `buffered_events` are unread.
    pub(crate) fn without_model(dtype: Dtype, pipelines: bool, buffered_events: usize) -> Self {
        let (commands, receiver) = sync_channel(64);
        let (sender, events) = sync_channel(buffered_events);
        let worker = std::thread::spawn(move || {
            let backend = Backend { dtype, pipelines, ..Backend::detect() };
            Worker::new(backend, sender).run(&receiver);
        });
        Self { commands, events, worker: Some(worker), answers: BTreeMap::new() }
    }

    /// Sets the knobs, and waits until the model in `folder` is loaded.
    pub(crate) fn load(&mut self, folder: &Path, knobs: EngineKnobs) {
        self.configure(EngineSettings { knobs, ..EngineSettings::default() });
        let (folder, options) = (folder.display().to_string(), ModelOptions::default());
        self.send(EngineCommand::Load { model: model_name(), folder, options });
        loop {
            match self.next_event() {
                EngineEvent::Loaded { .. } => return,
                EngineEvent::LoadFailed { reason, .. } => panic!("{reason}"),
                _ => {}
            }
        }
    }

    pub(crate) fn configure(&self, settings: EngineSettings) {
        self.send(EngineCommand::Configure(Box::new(settings)));
    }

    pub(crate) fn send(&self, command: EngineCommand) {
        self.commands.send(command).unwrap();
    }

    pub(crate) fn submit(&mut self, sequence: u64, request: &Request) {
        self.answers.insert(sequence, Answer::begin(request));
        let request = Box::new(request.clone());
        self.send(EngineCommand::Start { sequence, request });
    }

    pub(crate) fn cancel(&self, sequence: u64) {
        self.send(EngineCommand::Cancel { sequence });
    }

    /// Waits for an event, and adds it to its answer. Panics if a sequence fails.
    pub(crate) fn next_event(&mut self) -> EngineEvent {
        let next = self.events.recv_timeout(EVENT_TIMEOUT).unwrap();
        if let EngineEvent::Sequence { sequence, event } = &next
            && let Some(answer) = self.answers.get_mut(sequence)
        {
            answer.note(event.clone());
            assert_eq!(answer.failure, None);
        }
        next
    }

    pub(crate) fn has_finished(&self, sequence: u64) -> bool {
        self.answers[&sequence].finish_reason.is_some()
    }

    /// Waits for the end of a sequence.
    pub(crate) fn take_answer(&mut self, sequence: u64) -> Answer {
        while !self.has_finished(sequence) {
            self.next_event();
        }
        self.answers.remove(&sequence).unwrap()
    }

    /// Runs one sequence to its end.
    pub(crate) fn run(&mut self, sequence: u64, request: &Request) -> Answer {
        self.submit(sequence, request);
        self.take_answer(sequence)
    }
}
