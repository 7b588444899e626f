//! Parameters of queries, forms and JSON bodies. Unknown ones are ignored, as on the other routes.

use std::collections::BTreeMap;

use pomona_api::fields;
use pomona_common::{BatchEndpoint, Failure, limits};
use serde_json::{Map, Value};

const HOUR_S: u64 = 3600;
/// The only window of OpenAI's and Anthropic's own services.
pub(super) const DEFAULT_WINDOW_S: u64 = 24 * HOUR_S;

/// Parses a query. An empty value counts as missing.
pub(super) fn query(text: &str) -> Map<String, Value> {
    let pairs = url::form_urlencoded::parse(text.as_bytes());
    let pairs = pairs.filter(|(_, value)| !value.is_empty());
    pairs.map(|(name, value)| (name.into_owned(), Value::from(value.into_owned()))).collect()
}

/// The body of `POST /v1/batches`.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct BatchRequest {
    pub(super) input_file_id: String,
    pub(super) endpoint: BatchEndpoint,
    pub(super) window_s: u64,
    pub(super) metadata: BTreeMap<String, String>,
    pub(super) output_expires_after_s: Option<u64>,
}

impl BatchRequest {
    pub(super) fn parse(body: &[u8]) -> Result<Self, Failure> {
        let body = fields::object(body)?;
        let input_file_id = required(&body, "input_file_id")?;
        let endpoint = BatchEndpoint::from_path(&required(&body, "endpoint")?).ok_or_else(|| {
            let paths = BatchEndpoint::ALL.map(BatchEndpoint::path).join(", ");
            fields::out_of_range("endpoint", &format!("one of {paths}"))
        })?;
        let window = fields::text(&body, "completion_window")?;
        Ok(Self {
            input_file_id,
            endpoint,
            window_s: window.as_deref().map_or(Ok(DEFAULT_WINDOW_S), window_s)?,
            metadata: metadata(&body)?,
            output_expires_after_s: lifetime_s(&body, "output_expires_after")?,
        })
    }
}

/// Checks the text fields of an upload, and returns the file's lifetime in seconds.
pub(super) fn upload_lifetime_s(form: &Map<String, Value>) -> Result<Option<u64>, Failure> {
    check_purpose(&required(form, "purpose")?)?;
    lifetime_s(form, "expires_after")
}

pub(super) fn check_purpose(purpose: &str) -> Result<(), Failure> {
    if purpose == "batch" {
        return Ok(());
    }
    let purpose = fields::shown(purpose);
    let message = format!("files with the purpose `{purpose}` are not supported: use `batch`");
    Err(fields::unsupported("purpose", &message))
}

/// Formats a completion window as clients send it.
pub(super) fn window_text(seconds: u64) -> String {
    format!("{}h", seconds.div_ceil(HOUR_S))
}

fn window_s(text: &str) -> Result<u64, Failure> {
    let longest = limits::JOB_WINDOW.as_secs() / HOUR_S;
    let hours = text.strip_suffix('h').and_then(|hours| hours.parse::<u64>().ok());
    match hours {
        Some(hours) if (1..=longest).contains(&hours) => Ok(hours * HOUR_S),
        _ => {
            Err(fields::out_of_range("completion_window", &format!("whole hours from `1h` to `{longest}h`")))
        }
    }
}

fn required(values: &Map<String, Value>, name: &str) -> Result<String, Failure> {
    fields::text(values, name)?.ok_or_else(|| fields::missing(name))
}

fn metadata(body: &Map<String, Value>) -> Result<BTreeMap<String, String>, Failure> {
    let value = body.get("metadata").cloned().unwrap_or_default();
    let pairs: Result<Option<BTreeMap<String, String>>, _> = serde_json::from_value(value);
    let pairs = pairs.map_err(|_| fields::wrong_type("metadata", "an object whose values are strings"))?;
    Ok(pairs.unwrap_or_default())
}

/// Reads an expiration policy: an object in JSON, or `name[anchor]` and `name[seconds]` in a form.
fn lifetime_s(values: &Map<String, Value>, name: &str) -> Result<Option<u64>, Failure> {
    let nested = match values.get(name) {
        None | Some(Value::Null) => None,
        Some(Value::Object(nested)) => Some(nested),
        Some(_) => return Err(fields::wrong_type(name, "an object with `anchor` and `seconds`")),
    };
    let entry = |part: &str| {
        let value = nested.and_then(|nested| nested.get(part));
        let value = value.or_else(|| values.get(&format!("{name}[{part}]")))?;
        Some((format!("{name}.{part}"), value.clone()))
    };
    let policy: Map<String, Value> = ["anchor", "seconds"].into_iter().filter_map(entry).collect();
    if policy.is_empty() {
        return Ok(None);
    }
    let (anchor, seconds) = (format!("{name}.anchor"), format!("{name}.seconds"));
    if fields::text(&policy, &anchor)?.is_some_and(|anchor| anchor != "created_at") {
        return Err(fields::out_of_range(&anchor, "`created_at`"));
    }
    let longest_s = limits::BATCH_RETENTION.as_secs();
    let lifetime_s = fields::integer(&policy, &seconds, HOUR_S as i64, longest_s as i64)?;
    let lifetime_s = lifetime_s.ok_or_else(|| fields::missing(&seconds))?;
    Ok(Some(lifetime_s.unsigned_abs()))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn parse_with(name: &str, value: Value) -> Result<BatchRequest, Failure> {
        let mut body = json!({ "input_file_id": "file-1", "endpoint": "/v1/embeddings", "future": 1 });
        body[name] = value;
        BatchRequest::parse(body.to_string().as_bytes())
    }

    fn parameter(failure: Failure) -> String {
        match failure {
            Failure::Invalid { parameter, .. } => parameter.unwrap(),
            other => panic!("{other}"),
        }
    }

    #[test]
    fn batch_request_has_defaults_and_takes_longer_windows() {
        let plain = parse_with("metadata", Value::Null).unwrap();
        assert_eq!((plain.window_s, plain.output_expires_after_s), (86_400, None));
        let longer = parse_with("completion_window", json!("72h")).unwrap();
        assert_eq!(window_text(longer.window_s), "72h");
        let policy = json!({ "anchor": "created_at", "seconds": 7200 });
        let expiring = parse_with("output_expires_after", policy).unwrap();
        assert_eq!(expiring.output_expires_after_s, Some(7200));
    }

    #[test]
    fn invalid_batch_request_names_its_parameter() {
        for (name, value, suffix) in [
            ("input_file_id", Value::Null, ""),
            ("endpoint", json!("/v1/moderations"), ""),
            ("completion_window", json!("0h"), ""),
            ("completion_window", json!("169h"), ""),
            ("completion_window", json!("1d"), ""),
            ("metadata", json!({ "run": 1 }), ""),
            ("output_expires_after", json!(3600), ""),
            ("output_expires_after", json!({ "seconds": 3599 }), ".seconds"),
            ("output_expires_after", json!({ "anchor": "created_at" }), ".seconds"),
            ("output_expires_after", json!({ "anchor": "now" }), ".anchor"),
        ] {
            let failure = parse_with(name, value).unwrap_err();
            assert_eq!(parameter(failure), format!("{name}{suffix}"));
        }
    }

    #[test]
    fn upload_needs_the_batch_purpose_and_may_expire() {
        let lifetime_s = |form: &str| upload_lifetime_s(&query(form)).map_err(parameter);
        assert_eq!(lifetime_s("purpose=batch"), Ok(None));
        let expiring = "expires_after[seconds]=3600&expires_after[anchor]=created_at&purpose=batch";
        assert_eq!(lifetime_s(expiring), Ok(Some(3600)));
        assert_eq!(lifetime_s("purpose=fine-tune"), Err("purpose".into()));
        assert_eq!(lifetime_s(""), Err("purpose".into()));
    }
}
