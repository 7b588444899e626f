//! Chats about pictures on real engines. Whatever the caches hold, the answers equal those of an uncached run.

use std::cell::Cell;

use pomona_tests::Machine;
use pomona_tests::batches::{CHAT, Client, create_key};
use pomona_tests::images::{self, pictures, question, top_logprobs};
use serde_json::{Value, json};

use crate::engine::Engine;
use crate::expected::Expected;
use crate::failure::{Outcome, fail, wait_for};
use crate::world::{NO_KEY, World};

/// Has recurrent layers and M-RoPE, so an image changes states and all later positions.
pub(crate) const MODEL: &str = "qwen3_5_mlx";
const TOLERANCE: f64 = 1e-3;
const ANSWERS: &str = "the vision model answers";

pub(crate) fn store_model(machine: &Machine) {
    images::pull(machine, MODEL);
}

pub(crate) struct Vision {
    /// Each chat with the log-probabilities of its uncached answer.
    chats: Vec<(Value, Vec<f64>)>,
    asked: Cell<usize>,
    cached_tokens: Cell<u64>,
}

impl Vision {
    /// Asks a machine outside the cluster, each time with a new key, whose caches are empty.
    pub(crate) fn record() -> Outcome<Self> {
        let mut machine = Machine::empty();
        Engine::Real.configure(&mut machine);
        store_model(&machine);
        machine.start_up(Engine::Real.name());
        let port = machine.coordinator;
        Client { port, key: NO_KEY }.wait_ready();
        let mut recorded = Vec::new();
        for (number, chat) in chats().into_iter().enumerate() {
            let key = &create_key(&machine, &format!("cold{number}"), &[]);
            let answer = ask(Client { port, key }, &chat)?;
            let logprobs = top_logprobs(&answer).concat();
            let is_distinct = recorded.iter().all(|(_, other): &(Value, Vec<f64>)| !agree(other, &logprobs));
            if cached_tokens(&answer) > 0 || logprobs.is_empty() || !is_distinct {
                return fail("the references are uncached and distinct", answer.to_string());
            }
            recorded.push((chat, logprobs));
        }
        Ok(Self { chats: recorded, asked: Cell::new(0), cached_tokens: Cell::new(0) })
    }

    /// Sends the next chat to each endpoint of the team.
    pub(crate) fn answers_as_uncached(&self, world: &World, expected: &Expected) -> Outcome {
        for endpoint in world.endpoints(expected, &expected.team()) {
            let number = self.asked.replace(self.asked.get() + 1) % self.chats.len();
            let (chat, uncached) = &self.chats[number];
            let answer = ask(endpoint.client(NO_KEY), chat)?;
            if !agree(&top_logprobs(&answer).concat(), uncached) {
                let detail = format!("{endpoint} answers chat {number} with {answer}, not {uncached:?}");
                return fail("an answer equals the uncached one", detail);
            }
            self.cached_tokens.set(self.cached_tokens.get() + cached_tokens(&answer));
        }
        Ok(())
    }

    /// Without a hit, the comparisons would have shown nothing.
    pub(crate) fn has_met_caches(&self) -> Outcome {
        match self.cached_tokens.get() {
            0 => fail("some answers come from a cache", format!("none of {}", self.asked.get())),
            _ => Ok(()),
        }
    }
}

/// Two turns that differ only in their pixels, and a next turn. They are long enough for the disk cache and for moves.
fn chats() -> [Value; 3] {
    let said = |role: &str, text: &str| json!({ "role": role, "content": text });
    let system: String = (100..170).map(|row| format!("Fig {row} is ripe. ")).collect();
    let [first, other] = pictures().map(|picture| vec![said("system", &system), question(&picture)]);
    let next = [first.clone(), vec![said("assistant", "Red"), said("user", "Why?")]].concat();
    [first, other, next].map(|messages| images::chat(MODEL, &messages))
}

fn ask(client: Client<'_>, chat: &Value) -> Outcome<Value> {
    wait_for(ANSWERS, || match client.call("POST", CHAT, chat) {
        (200, answer) => Ok(answer),
        (status, answer) => Err(format!("port {} answers {status}: {answer}", client.port)),
    })
}

fn cached_tokens(answer: &Value) -> u64 {
    answer["pomona"][0]["cached_tokens"].as_u64().unwrap()
}

fn agree(one: &[f64], other: &[f64]) -> bool {
    one.len() == other.len() && one.iter().zip(other).all(|(one, other)| (one - other).abs() < TOLERANCE)
}
