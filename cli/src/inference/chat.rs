//! A conversation in the terminal.

mod answer;

use std::io::{BufRead, IsTerminal, Write};

use pomona_cluster_config::Config;
use serde::Serialize;

use crate::arguments::{Chat, ChatOptions, Run};
use crate::client::admin;
use crate::client::endpoint::{Endpoint, default_model};
use crate::models::store;
use crate::terminal::progress::Progress;
use crate::terminal::tables;

const COMMANDS: &str = "/clear forgets the conversation, /bye ends the chat";

#[derive(Clone, Serialize)]
struct ChatRequest {
    model: String,
    messages: Vec<Message>,
    stream: bool,
    temperature: f32,
    max_tokens: u32,
}

#[derive(Clone, Serialize)]
struct Message {
    role: &'static str,
    content: String,
}

impl ChatRequest {
    fn push(&mut self, role: &'static str, content: String) {
        self.messages.push(Message { role, content });
    }
}

pub(crate) fn chat(config: &Config, chat: &Chat) -> anyhow::Result<()> {
    let endpoint = Endpoint::new(config);
    let model = match &chat.model {
        Some(model) => model.clone(),
        None => usual_model(config, &endpoint)?,
    };
    converse(config, &endpoint, model, &chat.options)
}

/// The model of a command without `--model`.
pub(crate) fn usual_model(config: &Config, endpoint: &Endpoint) -> anyhow::Result<String> {
    default_model(endpoint.chat_models()?, &loaded_models(config, endpoint)?)
}

/// Pulls a model unless the cluster has it, and chats with it.
pub(crate) fn run(config: &Config, run: &Run, progress: &Progress) -> anyhow::Result<()> {
    let endpoint = Endpoint::new(config);
    let stored_as = store::default_name(&run.model).map(|name| name.to_string());
    for name in [run.model.clone()].into_iter().chain(stored_as) {
        if endpoint.has_model(&name)? {
            endpoint.check_chat(&name)?;
            return converse(config, &endpoint, name, &run.options);
        }
    }
    if !run.model.contains(['/', ':']) {
        let unknown = pomona_admin::unknown_name("model", &run.model, endpoint.models()?);
        anyhow::bail!("{unknown} (OWNER/MODEL pulls one from the hub)");
    }
    let name = store::store(config, &run.model, None, progress)?.name;
    store::wait_until(
        &format!("the endpoint does not list {name} yet: see `pomona status`"),
        || endpoint.has_model(name.as_str()),
    )?;
    endpoint.check_chat(name.as_str())?;
    converse(config, &endpoint, name.to_string(), &run.options)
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
) -> anyhow::Result<()> {
    let mut request = ChatRequest {
        model,
        messages: Vec::new(),
        stream: true,
        temperature: options.temperature,
        max_tokens: options.max_tokens,
    };
    if let Some(system) = &options.system {
        request.push("system", system.clone());
    }
    if !options.message.is_empty() {
        request.push("user", options.message.join(" "));
        return answer::stream(config, endpoint, &request).map(drop);
    }
    let preamble = request.messages.len();
    let is_terminal = std::io::stdin().is_terminal();
    if is_terminal {
        tables::inform(&format!("Chatting with {}. {COMMANDS}.", request.model));
    }
    let mut lines = std::io::stdin().lock().lines();
    loop {
        if is_terminal {
            let _ = write!(std::io::stderr(), "\n>>> ");
        }
        let Some(line) = lines.next().transpose()? else {
            return Ok(());
        };
        match line.trim() {
            "" => {}
            "/bye" | "/exit" => return Ok(()),
            "/clear" => request.messages.truncate(preamble),
            "/?" | "/help" => tables::inform(COMMANDS),
            _ => {
                request.push("user", line);
                let text = answer::stream(config, endpoint, &request)?;
                request.push("assistant", text);
            }
        }
    }
}
