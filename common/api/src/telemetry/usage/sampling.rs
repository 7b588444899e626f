//! The sampling with which a request ran, as its usage record keeps it.

use pomona_common::{Request, Sampling};
use serde::Serialize;

/// A client may name any effort, and records hold no text of clients.
const EFFORTS: [&str; 7] = ["none", "minimal", "low", "medium", "high", "xhigh", "max"];

/// Has the names of a request's fields, so that it can be sent again. A missing field has its neutral value.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub(crate) struct SamplingRecord {
    /// Signed, as in requests.
    seed: i64,
    temperature: f32,
    #[serde(skip_serializing_if = "Option::is_none")]
    top_p: Option<f32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    top_k: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    min_p: Option<f32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    repetition_penalty: Option<f32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    presence_penalty: Option<f32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    frequency_penalty: Option<f32>,
    max_tokens: u32,
    #[serde(skip_serializing_if = "Option::is_none")]
    reasoning_effort: Option<String>,
    /// Set for a list without a client's seed: each answer's seed is `seed` plus its index. No request has this field.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    adds_index: bool,
}

impl SamplingRecord {
    /// `first` is the work for a request's first answer, from whose seed the others follow.
    pub(crate) fn of(first: &Request, effort: Option<String>, adds_index: bool) -> Self {
        fn unless_neutral<T: PartialEq>(sampling: &Sampling, field: fn(&Sampling) -> T) -> Option<T> {
            Some(field(sampling)).filter(|value| *value != field(&Sampling::default()))
        }
        let sampling = &first.sampling;
        Self {
            seed: sampling.seed.cast_signed(),
            temperature: sampling.temperature,
            top_p: unless_neutral(sampling, |of| of.top_p),
            top_k: unless_neutral(sampling, |of| of.top_k),
            min_p: unless_neutral(sampling, |of| of.min_p),
            repetition_penalty: unless_neutral(sampling, |of| of.repetition_penalty),
            presence_penalty: unless_neutral(sampling, |of| of.presence_penalty),
            frequency_penalty: unless_neutral(sampling, |of| of.frequency_penalty),
            max_tokens: first.max_tokens,
            reasoning_effort: effort.filter(|effort| EFFORTS.contains(&effort.as_str())),
            adds_index,
        }
    }
}
