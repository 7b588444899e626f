//! Chats that show which version of a model answers, and streams that run through a step.

use std::sync::atomic::AtomicUsize;
use std::time::Instant;

use pomona_tests::batches::CHAT;
use pomona_tests::{Streamed, agent};
use serde_json::{Value, json};

use crate::engine::Engine;
use crate::expected::{Expected, Status};
use crate::failure::{Outcome, TIMEOUT, fail, wait_for};
use crate::step::{Kind, MODELS, Step};
use crate::world::{Endpoint, World};

const ANSWERS: &str = "every wanted model answers with its newest version";
const CLOSED: &str = "a rented machine's own port answers from no imported model";
const PROMPT: &str = "Hi";
/// One second of the echo engine.
const STREAM_TOKENS: usize = 20;

pub(crate) fn body(model: usize, prompt: &str, max_tokens: usize) -> Value {
    let messages = json!([{ "role": "user", "content": prompt }]);
    json!({ "model": MODELS[model], "temperature": 0, "max_tokens": max_tokens, "messages": messages })
}

/// Asks for every model at every endpoint. The models are imported, so a rented machine's own port has none.
pub(crate) fn models_answer(world: &World, expected: &Expected) -> Outcome {
    for endpoint in world.endpoints(expected, &expected.present(|_| true)) {
        for (model, name) in MODELS.into_iter().enumerate() {
            let wanted = expected.models[model];
            if !expected.team().contains(&endpoint.machine) {
                wait_for(CLOSED, || match post(endpoint, &body(model, PROMPT, 1))? {
                    (200, _) => Err(format!("{endpoint} answers from {name}")),
                    _ => Ok(()),
                })?;
            } else if expected.must_answer(model) {
                wait_for(ANSWERS, || match answering_version(endpoint, model)? {
                    version if version == wanted.version => Ok(()),
                    version => {
                        Err(format!("{endpoint} has version {version} of {name}, not {}", wanted.version))
                    }
                })?;
            } else if wanted.status == Status::Absent {
                wait_for("a removed model is gone", || match post(endpoint, &body(model, PROMPT, 1))? {
                    (404, _) => Ok(()),
                    (status, _) => Err(format!("{endpoint} answers {status} for {name}")),
                })?;
            }
        }
    }
    Ok(())
}

/// The pull of a changed model returns only once the new version answers on its machine.
pub(crate) fn is_updated_on(world: &World, expected: &Expected, machine: usize, model: usize) -> Outcome {
    let endpoint = world.endpoints(expected, &[machine])[0];
    let version = wait_for(ANSWERS, || answering_version(endpoint, model))?;
    if version != expected.models[model].version {
        let detail = format!("{endpoint} still answers with version {version}");
        return fail("a pull returns when its version answers", detail);
    }
    Ok(())
}

pub(crate) fn answering_version(endpoint: Endpoint, model: usize) -> Result<usize, String> {
    let text = granted(endpoint, &body(model, PROMPT, 1))?.read_to_string();
    let answer: Value = serde_json::from_str(&text.unwrap_or_default()).unwrap_or_default();
    match answer["usage"]["prompt_tokens"].as_u64() {
        Some(tokens) => Ok(tokens as usize - PROMPT.len()),
        None => Err(format!("{endpoint} answers {answer}")),
    }
}

fn granted(endpoint: Endpoint, request: &Value) -> Result<ureq::Body, String> {
    let (status, mut answer) = post(endpoint, request)?;
    if status != 200 {
        let text = answer.read_to_string().unwrap_or_default();
        return Err(format!("{endpoint} answers {status} for {}: {text}", request["model"]));
    }
    Ok(answer)
}

fn post(endpoint: Endpoint, request: &Value) -> Result<(u16, ureq::Body), String> {
    let response = agent()
        .post(format!("http://127.0.0.1:{}{CHAT}", endpoint.port))
        .config()
        // A stream is read after its step, whose waits come first.
        .timeout_global(Some(3 * TIMEOUT))
        .build()
        .send_json(request)
        .map_err(|error| format!("{endpoint}: {error}"))?;
    Ok((response.status().as_u16(), response.into_body()))
}

/// An answer that began before a step. Its events wait in the socket.
pub(crate) struct RunningAnswer {
    events: ureq::Body,
    must_finish: bool,
}

impl RunningAnswer {
    /// Starts one at a machine that the step leaves running, if a model can answer. `expected` is the cluster before it.
    pub(crate) fn start(world: &mut World, expected: &Expected, step: &Step) -> Outcome<Option<Self>> {
        let mut models = expected.wanted_models();
        models.retain(|&model| expected.must_answer(model));
        if step.kind.is_pull() && models.contains(&step.subject) {
            models = vec![step.subject];
        }
        if matches!(step.kind, Kind::SwitchOff | Kind::FallAsleep) {
            models.retain(|&model| expected.models[model].source != step.subject);
        }
        let mut machines = expected.team();
        machines.retain(|&machine| !step.kind.interrupts() || machine != step.subject);
        let Some(model) = step.choose(&models) else {
            return Ok(None);
        };
        let Some(endpoint) = step.choose(&world.endpoints(expected, &machines)) else {
            return Ok(None);
        };
        let mut request = body(model, PROMPT, STREAM_TOKENS);
        request["stream"] = Value::Bool(true);
        let event = format!("a stream of {} starts at {endpoint}", MODELS[model]);
        world.note(endpoint.machine, &event);
        Ok(Some(Self {
            events: wait_for(ANSWERS, || granted(endpoint, &request))?,
            must_finish: expected.keeps_answer(step, model),
        }))
    }

    /// Reads the stream to its end. One that a step may break must not look complete.
    pub(crate) fn finish(self, engine: Engine) -> Outcome {
        let streamed =
            Streamed::read(self.events.into_reader(), Instant::now(), &AtomicUsize::new(0)).expect("JSON");
        let looks_complete = streamed.error.is_none() && (streamed.done || streamed.finish.is_some());
        let is_whole = streamed.text.len() == STREAM_TOKENS;
        let detail =
            format!("text {:?}, finish {:?}, error {:?}", streamed.text, streamed.finish, streamed.error);
        if !engine.is_unbroken(&streamed.text) || (looks_complete && !is_whole) {
            return fail("a stream loses and repeats no token", detail);
        }
        if self.must_finish && !looks_complete {
            return fail("a running answer finishes", detail);
        }
        Ok(())
    }
}
