//! Tiny encoders in a worker, against the results of transformers that `tests/make_encoders.py` has saved, and
//! those of mlx-lm from `tests/make_rerankers.py`.

mod published;

use std::assert_matches;
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, sync_channel};

use mlx_rs::Dtype;
use pomona_common::machine::selftest::FastPath;
use pomona_common::protocol::engine::{EngineCommand, EngineEvent, ModelOptions};
use pomona_common::protocol::generation::GenerationEvent;
use pomona_common::{
    Class, ClassReason, EncoderInput, Encoding, EngineKnobs, Failure, FinishReason, ModelName, Request, Task,
};
use pomona_sched::Tier;

use crate::runtime::backend::Backend;
use crate::worker::Worker;
use crate::worker::harness::model_name;

const MODELS: [&str; 9] = [
    "bert",
    "bert_unnormalized",
    "bert_reranker",
    "xlmr",
    "xlmr_reranker",
    "qwen3",
    "qwen3_reranker",
    "qwen3_reranker_q4",
    "qwen3_reranker_tied_q4",
];
/// One of each kind of step.
const KINDS: [&str; 2] = ["bert", "qwen3"];
const CONTEXT: u32 = 300;
const MAX_SLICES: usize = 5000;

#[derive(Clone)]
struct Golden {
    tokens: Vec<u32>,
    first_segment: u32,
    vector: Vec<f32>,
}

struct Engine {
    name: &'static str,
    worker: Worker,
    events: Receiver<EngineEvent>,
    goldens: Vec<Golden>,
    tolerance: f32,
}

/// Slices of one layer, and no wait for other requests.
fn knobs() -> EngineKnobs {
    let mut knobs = EngineKnobs { slice_ms: 0, ..EngineKnobs::default() };
    (knobs.interactive.window_ms, knobs.batch.window_ms) = (0, 0);
    knobs
}

fn in_f32() -> Backend {
    Backend { dtype: Dtype::Float32, ..Backend::detect() }
}

/// Metal's code, as far as a CPU can run it.
fn metal_in_f32() -> Backend {
    let metal = Backend { dtype: Dtype::Float32, has_kernels: false, ..Backend::metal() };
    metal.without([FastPath::CompiledActivations])
}

fn plain() -> Request {
    Request { class_reason: ClassReason::Default, ..Request::new(model_name()) }
}

impl Engine {
    fn new(name: &'static str, backend: Backend) -> Self {
        let folder = format!("{}/tests/encoders/{name}", env!("CARGO_MANIFEST_DIR"));
        Self::of_folder(name, Path::new(&folder), Path::new(&folder), backend)
    }

    /// `original` is the folder with the expected results.
    fn of_folder(name: &'static str, folder: &Path, original: &Path, backend: Backend) -> Self {
        let goldens = std::fs::read(original.join("golden.json")).unwrap();
        let goldens: Vec<serde_json::Value> = serde_json::from_slice(&goldens).unwrap();
        let golden = |mut json: serde_json::Value| Golden {
            tokens: serde_json::from_value(json["tokens"].take()).unwrap(),
            first_segment: serde_json::from_value(json["first_segment"].take()).unwrap(),
            vector: serde_json::from_value(json["vector"].take()).unwrap(),
        };
        let (sender, events) = sync_channel(8192);
        let goldens = goldens.into_iter().map(golden).collect();
        let mut engine = Self {
            name,
            worker: Worker::new(backend, sender),
            events,
            goldens,
            // A GPU multiplies f32 with fewer bits, unless the program switches that off.
            tolerance: if Backend::detect().is_gpu() { 1e-2 } else { 3e-5 },
        };
        engine.worker.change_settings(|settings| settings.knobs = knobs());
        engine.load("tiny", folder.display().to_string());
        engine
    }

    fn load(&mut self, model: &str, folder: String) {
        self.worker.load(model.parse().unwrap(), folder, ModelOptions::default()).unwrap();
        self.worker.steps.rest();
        self.worker.finish_loads();
        let last = self.events.try_iter().last();
        assert_matches!(last, Some(EngineEvent::Loaded { .. }), "{}: {last:?}", self.name);
    }

    fn command(&mut self, command: EngineCommand) {
        self.worker.handle_command(command).unwrap();
    }

    fn start(&mut self, sequence: u64, class: Class, inputs: std::ops::Range<usize>) {
        let goldens = &self.goldens[inputs];
        let input = |golden: &Golden| EncoderInput {
            tokens: golden.tokens.len() as u32,
            first_segment: golden.first_segment,
        };
        let prompt = goldens.iter().flat_map(|golden| golden.tokens.clone()).collect();
        let encoding = Encoding { inputs: goldens.iter().map(input).collect() };
        let request = Box::new(Request { class, prompt, task: Task::Encode(Arc::new(encoding)), ..plain() });
        self.command(EngineCommand::Start { sequence, request });
    }

    fn start_all(&mut self, sequence: u64, class: Class) {
        self.start(sequence, class, 0..self.goldens.len());
    }

    fn work(&mut self, slices: usize) {
        for _ in 0..slices {
            self.worker.work().unwrap();
        }
    }

    /// Works until all sequences have ended, and returns their vectors and last events.
    fn results(&mut self) -> BTreeMap<u64, Vec<GenerationEvent>> {
        for _ in 0..MAX_SLICES {
            self.work(usize::from(!self.worker.sequences.is_empty()));
        }
        let mut results = BTreeMap::<_, Vec<_>>::new();
        for event in self.events.try_iter() {
            if let EngineEvent::Sequence { sequence, event } = event
                && !matches!(event, GenerationEvent::Granted | GenerationEvent::Progress)
            {
                results.entry(sequence).or_default().push(event);
            }
        }
        results
    }

    #[track_caller]
    fn assert_golden(&self, events: &[GenerationEvent], inputs: std::ops::Range<usize>) {
        let (name, goldens) = (self.name, &self.goldens[inputs]);
        let [GenerationEvent::Vectors(vectors), GenerationEvent::Finished { reason, accounting }] = events
        else {
            panic!("{name}: {events:?}");
        };
        let tokens: usize = goldens.iter().map(|golden| golden.tokens.len()).sum();
        let counts = (accounting.prompt_tokens, accounting.cached_tokens, accounting.completion_tokens);
        assert_eq!((reason, counts), (&FinishReason::Stop, (tokens as u32, 0, 0)));
        let shape = (vectors.rows().count(), vectors.width as usize);
        assert_eq!(shape, (goldens.len(), goldens[0].vector.len()), "{name}");
        for (row, golden) in vectors.rows().zip(goldens) {
            let is_near = row.iter().zip(&golden.vector).all(|(a, b)| (a - b).abs() < self.tolerance);
            assert!(is_near, "{name}, {} tokens: {row:?} is not {:?}", golden.tokens.len(), golden.vector);
        }
    }
}

#[test]
fn vectors_match_transformers_alone_and_in_ragged_batches() {
    for backend in [in_f32(), metal_in_f32()] {
        for name in MODELS {
            let mut engine = Engine::new(name, backend.clone());
            let count = engine.goldens.len();
            for alone in 0..count {
                engine.start(alone as u64, Class::Interactive, alone..alone + 1);
                let results = engine.results();
                engine.assert_golden(&results[&(alone as u64)], alone..alone + 1);
            }
            // The second request would hit the prefix cache of a chat model.
            engine.start_all(100, Class::Batch);
            engine.start_all(101, Class::Batch);
            engine.start(102, Class::Batch, 1..7);
            let results = engine.results();
            for (id, inputs) in [(100, 0..count), (101, 0..count), (102, 1..7)] {
                engine.assert_golden(&results[&id], inputs);
            }
        }
    }
}

#[test]
fn a_query_passes_interrupted_batch_work() {
    for name in KINDS {
        let mut engine = Engine::new(name, in_f32());
        engine.start_all(1, Class::Batch);
        engine.work(1);
        assert!(engine.worker.scheduler.is_interrupted(Tier::Batch), "{name}");
        engine.start(2, Class::Interactive, 0..1);
        engine.work(1);
        assert!(engine.worker.sequences.iter().map(|(id, _)| id).eq([1]), "{name}: the query takes one step");
        let results = engine.results();
        engine.assert_golden(&results[&1], 0..engine.goldens.len());
        engine.assert_golden(&results[&2], 0..1);
    }
}

#[test]
fn lists_longer_than_a_pass_take_turns_in_their_tiers() {
    let mut engine = Engine::new("bert", in_f32());
    let repeated = engine.goldens.iter().cycle().take(84);
    engine.goldens = repeated.cloned().collect();
    let tokens: usize = engine.goldens.iter().map(|golden| golden.tokens.len()).sum();
    let encoder = engine.worker.models.encoder(&model_name()).unwrap();
    assert!(tokens > encoder.pass_tokens());
    engine.start_all(1, Class::Batch);
    engine.work(1);
    engine.start_all(2, Class::Interactive);
    engine.work(1);
    assert!(engine.worker.steps.passes().keys().eq(&[Tier::LongPrompts, Tier::Batch]));
    let results = engine.results();
    for id in [1, 2] {
        engine.assert_golden(&results[&id], 0..engine.goldens.len());
    }
}

#[test]
fn batch_work_obeys_the_pace_and_survives_preemption() {
    for (name, slices) in KINDS.into_iter().flat_map(|name| [1, 3, 4].map(|slices| (name, slices))) {
        let mut engine = Engine::new(name, in_f32());
        engine.start_all(1, Class::Batch);
        engine.work(slices);
        engine.worker.change_settings(|settings| settings.batch_pace = 0);
        let progress = engine.worker.progress;
        engine.work(10);
        assert_eq!(engine.worker.progress, progress, "{name}");
        let mut without_batch = knobs();
        without_batch.batch.max_slots = 0;
        engine.worker.change_settings(|settings| settings.knobs = without_batch);
        engine.work(1);
        assert!(engine.worker.steps.passes().is_empty(), "{name}");
        engine.worker.change_settings(|settings| settings.knobs = knobs());
        engine.worker.change_settings(|settings| settings.batch_pace = 100);
        let results = engine.results();
        engine.assert_golden(&results[&1], 0..engine.goldens.len());
    }
}

#[test]
fn cancelling_one_request_of_a_pass_leaves_the_other_intact() {
    for name in KINDS {
        let mut engine = Engine::new(name, in_f32());
        engine.start(1, Class::Batch, 0..3);
        engine.start(2, Class::Batch, 3..7);
        engine.work(1);
        engine.command(EngineCommand::Cancel { sequence: 1 });
        let results = engine.results();
        let is_cancelled =
            matches!(results[&1][..], [GenerationEvent::Finished { reason: FinishReason::Cancelled, .. }]);
        assert!(is_cancelled, "{name}: {results:?}");
        engine.assert_golden(&results[&2], 3..7);
    }
}

#[test]
fn unfit_requests_fail_and_the_canary_succeeds() {
    for name in KINDS {
        let mut engine = Engine::new(name, in_f32());
        engine.load("chat", concat!(env!("CARGO_MANIFEST_DIR"), "/tests/tiny/plain").to_owned());
        let encoding = |model: &str, prompt: Vec<u32>| Request {
            model: model.parse().unwrap(),
            task: Task::Encode(Arc::new(Encoding {
                inputs: vec![EncoderInput::single(prompt.len() as u32)],
            })),
            prompt: prompt.into(),
            ..plain()
        };
        let requests = [
            plain(),
            encoding("chat", vec![2]),
            encoding("tiny", vec![64]),
            encoding("tiny", vec![2; CONTEXT as usize + 1]),
            Request::canary("tiny".parse().unwrap()),
        ];
        for (id, request) in (0..).zip(requests) {
            engine.worker.start(id, request).unwrap();
        }
        let results = engine.results();
        for (id, cause) in [(0, "generates no text"), (1, "is a chat model"), (2, "beyond the vocabulary")] {
            let is_refused = matches!(
                &results[&id][..],
                [GenerationEvent::Failed(Failure::Invalid { message, .. })] if message.contains(cause)
            );
            assert!(is_refused, "{name}: {results:?}");
        }
        let too_long = Failure::ContextExceeded { tokens: CONTEXT + 1, context: CONTEXT };
        assert_eq!(results[&3], [GenerationEvent::Failed(too_long)]);
        assert_matches!(results[&4][..], [GenerationEvent::Finished { .. }], "{name}: {results:?}");
    }
}

#[test]
fn an_encoder_is_reported_and_unloaded() {
    let mut engine = Engine::new("bert", in_f32());
    let model: ModelName = "tiny".parse().unwrap();
    engine.start_all(1, Class::Batch);
    engine.work(1);
    engine.command(EngineCommand::Report);
    let (mut running, mut context) = (None, None);
    for event in engine.events.try_iter() {
        match event {
            EngineEvent::Report(readings) => running = Some(readings.report.models[&model].running),
            EngineEvent::Capacity(capacity) => context = Some(capacity.contexts[&model]),
            _ => {}
        }
    }
    assert_eq!((running, context), (Some(1), Some(CONTEXT)));
    engine.command(EngineCommand::Unload(model));
    let results = engine.results();
    assert_matches!(results[&1][..], [GenerationEvent::Failed(Failure::ModelNotLoaded { .. })]);
    assert!(engine.worker.steps.passes().is_empty() && engine.worker.models.weights().next().is_none());
}
