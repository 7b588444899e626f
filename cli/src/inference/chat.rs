//! A conversation in the terminal.

mod answer;
mod conversation;
mod editor;
mod images;
mod piped;

use pomona_cluster_config::Config;
use serde::Serialize;
use serde_json::{Value, json};

use crate::arguments::{Chat, ChatOptions, Run};
use crate::client::admin;
use crate::client::endpoint::{Endpoint, default_model};
use crate::host::wait::try_wait_until;
use crate::models::store;
use crate::terminal::progress::Progress;

#[derive(Clone, Serialize)]
struct ChatRequest {
    model: String,
    messages: Vec<Message>,
    stream: bool,
    temperature: f32,
    max_tokens: u32,
    #[serde(skip_serializing_if = "Option::is_none")]
    stream_options: Option<Value>,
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
            stream_options: None,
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
        // The usage counts the images that the model has not seen.
        self.stream_options = Some(json!({ "include_usage": true }));
    }
}

pub(crate) fn chat(config: &Config, chat: &Chat) -> anyhow::Result<()> {
    let image_urls = images::data_urls(&chat.options.images)?;
    let endpoint = Endpoint::remote(config, &chat.remote)?.unwrap_or_else(|| Endpoint::new(config));
    let model = match &chat.model {
        Some(model) => model.clone(),
        None => usual_model(config, &endpoint)?,
    };
    converse(config, &endpoint, model, &chat.options, image_urls)
}

/// The model of a command without `--model`.
pub(crate) fn usual_model(config: &Config, endpoint: &Endpoint) -> anyhow::Result<String> {
    default_model(endpoint.chat_models()?, &loaded_models(config, endpoint)?)
}

/// Pulls a model unless the cluster has it, and chats with it. Piped input goes before the message.
pub(crate) fn run(config: &Config, run: &Run, progress: &Progress) -> anyhow::Result<()> {
    // Before a download, which may take an hour.
    let image_urls = images::data_urls(&run.options.images)?;
    let endpoint = Endpoint::new(config);
    let model = find_or_pull(config, &endpoint, &run.model, progress)?;
    endpoint.check_chat(&model)?;
    let mut options = run.options.clone();
    if !options.message.is_empty() {
        options.message = vec![piped::before(options.message.join(" "))?];
    }
    converse(config, &endpoint, model, &options, image_urls)
}

/// Returns the name under which the endpoint serves a model.
fn find_or_pull(
    config: &Config,
    endpoint: &Endpoint,
    typed: &str,
    progress: &Progress,
) -> anyhow::Result<String> {
    let stored_as = store::default_name(typed).map(|name| name.to_string());
    for name in [typed.to_owned()].into_iter().chain(stored_as) {
        if endpoint.has_model(&name)? {
            return Ok(name);
        }
    }
    if !typed.contains(['/', ':']) {
        let unknown = pomona_admin::unknown_name("model", typed, endpoint.models()?);
        anyhow::bail!("{unknown} ({})", store::hub_tip(typed));
    }
    let name = store::store(config, typed, None, progress)?.name;
    let is_listed = try_wait_until(store::CATALOGUE_TIMEOUT, || endpoint.has_model(name.as_str()))?;
    anyhow::ensure!(is_listed, "the endpoint does not list {name} yet: see `pomona status`");
    Ok(name.to_string())
}

/// A node's endpoint knows only its own loaded models, so without one the cluster is asked.
fn loaded_models(config: &Config, endpoint: &Endpoint) -> anyhow::Result<Vec<String>> {
    let loaded = endpoint.readiness()?.loaded;
    if !loaded.is_empty() || !endpoint.is_node() {
        return Ok(loaded);
    }
    match admin::status(config) {
        Ok(status) => Ok(status.loaded.iter().map(ToString::to_string).collect()),
        // The node may be loading a model of its own.
        Err(_) if crate::host::store_node::has_models(config) => Ok(loaded),
        Err(error) => Err(error),
    }
}

fn converse(
    config: &Config,
    endpoint: &Endpoint,
    model: String,
    options: &ChatOptions,
    image_urls: Vec<String>,
) -> anyhow::Result<()> {
    let mut request = ChatRequest::new(model, options);
    if options.message.is_empty() {
        return conversation::run(config, endpoint, request, image_urls);
    }
    request.ask(options.message.join(" "), image_urls);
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
    fn images_precede_the_text_of_their_message() {
        let Line { options } =
            Line::parse_from(["chat", "--image", "a.png", "--image", "b.png", "What", "differs?"]);
        assert_eq!((options.images.len(), options.message.len()), (2, 2));
        let mut request = ChatRequest::new("m".into(), &options);
        request.ask("Hi".into(), Vec::new());
        assert_eq!(json!(request).get("stream_options"), None);
        request.ask("What differs?".into(), vec!["data:a".into(), "data:b".into()]);
        let body = json!(request);
        assert_eq!(body["messages"][0]["content"], "Hi");
        let parts = &body["messages"][1]["content"];
        assert_eq!(parts[1]["image_url"]["url"], "data:b");
        assert_eq!(parts[2]["text"], "What differs?");
        assert_eq!(body["stream_options"]["include_usage"], true);
    }
}
