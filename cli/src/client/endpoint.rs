//! A client of `/v1`, usually this machine's. It sends the API key of the environment, or else proves to
//! this machine's coordinator that it runs as the owner of the state folder.

pub(crate) mod batches;
mod connections;
pub(crate) mod models;
pub(crate) mod remote;

use std::fmt;
use std::io::{self, BufRead};
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, anyhow, bail};
use pomona_admin::tools::API_KEY_VARIABLE;
use pomona_api::Denied;
use pomona_cluster_config::{Config, STARTER_MODEL};
use pomona_common::{ModelTask, sse};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use ureq::http::{Response, StatusCode};
use ureq::tls::TlsConfig;
use ureq::{Body, RequestBuilder};

use crate::client::admin;
use crate::host::machine::Machine;
use crate::host::part::Part;
use crate::host::settings::running_config;
use crate::host::start::start_command;
use crate::terminal::tables;

/// Guards against a hung endpoint only: a running one ends stalled answers itself.
const REQUEST_TIMEOUT: Duration = Duration::from_hours(24);
/// Time limit of requests that an endpoint answers from memory.
const QUERY_TIMEOUT: Duration = Duration::from_secs(6);

#[derive(Clone)]
pub(crate) struct Endpoint {
    agent: ureq::Agent,
    base: String,
    key: Option<String>,
    /// The process that serves it.
    server: Part,
    /// A failure looks up what runs by then, since a conversation may outlive the server.
    config: Config,
    /// Whether another machine serves it.
    is_remote: bool,
}

/// The body of `/v1/ready`.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Readiness {
    pub(crate) failing: Vec<String>,
    pub(crate) loaded: Vec<String>,
}

#[derive(Debug, Deserialize)]
pub(crate) struct ApiError {
    message: String,
    code: Option<String>,
}

impl ApiError {
    pub(crate) fn is_not_loaded(&self) -> bool {
        matches!(self.code.as_deref(), Some("model_not_loaded" | "node_not_ready"))
    }

    pub(crate) fn is_unknown_model(&self) -> bool {
        self.code.as_deref() == Some("model_not_found")
    }
}

impl fmt::Display for ApiError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

#[derive(Deserialize)]
struct ErrorBody {
    error: ApiError,
}

#[derive(Deserialize)]
struct ModelList {
    data: Vec<ListedModel>,
}

#[derive(Deserialize)]
struct ListedModel {
    id: String,
    /// Absent for adopted models.
    task: Option<ModelTask>,
}

/// Fails for an embedding or rerank model.
pub(crate) fn check_chat(model: &str, task: Option<ModelTask>) -> anyhow::Result<()> {
    let route = match task.unwrap_or_default() {
        ModelTask::Chat => return Ok(()),
        ModelTask::Embedding => "embeddings",
        ModelTask::Rerank => "rerank",
    };
    bail!("{model} is not a chat model: it answers at /v1/{route}")
}

impl ModelList {
    fn chat_models(self) -> anyhow::Result<Vec<String>> {
        let has_models = !self.data.is_empty();
        let chat = self.data.into_iter().filter(|model| check_chat(&model.id, model.task).is_ok());
        let names: Vec<String> = chat.map(|model| model.id).collect();
        anyhow::ensure!(
            !has_models || !names.is_empty(),
            "only embedding and rerank models are stored: download a chat model with `pomona pull OWNER/MODEL`"
        );
        Ok(names)
    }
}

impl Endpoint {
    /// The endpoint for the owner's own requests, which run on this machine first.
    pub(crate) fn for_tools(config: &Config) -> Self {
        Self::of_part(config, Machine::of(config).part_for_tools())
    }

    /// As [`Self::for_tools`]. Without a key that only the node needs, a chat goes to the coordinator.
    pub(crate) fn for_chat(config: &Config) -> Self {
        // The configured address may lead to a coordinator that this state folder does not know, as a tunnel does.
        if !Part::ALL.into_iter().any(|part| Machine::of(config).runs(part)) {
            return Self::of_cluster(config);
        }

        let own = Self::for_tools(config);
        let is_open = |part| Machine::of(config).runs(part) && !needs_key(config, part);
        if own.key.is_some() || is_open(own.server) || !is_open(Part::Coordinator) {
            return own;
        }

        tables::inform(&format!(
            "warning: this machine's node needs {API_KEY_VARIABLE}; without it, any machine of the cluster may answer"
        ));
        Self::of_part(config, Part::Coordinator)
    }

    fn of_part(config: &Config, part: Part) -> Self {
        let base = format!("http://{}/v1", Machine::of(config).http(part));
        Self { base, server: part, ..Self::of_cluster(config) }
    }

    /// The endpoint at which this machine answers for the whole cluster: its coordinator's, if it has one.
    pub(crate) fn of_cluster(config: &Config) -> Self {
        let key = std::env::var(API_KEY_VARIABLE).ok();
        let keyless = key.is_none().then(|| keyless_node(config)).flatten();
        Self {
            agent: agent(TlsConfig::default()),
            base: format!("http://{}/v1", keyless.unwrap_or_else(|| admin::endpoint(config))),
            key,
            server: if keyless.is_some() || Machine::of(config).is_member() {
                Part::Node
            } else {
                Part::Coordinator
            },
            config: config.clone(),
            is_remote: false,
        }
    }

    /// The endpoint with this machine's batch jobs: its node's, if its coordinator is stopped or was removed.
    pub(crate) fn for_batches(config: &Config) -> Self {
        let machine = Machine::of(config);
        let has_both = machine.has_coordinator() && machine.runs(Part::Node);
        if !has_both || has_serving_coordinator(config) {
            return Self::of_cluster(config);
        }
        Self::of_part(config, Part::Node)
    }

    /// The endpoint of a cluster that does not know the user's key.
    pub(crate) fn without_key(config: &Config) -> Self {
        Self { key: None, ..Self::of_cluster(config) }
    }

    /// Its URL without `/v1`.
    pub(crate) fn origin(&self) -> &str {
        self.base.strip_suffix("/v1").unwrap_or(&self.base)
    }

    /// Whether a node serves it, which knows only its own loaded models.
    pub(crate) fn is_node(&self) -> bool {
        self.server == Part::Node
    }

    /// Succeeds once a model answers.
    pub(crate) fn ready(&self) -> anyhow::Result<()> {
        let failing = self.readiness()?.failing;
        anyhow::ensure!(failing.is_empty(), "not ready: {}", failing.join("; "));
        Ok(())
    }

    pub(crate) fn readiness(&self) -> anyhow::Result<Readiness> {
        let mut response = self.query("ready")?;
        if response.status() != StatusCode::SERVICE_UNAVAILABLE {
            response = self.checked(response)?;
        }
        response.body_mut().read_json().map_err(|error| self.failure(error))
    }

    fn model<T: DeserializeOwned>(&self, name: &str) -> anyhow::Result<Option<T>> {
        let encoded: String = name.bytes().map(|byte| format!("%{byte:02X}")).collect();
        let response = self.query(&format!("models/{encoded}"))?;
        if response.status() == StatusCode::NOT_FOUND {
            return Ok(None);
        }
        let model = self.checked(response)?.body_mut().read_json();
        model.map(Some).map_err(|error| self.failure(error))
    }

    pub(crate) fn models(&self) -> anyhow::Result<Vec<String>> {
        let list = self.model_list()?;
        Ok(list.data.into_iter().map(|model| model.id).collect())
    }

    /// Lists the models that can chat; fails if there are only others.
    fn chat_models(&self) -> anyhow::Result<Vec<String>> {
        self.model_list()?.chat_models()
    }

    fn model_list(&self) -> anyhow::Result<ModelList> {
        let list = self.checked(self.query("models")?)?.body_mut().read_json();
        list.map_err(|error| self.failure(error))
    }

    /// Fails for an embedding or rerank model. An unknown name is left to the request.
    pub(crate) fn model_or_first(&self, given: Option<&str>) -> anyhow::Result<String> {
        let Some(name) = given else {
            return default_model(self.chat_models()?, &self.readiness()?.loaded);
        };
        if let Some(model) = self.model::<ListedModel>(name)? {
            check_chat(&model.id, model.task)?;
        }
        Ok(name.to_owned())
    }

    /// Sends a chat request; a refusal is an error.
    pub(crate) fn chat(
        &self,
        body: &impl Serialize,
        headers: &[(&str, &str)],
    ) -> anyhow::Result<Response<Body>> {
        let mut request = self.with_key(self.agent.post(format!("{}/chat/completions", self.base)));
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        self.checked(request.send_json(body).map_err(|error| self.failure(error))?)
    }

    fn query(&self, path: &str) -> anyhow::Result<Response<Body>> {
        let request = self.with_key(self.agent.get(format!("{}/{path}", self.base)));
        let request = request.config().timeout_global(Some(QUERY_TIMEOUT)).build();
        request.call().map_err(|error| self.failure(error))
    }

    fn failure(&self, error: ureq::Error) -> anyhow::Error {
        if self.is_remote {
            return self.remote_failure(&error);
        }
        let (base, server, start) = (&self.base, self.server, start_command(&self.config));
        match error {
            ureq::Error::Timeout(_) => anyhow!(
                "this machine's {server} does not answer at {base}: it is frozen or overloaded. See `pomona logs`, or restart it"
            ),
            error => {
                anyhow!("cannot reach this machine's {server} at {base} ({error}): start it with `{start}`")
            }
        }
    }

    fn checked(&self, mut response: Response<Body>) -> anyhow::Result<Response<Body>> {
        let status = response.status();
        if status.is_success() {
            return Ok(response);
        }
        let Ok(ErrorBody { error }) = response.body_mut().read_json() else {
            bail!("{} answered {status}: is it Pomona's endpoint?", self.base);
        };
        match (status, &self.key) {
            // No key opens that port.
            _ if error.message == Denied::Rented { has_key: false }.to_string() => {
                Err(anyhow::Error::msg(error))
            }
            (StatusCode::UNAUTHORIZED, _) if self.is_remote => {
                bail!(
                    "{error} (ask its operator for a key, and put {API_KEY_VARIABLE}=KEY before this command)"
                )
            }
            (StatusCode::UNAUTHORIZED, None) => bail!(
                "this endpoint needs an API key: create one with `pomona key create NAME`, and put {API_KEY_VARIABLE}=KEY before this command"
            ),
            (StatusCode::UNAUTHORIZED, Some(_)) => {
                bail!(
                    "{error} (the key is from {API_KEY_VARIABLE}; `pomona key create NAME` creates another)"
                )
            }
            _ => Err(anyhow::Error::msg(error)),
        }
    }

    fn with_key<B>(&self, request: RequestBuilder<B>) -> RequestBuilder<B> {
        let own_key = self.key.clone().filter(|key| key.starts_with(pomona_api::KEY_PREFIX));
        match own_key.or_else(|| self.owners_key()).or_else(|| self.key.clone()) {
            Some(key) => request.header("authorization", format!("Bearer {key}")),
            None => request,
        }
    }

    /// The state folder's secret, if this machine's running coordinator serves the endpoint. Any account's program
    /// could hold the port of a stopped one.
    pub(crate) fn owners_key(&self) -> Option<String> {
        let is_own = !self.is_remote && !self.is_node() && Machine::of(&self.config).runs(Part::Coordinator);
        is_own.then(|| pomona_api::owner_secret(&self.config.state).ok()).flatten()
    }
}

fn agent(tls: TlsConfig) -> ureq::Agent {
    let agent = ureq::Agent::config_builder().http_status_as_error(false).proxy(None);
    agent.timeout_global(Some(REQUEST_TIMEOUT)).tls_config(tls).build().into()
}

/// The address of this machine's running node, if it needs no key while the coordinator beside it does.
fn keyless_node(config: &Config) -> Option<SocketAddr> {
    let machine = Machine::of(config);
    if !machine.has_coordinator() {
        return None;
    }
    machine.running(Part::Node)?;
    let is_better = needs_key(config, Part::Coordinator) && !needs_key(config, Part::Node);
    is_better.then(|| machine.http(Part::Node))
}

fn needs_key(config: &Config, part: Part) -> bool {
    let running = running_config(config, part);
    running.needs_keys(match part {
        Part::Coordinator => running.coordinator_http,
        Part::Node => running.node_http,
    })
}

fn has_serving_coordinator(config: &Config) -> bool {
    let listed = admin::call_within(config, QUERY_TIMEOUT, &pomona_admin::coordinators::LIST, []);
    listed.is_some_and(|coordinators| coordinators.iter().any(|one| one.this))
}

#[derive(Debug, PartialEq)]
pub(crate) enum StreamLine {
    Data(String),
    /// The whole line, with its colon.
    Comment(String),
}

/// The events and comments of a streamed chat, up to its end mark.
pub(crate) fn chat_lines(stream: impl BufRead) -> impl Iterator<Item = io::Result<StreamLine>> {
    let classify = |line: String| match sse::data(&line) {
        Some(data) => Some(StreamLine::Data(data.to_owned())),
        None => line.starts_with(':').then_some(StreamLine::Comment(line)),
    };
    stream
        .lines()
        .filter_map(move |line| line.map(classify).transpose())
        .take_while(|line| !matches!(line, Ok(StreamLine::Data(data)) if data == "[DONE]"))
}

/// The data of [`chat_lines`].
pub(crate) fn chat_events(stream: impl BufRead) -> impl Iterator<Item = io::Result<String>> {
    chat_lines(stream).filter_map(|line| match line {
        Ok(StreamLine::Data(data)) => Some(Ok(data)),
        Ok(StreamLine::Comment(_)) => None,
        Err(error) => Some(Err(error)),
    })
}

/// Prefers a loaded model, and then any other to the starter model.
fn default_model(listed: Vec<String>, loaded: &[String]) -> anyhow::Result<String> {
    let first = listed.into_iter().min_by_key(|name| (!loaded.contains(name), name == STARTER_MODEL));
    first.context("no model is stored: download one with `pomona pull OWNER/MODEL`")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_model_prefers_loaded_and_starter_is_last() {
        let names = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>();
        let default =
            |loaded: &[&str]| default_model(names(&[STARTER_MODEL, "a", "b"]), &names(loaded)).unwrap();
        assert_eq!(default(&["b", STARTER_MODEL]), "b");
        assert_eq!(default(&[STARTER_MODEL]), STARTER_MODEL);
        assert_eq!(default(&[]), "a");
    }

    #[test]
    fn chat_events_skip_heartbeats_and_end_at_the_mark() {
        let stream = ": ping\n\ndata: 1\n\ndata: 2\n\ndata: [DONE]\n\ndata: 3\n\n";
        assert_eq!(chat_events(stream.as_bytes()).map(Result::unwrap).collect::<Vec<_>>(), ["1", "2"]);
        assert_eq!(
            chat_lines(stream.as_bytes()).next().unwrap().unwrap(),
            StreamLine::Comment(": ping".into())
        );
    }

    #[test]
    fn encoders_are_never_chat_models() {
        let of = |models: &str| {
            let list: ModelList = serde_json::from_str(&format!(r#"{{"data":[{models}]}}"#)).unwrap();
            list.chat_models()
        };
        let encoders = r#"{"id":"e","task":"embedding"},{"id":"r","task":"rerank"}"#;
        let others = r#"{"id":"c","task":"chat"},{"id":"adopted","task":null},{"id":"old"}"#;
        assert_eq!(of(&format!("{encoders},{others}")).unwrap(), ["c", "adopted", "old"]);
        assert!(of(encoders).unwrap_err().to_string().contains("only embedding"));
        assert!(of("").unwrap().is_empty());
    }
}
