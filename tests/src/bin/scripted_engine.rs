//! An engine that says what a file tells it: behind the real API, template and parsers, it stands for a model that is able to
//! drive coding agents.
//!
//! `POMONA_TEST_SCRIPT` names a JSON list of `{"after": TEXT, "say": TEXT}`. Of the texts in a prompt, the last one decides what
//! is answered; without any, the answer is `Done.` In an answer, `{sampling}` stands for the request's sampling parameters,
//! and `{first_line}` for the first line of its prompt.
#![allow(clippy::print_stderr, reason = "its log")]

use std::collections::BTreeMap;
use std::io::{self, BufReader, BufWriter, Write};
use std::path::Path;
use std::time::{Duration, Instant};

use pomona_common::machine::report::{EngineBuild, EngineReport, LoadedModel};
use pomona_common::protocol::engine::{EngineCommand, EngineEvent, EngineReadings};
use pomona_common::protocol::generation::{Chunk, GenerationEvent};
use pomona_common::protocol::prefill::PrefillProgress;
use pomona_common::{Accounting, Failure, FinishReason, ModelName, Request, Task};
use pomona_grammar::{Constraint, Vocabulary};
use pomona_text::ModelText;
use serde::Deserialize;

type Outcome<T> = Result<T, Box<dyn std::error::Error>>;

#[derive(Deserialize)]
struct Turn {
    after: String,
    say: String,
    /// Whether a grammar replaces the tokens that it forbids, as in the real engine.
    #[serde(default)]
    obeys_grammar: bool,
    /// Detail of a failed step, which takes the place of the answer's end.
    step_failure: Option<String>,
    /// Time before the first token, in which the engine reports progress as in a long prefill.
    #[serde(default)]
    prefill_s: u64,
}

/// An answer that is held back.
struct Prefill {
    began: Instant,
    ends: Instant,
    tokens: u32,
    events: Vec<GenerationEvent>,
}

impl Prefill {
    fn progress(&self) -> PrefillProgress {
        let share = self.began.elapsed().div_duration_f64(self.ends - self.began);
        let left_ms = self.ends.saturating_duration_since(Instant::now()).as_millis() as u32;
        PrefillProgress {
            done: (share * f64::from(self.tokens)) as u32,
            tokens: self.tokens,
            left_ms: Some(left_ms),
        }
    }
}

struct Model {
    text: ModelText,
    vocabulary: Vocabulary,
}

const END_OF_REASONING: &str = "</think>";

struct Scripted<W> {
    script: Vec<Turn>,
    models: BTreeMap<ModelName, Model>,
    steps: u64,
    prefills: BTreeMap<u64, Prefill>,
    /// The prompt before, to see what a KV cache would find of the next one.
    before: Vec<u32>,
    output: W,
}

fn main() -> Outcome<()> {
    let script = std::env::var("POMONA_TEST_SCRIPT")?;
    let mut engine = Scripted {
        script: serde_json::from_slice(&std::fs::read(script)?)?,
        models: BTreeMap::new(),
        steps: 0,
        prefills: BTreeMap::new(),
        before: Vec::new(),
        output: BufWriter::new(io::stdout()),
    };
    engine.send(&EngineEvent::Ready(build()))?;
    let mut input = BufReader::new(io::stdin());
    while let Some(command) = pomona_wire::read_from(&mut input)? {
        engine.obey(command)?;
    }
    Ok(())
}

fn build() -> EngineBuild {
    EngineBuild { build: "scripted".into(), backend: "scripted".into(), ..EngineBuild::default() }
}

impl<W: Write> Scripted<W> {
    fn obey(&mut self, command: EngineCommand) -> Outcome<()> {
        match command {
            EngineCommand::Load { model, folder, .. } => {
                let folder = pomona_store::ModelFolder::open(Path::new(&folder))?;
                let bundle = pomona_store::text_bundle(&folder.path, &folder.config)?;
                let vocabulary = Vocabulary::new(&bundle.tokenizer_json)?;
                let text = ModelText::new(bundle)?;
                self.models.insert(model.clone(), Model { text, vocabulary });
                self.send(&EngineEvent::Loaded { model })
            }
            EngineCommand::Unload(model) => {
                self.models.remove(&model);
                self.send(&EngineEvent::Unloaded(model))
            }
            EngineCommand::Start { sequence, request } => {
                let detail = match request.task {
                    Task::Forward(_) => "this engine accepts only token ids".to_owned(),
                    Task::Encode(_) => "this engine computes no vectors".to_owned(),
                    _ => return self.answer(sequence, &request, request.grammar.as_deref()),
                };
                self.send_event(sequence, GenerationEvent::Failed(Failure::Internal { detail }))
            }
            EngineCommand::Cancel { sequence } => match self.prefills.remove(&sequence) {
                Some(prefill) => self.advance(sequence, Prefill { ends: Instant::now(), ..prefill }),
                None => Ok(()),
            },
            EngineCommand::Report => {
                for (sequence, prefill) in std::mem::take(&mut self.prefills) {
                    self.advance(sequence, prefill)?;
                }
                let models = self.models.keys().map(|model| (model.clone(), LoadedModel::default()));
                let report = EngineReport {
                    build: build(),
                    models: models.collect(),
                    steps: self.steps,
                    ..EngineReport::default()
                };
                let readings = EngineReadings { report, progress: self.steps, ..EngineReadings::default() };
                self.send(&EngineEvent::Report(Box::new(readings)))
            }
            EngineCommand::Configure(_)
            | EngineCommand::Reserve { .. }
            | EngineCommand::FetchKv { .. }
            | EngineCommand::ServeKv { .. }
            | EngineCommand::FetchStages { .. } => Ok(()),
        }
    }

    fn answer(&mut self, sequence: u64, request: &Request, grammar: Option<&str>) -> Outcome<()> {
        let model = self.models.get(&request.model).ok_or("the model is not loaded")?;
        let prompt = model.text.text_of(&request.prompt);
        let turns = self.script.iter().filter_map(|turn| Some((prompt.rfind(&turn.after)?, turn)));
        let turn = turns.max_by_key(|(at, turn)| (*at, turn.after.len()));
        let (after, say) = turn.map_or(("nothing", "Done."), |(_, turn)| (&turn.after, &turn.say));
        let step_failure = turn.and_then(|(_, turn)| turn.step_failure.clone());
        let began = Instant::now();
        let ends = began + Duration::from_secs(turn.map_or(0, |(_, turn)| turn.prefill_s));
        let pairs = request.prompt.iter().zip(&self.before);
        let known = pairs.take_while(|(now, before)| now == before).count();
        let new = request.prompt.len() - known;
        eprintln!("prompt of {} tokens, {new} new, after `{after}`", request.prompt.len());
        self.before = request.prompt.to_vec();
        let grammar = grammar.filter(|_| turn.is_some_and(|(_, turn)| turn.obeys_grammar));
        let context =
            prompt[turn.map_or(0, |(at, _)| at)..].to_owned() + &model.text.text_of(&request.resume);
        let say = remainder(say, &context, grammar.is_some());
        let sampling = &request.sampling;
        let sampling = format!(
            "temperature {}, top_p {}, top_k {}",
            sampling.temperature, sampling.top_p, sampling.top_k
        );
        let say = say
            .replace("{sampling}", &sampling)
            .replace("{first_line}", prompt.lines().next().unwrap_or_default());
        let mut tokens = model.text.encode(&say)?;
        if let Some(grammar) = grammar {
            tokens = model.constrain(&tokens, grammar, request)?;
        }
        let resumed = request.resume.len();
        let room = (request.max_tokens as usize).saturating_sub(resumed);
        let reason = if tokens.len() < room { FinishReason::Stop } else { FinishReason::Length };
        tokens.truncate(room);
        self.send_event(sequence, GenerationEvent::Granted)?;
        let mut events = Vec::new();
        for (position, token) in tokens.iter().enumerate() {
            self.steps += 1;
            let chunk =
                Chunk { position: (resumed + position) as u32, tokens: vec![*token], logprobs: Vec::new() };
            events.push(GenerationEvent::Chunk(chunk));
        }
        let accounting = Accounting {
            prompt_tokens: request.prompt.len() as u32,
            completion_tokens: (resumed + tokens.len()) as u32,
            build: "scripted".into(),
            ..Accounting::default()
        };
        let last = match step_failure {
            Some(detail) => GenerationEvent::Failed(Failure::StepFailed { detail }),
            None => GenerationEvent::Finished { reason, accounting },
        };
        events.push(last);
        self.advance(sequence, Prefill { began, ends, tokens: request.prompt.len() as u32, events })
    }

    /// Sends an answer whose prefill has ended, or else its progress.
    fn advance(&mut self, sequence: u64, prefill: Prefill) -> Outcome<()> {
        if Instant::now() >= prefill.ends {
            return prefill.events.into_iter().try_for_each(|event| self.send_event(sequence, event));
        }
        self.steps += 1;
        let progress = prefill.progress();
        self.prefills.insert(sequence, prefill);
        self.send_event(sequence, GenerationEvent::Prefill { progress, best_ms: None })
    }

    fn send_event(&mut self, sequence: u64, event: GenerationEvent) -> Outcome<()> {
        self.send(&EngineEvent::Sequence { sequence, event })
    }

    fn send(&mut self, event: &EngineEvent) -> Outcome<()> {
        Ok(pomona_wire::write_to(&mut self.output, event)?)
    }
}

impl Model {
    /// Follows the script where the grammar allows it, and takes the first allowed token elsewhere.
    fn constrain(&self, script: &[u32], grammar: &str, request: &Request) -> Outcome<Vec<u32>> {
        let mut constraint = Constraint::new(&self.vocabulary, grammar, &request.stop_tokens)?;
        constraint.accept(&request.resume)?;
        let mut script = script.iter().chain(request.stop_tokens.first()).peekable();
        let mut tokens = Vec::new();
        while tokens.len() < request.max_tokens as usize && !constraint.is_complete() {
            let mut logits = vec![0.0; self.text.vocab() as usize];
            constraint.mask(&mut logits)?;
            let is_allowed = |token: &u32| logits[*token as usize] >= 0.0;
            let scripted = script.next_if(|token| is_allowed(token)).copied();
            let token = scripted
                .or_else(|| (0..self.text.vocab()).find(is_allowed))
                .ok_or("the grammar allows no token")?;
            if request.stop_tokens.contains(&token) {
                break;
            }
            constraint.accept(&[token])?;
            tokens.push(token);
        }
        Ok(tokens)
    }
}

/// Leaves out the reasoning if the context has closed it, and the start of a constrained answer if the context ends with it.
fn remainder<'a>(say: &'a str, context: &str, is_constrained: bool) -> &'a str {
    let say = match say.split_once(END_OF_REASONING) {
        Some((_, answer)) if context.contains(END_OF_REASONING) => answer.trim_start(),
        _ => say,
    };
    let mut cuts = say.char_indices().rev().map(|(at, _)| at);
    let prefilled = cuts.find(|at| is_constrained && context.ends_with(&say[..*at]));
    &say[prefilled.unwrap_or(0)..]
}
