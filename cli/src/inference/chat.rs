//! A conversation in the terminal.

mod answer;
mod conversation;
mod editor;
mod images;
mod piped;
mod status_line;

use pomona_cluster_config::Config;
use serde::Serialize;
use serde_json::{Value, json};

use super::choice::usual_model;
use crate::arguments::{Chat, ChatOptions, Run};
use crate::client::endpoint::Endpoint;
use crate::host::wait::try_wait_until;
use crate::models::store;
use crate::terminal::progress::Progress;

/// For a model without a temperature of its own. At the API's default of 1, small models ramble.
const FALLBACK_TEMPERATURE: f32 = 0.7;

#[derive(Clone, Serialize)]
struct ChatRequest {
    model: String,
    messages: Vec<Message>,
    stream: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    temperature: Option<f32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    max_tokens: Option<u32>,
    stream_options: Value,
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
    let endpoint = Endpoint::remote(config, &chat.remote)?.unwrap_or_else(|| Endpoint::new(config));
    let model = match &chat.model {
        Some(model) => model.clone(),
        None => usual_model(config, &endpoint, "--model")?,
    };
    converse(config, &endpoint, model, &chat.options, image_urls)
}

/// Pulls a model unless the cluster has it, and chats with it. Piped input goes before the message.
pub(crate) fn run(config: &Config, run: &Run, progress: &Progress) -> anyhow::Result<()> {
    // Before a download, which may take an hour.
    let image_urls = images::data_urls(&run.options.images)?;
    let endpoint = Endpoint::new(config);
    let model = match &run.model {
        Some(typed) => find_or_pull(config, &endpoint, typed, progress)?,
        None => usual_model(config, &endpoint, "`pomona run MODEL`")?,
    };
    endpoint.check_chat(&model)?;
    let mut options = run.options.clone();
    if !options.message.is_empty() && !options.stdin {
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

fn converse(
    config: &Config,
    endpoint: &Endpoint,
    model: String,
    options: &ChatOptions,
    image_urls: Vec<String>,
) -> anyhow::Result<()> {
    let mut request = ChatRequest::new(model, options);
    if request.temperature.is_none() {
        // An unknown name is left to the request, whose refusal names the nearest one.
        let has_own =
            endpoint.model_entry(&request.model)?.is_some_and(|model| endpoint.has_own_temperature(&model));
        request.temperature = (!has_own).then_some(FALLBACK_TEMPERATURE);
    }

    let message = match options.message.join(" ") {
        message if options.stdin => piped::whole(std::io::stdin(), message)?,
        _ if options.message.is_empty() => return conversation::run(config, endpoint, request, image_urls),
        message => message,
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
