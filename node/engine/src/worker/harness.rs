//! A worker with a tiny model, which a test takes through its steps.

pub(super) mod images;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::mpsc::{Receiver, sync_channel};

use mlx_rs::transforms::eval;
use mlx_rs::{Array, Dtype};
use pomona_common::protocol::engine::{EngineEvent, ModelOptions};
use pomona_common::{Failure, GenerationEvent, Request, Sampling};
use pomona_sched::SequenceId;
use serde_json::{Value, json};

pub(super) use crate::fixtures::{Answer, disk_cache, model_name, request, with_long_context};
use crate::runtime::backend::Backend;
use crate::runtime::device::{data_address, is_computed};
use crate::runtime::emulation::Emulation;
use crate::runtime::timeline;
use crate::worker::Worker;

/// Prompts and biased answers consist of these tokens, so that drafts are frequent, and often right and wrong.
pub(super) const ALPHABET: [u32; 3] = [5, 6, 7];
pub(super) const VOCAB: u32 = 96;
const MAX_STEPS: usize = 10_000;

pub(super) struct Engine {
    pub(super) worker: Worker,
    events: Receiver<EngineEvent>,
    started: u64,
    answers: BTreeMap<SequenceId, Answer>,
}

impl Engine {
    /// With the model in `folder`, and 7 drafts wherever there are any.
    pub(super) fn new(folder: &Path, speculates: bool, pipelines: bool) -> Self {
        let mut engine = Self::without_model(speculates, pipelines, Some(7));
        engine.load(folder, ModelOptions::default()).unwrap();
        engine
    }

    pub(super) fn without_model(speculates: bool, pipelines: bool, fixed_draft_depth: Option<u32>) -> Self {
        let backend = Backend { dtype: Dtype::Float32, pipelines, fixed_draft_depth, ..Backend::detect() };
        Self::on(backend, speculates)
    }

    /// With Metal's paths as the product takes them: bf16, and depths that the scheduler chooses.
    pub(super) fn like_metal(folder: &Path, emulation: Emulation) -> Self {
        let mut engine = Self::on(Backend::emulated(emulation), true);
        engine.load(folder, ModelOptions::default()).unwrap();
        engine
    }

    pub(super) fn on(backend: Backend, speculates: bool) -> Self {
        let (sender, events) = sync_channel(1024);
        let mut worker = Worker::new(backend, sender);
        worker.change_settings(|settings| settings.speculates = speculates);
        Self { worker, events, started: 0, answers: BTreeMap::new() }
    }

    /// Loads a model as `tiny`, or returns why that failed.
    pub(super) fn load(&mut self, folder: &Path, options: ModelOptions) -> Result<(), String> {
        self.worker.load(model_name(), folder.display().to_string(), options).unwrap();
        // A load would wait for further steps of the last answer.
        self.worker.steps.rest();
        self.worker.finish_loads();
        self.events.try_iter().try_for_each(|event| match event {
            EngineEvent::LoadFailed { reason, .. } => Err(reason),
            _ => Ok(()),
        })
    }

    pub(super) fn start(&mut self, request: Request) -> SequenceId {
        let id = self.started;
        self.started += 1;
        self.answers.entry(id).or_default().tokens = request.resume.clone();
        self.worker.start(id, request).unwrap();
        id
    }

    /// Drops all events, and returns those of sequences.
    pub(super) fn take_events(&self) -> Vec<GenerationEvent> {
        let of_sequence = |event| match event {
            EngineEvent::Sequence { event, .. } => Some(event),
            _ => None,
        };
        self.events.try_iter().filter_map(of_sequence).collect()
    }

    pub(super) fn take_all_events(&self) -> Vec<EngineEvent> {
        self.events.try_iter().collect()
    }

    /// Drops the events up to the first failure, and returns that.
    pub(super) fn take_failure(&self) -> Option<Failure> {
        self.events.try_iter().find_map(|event| match event {
            EngineEvent::Sequence { event: GenerationEvent::Failed(failure), .. } => Some(failure),
            _ => None,
        })
    }

    /// Runs steps and slices until `is_done`, which gets the worker before each.
    pub(super) fn work_until(&mut self, mut is_done: impl FnMut(&mut Worker) -> bool) {
        for _ in 0..MAX_STEPS {
            for event in self.events.try_iter() {
                if let EngineEvent::Sequence { sequence, event } = event {
                    self.answers.get_mut(&sequence).unwrap().note(event);
                }
            }
            if is_done(&mut self.worker) {
                return;
            }
            assert!(!self.worker.sequences.is_empty(), "the answers ended too early");
            timeline::sleep(self.worker.work().unwrap());
        }
        panic!("the answers do not end");
    }

    /// Runs these requests together, and returns all answers that were started since the last call.
    pub(super) fn run(&mut self, requests: Vec<Request>) -> Vec<Answer> {
        for request in requests {
            self.start(request);
        }
        self.work_until(|worker| worker.sequences.is_empty());
        std::mem::take(&mut self.answers).into_values().collect()
    }
}

/// Where the KV of a running sequence lies in memory, once all of it is computed.
pub(super) fn kv_addresses(worker: &Worker, id: SequenceId) -> Option<Vec<usize>> {
    let (kv, slot) = (&worker.models.lane(&model_name())?.kv, worker.scheduler.kv_slot(id)?);
    kv.arrays_of(slot.slab).map(|array| is_computed(array).then(|| data_address(array))).collect()
}

pub(super) fn biased(temperature: f32, seed: u64) -> Sampling {
    Sampling {
        temperature,
        seed,
        logit_bias: ALPHABET.iter().map(|token| (*token, 40.0)).collect(),
        top_logprobs: Some(0),
        ..Sampling::default()
    }
}

/// The same with a tokenizer, in which `a` is token `a_token`, `b` the next, and so on.
pub(super) fn with_tokenizer(tiny: &str, a_token: u8) -> tempfile::TempDir {
    let letter = |id: u8| char::from(b'!' + (id + b'a' - b'!' - a_token) % 94).to_string();
    let words = (0..94).map(letter).chain(["ab".to_owned(), "bc".to_owned()]);
    let vocab: Value = words.zip(0..VOCAB).collect();
    let tokenizer =
        json!({ "added_tokens": [], "decoder": { "type": "ByteLevel" }, "model": { "vocab": vocab } });
    let folder = with_long_context(tiny);
    std::fs::write(folder.path().join("tokenizer.json"), tokenizer.to_string()).unwrap();
    folder
}

/// A prompt of the alphabet.
pub(super) fn letters(len: u32) -> Vec<u32> {
    (0..len).map(|nth| ALPHABET[(nth * nth % 1009 % 3) as usize]).collect()
}

/// The same as [`with_long_context`], with the first number of some tensors replaced.
pub(super) fn with_number(tiny: &str, is_changed: impl Fn(&str) -> bool, number: f32) -> tempfile::TempDir {
    let folder = with_long_context(tiny);
    let file = folder.path().join("model.safetensors");
    let mut tensors = Array::load_safetensors(&file).unwrap();
    eval(tensors.values()).unwrap();
    let names: Vec<String> = tensors.keys().filter(|name| is_changed(name)).cloned().collect();
    assert!(!names.is_empty(), "{tiny} has no such tensor");
    for name in names {
        let changed = replace_first(&tensors[&name], number);
        tensors.insert(name, changed);
    }
    Array::save_safetensors(&tensors, None, &file).unwrap();
    folder
}

pub(super) fn replace_first(tensor: &Array, number: f32) -> Array {
    let mut numbers = tensor.to_vec_cast::<f32>().unwrap();
    numbers[0] = number;
    Array::from_slice(&numbers, tensor.shape()).as_dtype(tensor.dtype()).unwrap()
}

impl Worker {
    pub(super) fn finish_loads(&mut self) {
        let began = std::time::Instant::now();
        while !self.loads.are_done() {
            assert!(began.elapsed().as_secs() < 600, "the load does not end");
            self.load_part().unwrap();
            if self.loads.await_vocabulary() {
                std::thread::sleep(super::VOCABULARY_POLL_INTERVAL);
            }
        }
    }
}
