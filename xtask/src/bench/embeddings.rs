//! Indexing a code base with all-MiniLM-L6-v2: against Ollama on the same weights, and on two nodes against one.

mod servers;

use std::path::Path;
use std::time::Instant;

use anyhow::{Context, ensure};
use pomona_rig::http;
use serde_json::{Value, json};

use self::servers::{MODEL, Server};
use super::results::{Bound, Results};
use super::rounds::Samples;
use super::{source, work_folder};
use crate::hub;

const CHUNKS: usize = 2000;
/// Inputs of a request; Continue sends up to 128.
const LIST: usize = 100;
const MIN_SPEEDUP: f64 = 1.0;
const MIN_SCALING: f64 = 1.7;
/// Ollama computes in f16, so this only proves that both run the same model.
const MIN_COSINE: f64 = 0.99;

/// A server, and what it did in all rounds.
struct Side {
    name: &'static str,
    server: Server,
    chunks_per_s: Samples,
    tokens: u64,
}

/// Each round embeds its own share of the chunks, on each side in turn.
pub(super) fn embeddings(programs: &Path, rounds: usize) -> anyhow::Result<(Value, Value)> {
    let work = work_folder("embeddings")?;
    let weights = hub::EMBEDDER.download()?;
    let started = [
        ("Pomona", servers::alone(programs, &work, &weights)?),
        ("Ollama", servers::ollama(&work, &weights)?),
        ("one node", servers::rack(programs, &work, &weights, 1)?),
        ("two nodes", servers::rack(programs, &work, &weights, 2)?),
    ];
    let mut sides =
        started.map(|(name, server)| Side { name, server, chunks_per_s: Samples::default(), tokens: 0 });
    let chunks = chunks(CHUNKS + LIST);
    let (warm_up, measured) = chunks.split_at(LIST);
    let mut vectors = Vec::new();
    for side in &sides {
        vectors.push(embed(&side.server, warm_up).context(side.name)?.0);
    }
    for (nth, share) in measured.chunks(CHUNKS.div_ceil(rounds)).enumerate() {
        println!("embeddings, round {}/{rounds}", nth + 1);
        sides.iter_mut().for_each(|side| side.measure(share));
    }

    let mut results = Results::default();
    for side in &sides {
        let mut group = results.group(side.name);
        group.set("chunks/s", side.chunks_per_s.cell());
        group.set("tokens", side.tokens);
    }
    let [ours, theirs, one, two] = sides.map(|side| side.chunks_per_s.median().unwrap_or(f64::NAN));
    let mut group = results.group("ratios");
    group.require("Pomona over Ollama", ours / theirs, Bound::AtLeast(MIN_SPEEDUP));
    group.require("two nodes over one", two / one, Bound::AtLeast(MIN_SCALING));
    let cosines = vectors[1..].iter().map(|other| least_cosine(&vectors[0], other));
    group.require("least cosine", cosines.fold(1.0, f64::min), Bound::AtLeast(MIN_COSINE));
    Ok((results.figures, Value::Null))
}

impl Side {
    fn measure(&mut self, chunks: &[String]) {
        let began = Instant::now();
        let count = |list: &[String]| embed(&self.server, list).map(|(_, tokens)| tokens);
        let tokens: anyhow::Result<u64> = chunks.chunks(LIST).map(count).sum();
        let rate = chunks.len() as f64 / began.elapsed().as_secs_f64();
        self.tokens += tokens.as_ref().copied().unwrap_or(0);
        self.chunks_per_s.push(tokens.map(|_| rate));
    }
}

/// Distinct chunks of 3 to 14 lines, with neighbours of different lengths.
fn chunks(count: usize) -> Vec<String> {
    let lines = source::lines(count + 3);
    let chunk = |nth: usize| lines[nth * source::FUNCTION_LINES..][..3 + nth * 7 % 12].join("\n");
    (0..count).map(chunk).collect()
}

/// Returns the vectors and the tokens of a list.
fn embed(server: &Server, list: &[String]) -> anyhow::Result<(Vec<Vec<f64>>, u64)> {
    let url = format!("{}/v1/embeddings", server.base);
    let answer = http::post(&http::agent(), &url, &json!({ "model": MODEL, "input": list }))?;
    let items = answer["data"].as_array().into_iter().flatten();
    let vector = |item: &Value| -> Option<Vec<f64>> {
        item["embedding"].as_array()?.iter().map(Value::as_f64).collect()
    };
    let vectors: Vec<Vec<f64>> = items.filter_map(vector).collect();
    ensure!(vectors.len() == list.len(), "{} vectors for {} inputs", vectors.len(), list.len());
    let tokens = answer["usage"]["prompt_tokens"].as_u64();
    Ok((vectors, tokens.context("the answer has no usage")?))
}

/// The model normalises its vectors, so their product is the cosine.
fn least_cosine(ours: &[Vec<f64>], theirs: &[Vec<f64>]) -> f64 {
    let product = |(a, b): (&Vec<f64>, &Vec<f64>)| a.iter().zip(b).map(|(a, b)| a * b).sum::<f64>();
    ours.iter().zip(theirs).map(product).fold(1.0, f64::min)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn chunks_are_distinct_and_ragged() {
        let chunks = chunks(CHUNKS);
        assert_eq!(chunks.iter().collect::<BTreeSet<_>>().len(), CHUNKS);
        let lengths: BTreeSet<usize> = chunks.iter().map(|chunk| chunk.split('\n').count()).collect();
        assert!(lengths.into_iter().eq(3..=14));
    }
}
