//! The echo engine: a deterministic stand-in that speaks the engine's protocol. Token *i* of an
//! answer is a function of the prompt and *i*, and a vector is a function of its input. For gateway
//! benchmarks and fault tests; never a default.

use std::collections::BTreeMap;
use std::io::{self, BufReader, BufWriter, Write};
use std::path::Path;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

use pomona_common::lasting::EndOnPanic;
use pomona_common::machine::report::{ClassReport, EngineBuild, EngineReport, LoadedModel};
use pomona_common::machine::speed::{ModelSpeed, ModelSpeeds};
use pomona_common::protocol::engine::{EngineCommand, EngineEvent, EngineReadings, EngineSettings};
use pomona_common::protocol::generation::{Chunk, GenerationEvent};
use pomona_common::{
    Accounting, Class, EngineKnobs, Failure, FinishReason, ModelName, Request, Task, Vectors, limits,
};
use pomona_node_decide::pace::is_agent;
use pomona_wire::WireError;

/// An answer that may be longer than this is open-ended: its client named no length, and the model's context is large.
const OPEN_TOKENS: u32 = 100_000;
/// Length at which an open-ended answer stops by itself. Without a step time, a longer one outruns its reader by more
/// than `limits::STREAM_EVENTS`, and is given up.
const OPEN_ANSWER_TOKENS: u32 = 10_000;
/// Commands that may wait.
const COMMAND_QUEUE_CAPACITY: usize = 4096;

struct Echo<W> {
    step: Duration,
    settings: EngineSettings,
    /// Percent of a step that paced agents have earned.
    agent_credit: u32,
    models: BTreeMap<ModelName, LoadedModel>,
    /// Values of each model's vectors.
    widths: BTreeMap<ModelName, u32>,
    running: BTreeMap<u64, (Request, u32)>,
    steps: u64,
    totals: BTreeMap<Class, ClassReport>,
    output: W,
}

/// Runs until the input ends. Every step takes `step` and gives each sequence one token, or its vectors.
///
/// # Errors
/// The pipes fail.
pub fn run(step: Duration) -> Result<(), WireError> {
    let (sender, commands) = mpsc::sync_channel::<EngineCommand>(COMMAND_QUEUE_CAPACITY);
    // Ends with the node's end of the pipe.
    let reader = std::thread::spawn(move || {
        let _lasting = EndOnPanic;
        let mut input = BufReader::new(io::stdin());
        while let Ok(Some(command)) = pomona_wire::read_from(&mut input) {
            if sender.send(command).is_err() {
                return;
            }
        }
    });
    let mut echo = Echo::new(step, BufWriter::new(io::stdout()));
    echo.send(&EngineEvent::Ready(build()))?;
    let mut due = Instant::now();
    loop {
        let wait = if echo.running.is_empty() {
            Duration::from_hours(1)
        } else {
            due.saturating_duration_since(Instant::now())
        };
        match commands.recv_timeout(wait) {
            Ok(command) => {
                if echo.running.is_empty() {
                    due = Instant::now() + step;
                }
                echo.handle_command(command)?;
            }
            Err(RecvTimeoutError::Timeout) => {
                due += echo.step;
                echo.step()?;
            }
            Err(RecvTimeoutError::Disconnected) => break,
        }
    }
    let _ = reader.join();
    Ok(())
}

fn build() -> EngineBuild {
    EngineBuild {
        build: "echo".into(),
        backend: "echo".into(),
        precision: "none".into(),
        scheduler: "none".into(),
        ..EngineBuild::default()
    }
}

/// The real engine reports no canary either: coordinators would take it for demand, and copy an unused model.
fn is_counted(request: &Request) -> bool {
    request.task != Task::Canary
}

fn tokens_only() -> Failure {
    Failure::internal("this engine accepts only token ids")
}

fn no_kv() -> Failure {
    Failure::internal("this engine has no KV")
}

/// Token `i` of the answer to a prompt: small ids, which every tokenizer has.
pub fn token(prompt: &[u32], i: u32) -> u32 {
    40 + checksum(prompt).wrapping_add(i.wrapping_mul(7)) % 50
}

fn checksum(tokens: &[u32]) -> u32 {
    let add = |sum: u32, token: &u32| sum.wrapping_mul(31).wrapping_add(*token);
    tokens.iter().fold(17, add)
}

/// The vector of an input, of unit length. With a width of 1 it is a logit between -1 and 1 instead.
pub fn vector(tokens: &[u32], width: u32) -> Vec<f32> {
    let mut state = checksum(tokens);
    let next = |_| {
        state = (state ^ (state >> 15)).wrapping_mul(0x9e37_79b1).wrapping_add(1);
        (f32::from((state >> 16) as u16) + 0.5) / 32_768.0 - 1.0
    };
    let mut values: Vec<f32> = (0..width).map(next).collect();
    if width > 1 {
        let norm = values.iter().map(|value| value * value).sum::<f32>().sqrt();
        values.iter_mut().for_each(|value| *value /= norm);
    }
    values
}

/// Width of a model's vectors by its `config.json`: 1 for a reranker, else the hidden size.
fn width_of(folder: &Path) -> Option<u32> {
    let config = std::fs::read(folder.join("config.json")).ok()?;
    let config: serde_json::Value = serde_json::from_slice(&config).ok()?;
    let architecture = config["architectures"][0].as_str().unwrap_or_default();
    if architecture.ends_with("ForSequenceClassification") {
        return Some(1);
    }
    let width = u32::try_from(config["hidden_size"].as_u64()?).ok()?;
    Some(width.min(limits::VECTOR_WIDTH))
}

/// The next event of a sequence, and the reason for its end if that event is its last output.
fn next_output(request: &Request, emitted: u32, width: u32) -> (GenerationEvent, Option<FinishReason>) {
    if let Some(encoding) = request.task.encoding() {
        let inputs = encoding.split(&request.prompt);
        let values = inputs.flat_map(|(_, tokens)| vector(tokens, width)).collect();
        let vectors = GenerationEvent::Vectors(Vectors { width, values });
        return (vectors, Some(FinishReason::Stop));
    }
    let chunk =
        Chunk { position: emitted, tokens: vec![token(&request.prompt, emitted)], logprobs: Vec::new() };
    let (length, reason) = if request.max_tokens > OPEN_TOKENS {
        (OPEN_ANSWER_TOKENS, FinishReason::Stop)
    } else {
        (request.max_tokens, FinishReason::Length)
    };
    let is_last = emitted + 1 >= length;
    (GenerationEvent::Chunk(chunk), is_last.then_some(reason))
}

impl<W: Write> Echo<W> {
    fn new(step: Duration, output: W) -> Self {
        Self {
            step,
            settings: EngineSettings::default(),
            agent_credit: 0,
            models: BTreeMap::new(),
            widths: BTreeMap::new(),
            running: BTreeMap::new(),
            steps: 0,
            totals: BTreeMap::new(),
            output,
        }
    }

    fn handle_command(&mut self, command: EngineCommand) -> Result<(), WireError> {
        match command {
            EngineCommand::Load { model, folder, .. } => {
                self.widths.insert(model.clone(), width_of(Path::new(&folder)).unwrap_or(1));
                self.models.insert(model.clone(), LoadedModel::default());
                self.send(&EngineEvent::Loaded { model })
            }
            EngineCommand::Unload(model) => self.unload(model),
            EngineCommand::Start { sequence, request } => match request.task {
                Task::Forward(_) => self.send_event(sequence, GenerationEvent::Failed(tokens_only())),
                Task::Copy { .. } | Task::Stage(_) => {
                    self.send_event(sequence, GenerationEvent::Failed(no_kv()))
                }
                _ => self.start(sequence, *request),
            },
            EngineCommand::Cancel { sequence } => match self.running.remove(&sequence) {
                Some((request, emitted)) => {
                    let accounting = Self::accounting((&self.settings.knobs, self.step), &request, emitted);
                    self.totals.entry(request.class).or_default().cancelled +=
                        u64::from(is_counted(&request));
                    let reason = FinishReason::Cancelled;
                    self.send_event(sequence, GenerationEvent::Finished { reason, accounting })
                }
                None => Ok(()),
            },
            // The echo makes no heat, so under a pace it only reports the slots that an engine would have left.
            EngineCommand::Configure(settings) => {
                self.settings = *settings;
                Ok(())
            }
            // Nothing takes memory here.
            EngineCommand::Reserve { .. }
            | EngineCommand::FetchKv { .. }
            | EngineCommand::ServeKv { .. }
            | EngineCommand::FetchStages { .. } => Ok(()),
            EngineCommand::Report => {
                let (report, speeds) = (self.report(), self.speeds());
                let readings = EngineReadings { report, progress: self.steps, speeds, steadiness: None };
                self.send(&EngineEvent::Report(Box::new(readings)))
            }
        }
    }

    fn start(&mut self, sequence: u64, request: Request) -> Result<(), WireError> {
        let emitted = request.resume.len() as u32;
        self.running.insert(sequence, (request, emitted));
        self.send_event(sequence, GenerationEvent::Granted)?;
        // A stream's heartbeats begin once it has a slot. After a short step, the first token shows that.
        if self.step >= limits::SSE_KEEP_ALIVE {
            self.send(&EngineEvent::Admitted(sequence))?;
        }
        if self.step.is_zero() { self.step() } else { Ok(()) }
    }

    /// Removes a model and fails its running sequences.
    fn unload(&mut self, model: ModelName) -> Result<(), WireError> {
        self.models.remove(&model);
        self.widths.remove(&model);
        let running = self.running.iter();
        let of_it = running.filter(|(_, (request, _))| request.model == model);
        let ended: Vec<u64> = of_it.map(|(sequence, _)| *sequence).collect();
        for sequence in ended {
            self.running.remove(&sequence);
            let failure = Failure::not_loaded(&model, "it was unloaded");
            self.send_event(sequence, GenerationEvent::Failed(failure))?;
        }
        self.send(&EngineEvent::Unloaded(model))
    }

    /// A prompt takes no time, and each token of an answer takes a step.
    fn speeds(&self) -> ModelSpeeds {
        let speed = ModelSpeed {
            prefill_ns_per_token: Some(0),
            context_unit: u32::MAX,
            decode_ns_per_token: u64::try_from(self.step.as_nanos()).ok(),
            staging: None,
        };
        self.models.keys().map(|model| (model.clone(), speed)).collect()
    }

    fn report(&self) -> EngineReport {
        let mut classes = self.totals.clone();
        let mut models = self.models.clone();
        for (request, _) in self.running.values().filter(|(request, _)| is_counted(request)) {
            classes.entry(request.class).or_default().running += 1;
            if let Some(model) = models.get_mut(&request.model) {
                model.running += 1;
            }
        }
        EngineReport {
            build: build(),
            knobs: self.settings.knobs.paced(self.settings.batch_pace),
            models,
            classes,
            steps: self.steps,
            ..EngineReport::default()
        }
    }

    /// A step takes the same time however many sequences share it: each is charged all of it.
    fn accounting((knobs, step): (&EngineKnobs, Duration), request: &Request, emitted: u32) -> Accounting {
        let made = emitted.saturating_sub(request.resume.len() as u32);
        Accounting {
            step_share_ms: f64::from(made) * step.as_secs_f64() * 1e3,
            prompt_tokens: request.prompt.len() as u32,
            completion_tokens: if request.task.encoding().is_some() { 0 } else { emitted },
            knob_version: knobs.version,
            build: "echo".into(),
            ..Accounting::default()
        }
    }

    /// Whether this step is left out for the pace of agents. None is while other requests run.
    fn rests(&mut self) -> bool {
        if !self.running.values().all(|(request, _)| is_agent(request)) {
            return false;
        }
        self.agent_credit += self.settings.agent_pace;
        let rests = self.agent_credit < 100;
        self.agent_credit %= 100;
        rests
    }

    fn step(&mut self) -> Result<(), WireError> {
        if self.rests() {
            return Ok(());
        }
        self.steps += 1;
        let mut events = Vec::new();
        let is_stopped = |class| class == Class::Batch && self.settings.batch_pace == 0;
        let stands_still = |class: Class| self.settings.knobs.class(class).is_paused() || is_stopped(class);
        for (sequence, (request, emitted)) in &mut self.running {
            if stands_still(request.class) {
                continue;
            }
            let width = self.widths.get(&request.model).copied().unwrap_or(1);
            let (output, end) = next_output(request, *emitted, width);
            *emitted += 1;

            let count = u64::from(is_counted(request));
            self.totals.entry(request.class).or_default().tokens += count;
            // Coordinators learn of demand from this count when an answer ends between two reports.
            if let Some(model) = self.models.get_mut(&request.model) {
                model.tokens += count;
            }

            events.push((*sequence, output));
            if let Some(reason) = end {
                let accounting = Self::accounting((&self.settings.knobs, self.step), request, *emitted);
                self.totals.entry(request.class).or_default().finished += count;
                events.push((*sequence, GenerationEvent::Finished { reason, accounting }));
            }
        }
        for (sequence, event) in events {
            if matches!(event, GenerationEvent::Finished { .. }) {
                self.running.remove(&sequence);
            }
            self.send_event(sequence, event)?;
        }
        Ok(())
    }

    fn send_event(&mut self, sequence: u64, event: GenerationEvent) -> Result<(), WireError> {
        self.send(&EngineEvent::Sequence { sequence, event })
    }

    fn send(&mut self, event: &EngineEvent) -> Result<(), WireError> {
        pomona_wire::write_to(&mut self.output, event)
    }
}

#[cfg(test)]
mod tests {
    use pomona_common::{EncoderInput, Encoding};

    use super::*;

    #[test]
    fn an_encoding_ends_with_one_vector_for_each_input() -> Result<(), pomona_common::id::IdError> {
        let inputs = [1, 2].map(EncoderInput::single).into();
        let request = Request {
            prompt: [7, 8, 9].into(),
            task: Task::Encode(Encoding { inputs }.into()),
            ..Request::new("m".parse()?)
        };
        let (first, second) = (vector(&[7], 4), vector(&[8, 9], 4));
        assert_ne!(first, second);
        assert!((first.iter().map(|value| value * value).sum::<f32>() - 1.0).abs() < 1e-6);
        let vectors = Vectors { width: 4, values: [first, second].concat() };
        let expected = (GenerationEvent::Vectors(vectors), Some(FinishReason::Stop));
        assert_eq!(next_output(&request, 0, 4), expected);
        Ok(())
    }

    #[test]
    fn a_canary_is_not_reported_as_use_of_its_model() -> Result<(), Box<dyn std::error::Error>> {
        let model: ModelName = "m".parse()?;
        let mut echo = Echo::new(Duration::from_millis(1), Vec::new());
        echo.handle_command(EngineCommand::Load {
            model: model.clone(),
            folder: String::new(),
            options: Default::default(),
        })?;
        let mut running_and_tokens = |request: Request| -> Result<(u32, u64), WireError> {
            echo.start(1, request)?;
            let running = echo.report().models[&model].running;
            echo.step()?;
            Ok((running, echo.report().models[&model].tokens))
        };

        assert_eq!(running_and_tokens(Request::canary(model.clone()))?, (0, 0));
        assert_eq!(running_and_tokens(Request::new(model.clone()))?, (1, 1));
        Ok(())
    }
}
