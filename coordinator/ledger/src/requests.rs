//! Finds single requests in the books, with the names of their keys and machines.

use std::collections::BTreeMap;
use std::io;

use pomona_common::{Class, ModelName, NodeId, SamplingDefaults};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::context::Context;
use crate::month::Month;
use crate::records::{AnswerRecord, Fact, Record};
use crate::senders::SenderIndex;
use crate::store::{Book, Ledger};

/// Requests in one answer, which is about 400 KB then.
const MAX_FOUND_REQUESTS: usize = 1000;

/// A request has to meet all conditions.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct RequestQuery {
    /// Earliest arrival, in seconds since 1970.
    pub since_s: Option<u64>,
    /// The arrival is before this time.
    pub until_s: Option<u64>,
    /// The name of its key, or of the machine that sent it without one.
    pub from: Option<String>,
    /// The request's id, or a prefix of the id.
    pub request: Option<String>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct FoundRequests {
    /// The latest ones, the oldest first.
    pub requests: Vec<PastRequest>,
    /// Number of earlier ones that are left out.
    pub left_out: u64,
    /// Reasons why records may be missing.
    pub incomplete: Vec<String>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct PastRequest {
    /// Arrival, in milliseconds since 1970.
    pub at_ms: u64,
    pub request: String,
    /// As in [`RequestQuery::from`].
    pub from: Option<String>,
    pub has_key: bool,
    pub model: ModelName,
    /// The machine or cloud on which it ended.
    pub machine: Option<String>,
    pub moved_from: Option<String>,
    pub class: Class,
    pub class_reason: Option<String>,
    pub first_token_ms: Option<f64>,
    /// The first answer's wait for a slot.
    pub queue_ms: Option<f64>,
    pub took_ms: Option<f64>,
    /// These three are sums over all answers, as in a month's totals.
    pub prompt_tokens: u64,
    pub cached_tokens: u64,
    pub completion_tokens: u64,
    pub joules: Option<f64>,
    /// As the endpoint wrote it.
    pub outcome: String,
    /// The budgets that it missed.
    pub missed: Vec<String>,
    /// `None` for clouds and adopted servers, and in records of 0.10.0.
    pub fingerprint: Option<String>,
    /// The seed and the sampling in force, as a request's fields.
    pub sampling: Option<Map<String, Value>>,
    /// The reason for each answer's end, in OpenAI's words.
    #[serde(default)]
    pub finish_reasons: Vec<String>,
}

impl RequestQuery {
    fn overlaps(&self, month: Month) -> bool {
        let seconds = month.seconds();
        self.since_s.is_none_or(|since_s| since_s < seconds.end)
            && self.until_s.is_none_or(|until_s| until_s > seconds.start)
    }

    fn includes(&self, at_ms: u64) -> bool {
        (self.since_s.unwrap_or(0)..self.until_s.unwrap_or(u64::MAX)).contains(&(at_ms / 1000))
    }
}

impl Ledger {
    /// `facts` are those that may not be stored yet.
    pub fn find_requests(&self, query: &RequestQuery, facts: Vec<Fact>) -> io::Result<FoundRequests> {
        let facts = [self.facts()?, facts].concat();
        // Most lines need not be parsed then.
        let id_field = query.request.as_ref().map(|id| format!("\"request\":\"{id}"));
        let (mut found, mut compacted) = (FoundRequests::default(), Vec::new());

        for book in self.books()? {
            let Book::Usage(month) = book else {
                continue;
            };
            if !query.overlaps(month) {
                continue;
            }

            let context = Context::of(month, facts.clone());
            let mut senders = SenderIndex::new(self.path(Book::Senders(month)));
            senders.catch_up(&context)?;
            let (mut latest, mut lines) = (BTreeMap::new(), 0);
            pomona_journal::for_each_line(&self.path(book), |line| {
                lines += 1;
                let has_id = id_field.as_ref().is_none_or(|field| line.contains(field));
                let record = has_id.then(|| serde_json::from_str::<Record>(&line).ok()).flatten();
                let Some(record) = record.filter(|record| query.includes(record.at_ms)) else {
                    return;
                };

                let record = Record { sender: senders.sender_of(&line), ..record };
                if query.from.is_none() || query.from == sender_name(&record, &context) {
                    latest.insert((record.at_ms, line), record);
                }
                if latest.len() > MAX_FOUND_REQUESTS {
                    latest.pop_first();
                    found.left_out += 1;
                }
            })?;
            compacted.extend(self.lacks_records(month, lines)?.then(|| month.to_string()));

            found
                .requests
                .extend(latest.into_iter().map(|((_, line), record)| describe(record, &line, &context)));
            let surplus = found.requests.len().saturating_sub(MAX_FOUND_REQUESTS);
            found.left_out += found.requests.drain(..surplus).len() as u64;
        }

        if !compacted.is_empty() {
            found.incomplete.push(format!(
                "the ledger has kept only the sums of {}, whose single requests are in earlier backups",
                compacted.join(", ")
            ));
        }
        Ok(found)
    }
}

fn sender_name(record: &Record, context: &Context) -> Option<String> {
    match record.key {
        Some(key) => Some(context.key_names.get(&key).cloned().unwrap_or_else(|| key.to_string())),
        None => context.name_of(record.sender?),
    }
}

/// `line` is the record's text, which has the fields that no summary needs.
fn describe(record: Record, line: &str, context: &Context) -> PastRequest {
    let fields: Value = serde_json::from_str(line).unwrap_or_default();
    let name_of = |node: NodeId| {
        let member = context.members.get(&Some(node));
        member.and_then(|member| member.name.clone()).unwrap_or_else(|| node.short())
    };
    let unknown = AnswerRecord::default();
    let first = record.answers.first().unwrap_or(&unknown);
    let last_node = first.node.or(record.first_node);

    let sum = |tokens: fn(&AnswerRecord) -> u32| record.answers.iter().map(tokens).map(u64::from).sum();
    PastRequest {
        at_ms: record.at_ms,
        request: fields["request"].as_str().unwrap_or_default().to_owned(),
        from: sender_name(&record, context),
        has_key: record.key.is_some(),
        machine: last_node.map(name_of).or_else(|| Some(format!("cloud {}", record.cloud.as_ref()?))),
        moved_from: record.first_node.filter(|node| Some(*node) != last_node).map(name_of),
        class: record.class,
        class_reason: fields["class_reason"].as_str().map(str::to_owned),
        first_token_ms: record.first_token_ms,
        queue_ms: fields["answers"][0]["queue_ms"].as_f64(),
        took_ms: fields["took_ms"].as_f64(),
        prompt_tokens: sum(|answer| answer.prompt_tokens),
        cached_tokens: sum(|answer| answer.cached_tokens),
        completion_tokens: sum(|answer| answer.completion_tokens),
        fingerprint: fields["fingerprint"].as_str().map(str::to_owned),
        sampling: fields["sampling"].as_object().map(with_neutral_values),
        finish_reasons: serde_json::from_value(fields["finish_reasons"].clone()).unwrap_or_default(),
        joules: record.answers.iter().filter_map(|answer| answer.joules).reduce(|sum, joules| sum + joules),
        model: record.model,
        outcome: record.outcome,
        missed: record.missed,
    }
}

/// A record leaves these out. A repetition has to name them, or it would get the model's defaults.
fn with_neutral_values(recorded: &Map<String, Value>) -> Map<String, Value> {
    let mut sampling = recorded.clone();
    for (field, neutral) in BTreeMap::from(SamplingDefaults::built_in()) {
        sampling.entry(field).or_insert((neutral as u64).into());
    }
    sampling
}

#[cfg(test)]
mod tests {
    use pomona_common::policy::spending::IngressId;
    use pomona_common::{KeyId, MachineRole, RequestId};
    use serde_json::json;

    use super::*;

    const KEY: KeyId = KeyId::from_bits(5);
    const MINI: NodeId = NodeId::from_bits(9);
    /// Ten minutes before the end of a month.
    const START_S: u64 = 1_798_761_000;

    /// A request every second; every tenth has no key.
    fn find(query: &RequestQuery) -> FoundRequests {
        let folder = tempfile::tempdir().unwrap();
        let ledger = Ledger::new(1, folder.path().join("ledger"), folder.path().join("own"));
        let line = |nth: u64| {
            json!({
                "at_ms": (START_S + nth) * 1000, "request": RequestId::from_bits(u128::from(nth) << 96),
                "key": (!nth.is_multiple_of(10)).then_some(KEY), "model": "m", "class": "interactive", "outcome": "finished",
                "answers": [{ "prompt_tokens": 7, "queue_ms": 2.5, "node": MINI }],
            })
            .to_string()
        };
        ledger.add_records((0..1200).map(line).collect(), Some(IngressId::Node(MINI))).unwrap();

        let facts = vec![
            Fact::Key { id: KEY, name: "anna".into() },
            Fact::Joined { id: MINI, name: "mini".into(), role: MachineRole::Rack, at_s: 0 },
        ];
        ledger.find_requests(query, facts).unwrap()
    }

    #[test]
    fn requests_are_found_by_time_key_sender_or_id_across_months() {
        let all = RequestQuery::default;
        for (query, count, first, left_out) in [
            (all(), 1000, 200, 200),
            (
                RequestQuery { since_s: Some(START_S + 590), until_s: Some(START_S + 610), ..all() },
                20,
                590,
                0,
            ),
            (RequestQuery { from: Some("anna".into()), until_s: Some(START_S + 20), ..all() }, 18, 1, 0),
            (RequestQuery { from: Some("mini".into()), ..all() }, 120, 0, 0),
            (RequestQuery { request: Some("00000021".into()), ..all() }, 1, 33, 0),
        ] {
            let found = find(&query);
            let seen = (found.requests.len(), found.requests[0].at_ms / 1000 - START_S, found.left_out);
            assert_eq!(seen, (count, first, left_out), "{query:?}");
        }
    }

    #[test]
    fn a_request_has_the_names_of_its_key_and_machine() {
        let found = find(&RequestQuery::default()).requests.pop().unwrap();
        assert_eq!((found.from.as_deref(), found.machine.as_deref()), (Some("anna"), Some("mini")));
        assert_eq!((found.queue_ms, found.prompt_tokens, found.moved_from), (Some(2.5), 7, None));
    }
}
