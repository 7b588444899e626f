//! An engine that says what a file tells it: behind the real API, template and parsers, it stands for a model that is able to
//! drive coding agents.
//!
//! `POMONA_TEST_SCRIPT` names a JSON list of `{"after": TEXT, "say": TEXT}`. Of the texts in a prompt, the last one decides what
//! is answered; without any, the answer is `Done.`
#![allow(clippy::print_stderr, reason = "its log")]

use std::collections::BTreeMap;
use std::io::{self, BufReader, BufWriter, Write};
use std::path::Path;

use pomona_common::machine::report::{EngineBuild, EngineReport, LoadedModel};
use pomona_common::protocol::engine::{EngineCommand, EngineEvent};
use pomona_common::protocol::generation::{Chunk, GenerationEvent};
use pomona_common::{Accounting, Failure, FinishReason, Generation, ModelName};
use pomona_text::ModelText;
use serde::Deserialize;

type Outcome<T> = Result<T, Box<dyn std::error::Error>>;

#[derive(Deserialize)]
struct Turn {
    after: String,
    say: String,
}

struct Scripted<W> {
    script: Vec<Turn>,
    models: BTreeMap<ModelName, ModelText>,
    steps: u64,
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
    EngineBuild {
        build: "scripted".into(),
        backend: "scripted".into(),
        ..EngineBuild::default()
    }
}

impl<W: Write> Scripted<W> {
    fn obey(&mut self, command: EngineCommand) -> Outcome<()> {
        match command {
            EngineCommand::Load { model, folder } => {
                let folder = pomona_store::ModelFolder::open(Path::new(&folder))?;
                let bundle = pomona_store::text_bundle(&folder.path, &folder.config)?;
                self.models.insert(model.clone(), ModelText::new(bundle)?);
                self.send(&EngineEvent::Loaded { model })
            }
            EngineCommand::Unload(model) => {
                self.models.remove(&model);
                self.send(&EngineEvent::Unloaded(model))
            }
            EngineCommand::Start { sequence, generation }
            | EngineCommand::StartScoring { sequence, generation }
            | EngineCommand::StartWithin {
                sequence, generation, ..
            }
            | EngineCommand::StartWithBoundaries {
                sequence, generation, ..
            } => self.answer(sequence, &generation),
            EngineCommand::StartText { sequence, .. } | EngineCommand::StartTextWith { sequence, .. } => {
                let detail = "this engine takes token ids".to_owned();
                self.send_event(sequence, GenerationEvent::Failed(Failure::Internal { detail }))
            }
            EngineCommand::Report => {
                self.send(&EngineEvent::Progress(self.steps))?;
                let models = self
                    .models
                    .keys()
                    .map(|model| (model.clone(), LoadedModel::default()));
                let report = EngineReport {
                    build: build(),
                    models: models.collect(),
                    steps: self.steps,
                    ..EngineReport::default()
                };
                self.send(&EngineEvent::Report(Box::new(report)))
            }
            EngineCommand::Cancel { .. }
            | EngineCommand::AutomaticBudget { .. }
            | EngineCommand::Knobs(_)
            | EngineCommand::Pace(_)
            | EngineCommand::Slos(_)
            | EngineCommand::Short(_) => Ok(()),
        }
    }

    fn answer(&mut self, sequence: u64, generation: &Generation) -> Outcome<()> {
        let text = self
            .models
            .get(&generation.model)
            .ok_or("the model is not loaded")?;
        let mut prompt = text.answer(Vec::new());
        let pieces = generation.prompt.iter().map(|token| prompt.push(*token).text);
        let prompt: String = pieces.collect();
        let turns = self
            .script
            .iter()
            .filter_map(|turn| Some((prompt.rfind(&turn.after)?, turn)));
        let turn = turns.max_by_key(|(at, turn)| (*at, turn.after.len()));
        let (after, say) = turn.map_or(("nothing", "Done."), |(_, turn)| (&turn.after, &turn.say));
        let pairs = generation.prompt.iter().zip(&self.before);
        let known = pairs.take_while(|(now, before)| now == before).count();
        let new = generation.prompt.len() - known;
        eprintln!(
            "prompt of {} tokens, {new} new, after `{after}`",
            generation.prompt.len()
        );
        self.before = generation.prompt.to_vec();
        let tokens = text.encode(say)?;
        self.send_event(sequence, GenerationEvent::Granted)?;
        for (position, token) in tokens.iter().enumerate() {
            self.steps += 1;
            let chunk = Chunk {
                position: position as u32,
                tokens: vec![*token],
                logprobs: Vec::new(),
            };
            self.send_event(sequence, GenerationEvent::Chunk(chunk))?;
        }
        let accounting = Accounting {
            prompt_tokens: generation.prompt.len() as u32,
            completion_tokens: tokens.len() as u32,
            build: "scripted".into(),
            ..Accounting::default()
        };
        let reason = FinishReason::Stop;
        self.send_event(sequence, GenerationEvent::Finished { reason, accounting })
    }

    fn send_event(&mut self, sequence: u64, event: GenerationEvent) -> Outcome<()> {
        self.send(&EngineEvent::Sequence { sequence, event })
    }

    fn send(&mut self, event: &EngineEvent) -> Outcome<()> {
        Ok(pomona_wire::write_to(&mut self.output, event)?)
    }
}
