//! KV in 8 bits against the default: its loss on the manual's text, its speed, and the context that it makes room for.

use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use pomona_rig::http;
use serde_json::{Value, json};

use super::results::{Group, Results};
use super::single::{MODEL, Single};
use super::{DISK_CACHE_OFF, SPECULATION_OFF, work_folder};
use crate::{load, model};

/// Prose that is newer than the models.
const TEXT: &str = "docs/concepts/laptops.md";
/// Characters of the prompt whose prefill is timed, about 1,500 tokens.
const TIMED_CHARS: usize = 5_500;
const DECODED_TOKENS: u32 = 48;
/// So small that it bounds the usable context of both sides below the trained one.
const SMALL_BUDGET_MIB: &str = "64";
const SIDES: [&str; 2] = ["8 bits", "default"];

struct Subject {
    name: &'static str,
    weights: fn() -> anyhow::Result<PathBuf>,
    scored_chars: usize,
    /// Only the model in which attention takes the larger share of a step is timed.
    is_timed: bool,
}

const SUBJECTS: [Subject; 2] = [
    Subject { name: "smollm2", weights: model::gguf, scored_chars: 6_000, is_timed: true },
    Subject { name: "qwen", weights: model::qwen, scored_chars: 4_000, is_timed: false },
];

/// A model's prediction of one token of the text.
#[derive(Debug)]
struct Prediction {
    logprob: f64,
    likeliest: String,
}

pub(super) fn kv_bits(programs: &Path, rounds: usize) -> anyhow::Result<(Value, Value)> {
    let (work, mut results) = (work_folder("kv-bits")?, Results::default());
    for subject in &SUBJECTS {
        let mut group = results.group(subject.name);
        if let Err(error) = measure(programs, &work, subject, rounds, &mut group) {
            group.fail(&error);
        }
    }
    Ok((results.figures, results.raw))
}

fn measure(
    programs: &Path,
    work: &Path,
    subject: &Subject,
    rounds: usize,
    group: &mut Group<'_>,
) -> anyhow::Result<()> {
    let (weights, variables) = ((subject.weights)()?, [SPECULATION_OFF, DISK_CACHE_OFF]);
    let state = |side: &str| work.join(format!("{}-{side}", subject.name));
    let mut quantized = Single::stopped(programs, state("quantized"), &weights, &variables)?;
    quantized.set_model_option("kv_bits = 8")?;
    quantized.restart()?;
    let default = Single::start(programs, state("default"), &weights, &variables)?;
    let mut sides = [quantized, default];

    let text = std::fs::read_to_string(crate::root().join(TEXT))?;
    let start = |chars: usize| text.chars().take(chars).collect::<String>();
    let scored = start(subject.scored_chars);
    report_loss(&predict(&sides[0], &scored)?, &predict(&sides[1], &scored)?, group)?;
    if subject.is_timed {
        compare_speed(&sides, &start(TIMED_CHARS), rounds, group)?;
    }
    for (name, side) in SIDES.into_iter().zip(&mut sides) {
        side.set("POMONA_KV_BUDGET_MIB", SMALL_BUDGET_MIB);
        side.restart()?;
        group.set(&format!("usable context: {name}"), side.usable_context()?);
    }
    Ok(())
}

/// Scores each token of a text but the first.
fn predict(side: &Single, text: &str) -> anyhow::Result<Vec<Prediction>> {
    let body = json!({ "model": MODEL, "prompt": text, "echo": true, "logprobs": 1, "max_tokens": 1, "temperature": 0 });
    let answer = http::post(&http::agent(), &format!("{}/completions", side.base()), &body)?;
    let tokens = answer["usage"]["prompt_tokens"].as_u64().context("an answer without usage")?;
    let scores = &answer["choices"][0]["logprobs"];
    let prediction = |position: usize| {
        Some(Prediction {
            logprob: scores["token_logprobs"][position].as_f64()?,
            likeliest: scores["top_logprobs"][position].as_object()?.keys().next()?.clone(),
        })
    };
    let predictions: Option<Vec<Prediction>> = (1..tokens as usize).map(prediction).collect();
    predictions.context("a token of the prompt has no log-probability")
}

fn report_loss(
    quantized: &[Prediction],
    default: &[Prediction],
    group: &mut Group<'_>,
) -> anyhow::Result<()> {
    ensure!(quantized.len() == default.len(), "the sides count different tokens");
    let mean = |of: fn(&Prediction, &Prediction) -> f64| {
        let values = quantized.iter().zip(default).map(|(quantized, default)| of(quantized, default));
        values.sum::<f64>() / default.len() as f64
    };
    let difference = mean(|quantized, default| (quantized.logprob - default.logprob).abs());
    ensure!(difference > 0.0, "`kv_bits = 8` changed no log-probability");
    group.set("tokens scored", default.len());
    group.set("perplexity: 8 bits", mean(|quantized, _| -quantized.logprob).exp());
    group.set("perplexity: default", mean(|_, default| -default.logprob).exp());
    group.set("perplexity: change", mean(|quantized, default| default.logprob - quantized.logprob).exp_m1());
    group.set("mean difference, nats", difference);
    let agreement = mean(|quantized, default| f64::from(u8::from(quantized.likeliest == default.likeliest)));
    group.set("same likeliest token", agreement);
    Ok(())
}

fn compare_speed(
    sides: &[Single; 2],
    text: &str,
    rounds: usize,
    group: &mut Group<'_>,
) -> anyhow::Result<()> {
    let (mut prefill, mut decode) = ([Vec::new(), Vec::new()], [Vec::new(), Vec::new()]);
    let mut prompt_tokens = 0;
    for round in 0..rounds {
        // Each round starts with the other side, and with a prompt that no cache has.
        for nth in [round % 2, (round + 1) % 2] {
            let body = json!({
                "model": MODEL, "max_tokens": DECODED_TOKENS, "temperature": 0, "ignore_eos": true,
                "messages": [{ "role": "user", "content": format!("{round}. Summarise this page.\n\n{text}") }],
            });
            let (answer, _) = load::chat(&http::agent(), &sides[nth].base(), body)?;
            prefill[nth].push(answer.prompt_tokens as f64 / answer.first_s);
            decode[nth].push(answer.tokens.saturating_sub(1) as f64 / (answer.whole_s - answer.first_s));
            prompt_tokens = answer.prompt_tokens;
        }
    }
    group.set("timed prompt", prompt_tokens);
    for (phase, rates) in [("prefill", prefill), ("decode", decode)] {
        for (name, rates) in SIDES.into_iter().zip(&rates) {
            group.median(&format!("{phase}, tok/s: {name}"), rates.iter().copied().map(Ok).collect(), None);
        }
        group.ratio(&format!("{phase}: ratio"), &rates[0], &rates[1], None);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loss_is_measured_and_an_ignored_option_fails() {
        let predictions = |scores: [(f64, &str); 2]| {
            scores.map(|(logprob, token)| Prediction { logprob, likeliest: token.to_owned() })
        };
        let default = predictions([(-1.0, "a"), (-2.0, "b")]);
        let mut results = Results::default();
        let mut group = results.group("model");
        assert!(report_loss(&default, &default, &mut group).is_err());
        report_loss(&predictions([(-0.5, "a"), (-3.0, "c")]), &default, &mut group).unwrap();
        let figures = &results.figures["model"];
        assert_eq!(figures["mean difference, nats"], 0.75);
        assert_eq!(figures["perplexity: change"], 0.25_f64.exp_m1());
        assert_eq!(figures["same likeliest token"], 0.5);
    }
}
