//! Times streamed chats at an OpenAI-compatible server.
//!
//! The outermost message of a request's error goes into reports, so it holds no address and no text of the server.

use std::io::{BufRead, BufReader, Read};
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow, bail, ensure};
use pomona_cluster_config::server_address;
use pomona_report::document::printable;
use serde_json::{Value, json};
use ureq::http::Response;
use ureq::{Body, RequestBuilder};

use super::prompt::{Prompt, Task};
use crate::client::endpoint::chat_events;
use crate::client::endpoint::remote::usual_tls;

/// Time limit of requests that a server answers from memory.
const QUERY_TIMEOUT: Duration = Duration::from_secs(6);
/// Time limit of a short request, for which a server may have to load its model or tokenizer.
pub(super) const LOAD_TIMEOUT: Duration = Duration::from_mins(10);
const MAX_STREAM_BYTES: u64 = 64 << 20;
const MAX_MESSAGE_CHARS: usize = 200;
/// Models of a server that an error names.
const SHOWN_MODELS: usize = 5;

pub(super) struct Server {
    agent: ureq::Agent,
    base: String,
    key: Option<String>,
    /// Whether requests carry fields beyond OpenAI's, which strict servers refuse.
    takes_extensions: bool,
    pub(super) model: String,
    pub(super) is_on_this_machine: bool,
}

/// One answer. Times are seconds since the run's start.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct Answer {
    pub(super) sent_s: f64,
    /// Times of the events that brought tokens or ended the answer.
    pub(super) arrivals_s: Vec<f64>,
    pub(super) prompt_tokens: u64,
    pub(super) tokens: u64,
    pub(super) cached_tokens: Option<u64>,
    pub(super) drafted_tokens: Option<u64>,
    pub(super) accepted_tokens: Option<u64>,
}

impl Server {
    fn new(base: String, model: &str) -> Self {
        let agent = ureq::Agent::config_builder().http_status_as_error(false).proxy(None);
        Self {
            agent: agent.tls_config(usual_tls(&base)).build().into(),
            base,
            key: None,
            takes_extensions: true,
            model: model.to_owned(),
            is_on_this_machine: true,
        }
    }

    pub(super) fn private(address: SocketAddr, model: &str) -> Self {
        Self::new(format!("http://{address}/v1"), model)
    }

    /// Checks that the server at `url` has the model and streams an answer with its usage.
    pub(super) fn connect(url: &str, model: &str, key: Option<String>) -> anyhow::Result<Self> {
        let mut address = server_address(url, true).map_err(|problem| anyhow!("--against: {problem}"))?;
        if address.base.is_empty() {
            address.base = "/v1".into();
        }
        let is_loopback = address.host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback());
        let mut server = Self {
            key,
            is_on_this_machine: is_loopback || address.host == "localhost",
            ..Self::new(address.to_string(), model)
        };
        server.check_model()?;
        let ask = |server: &Self| {
            server.ask(&Prompt::new(0, 0), Task::Review(0), 1, (Instant::now(), LOAD_TIMEOUT))
        };
        let mut answer = ask(&server);
        // Servers of other programs have no common code for an unknown field, but their messages name it.
        if answer.as_ref().is_err_and(|error| format!("{error:#}").contains("ignore_eos")) {
            server.takes_extensions = false;
            answer = ask(&server);
        }
        answer.with_context(|| format!("{address} cannot be measured with {model}"))?;
        Ok(server)
    }

    /// Goes by the list, because some servers answer any name with their own model, and others download it.
    fn check_model(&self) -> anyhow::Result<()> {
        let (base, model) = (&self.base, &self.model);
        let request = self.prepared(self.agent.get(format!("{base}/models")), QUERY_TIMEOUT);
        let mut response = request.call().map_err(|error| {
            anyhow!("no server answers at {base} ({error}): start it, or correct --against")
        })?;
        ensure!(
            !matches!(response.status().as_u16(), 401 | 403),
            "{base} needs a valid API key: name the variable that holds it with --against-key-env"
        );
        let list: Value = response.body_mut().read_json().unwrap_or_default();
        let listed = list["data"].as_array().into_iter().flatten();
        let names: Vec<_> = listed.filter_map(|entry| entry["id"].as_str()).collect();
        ensure!(
            names.is_empty() || names.contains(&model.as_str()),
            "{base} lacks the model {model}: name one of its own with --against-model, such as {}",
            names[..names.len().min(SHOWN_MODELS)].join(", ")
        );
        Ok(())
    }

    /// Counts a prompt's tokens without running the model; only for Pomona.
    pub(super) fn count_tokens(&self, prompt: &Prompt) -> anyhow::Result<u32> {
        let messages = json!([{ "role": "user", "content": Task::Review(0).text(0) }]);
        let body = json!({ "model": self.model, "system": prompt.system(), "messages": messages });
        let mut response = self.post("messages/count_tokens", &body, LOAD_TIMEOUT)?;
        let count: Value = response.body_mut().read_json()?;
        let count = count["input_tokens"].as_u64().context("the node counted no tokens")?;
        Ok(u32::try_from(count)?)
    }

    /// Streams a greedy answer.
    pub(super) fn ask(
        &self,
        prompt: &Prompt,
        task: Task,
        tokens: u32,
        (epoch, timeout): (Instant, Duration),
    ) -> anyhow::Result<Answer> {
        let mut body = json!({
            "model": self.model, "messages": prompt.messages(&task.text(tokens)), "temperature": 0,
            "max_tokens": tokens, "stream": true, "stream_options": { "include_usage": true },
        });
        if self.takes_extensions {
            body["ignore_eos"] = true.into();
            if task == Task::Rewrite {
                // Thoughts would fill the answer before the file begins.
                body["chat_template_kwargs"] = json!({ "enable_thinking": false });
            }
        }
        let now_s = || epoch.elapsed().as_secs_f64();
        let sent_s = now_s();
        let events = self.post("chat/completions", &body, timeout)?.into_body().into_reader();
        read(BufReader::new(events.take(MAX_STREAM_BYTES)), sent_s, now_s)
    }

    fn post(&self, path: &str, body: &Value, timeout: Duration) -> anyhow::Result<Response<Body>> {
        let request = self.prepared(self.agent.post(format!("{}/{path}", self.base)), timeout);
        let mut response = request.send_json(body).context("the server did not answer")?;
        let status = response.status();
        if status.is_success() {
            return Ok(response);
        }
        let refusal: Value = response.body_mut().read_json().unwrap_or_default();
        Err(reason(refusal.get("error").unwrap_or(&refusal)).context(format!("the server answered {status}")))
    }

    fn prepared<B>(&self, mut request: RequestBuilder<B>, timeout: Duration) -> RequestBuilder<B> {
        if let Some(key) = &self.key {
            request = request.header("authorization", format!("Bearer {key}"));
        }
        request.config().timeout_global(Some(timeout)).build()
    }
}

/// A server's error as one short line.
fn reason(error: &Value) -> anyhow::Error {
    let text = match error.get("message").unwrap_or(error) {
        Value::String(text) => text.clone(),
        Value::Null => "no reason given".to_owned(),
        other => other.to_string(),
    };
    anyhow::Error::msg(printable(&text).chars().take(MAX_MESSAGE_CHARS).collect::<String>())
}

fn read(events: impl BufRead, sent_s: f64, mut now_s: impl FnMut() -> f64) -> anyhow::Result<Answer> {
    let mut arrivals_s = Vec::new();
    let mut with_usage = Value::Null;
    for data in chat_events(events) {
        let data = data.context("the answer broke off or timed out")?;
        let at_s = now_s();
        let event: Value = serde_json::from_str(&data).context("an event is no JSON")?;
        if !event["error"].is_null() {
            return Err(reason(&event["error"]).context("the answer ended with an error"));
        }
        if has_token(&event["choices"][0]) {
            arrivals_s.push(at_s);
        }
        if event["usage"].is_object() {
            with_usage = event;
        }
    }
    ensure!(!arrivals_s.is_empty(), "the server streamed no answer");
    let (usage, accounting) = (&with_usage["usage"], &with_usage["pomona"][0]);
    let (Some(prompt_tokens), Some(tokens)) =
        (usage["prompt_tokens"].as_u64(), usage["completion_tokens"].as_u64())
    else {
        bail!("the stream has no count of tokens (`stream_options.include_usage`)");
    };
    Ok(Answer {
        sent_s,
        arrivals_s,
        prompt_tokens,
        tokens,
        cached_tokens: usage["prompt_tokens_details"]["cached_tokens"].as_u64(),
        drafted_tokens: accounting["drafted_tokens"].as_u64(),
        accepted_tokens: accounting["accepted_tokens"].as_u64(),
    })
}

/// Heartbeats have no text, and some servers repeat the role in every event.
fn has_token(choice: &Value) -> bool {
    let has_text = |field: &str| choice["delta"][field].as_str().is_some_and(|text| !text.is_empty());
    ["content", "reasoning_content", "reasoning"].into_iter().any(has_text)
        || choice["finish_reason"].is_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reads events that arrive a second apart.
    fn answer(events: &[Value]) -> anyhow::Result<Answer> {
        let stream =
            events.iter().map(|event| format!(": ping\ndata: {event}\n\n")).collect::<Vec<_>>().concat();
        let mut seconds = 0.0;
        read(stream.as_bytes(), 0.0, || {
            seconds += 1.0;
            seconds
        })
    }

    fn delta(delta: &Value) -> Value {
        json!({ "choices": [{ "delta": delta, "finish_reason": null }], "usage": null })
    }

    #[test]
    fn only_text_and_the_end_count_as_arrivals() {
        let answer = answer(&[
            delta(&json!({ "role": "assistant", "content": "" })),
            delta(&json!({})),
            delta(&json!({ "role": "assistant", "reasoning": "a" })),
            delta(&json!({ "content": "b" })),
            json!({ "choices": [{ "delta": {}, "finish_reason": "length" }] }),
            json!({ "choices": [], "usage": { "prompt_tokens": 9, "completion_tokens": 3 } }),
        ]);
        let expected =
            Answer { arrivals_s: vec![3.0, 4.0, 5.0], prompt_tokens: 9, tokens: 3, ..Answer::default() };
        assert_eq!(answer.unwrap(), expected);
    }

    #[test]
    fn failures_keep_the_servers_text_out_of_their_first_message() {
        let text = delta(&json!({ "content": "b" }));
        let error = json!({ "error": { "message": "no\n/Users/ann/model" } });
        let error = answer(&[text.clone(), error]).unwrap_err();
        assert_eq!(error.to_string(), "the answer ended with an error");
        assert!(format!("{error:#}").ends_with(": no /Users/ann/model"));
        assert!(answer(&[text]).unwrap_err().to_string().contains("include_usage"));
    }
}
