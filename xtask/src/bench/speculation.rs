//! Decoding with speculation, against the same engine without it and against mlx_lm.server.

use std::path::{Path, PathBuf};
use std::time::Instant;

use anyhow::{Context, anyhow, ensure};
use pomona_rig::http;
use pomona_rig::servers::{Server, mlx_lm};
use serde_json::{Value, json};

use super::results::{Bound, Group, Results};
use super::single::{MODEL, Single};
use super::{SPECULATION_OFF, work_folder};
use crate::commands::run;
use crate::load::{self, Answer};
use crate::{model, python};

pub(super) const NOTES: [&str; 2] = [
    "The file has 11 lines. The prompt includes the answer's first three, with the new name, because a small model may otherwise copy the \
     file unchanged. Pomona writes up to 112 further tokens, and `mlx_lm.server` 32.",
    "Prose is the first 40 tokens of a story; each of the 8 streams writes 12 tokens of another. These two run twice as many rounds \
     as the others, and one more. With ÷ without is the median of the rounds' own ratios.",
];

const MIN_REWRITE_SPEEDUP: f64 = 1.8;
/// The bound for answers that have nothing to copy.
const MIN_PROSE_SPEEDUP: f64 = 0.97;
const REWRITE_TOKENS: u32 = 112;
/// The peer's rate does not depend on the text, and its rounds are the slowest.
const PEER_TOKENS: u32 = 32;
const PROSE_TOKENS: u32 = 40;
const STREAM_TOKENS: u32 = 12;
const SEEDED_TOKENS: u32 = 32;
/// Low enough for so small a model to follow the file, so that drafts are accepted.
const SEEDED_TEMPERATURE: f64 = 0.3;
const MEASURED_MODEL: &str = "HuggingFaceTB/SmolLM2-360M-Instruct";
/// A smaller model with the measured one's vocabulary.
const DRAFT_MODEL: &str = "HuggingFaceTB/SmolLM2-135M-Instruct";
const DRAFTED_PROSE_TOKENS: u32 = 48;

const OLD_NAME: &str = "rows";
const NEW_NAME: &str = "crates";
/// Lines of the answer that are written for the model: by itself, so small a model may copy the file unchanged.
const BEGUN_LINES: usize = 3;
const MIN_CHANGED_LINES: f64 = 2.0;
const FILE: &str = r#"def report(rows: list[dict], min_sugar: float) -> str:
    if not rows:
        raise ValueError(f"nothing was picked: {rows!r}")
    ripe = [item for item in rows if float(item["sugar"]) >= min_sugar]
    kilograms = sum(int(item["grams"]) for item in ripe) / 1000
    share = len(ripe) / len(rows)
    if share < 0.5:
        logging.warning("most of the harvest needs another week")
    growers = sorted({item["grower"] for item in rows})
    names = ", ".join(name.title() for name in growers)
    return f"{share:.0%} ripe, {kilograms:.1f} kg in total, from {names}"
"#;
const TOPICS: [&str; 8] = [
    "a lighthouse keeper",
    "the first snow",
    "an old map",
    "a night train",
    "a village market",
    "a lost dog",
    "the desert",
    "a violin maker",
];

/// A server's `/v1`, and its name for the model.
struct Side {
    base: String,
    model: &'static str,
    /// Upper limit for the answers of any workload.
    max_tokens: u32,
}

impl Side {
    fn of(single: &Single) -> Self {
        Self { base: single.base(), model: MODEL, max_tokens: u32::MAX }
    }
}

/// Requests that are sent at the same time.
struct Workload {
    /// Bodies with only `messages` or `prompt`.
    prompts: Vec<Value>,
    max_tokens: u32,
    /// The `temperature` and `seed` of a sampled answer.
    sampling: Option<(f64, u32)>,
}

/// One round of a workload on one side.
struct Sample {
    tok_s: f64,
    answers: Vec<(Answer, String)>,
}

pub(super) fn speculation(programs: &Path, rounds: usize) -> anyhow::Result<(Value, Value)> {
    let (work, mut results) = (work_folder("speculation")?, Results::default());
    with_ngram_lookup(programs, &work, rounds, &mut results)?;
    let mut group = results.group("draft model");
    if let Err(error) = with_draft_model(programs, &work, rounds, &mut group) {
        group.fail(&error);
    }
    Ok((results.figures, results.raw))
}

fn with_ngram_lookup(
    programs: &Path,
    work: &Path,
    rounds: usize,
    results: &mut Results,
) -> anyhow::Result<()> {
    let packages = python::oracle()?;
    let stored = from_hub(programs, MEASURED_MODEL)?;
    let (script, weights) = (crate::root().join("xtask/mlx/dequantize.py"), work.join("f32"));
    run("dequantize", python::python(&packages).arg(script).args([&stored, &weights]))?;
    let with = Single::start(programs, work.join("on"), &weights, &[])?;
    let without = Single::start(programs, work.join("off"), &weights, &[SPECULATION_OFF])?;
    let (_server, peer) = start_peer(&packages, &weights, &work.join("mlx_lm.log"))?;
    let [on, off] = [&with, &without].map(Side::of);

    let mut group = results.group("rewrite");
    let bound = Some(Bound::AtLeast(MIN_REWRITE_SPEEDUP));
    let rewriting = compare(&[&on, &off, &peer], &rewrite(), rounds, bound, &mut group).and_then(|answer| {
        group.require("changed lines", changed_lines(&answer) as f64, Bound::AtLeast(MIN_CHANGED_LINES));
        compare_seeded(&on, &off, &mut group)
    });
    if let Err(error) = rewriting {
        group.fail(&error);
    }
    for (name, workload) in
        [("prose", prose(1, PROSE_TOKENS)), ("8 streams", prose(TOPICS.len(), STREAM_TOKENS))]
    {
        let (mut group, bound) = (results.group(name), Some(Bound::AtLeast(MIN_PROSE_SPEEDUP)));
        // A few per cent show only in many rounds.
        if let Err(error) = compare(&[&on, &off], &workload, 2 * rounds + 1, bound, &mut group) {
            group.fail(&error);
        }
    }
    Ok(())
}

/// Prose with a draft model, against no speculation. Whether that pays depends on the device, so it has no bound.
fn with_draft_model(
    programs: &Path,
    work: &Path,
    rounds: usize,
    group: &mut Group<'_>,
) -> anyhow::Result<()> {
    let large = from_hub(programs, MEASURED_MODEL)?;
    let mut with = Single::stopped(programs, work.join("drafted"), &large, &[])?;
    with.import("draft", &from_hub(programs, DRAFT_MODEL)?)?;
    with.set_model_option(r#"draft_model = "draft""#)?;
    with.restart()?;
    let without = Single::start(programs, work.join("undrafted"), &large, &[SPECULATION_OFF])?;
    let [on, off] = [&with, &without].map(Side::of);
    compare(&[&on, &off], &prose(1, DRAFTED_PROSE_TOKENS), rounds, None, group).map(drop)
}

/// Pulls a model once, and returns its folder.
fn from_hub(programs: &Path, source: &str) -> anyhow::Result<PathBuf> {
    let (state, name) = (crate::target().join("bench/hub"), source.replace('/', "-").to_lowercase());
    let stored = state.join("node/models").join(&name);
    if stored.exists() {
        return Ok(stored);
    }
    model::import(&programs.join("pomona"), &state, &name, Path::new(source))
}

fn start_peer(packages: &Path, weights: &Path, log: &Path) -> anyhow::Result<(Server, Side)> {
    let server = Server::start(&mut mlx_lm(packages, weights), log, "/health")?;
    let side = Side { base: server.url("/v1"), model: "default_model", max_tokens: PEER_TOKENS };
    Ok((server, side))
}

/// A plain completion in the model's chat format, because mlx_lm.server does not continue an assistant's message.
fn rewrite() -> Workload {
    let renamed = FILE.replace(OLD_NAME, NEW_NAME);
    // A line break and the next indent are one token, so a prompt that ended in a bare one would end the file.
    let begun = renamed.lines().take(BEGUN_LINES).collect::<Vec<_>>().join("\n");
    let prompt = format!(
        "<|im_start|>user\nIn this file, rename `{OLD_NAME}` to `{NEW_NAME}`. Reply with the whole file and nothing else.\n\n\
         ```python\n{FILE}```<|im_end|>\n<|im_start|>assistant\n```python\n{begun}"
    );
    Workload { prompts: vec![json!({ "prompt": prompt })], max_tokens: REWRITE_TOKENS, sampling: None }
}

/// Counts the lines of an answer that are lines of the file with the new name.
fn changed_lines(answer: &str) -> usize {
    let renamed = FILE.replace(OLD_NAME, NEW_NAME);
    let is_changed = |line: &&str| line.contains(NEW_NAME) && renamed.contains(line.trim());
    answer.lines().filter(is_changed).count()
}

fn prose(streams: usize, max_tokens: u32) -> Workload {
    let prompt = |topic: &&str| json!({ "messages": [{ "role": "user", "content": format!("Write a long story about {topic}.") }] });
    Workload { prompts: TOPICS.iter().take(streams).map(prompt).collect(), max_tokens, sampling: None }
}

/// Measures the sides in turn: with speculation, without it, and then the peer if there is one. Returns the first answer.
fn compare(
    sides: &[&Side],
    workload: &Workload,
    rounds: usize,
    speedup: Option<Bound>,
    group: &mut Group<'_>,
) -> anyhow::Result<String> {
    // Loads the model and caches the prompts, so that the rounds only decode.
    for side in sides {
        workload.send(side, 4).context("warming up")?;
    }
    let mut samples: Vec<Vec<Sample>> = sides.iter().map(|_| Vec::new()).collect();
    for round in 0..rounds {
        // Each round starts with another side.
        for nth in (0..sides.len()).map(|nth| (nth + round) % sides.len()) {
            let sample = workload.send(sides[nth], workload.max_tokens.min(sides[nth].max_tokens));
            samples[nth].push(sample.with_context(|| sides[nth].base.clone())?);
        }
    }
    let rates = |samples: &Vec<Sample>| samples.iter().map(|sample| sample.tok_s).collect();
    let rates: Vec<Vec<f64>> = samples.iter().map(rates).collect();
    for (row, rates) in ["on, tok/s", "off, tok/s", "mlx_lm.server, tok/s"].into_iter().zip(&rates) {
        group.median(row, rates.iter().copied().map(Ok).collect(), None);
    }
    // The sides of one round share most of the machine's drift.
    let speedups = rates[0].iter().zip(&rates[1]).map(|(on, off)| Ok(on / off));
    group.median("on over off", speedups.collect(), speedup);
    if let Some(peer) = rates.get(2) {
        group.ratio("on over mlx_lm.server", &rates[0], peer, Bound::AtLeast(1.0));
    }
    report_answers(&samples[0], &samples[1], group);
    let first = samples[0].iter().flat_map(|sample| &sample.answers).next();
    let (_, text) = first.context("no answer")?;
    group.keep_raw(json!({ "first answer": text }));
    Ok(text.clone())
}

fn report_answers(on: &[Sample], off: &[Sample], group: &mut Group<'_>) {
    let answers = || on.iter().flat_map(|sample| &sample.answers);
    let total = |count: fn(&Answer) -> u64| answers().map(|(answer, _)| count(answer)).sum::<u64>();
    group.set("tokens", total(|answer| answer.tokens));
    group.set("drafted", total(|answer| answer.drafted_tokens));
    group.set("accepted", total(|answer| answer.accepted_tokens));
    let pairs = answers().zip(off.iter().flat_map(|sample| &sample.answers));
    let differing = pairs.filter(|(on, off)| on.1 != off.1 || on.0.tokens != off.0.tokens);
    group.require("answers that differ", differing.count() as f64, Bound::AtMost(0.0));
}

fn compare_seeded(on: &Side, off: &Side, group: &mut Group<'_>) -> anyhow::Result<()> {
    let workload = Workload { sampling: Some((SEEDED_TEMPERATURE, 1)), ..rewrite() };
    let (with, text) = workload.ask(on, &workload.prompts[0], SEEDED_TOKENS)?;
    let (_, expected) = workload.ask(off, &workload.prompts[0], SEEDED_TOKENS)?;
    ensure!(with.accepted_tokens > 0, "the seeded answer accepted no draft: {text:?}");
    let differing = f64::from(u8::from(text != expected));
    group.require("seeded answers that differ", differing, Bound::AtMost(0.0));
    Ok(())
}

impl Workload {
    fn send(&self, side: &Side, max_tokens: u32) -> anyhow::Result<Sample> {
        let began = Instant::now();
        let answers: Vec<(Answer, String)> = std::thread::scope(|scope| {
            let prompts = self.prompts.iter();
            let clients: Vec<_> =
                prompts.map(|prompt| scope.spawn(move || self.ask(side, prompt, max_tokens))).collect();
            clients
                .into_iter()
                .map(|client| client.join().map_err(|_| anyhow!("a client panicked"))?)
                .collect::<anyhow::Result<_>>()
        })?;
        let tok_s = match answers.as_slice() {
            // Leaves out the first token, since the peer may prefill again.
            [(answer, _)] => answer.tokens.saturating_sub(1) as f64 / (answer.whole_s - answer.first_s),
            all => {
                all.iter().map(|(answer, _)| answer.tokens as f64).sum::<f64>()
                    / began.elapsed().as_secs_f64()
            }
        };
        Ok(Sample { tok_s, answers })
    }

    fn ask(&self, side: &Side, prompt: &Value, max_tokens: u32) -> anyhow::Result<(Answer, String)> {
        let mut body = prompt.clone();
        body["model"] = side.model.into();
        body["max_tokens"] = max_tokens.into();
        body["temperature"] = 0.into();
        if let Some((temperature, seed)) = self.sampling {
            body["temperature"] = temperature.into();
            body["seed"] = seed.into();
        }
        load::chat(&http::agent(), &side.base, body)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unchanged_copy_has_no_changed_lines() {
        assert_eq!(changed_lines(FILE), 0);
        assert_eq!(changed_lines("I have renamed it to crates."), 0);
        assert_eq!(changed_lines(&FILE.replace(OLD_NAME, NEW_NAME)), 6);
    }
}
