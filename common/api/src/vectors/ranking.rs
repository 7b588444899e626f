//! Writes scores as each protocol has them.

use pomona_common::Failure;
use serde::Serialize;
use serde_json::Value;

use super::summary::{Summary, unwritable};

#[derive(Debug)]
pub(super) struct Ranking {
    pub(super) top_n: usize,
    /// Empty unless the client wants them back.
    pub(super) documents: Vec<String>,
    /// Whether the response is TEI's.
    pub(super) is_bare_list: bool,
}

/// Serialised directly: a `Value` takes hundreds of bytes for each result.
#[derive(Serialize)]
struct Results<'a> {
    id: String,
    object: &'static str,
    model: &'a str,
    /// Open WebUI and Cohere's clients read this.
    results: &'a [Ranked<'a>],
    /// Continue reads this.
    data: &'a [Ranked<'a>],
    usage: Value,
    pomona: Value,
}

#[derive(Serialize)]
struct Ranked<'a> {
    index: usize,
    relevance_score: f64,
    #[serde(skip_serializing_if = "Option::is_none")]
    document: Option<Document<'a>>,
}

#[derive(Serialize)]
struct Document<'a> {
    text: &'a str,
}

#[derive(Serialize)]
struct TeiRanked<'a> {
    index: usize,
    #[serde(skip_serializing_if = "Option::is_none")]
    text: Option<&'a str>,
    score: f64,
}

impl Ranking {
    /// The best documents come first; equal ones in the request's order.
    pub(super) fn write(&self, mut scores: Vec<(usize, f64)>, summary: &Summary) -> Result<Vec<u8>, Failure> {
        scores.sort_by(|a, b| b.1.total_cmp(&a.1).then(a.0.cmp(&b.0)));
        scores.truncate(self.top_n);
        if self.is_bare_list {
            let results: Vec<_> = scores
                .into_iter()
                .map(|(index, score)| TeiRanked {
                    index,
                    text: self.documents.get(index).map(String::as_str),
                    score,
                })
                .collect();
            return serde_json::to_vec(&results).map_err(unwritable);
        }
        let results: Vec<_> = scores
            .into_iter()
            .map(|(index, relevance_score)| Ranked {
                index,
                relevance_score,
                document: self.documents.get(index).map(|text| Document { text }),
            })
            .collect();
        let response = Results {
            id: summary.request.to_string(),
            object: "list",
            model: &summary.model,
            results: &results,
            data: &results,
            usage: summary.usage(),
            pomona: summary.extension(),
        };
        serde_json::to_vec(&response).map_err(unwritable)
    }
}
