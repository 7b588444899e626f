//! Finds models on the hub within a time limit, and judges each by the checks of a pull.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::sync_channel;
use std::time::{Duration, Instant};

use pomona_node::pull::{Hit, Hub, Preview, PreviewConfig, PullError, Retries};
use pomona_store::{preflight, vision};

use super::advice::MIN_WEIGHT_BYTES;
use super::fit::MIN_AGENT_TOKENS;
use super::shape::Shape;
use crate::arguments::Purpose;
use crate::terminal::format;

const MAX_HITS: usize = 12;
/// The preferred format's share of `MAX_HITS`. The rest leaves room for a maker's own files.
const MAX_PREFERRED_HITS: usize = 9;
const MAX_PARALLEL_REQUESTS: usize = 6;
const SEARCH_TIMEOUT: Duration = Duration::from_secs(5);
/// For the sizes and configurations of all hits.
const PREVIEW_TIMEOUT: Duration = Duration::from_secs(8);
/// The hub's names of tasks that give vectors or ranks.
const ENCODER_PIPELINES: [&str; 3] = ["feature-extraction", "sentence-similarity", "text-ranking"];

/// The outcome of a pull's checks, as far as they need no weights.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Judgement {
    /// Whether Pomona can run it; `None` if only a pull can tell.
    pub(crate) runs: Option<bool>,
    /// The reason, unless it runs.
    pub(crate) note: Option<String>,
    pub(crate) purposes: Vec<Purpose>,
    pub(crate) bytes: Option<u64>,
    /// `None` if it cannot run, or its size is unknown.
    pub(crate) shape: Option<Shape>,
}

impl Judgement {
    fn with_note(runs: Option<bool>, note: &str) -> Self {
        Self { runs, note: Some(format::printable(note)), ..Self::default() }
    }
}

/// Returns the hits in the hub's order, or why there are none.
pub(crate) fn search(
    hub: Hub,
    words: &str,
    purpose: Option<Purpose>,
) -> Result<Vec<(Hit, Judgement)>, String> {
    // A person waits, so nothing is retried.
    let retries = Retries { attempts: 1, ..Retries::BRIEF };
    let hub = Arc::new(Hub { retries, ..hub });
    let hits = hits(hub.clone(), words.to_owned(), purpose)?;
    let judged = each_within(PREVIEW_TIMEOUT, hits.clone(), move |hit| match hub.preview(&hit.name) {
        Ok(preview) => judge(hit, &preview),
        Err(PullError::Damaged { problem, .. }) => Judgement::with_note(Some(false), &problem),
        Err(error) => Judgement::with_note(None, &problem(error)),
    });
    let late = || Judgement::with_note(None, "the hub did not describe it in time");
    let judged = judged.into_iter().map(|judgement| judgement.unwrap_or_else(late));
    Ok(hits.into_iter().zip(judged).collect())
}

/// Puts the format that suits the purpose first: by downloads alone, formats of other engines would fill the list.
fn hits(hub: Arc<Hub>, words: String, purpose: Option<Purpose>) -> Result<Vec<Hit>, String> {
    let preferred = match purpose {
        Some(Purpose::Embeddings) => "sentence-transformers",
        _ => "mlx",
    };
    let queries = vec![(Some(preferred), MAX_PREFERRED_HITS), (None, MAX_HITS)];
    let answers = each_within(SEARCH_TIMEOUT, queries, move |(tag, limit)| {
        hub.search(&words, *tag, *limit).map_err(problem)
    });
    let (mut hits, mut failure) = (Vec::<Hit>::new(), None);
    for answer in answers {
        match answer.unwrap_or_else(|| Err(format!("no answer within {SEARCH_TIMEOUT:?}"))) {
            Ok(found) => {
                for hit in found {
                    if hits.iter().all(|other| other.name != hit.name) {
                        hits.push(hit);
                    }
                }
            }
            Err(why) => failure = Some(why),
        }
    }
    hits.truncate(MAX_HITS);
    failure.filter(|_| hits.is_empty()).map_or(Ok(hits), Err)
}

/// The error without its advice, which is about pulls.
fn problem(error: PullError) -> String {
    format::printable(&match error {
        PullError::Unreachable { server, problem, .. } => format!("{server}: {problem}"),
        PullError::Interrupted { problem, .. } => problem,
        other => other.to_string(),
    })
}

/// Runs a few jobs at a time, and gives `None` for those that miss the limit. Their threads start no further job.
fn each_within<I: Send + Sync + 'static, O: Send + 'static>(
    limit: Duration,
    inputs: Vec<I>,
    job: impl Fn(&I) -> O + Send + Sync + 'static,
) -> Vec<Option<O>> {
    let deadline = Instant::now() + limit;
    let mut outputs: Vec<_> = inputs.iter().map(|_| None).collect();
    let (sender, receiver) = sync_channel(inputs.len());
    let shared = Arc::new((inputs, job, AtomicUsize::new(0)));
    for _ in 0..MAX_PARALLEL_REQUESTS.min(outputs.len()) {
        let (shared, sender) = (shared.clone(), sender.clone());
        std::thread::spawn(move || {
            let (inputs, job, next) = &*shared;
            loop {
                let index = next.fetch_add(1, Ordering::Relaxed);
                let Some(input) = inputs.get(index) else {
                    return;
                };
                if sender.send((index, job(input))).is_err() {
                    return;
                }
            }
        });
    }
    drop(sender);
    while let Ok((index, output)) = receiver.recv_timeout(deadline.saturating_duration_since(Instant::now()))
    {
        outputs[index] = Some(output);
    }
    outputs
}

pub(crate) fn judge(hit: &Hit, preview: &Preview) -> Judgement {
    let unchecked = |note: &str| Judgement {
        shape: preview.bytes.map(Shape::of_size),
        ..Judgement::with_note(None, note)
    };
    let judgement = match &preview.config {
        PreviewConfig::Json(json) => judge_config(hit, json, preview.bytes),
        PreviewConfig::Gguf => unchecked("a pull checks the header of its GGUF file before the download"),
        PreviewConfig::Gated => unchecked("it is gated: accept its terms on the hub, and set HF_TOKEN"),
    };
    Judgement { bytes: preview.bytes, ..judgement }
}

fn judge_config(hit: &Hit, json: &[u8], bytes: Option<u64>) -> Judgement {
    let checked = match preflight::of_config(json) {
        Ok(checked) => checked,
        Err(why) => return Judgement::with_note(Some(false), &why),
    };
    let Some(config) = checked.config else {
        return Judgement::with_note(None, "its configuration is incomplete");
    };
    if let Some(method) = config.quant_method.as_ref().filter(|_| config.quantization.is_none()) {
        let note = format!("a pull refuses it if its weights are packed by {method}: prefer MLX's format");
        return Judgement::with_note(None, &note);
    }
    let pipeline = hit.pipeline.as_deref().unwrap_or_default();
    let is_encoder = checked.kv_bytes_per_token == 0 || ENCODER_PIPELINES.contains(&pipeline);
    let is_large = bytes >= Some(MIN_WEIGHT_BYTES) && config.context >= MIN_AGENT_TOKENS;
    // Only its training tells whether a model fills in code, and its name is the one sign of that.
    let is_for_code = hit.name.as_str().to_ascii_lowercase().contains("coder");
    let suited = [
        (Purpose::Chat, !is_encoder),
        (Purpose::Agents, !is_encoder && is_large),
        (Purpose::Completion, !is_encoder && is_for_code),
        (Purpose::Images, matches!(vision::parse(json), Ok(Some(_)))),
        (Purpose::Embeddings, is_encoder),
    ];
    let purposes = suited.into_iter().filter_map(|(purpose, suits)| suits.then_some(purpose));
    Judgement {
        runs: Some(true),
        note: None,
        purposes: purposes.collect(),
        bytes,
        shape: bytes.map(|bytes| {
            if is_encoder { Shape::of_encoder(&config, bytes) } else { Shape::of_decoder(&config, bytes) }
        }),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn judged(name: &str, pipeline: &str, own: &Value) -> Judgement {
        let mut config = json!({
            "model_type": "qwen2", "hidden_size": 3584, "intermediate_size": 18_944, "num_hidden_layers": 28,
            "num_attention_heads": 28, "vocab_size": 152_064, "rms_norm_eps": 1e-6, "max_position_embeddings": 32_768,
        });
        for (key, value) in own.as_object().unwrap() {
            config[key] = value.clone();
        }
        let hit = Hit { name: name.parse().unwrap(), downloads: None, pipeline: Some(pipeline.to_owned()) };
        let preview = Preview {
            bytes: Some(4_300_000_000),
            config: PreviewConfig::Json(config.to_string().into_bytes()),
        };
        judge(&hit, &preview)
    }

    #[test]
    fn purposes_follow_the_configuration_the_name_and_the_task() {
        let coder = judged("team/Coder-7B", "text-generation", &json!({}));
        assert_eq!(coder.purposes, [Purpose::Chat, Purpose::Agents, Purpose::Completion]);
        let short = judged("team/short", "", &json!({ "max_position_embeddings": 4096 }));
        assert_eq!(short.purposes, [Purpose::Chat]);
        let embedder = judged("team/vectors", "sentence-similarity", &json!({}));
        assert_eq!(embedder.purposes, [Purpose::Embeddings]);
        assert_eq!(embedder.shape.unwrap().decoding, None);
    }

    #[test]
    fn a_refusal_keeps_the_size_and_loses_control_characters() {
        let refused = judged("team/odd", "", &json!({ "model_type": "a\u{1b}[2J\u{202e}b" }));
        assert_eq!((refused.runs, refused.shape), (Some(false), None));
        assert_eq!(refused.bytes, Some(4_300_000_000));
        let note = refused.note.unwrap();
        assert!(note.contains("[2J") && !note.contains(['\u{1b}', '\u{202e}']), "{note}");
    }

    #[test]
    fn weights_of_another_quantiser_are_not_promised_to_run() {
        let packed =
            json!({ "quantization_config": { "quant_method": "awq", "bits": 4, "group_size": 128 } });
        assert_ne!(judged("team/awq", "", &packed).runs, Some(true));
    }

    #[test]
    fn jobs_keep_their_order_and_a_stalled_one_is_given_up() {
        let doubled = each_within(Duration::from_mins(10), (0..20).collect::<Vec<_>>(), |n: &u32| n * 2);
        assert_eq!(doubled, (0..20).map(|n| Some(n * 2)).collect::<Vec<_>>());
        let stalled = each_within(Duration::from_millis(10), vec![600], |seconds: &u64| {
            std::thread::sleep(Duration::from_secs(*seconds));
        });
        assert_eq!(stalled, [None]);
    }
}
