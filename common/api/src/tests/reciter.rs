//! A backend whose model recites a text, a token for each ASCII character.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::body::Body;
use axum::http::{HeaderMap, Response};
use pomona_common::protocol::control::TextBundle;
use pomona_common::protocol::generation::{Chunk, TokenLogprob};
use pomona_common::{
    Accounting, Failure, FinishReason, GenerationEvent, ModelRecord, NodeId, Request, Reuse, Task,
};
use serde_json::{Map, Value, json};
use tokio::sync::mpsc::Sender;

use super::fake::{Base, Events, Fake, bundle};
use crate::access::Caller;
use crate::protocols::handlers::complete;
use crate::request::completion::{Endpoint, Protocol};

pub(super) const TEMPLATE: &str = "{% for m in messages %}({{ m.role }}){{ m.content }}{% endfor %}{# </think> #}(assistant){{ '(off)' if enable_thinking is false }}";
/// What the model says when an answer is resumed.
pub(super) const RESUMED: &str = "Twelve.";
/// The model adds nothing to a prompt that ends with this.
pub(super) const FINISHED: &str = "That is all.";
/// Stands for 7 s of silence in a text.
pub(super) const PAUSE: char = '~';

const MARKS: &[&str] = &["<|fim_prefix|>", "<|fim_suffix|>", "<|fim_middle|>", "<|end|>"];

pub(super) struct Reciter {
    say: String,
    /// What it says when an answer is resumed.
    resumed: &'static str,
    template: String,
    /// Texts of its added tokens, whose ids begin at 128.
    added: &'static [&'static str],
    /// Most tokens in a chunk.
    width: usize,
    /// Reported before each end, with the whole prompt but one token as cached.
    reuse: Option<Reuse>,
    pub(super) requests: Mutex<Vec<Request>>,
    pub(super) prewarms: Mutex<Vec<Request>>,
    base: Base,
}

pub(super) fn text_of(tokens: &[u32]) -> String {
    tokens.iter().filter_map(|id| char::from_u32(*id)).collect()
}

impl Reciter {
    pub(super) fn new(say: &str) -> Arc<Self> {
        Arc::new(Self::with_added(say, &[]))
    }

    /// A reciter that ends at once when an answer is resumed.
    pub(super) fn silent_when_resumed(say: &str) -> Arc<Self> {
        Arc::new(Self { resumed: "", ..Self::with_added(say, &[]) })
    }

    pub(super) fn with_template(say: &str, template: &str) -> Arc<Self> {
        Self::with_tokens(say, template, &[])
    }

    /// A reciter with special tokens, whose ids begin at 128.
    pub(super) fn with_tokens(say: &str, template: &str, added: &'static [&'static str]) -> Arc<Self> {
        Arc::new(Self { template: template.to_owned(), ..Self::with_added(say, added) })
    }

    pub(super) fn without_shown_schemas(say: &str) -> Arc<Self> {
        let mut reciter = Self::with_added(say, &[]);
        reciter.base.access = reciter.base.access.clone().with_shown_schemas(false);
        Arc::new(reciter)
    }

    /// A reciter that can fill in the middle.
    pub(super) fn with_marks(say: &str) -> Arc<Self> {
        Arc::new(Self::with_added(say, MARKS))
    }

    /// A reciter with marks that sends `width` tokens at once.
    pub(super) fn speculating(say: &str, width: usize, reuse: Reuse) -> Arc<Self> {
        Arc::new(Self { width, reuse: Some(reuse), ..Self::with_added(say, MARKS) })
    }

    fn with_added(say: &str, added: &'static [&'static str]) -> Self {
        Self {
            say: say.to_owned(),
            resumed: RESUMED,
            template: TEMPLATE.to_owned(),
            added,
            width: 1,
            reuse: None,
            requests: Mutex::default(),
            prewarms: Mutex::default(),
            base: Base::new(),
        }
    }

    pub(super) fn last_prompt(&self) -> String {
        text_of(&self.requests.lock().unwrap().last().unwrap().prompt)
    }

    /// Sends a greeting with these fields.
    pub(super) async fn send(self: &Arc<Self>, protocol: Protocol, fields: &Value) -> Response<Body> {
        self.send_with(protocol, fields, &HeaderMap::new()).await
    }

    pub(super) async fn send_with(
        self: &Arc<Self>,
        protocol: Protocol,
        fields: &Value,
        headers: &HeaderMap,
    ) -> Response<Body> {
        let field = match protocol {
            Protocol::Responses => "input",
            _ => "messages",
        };
        let mut body = json!({ "model": "m", field: [{ "role": "user", "content": "Hi" }] });
        for (name, value) in fields.as_object().unwrap() {
            body[name] = value.clone();
        }
        let endpoint = Endpoint { protocol, class: None };
        Box::pin(complete(self, endpoint, &Caller::default(), headers, body.to_string().into())).await
    }

    /// The data of a stream's events, or the one body.
    pub(super) async fn ask(self: &Arc<Self>, protocol: Protocol, fields: &Value) -> Vec<Value> {
        let body = self.send(protocol, fields).await.into_body();
        let bytes = axum::body::to_bytes(body, usize::MAX).await.unwrap();
        let text = String::from_utf8_lossy(&bytes);
        serde_json::from_str(&text).map_or_else(|_| events(&text), |body| vec![body])
    }
}

pub(super) fn events(stream: &str) -> Vec<Value> {
    let data = stream.lines().filter_map(|line| line.strip_prefix("data: "));
    data.filter_map(|data| serde_json::from_str(data).ok()).collect()
}

/// Never heeds a stop, so the endpoint has to drop the tokens that follow one.
async fn recite(
    say: String,
    width: usize,
    reuse: Option<Reuse>,
    request: Request,
    sender: Sender<GenerationEvent>,
) {
    let mut position = request.resume.len() as u32;
    let mut reason = FinishReason::Stop;
    if request.task == Task::Score {
        let tokens = request.prompt[1..].to_vec();
        let logprobs = tokens.iter().map(|token| logprob_of(*token, &request)).collect();
        let _ = sender.send(GenerationEvent::Prompt(Chunk { position: 1, tokens, logprobs })).await;
    }
    let say: Vec<char> = say.chars().collect();
    for characters in say.chunks(width) {
        if characters == [PAUSE] {
            tokio::time::sleep(Duration::from_secs(7)).await;
            continue;
        }
        let left = (request.max_tokens - position) as usize;
        let tokens: Vec<u32> = characters.iter().take(left).copied().map(u32::from).collect();
        let count = tokens.len();
        if count > 0 {
            let scored = tokens.iter().filter(|_| request.sampling.top_logprobs.is_some());
            let logprobs = scored.map(|token| logprob_of(*token, &request)).collect();
            let chunk = Chunk { position, tokens, logprobs };
            let _ = sender.send(GenerationEvent::Chunk(chunk)).await;
            position += count as u32;
        }
        if count < characters.len() {
            reason = FinishReason::Length;
            break;
        }
    }
    let prompt_tokens = request.prompt.len() as u32;
    let mut accounting = Accounting {
        prompt_tokens,
        cached_tokens: if request.resume.is_empty() { 0 } else { prompt_tokens },
        completion_tokens: position,
        ..Accounting::default()
    };
    if let Some(reuse) = reuse {
        accounting.cached_tokens = prompt_tokens - 1;
        accounting.node = Some(NodeId::from_bits(1));
        accounting.build = "reciter".into();
        let _ = sender.send(GenerationEvent::Reuse(reuse)).await;
    }
    let _ = sender.send(GenerationEvent::Finished { reason, accounting }).await;
}

/// The likeliest tokens are always `A`, `B` and so on.
fn logprob_of(token: u32, request: &Request) -> TokenLogprob {
    let top = (u32::from('A')..).take(request.sampling.top_logprobs.unwrap_or(0) as usize);
    TokenLogprob { logprob: -(token as f32), top: top.map(|token| (token, -(token as f32))).collect() }
}

impl Fake for Reciter {
    fn base(&self) -> &Base {
        &self.base
    }

    fn text_bundle(&self, _: &ModelRecord) -> TextBundle {
        let entry = |id: u8| (char::from(id).to_string(), json!(id));
        let vocab: Map<String, Value> = (0..128).map(entry).collect();
        let model = json!({ "type": "BPE", "vocab": vocab, "merges": [] });
        let added = self.added.iter().zip(128..).map(|(text, id): (_, u32)| {
            json!({
                "id": id, "content": text, "special": true,
                "single_word": false, "lstrip": false, "rstrip": false, "normalized": false,
            })
        });
        let tokenizer = json!({
            "version": "1.0", "decoder": { "type": "Fuse" }, "model": model, "added_tokens": added.collect::<Value>(),
        });
        bundle(&tokenizer.to_string(), &self.template, 128 + self.added.len() as u32)
    }

    fn on_prewarm(&self, request: Request) {
        self.prewarms.lock().unwrap().push(request);
    }

    fn start(&self, request: Request, _: bool) -> Result<Events, Failure> {
        self.requests.lock().unwrap().push(request.clone());
        let say = match request.resume.is_empty() {
            true if text_of(&request.prompt).ends_with(FINISHED) => String::new(),
            true => self.say.clone(),
            false => self.resumed.to_owned(),
        };
        Ok(self.base.spawn(1, |sender| recite(say, self.width, self.reuse, request, sender)))
    }
}
