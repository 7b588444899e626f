//! Turns the result of the cluster's engines, or of an adopted server, into the body of a response.

use pomona_common::{EncoderSpec, Failure, ModelTask, RequestId};
use serde_json::Value;

use super::form::{VectorForm, normalize};
use super::options::Options;
use super::ranking::Ranking;
use super::summary::{Summary, unwritable};

#[derive(Debug)]
pub(super) enum Outcome {
    /// From the cluster's engines: a vector or one score for each input.
    Encoded { rows: Vec<Vec<f32>>, summary: Summary },
    /// The response of an adopted server, to a request of `body_bytes`.
    Forwarded { body: Value, body_bytes: usize },
}

#[derive(Debug)]
pub(super) enum Writer {
    Vectors(VectorForm),
    Ranking(Ranking),
}

impl Outcome {
    /// A measure of the work to write it.
    pub(super) fn bytes(&self) -> usize {
        match self {
            Outcome::Encoded { rows, .. } => rows.iter().map(|row| size_of_val(row.as_slice())).sum(),
            Outcome::Forwarded { body_bytes, .. } => *body_bytes,
        }
    }
}

impl Writer {
    pub(super) fn write(self, request: RequestId, outcome: Outcome) -> Result<Vec<u8>, Failure> {
        let lacks =
            |what: &str| Failure::internal(format!("the response of the adopted server has no {what}"));
        match (self, outcome) {
            (Writer::Vectors(form), Outcome::Encoded { rows, summary }) => {
                form.write(0, &rows, Some(&summary))
            }
            (Writer::Vectors(VectorForm::OpenAi { .. }), Outcome::Forwarded { body, .. }) => {
                serde_json::to_vec(&body).map_err(unwritable)
            }
            (Writer::Vectors(form), Outcome::Forwarded { body, .. }) => {
                let rows = forwarded_vectors(&body).filter(|rows| !rows.is_empty());
                let mut rows = rows.ok_or_else(|| lacks("embeddings"))?;
                if matches!(form, VectorForm::OllamaSingle) {
                    rows.truncate(1);
                }
                form.write(0, &rows, Some(&forwarded_summary(request, &body)))
            }
            (Writer::Ranking(ranking), Outcome::Encoded { rows, summary }) => {
                let scores = rows.into_iter().flatten().map(f64::from);
                ranking.write(scores.enumerate().collect(), &summary)
            }
            (Writer::Ranking(ranking), Outcome::Forwarded { body, .. }) => {
                let scores = forwarded_scores(&body).ok_or_else(|| lacks("scores"))?;
                ranking.write(scores, &forwarded_summary(request, &body))
            }
        }
    }
}

fn forwarded_summary(request: RequestId, body: &Value) -> Summary {
    let usage = &body["usage"];
    let tokens = usage["prompt_tokens"].as_u64().or(usage["total_tokens"].as_u64());
    Summary {
        request,
        model: body["model"].as_str().unwrap_or_default().to_owned(),
        prompt_tokens: tokens.and_then(|tokens| tokens.try_into().ok()).unwrap_or(0),
        truncated_inputs: None,
    }
}

fn forwarded_vectors(body: &Value) -> Option<Vec<Vec<f32>>> {
    let mut items: Vec<&Value> = body["data"].as_array()?.iter().collect();
    items.sort_by_key(|item| item["index"].as_u64());
    let vector = |item: &Value| -> Option<Vec<f32>> {
        let numbers = item["embedding"].as_array()?.iter();
        numbers.map(|number| Some(number.as_f64()? as f32)).collect()
    };
    items.into_iter().map(vector).collect()
}

/// Each document's index and score.
fn forwarded_scores(body: &Value) -> Option<Vec<(usize, f64)>> {
    let items = body["results"].as_array().or(body["data"].as_array())?;
    let score = |item: &Value| Some((item["index"].as_u64()? as usize, item["relevance_score"].as_f64()?));
    items.iter().map(score).collect()
}

/// Turns an engine's logits into scores, or shortens its vectors.
pub(super) fn finish(rows: &mut [Vec<f32>], spec: &EncoderSpec, options: Options) {
    let spec = EncoderSpec { has_sigmoid: options.has_sigmoid.unwrap_or(spec.has_sigmoid), ..spec.clone() };
    for row in rows {
        match spec.task {
            ModelTask::Rerank => row.iter_mut().for_each(|logit| *logit = spec.score(*logit)),
            _ => shorten(row, options.dimensions, spec.is_normalized),
        }
    }
}

/// Keeps the first `dimensions` values. A vector of unit length gets that length again.
fn shorten(vector: &mut Vec<f32>, dimensions: Option<usize>, is_normalized: bool) {
    if let Some(dimensions) = dimensions.filter(|dimensions| *dimensions < vector.len()) {
        vector.truncate(dimensions);
        if is_normalized {
            normalize(vector);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use serde_json::json;

    use super::*;

    fn written(writer: Writer, body: Value) -> Result<Value, Failure> {
        let outcome = Outcome::Forwarded { body, body_bytes: 0 };
        let bytes = writer.write(RequestId::from_bits(1), outcome)?;
        Ok(serde_json::from_slice(&bytes).unwrap())
    }

    #[test]
    fn responses_of_adopted_servers_are_translated() {
        let translated =
            || Writer::Vectors(VectorForm::Ollama { model: "m".to_owned(), began: Instant::now() });
        let data = json!([{ "index": 1, "embedding": [0, 0] }, { "index": 0, "embedding": [3, 4] }]);
        let body = json!({ "data": data, "usage": { "prompt_tokens": 7 } });
        let answer = written(translated(), body.clone()).unwrap();
        assert_eq!(answer["embeddings"], json!([[0.6, 0.8], [0.0, 0.0]]));
        assert!(answer["model"] == "m" && answer["prompt_eval_count"] == 7);
        let single = written(Writer::Vectors(VectorForm::OllamaSingle), body).unwrap();
        assert_eq!(single["embedding"], json!([3.0, 4.0]));
        assert!(written(translated(), json!({ "data": [{}] })).is_err());
        assert!(written(translated(), json!({ "data": [] })).is_err());

        let ranking = Writer::Ranking(Ranking {
            top_n: 1,
            documents: vec!["a".to_owned(), "b".to_owned()],
            is_bare_list: false,
        });
        let results =
            json!([{ "index": 0, "relevance_score": -2.5 }, { "index": 1, "relevance_score": 0.5 }]);
        let best = json!([{ "index": 1, "relevance_score": 0.5, "document": { "text": "b" } }]);
        assert_eq!(written(ranking, json!({ "results": results })).unwrap()["data"], best);
    }
}
