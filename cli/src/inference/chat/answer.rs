//! Streams one answer. Silence may be a long prefill or a frozen process, so it starts a health check, not a timeout.

use std::fmt;
use std::io::BufReader;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow, bail};
use parking_lot::Mutex;
use pomona_admin::status::NodeStatus;
use pomona_admin::{nearest, unknown_name};
use pomona_api::PROGRESS_HEADER;
use pomona_cluster_config::Config;
use pomona_common::ModelName;
use ureq::Body;
use ureq::http::Response;

use super::ChatRequest;
use super::status_line::{Phase, StatusLine};
use super::stream::{Ending, StreamEvent, read};
use crate::client::admin;
use crate::client::endpoint::{ApiError, Endpoint, Readiness};
use crate::host::runtime;
use crate::terminal::tables;

/// Silence after which the endpoint's health is checked.
const SILENCE: Duration = Duration::from_millis(1500);
const EVENT_QUEUE_CAPACITY: usize = 64;
/// Time for the planner to place a model that was just pulled or requested.
const PLANNING_TIMEOUT: Duration = Duration::from_secs(5);
/// Longest wait for a model that a node copies or loads.
const LOAD_TIMEOUT: Duration = Duration::from_mins(10);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

enum Event {
    Streamed(StreamEvent),
    End(anyhow::Result<Ending>),
    /// The reason for the silence, or why no answer can come.
    Checked(anyhow::Result<String>),
    CtrlC,
}

/// Passes Ctrl-C to the latest answer, so that it no longer ends the process.
pub(super) struct CtrlC(Arc<Mutex<Option<SyncSender<Event>>>>);

impl CtrlC {
    pub(super) fn watch() -> anyhow::Result<Self> {
        let watcher = Self(Arc::default());
        let latest = Arc::clone(&watcher.0);
        runtime::on_each_ctrl_c(move || {
            let answer = latest.lock().take();
            if let Some(answer) = answer {
                drop(answer.send(Event::CtrlC));
            }
        })?;
        Ok(watcher)
    }
}

/// Ctrl-C came before any text of the answer.
#[derive(Debug)]
pub(super) struct Interrupted;

impl fmt::Display for Interrupted {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("interrupted")
    }
}

/// The answer was cut within its reasoning; with the cause.
#[derive(Debug)]
pub(super) struct NoAnswer(String);

impl fmt::Display for NoAnswer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "no answer, because the model's reasoning was cut {}", self.0)
    }
}

/// Prints an answer as it arrives, and returns its text: after Ctrl-C, the part that was printed.
pub(super) fn stream(
    config: &Config,
    endpoint: &Endpoint,
    request: &ChatRequest,
    ctrl_c: Option<&CtrlC>,
) -> anyhow::Result<String> {
    let (sender, events) = sync_channel(EVENT_QUEUE_CAPACITY);
    if let Some(CtrlC(latest)) = ctrl_c {
        *latest.lock() = Some(sender.clone());
    }
    let connection = endpoint.with_own_connections();
    let (reader, sent, to_main) = (connection.clone(), request.clone(), sender.clone());
    let own_config = config.clone();
    // Not joined: it ends with its connection.
    std::thread::spawn(move || {
        let outcome = send(&own_config, &reader, &sent).and_then(|response| {
            let pass_on = |event| to_main.send(Event::Streamed(event)).ok().context("the chat ended");
            read(BufReader::new(response.into_body().into_reader()), pass_on)
        });
        drop(to_main.send(Event::End(outcome)));
    });
    let check = || {
        let (config, endpoint) = (config.clone(), endpoint.clone());
        let (model, sender) = (request.model.clone(), sender.clone());
        std::thread::spawn(move || {
            drop(sender.send(Event::Checked(check_health(&config, &endpoint, &model))))
        });
    };
    let answer = follow(&events, StatusLine::new(request.shows_thinking), check, tables::put);
    // Also during a silent prefill, which would otherwise go on.
    connection.disconnect();
    tables::say("");

    let (text, ending) = answer?;
    if let Some(warning) = ending.unseen_warning(&request.model) {
        tables::inform(&warning);
    }
    match ending.cut(request.max_tokens) {
        Some(cut) if ending.has_reasoned && text.is_empty() => return Err(anyhow::Error::msg(NoAnswer(cut))),
        Some(cut) => tables::inform(&format!("warning: the answer was cut {cut}")),
        None => {}
    }
    Ok(text)
}

/// Collects the text. A failed check ends the answer only if nothing arrived while it ran.
fn follow(
    events: &Receiver<Event>,
    mut status: StatusLine,
    mut check: impl FnMut(),
    mut print: impl FnMut(&str) -> bool,
) -> anyhow::Result<(String, Ending)> {
    let mut text = String::new();
    let (mut is_checking, mut is_silent, mut has_begun) = (false, false, false);
    loop {
        match events.recv_timeout(SILENCE) {
            Ok(Event::Streamed(StreamEvent::Text(piece))) => {
                (is_silent, has_begun) = (false, true);
                status.clear();
                text.push_str(&piece);
                if !print(&piece) {
                    return Ok((text, Ending::default()));
                }
            }
            Ok(Event::Streamed(StreamEvent::Reasoning(piece))) => {
                (is_silent, has_begun) = (false, true);
                if text.is_empty() {
                    status.think(&piece);
                }
            }
            Ok(Event::Streamed(StreamEvent::Progress(phase))) => {
                (is_silent, has_begun) = (false, true);
                if text.is_empty() {
                    status.show(phase);
                }
            }
            Ok(Event::Streamed(StreamEvent::KeepAlive)) => is_silent = false,
            Ok(Event::End(outcome)) => return outcome.map(|ending| (text, ending)),
            Ok(Event::CtrlC) if text.is_empty() => return Err(anyhow::Error::msg(Interrupted)),
            Ok(Event::CtrlC) => return Ok((text, Ending::default())),
            Ok(Event::Checked(health)) => {
                is_checking = false;
                match health {
                    Err(error) if is_silent => return Err(error),
                    Ok(reason) if !has_begun => status.show(Phase::Waiting(reason)),
                    _ => {}
                }
            }
            Err(RecvTimeoutError::Timeout) if is_checking => {}
            Err(RecvTimeoutError::Timeout) => {
                (is_checking, is_silent) = (true, true);
                check();
            }
            Err(RecvTimeoutError::Disconnected) => bail!("the response was interrupted: see `pomona logs`"),
        }
    }
}

/// Sends the request, and repeats it while the model is on its way into a node's memory.
fn send(config: &Config, endpoint: &Endpoint, request: &ChatRequest) -> anyhow::Result<Response<Body>> {
    let began = Instant::now();
    loop {
        let error = match endpoint.chat(request, &[(PROGRESS_HEADER, "true")]) {
            Err(error) if error.downcast_ref().is_some_and(ApiError::is_not_loaded) => error,
            Err(error) if error.downcast_ref().is_some_and(ApiError::is_unknown_model) => {
                return Err(with_nearest_model(error, endpoint, &request.model));
            }
            outcome => return outcome,
        };
        let is_coming = !endpoint.is_remote() && {
            let status = admin::status(config).with_context(|| error.to_string())?;
            let model = status.model(&request.model);
            model.is_some_and(|model| status.nodes.iter().any(|node| is_loading(node, &model.record.name)))
        };
        if began.elapsed() >= if is_coming { LOAD_TIMEOUT } else { PLANNING_TIMEOUT } {
            return Err(error);
        }
        std::thread::sleep(RETRY_INTERVAL);
    }
}

fn with_nearest_model(error: anyhow::Error, endpoint: &Endpoint, typed: &str) -> anyhow::Error {
    let models = endpoint.models().unwrap_or_default();
    match nearest(typed, &models) {
        Some(near) if near != typed => anyhow!(unknown_name("model", typed, [near])),
        // The endpoint's advice is `pomona models`, which would need the URL again.
        None if endpoint.is_remote() => anyhow!(unknown_name("model", typed, &models)),
        _ => error,
    }
}

fn is_loading(node: &NodeStatus, model: &ModelName) -> bool {
    let is_planned = node.target.as_ref().is_some_and(|target| target.models.contains_key(model));
    let is_sound = node.report.as_ref().is_some_and(|report| !report.failed.contains(model));
    is_planned && is_sound && !node.has_loaded(model)
}

fn check_health(config: &Config, endpoint: &Endpoint, model: &str) -> anyhow::Result<String> {
    let mut readiness = endpoint.readiness()?;
    // A node ends a request by itself when it loses its coordinators, so this only finds a better reason.
    if endpoint.is_node() && !readiness.loaded.iter().any(|name| name == model) {
        match admin::status(config) {
            Ok(status) => readiness.loaded = status.loaded.iter().map(ToString::to_string).collect(),
            Err(error) => readiness.failing.push(format!("{error:#}")),
        }
    }
    Ok(reason_for_waiting(&readiness, model))
}

fn reason_for_waiting(readiness: &Readiness, model: &str) -> String {
    if readiness.loaded.iter().any(|name| name == model) {
        "the prompt is queued, or being prefilled".to_owned()
    } else if readiness.failing.is_empty() {
        format!("{model} is being loaded, or the prompt is being prefilled; see `pomona ps`")
    } else {
        readiness.failing.join("; ")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Follows an answer that is silent until a check begins, and then has these events.
    fn after_silence(script: Vec<Event>) -> anyhow::Result<String> {
        let (sender, events) = sync_channel(EVENT_QUEUE_CAPACITY);
        let mut script = script.into_iter();
        follow(
            &events,
            StatusLine::new(false),
            || script.by_ref().for_each(|event| sender.send(event).unwrap()),
            |_| true,
        )
        .map(|(text, _)| text)
    }

    #[test]
    fn idle_stream_aborts_only_if_the_health_check_fails() {
        let (text, end) =
            (|| Event::Streamed(StreamEvent::Text("hi".into())), || Event::End(Ok(Ending::default())));
        let frozen = || Event::Checked(Err(anyhow!("frozen")));
        let prefills = Event::Checked(Ok("prefill".into()));
        assert_eq!(after_silence(vec![prefills, text(), end()]).unwrap(), "hi");
        assert_eq!(after_silence(vec![text(), frozen(), end()]).unwrap(), "hi");
        assert_eq!(after_silence(vec![frozen(), end()]).unwrap_err().to_string(), "frozen");
    }

    #[test]
    fn wait_message_shows_the_endpoint_status() {
        let readiness = Readiness {
            failing: vec!["the adopted server does not answer".into()],
            loaded: vec!["a".into()],
        };
        assert!(reason_for_waiting(&readiness, "a").contains("prefilled"));
        assert_eq!(reason_for_waiting(&readiness, "b"), readiness.failing[0]);
    }
}
