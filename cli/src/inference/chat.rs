//! A conversation in the terminal.

mod answer;
mod conversation;
mod editor;
mod images;
mod piped;
mod status_line;
mod stream;

use anyhow::Context;
use pomona_cluster_config::Config;
use pomona_common::Effort;
use serde::Serialize;
use serde_json::{Value, json};

use super::choice::usual_model;
use crate::arguments::PullArguments;
use crate::arguments::{Chat, ChatOptions, Run};
use crate::client::endpoint::models::ModelEntry;
use crate::client::endpoint::{Endpoint, check_chat};
use crate::host::wait::try_wait_for;
use crate::models::losses::Consent;
use crate::models::store;
use crate::terminal::progress::Progress;

/// For a model without a temperature of its own. At the API's default of 1, small models ramble.
const FALLBACK_TEMPERATURE: f32 = 0.7;

struct ChatModel {
    /// As the user wrote it, which may be an alias.
    name: String,
    /// `None` for an unknown name. That is left to the request, whose refusal names the nearest one.
    entry: Option<ModelEntry>,
}

impl ChatModel {
    fn look_up(endpoint: &Endpoint, name: &str) -> anyhow::Result<Self> {
        Ok(Self { name: name.to_owned(), entry: endpoint.model_entry(name)? })
    }

    /// `None` if the endpoint does not know the name.
    fn find(endpoint: &Endpoint, name: &str) -> anyhow::Result<Option<Self>> {
        Ok(Some(Self::look_up(endpoint, name)?).filter(|model| model.entry.is_some()))
    }
}

impl From<ModelEntry> for ChatModel {
    fn from(entry: ModelEntry) -> Self {
        Self { name: entry.id.clone(), entry: Some(entry) }
    }
}

#[derive(Clone, Serialize)]
struct ChatRequest {
    model: String,
    messages: Vec<Message>,
    stream: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    temperature: Option<f32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    max_tokens: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    reasoning_effort: Option<Effort>,
    stream_options: Value,
    #[serde(skip)]
    shows_thinking: bool,
}

#[derive(Clone, Serialize)]
struct Message {
    role: &'static str,
    content: Value,
}

impl ChatRequest {
    fn new(model: String, options: &ChatOptions) -> Self {
        let system = |text: &String| Message { role: "system", content: text.as_str().into() };
        Self {
            model,
            messages: options.system.iter().map(system).collect(),
            stream: true,
            temperature: options.temperature,
            max_tokens: options.max_tokens,
            reasoning_effort: options.effort,
            shows_thinking: options.show_thinking,
            // The usage counts the images that the model has not seen, and tells why an answer was cut.
            stream_options: json!({ "include_usage": true }),
        }
    }

    fn push(&mut self, role: &'static str, content: impl Into<Value>) {
        let content = content.into();
        self.messages.push(Message { role, content });
    }

    /// Adds a user's message. Its images come first, as in the models' training.
    fn ask(&mut self, text: String, image_urls: Vec<String>) {
        if image_urls.is_empty() {
            return self.push("user", text);
        }
        let image = |url: String| json!({ "type": "image_url", "image_url": { "url": url } });
        let mut parts: Vec<Value> = image_urls.into_iter().map(image).collect();
        parts.push(json!({ "type": "text", "text": text }));
        self.push("user", parts);
    }
}

pub(crate) fn chat(config: &Config, chat: &Chat) -> anyhow::Result<()> {
    let image_urls = images::data_urls(&chat.options.images)?;
    let endpoint = Endpoint::remote(config, &chat.remote)?.unwrap_or_else(|| Endpoint::for_chat(config));
    let model = match &chat.model {
        Some(name) => ChatModel::look_up(&endpoint, name)?,
        None => usual_model(config, &endpoint, "--model")?.into(),
    };
    converse(config, &endpoint, model, &chat.options, image_urls)
}

/// Pulls a model unless the cluster has it, and chats with it.
pub(crate) fn run(config: &Config, run: &Run, progress: &Progress) -> anyhow::Result<()> {
    // Before a download, which may take an hour.
    let image_urls = images::data_urls(&run.options.images)?;
    let endpoint = Endpoint::remote(config, &run.remote)?.unwrap_or_else(|| Endpoint::for_chat(config));
    let model = match &run.model {
        Some(typed) => find_or_pull(config, &endpoint, typed, progress)?,
        None => usual_model(config, &endpoint, "`pomona run MODEL`")?.into(),
    };
    if let Some(entry) = &model.entry {
        check_chat(&entry.id, entry.task)?;
    }
    converse(config, &endpoint, model, &run.options, image_urls)
}

/// Returns a model that the endpoint serves.
fn find_or_pull(
    config: &Config,
    endpoint: &Endpoint,
    typed: &str,
    progress: &Progress,
) -> anyhow::Result<ChatModel> {
    let stored_as = store::default_name(typed).map(|name| name.to_string());
    for name in [typed.to_owned()].into_iter().chain(stored_as) {
        if let Some(model) = ChatModel::find(endpoint, &name)? {
            return Ok(model);
        }
    }
    if endpoint.is_remote() {
        let unknown = pomona_admin::unknown_name("model", typed, endpoint.models()?);
        anyhow::bail!("{unknown} (only a machine of the cluster can pull one: ask its operator)");
    }
    if !typed.contains(['/', ':']) {
        let unknown = pomona_admin::unknown_name("model", typed, endpoint.models()?);
        anyhow::bail!("{unknown} ({})", store::hub_tip(typed));
    }

    let source = PullArguments { source: typed.to_owned(), ..PullArguments::default() };
    let name = store::store(config, &source, Consent::of(false, false), progress)?.name;
    // A node's endpoint lists the model before the coordinator can plan it.
    store::await_listing(config, &name);
    let model = try_wait_for(store::CATALOGUE_TIMEOUT, || ChatModel::find(endpoint, name.as_str()))?;
    model.with_context(|| format!("the endpoint does not list {name} yet: see `pomona status`"))
}

fn converse(
    config: &Config,
    endpoint: &Endpoint,
    model: ChatModel,
    options: &ChatOptions,
    image_urls: Vec<String>,
) -> anyhow::Result<()> {
    let mut request = ChatRequest::new(model.name, options);
    if request.temperature.is_none() && model.entry.is_some_and(|entry| endpoint.lacks_temperature(&entry)) {
        request.temperature = Some(FALLBACK_TEMPERATURE);
    }

    let message = match options.message.join(" ") {
        message if options.stdin => piped::whole(std::io::stdin(), message)?,
        _ if options.message.is_empty() => return conversation::run(config, endpoint, request, image_urls),
        message => piped::before(message)?,
    };
    request.ask(message, image_urls);
    answer::stream(config, endpoint, &request, None).map(drop)
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        options: ChatOptions,
    }

    #[test]
    fn an_effort_is_sent_only_if_it_was_given() {
        let sent = |arguments: &[&str]| {
            let Line { options } = Line::try_parse_from(arguments).ok()?;
            Some(json!(ChatRequest::new("m".into(), &options)).get("reasoning_effort").cloned())
        };
        assert_eq!(sent(&["chat", "--effort", "none", "--show-thinking"]), Some(Some(json!("none"))));
        assert_eq!(sent(&["chat"]), Some(None));
        assert_eq!(sent(&["chat", "--effort", "huge"]), None);
    }

    #[test]
    fn images_precede_the_text_of_their_message() {
        let Line { options } =
            Line::parse_from(["chat", "--image", "a.png", "--image", "b.png", "What", "differs?"]);
        assert_eq!((options.images.len(), options.message.len()), (2, 2));
        let mut request = ChatRequest::new("m".into(), &options);
        request.ask("Hi".into(), Vec::new());
        request.ask("What differs?".into(), vec!["data:a".into(), "data:b".into()]);
        let body = json!(request);
        assert_eq!(body["messages"][0]["content"], "Hi");
        let parts = &body["messages"][1]["content"];
        assert_eq!(parts[1]["image_url"]["url"], "data:b");
        assert_eq!(parts[2]["text"], "What differs?");
        assert_eq!(body["stream_options"]["include_usage"], true);
    }
}
