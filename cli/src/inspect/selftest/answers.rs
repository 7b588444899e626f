//! Greedy answers of the tiny model, and their comparison. Rounding differs between batch sizes, so two answers may part
//! where the reference is nearly undecided.

use anyhow::{Context, ensure};
use pomona_common::Class;
use serde_json::{Value, json};

use super::model::{LETTERS, Numbers};
use crate::client::endpoint::Endpoint;

pub(super) const MODEL: &str = "selftest";
/// Tokens of each answer.
const TOKENS: usize = 32;
/// Distance in log-probability from the likeliest token within which another one counts as a tie. In mlx-lm on a CPU,
/// bf16 moves such distances of this model by up to 0.18.
const TIE: f64 = 0.5;

/// A prompt of so many random tokens.
pub(super) fn prompt(seed: usize, tokens: usize) -> String {
    let mut numbers = Numbers(1000 + seed as u64);
    let letter = |_| char::from(LETTERS.as_bytes()[(numbers.next() * LETTERS.len() as f32) as usize]);
    (0..tokens).map(letter).collect()
}

/// The text of an answer, by the way that clients' requests take: log-probabilities would change it.
pub(super) fn text(endpoint: &Endpoint, prompt: &str, class: Class) -> anyhow::Result<String> {
    let choice = ask(endpoint, request(prompt), class)?;
    Ok(choice["message"]["content"].as_str().unwrap_or_default().to_owned())
}

fn request(prompt: &str) -> Value {
    json!({
        "model": MODEL, "messages": [{ "role": "user", "content": prompt }], "temperature": 0, "max_tokens": TOKENS,
    })
}

fn ask(endpoint: &Endpoint, body: Value, class: Class) -> anyhow::Result<Value> {
    let mut response = endpoint.chat(&body, &[("x-pomona-class", class.as_str())])?;
    let answer: Value = response.body_mut().read_json()?;
    Ok(answer["choices"][0].clone())
}

/// An answer that was computed alone.
#[derive(Debug, Clone)]
pub(super) struct Reference {
    pub(super) prompt: String,
    /// For each position the likeliest token, followed by its ties.
    positions: Vec<Vec<char>>,
}

impl Reference {
    pub(super) fn ask(endpoint: &Endpoint, prompt: String) -> anyhow::Result<Self> {
        let mut body = request(&prompt);
        (body["logprobs"], body["top_logprobs"]) = (true.into(), 8.into());
        let choice = ask(endpoint, body, Class::Interactive)?;
        let scored = choice["logprobs"]["content"].as_array().into_iter().flatten();
        let positions: Option<Vec<_>> = scored.map(candidates).collect();
        let positions = positions.context("the answer has log-probabilities that are not numbers")?;
        ensure!(positions.len() == TOKENS, "the answer has {} tokens instead of {TOKENS}", positions.len());
        Ok(Self { prompt, positions })
    }

    pub(super) fn text(&self) -> String {
        self.positions.iter().filter_map(|tokens| tokens.first()).collect()
    }

    /// The number of tokens in which an answer agrees, up to its end or a tie.
    pub(super) fn compare(&self, answer: &str) -> anyhow::Result<usize> {
        let (count, expected) = (answer.chars().count(), self.positions.len());
        ensure!(count == expected, "the answer has {count} tokens instead of {expected}");
        for (at, (token, candidates)) in answer.chars().zip(&self.positions).enumerate() {
            ensure!(
                candidates.contains(&token),
                "token {at} differs from the answer that was computed alone"
            );
            if candidates.first() != Some(&token) {
                return Ok(at);
            }
        }
        Ok(count)
    }
}

fn candidates(scored: &Value) -> Option<Vec<char>> {
    let read = |entry: &Value| Some((entry["token"].as_str()?.chars().next()?, entry["logprob"].as_f64()?));
    let (chosen, best) = read(scored)?;
    let top = scored["top_logprobs"].as_array()?.iter().filter_map(read);
    let ties = top.filter(|(token, logprob)| *token != chosen && best - logprob <= TIE);
    Some([chosen].into_iter().chain(ties.map(|(token, _)| token)).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn outputs_may_diverge_only_at_a_tie() {
        let scored = |chosen: &str, second: &str, gap: f64| {
            let top =
                json!([{ "token": chosen, "logprob": -1.0 }, { "token": second, "logprob": -1.0 - gap }]);
            candidates(&json!({ "token": chosen, "logprob": -1.0, "top_logprobs": top })).unwrap()
        };
        let reference = Reference {
            prompt: String::new(),
            positions: vec![
                scored("a", "x", 2.0 * TIE),
                scored("b", "y", TIE / 2.0),
                scored("c", "z", 2.0 * TIE),
            ],
        };
        assert_eq!(reference.text(), "abc");
        for (answer, agreed) in
            [("abc", Some(3)), ("ayQ", Some(1)), ("xbc", None), ("abz", None), ("aQc", None), ("ab", None)]
        {
            assert_eq!(reference.compare(answer).ok(), agreed, "{answer}");
        }
        assert_eq!(candidates(&json!({ "token": "a", "logprob": null, "top_logprobs": [] })), None);
    }
}
