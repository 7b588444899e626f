//! The demo's clients. All send to the laptop's endpoint, each from a thread of its own.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use parking_lot::Mutex;
use pomona_rig::events::Events;
use pomona_rig::http;
use serde_json::{Value, json};

pub(super) const AGENTS: usize = 3;
/// Pause of the editor and of the batch client after each answer.
const PAUSE: Duration = Duration::from_secs(1);
/// The laptop knows an editor by its `User-Agent`.
const EDITOR: &str = "Zed/0.198.3";

/// Everything that the clients have got so far.
#[derive(Debug, Clone, Default)]
pub(super) struct Received {
    /// The id of the node that gave each answer.
    pub(super) editor: Vec<String>,
    pub(super) batch: Vec<String>,
    /// Completion tokens of those answers.
    pub(super) short_tokens: u64,
    /// Events with text of each agent's answer; each has at least one token.
    pub(super) agent_events: [u64; AGENTS],
}

#[derive(Default)]
struct Shared {
    url: String,
    model: &'static str,
    received: Mutex<Received>,
    first_failure: Mutex<Option<String>>,
    is_stopped: AtomicBool,
}

/// Threads that are still running when this is dropped end with the laptop.
pub(super) struct DemoClients {
    shared: Arc<Shared>,
    threads: Vec<JoinHandle<()>>,
}

impl DemoClients {
    pub(super) fn new(url: String, model: &'static str) -> Self {
        Self { shared: Arc::new(Shared { url, model, ..Shared::default() }), threads: Vec::new() }
    }

    pub(super) fn start_editor(&mut self) {
        self.repeat("the editor", |shared| {
            let node = shared.ask(EDITOR, &shared.chat("Complete: for apple in", 4))?;
            shared.received.lock().editor.push(node);
            Ok(())
        });
    }

    pub(super) fn start_batch_client(&mut self) {
        self.repeat("the batch client", |shared| {
            let mut body = shared.chat("Describe an orchard.", 12);
            body["service_tier"] = "flex".into();
            let node = shared.ask("demo", &body)?;
            shared.received.lock().batch.push(node);
            Ok(())
        });
    }

    /// An agent reads one long answer. Like real ones, it names no class.
    pub(super) fn start_agent(&mut self, agent: usize, max_tokens: u32) {
        self.spawn("an agent", move |shared| shared.read_long_answer(agent, max_tokens));
    }

    /// Fails if any request has failed.
    pub(super) fn received(&self) -> anyhow::Result<Received> {
        if let Some(failure) = &*self.shared.first_failure.lock() {
            bail!("{failure}");
        }
        Ok(self.shared.received.lock().clone())
    }

    /// The agents hang up, and the others send no further request.
    pub(super) fn stop(&self) {
        self.shared.is_stopped.store(true, Ordering::Relaxed);
    }

    pub(super) fn have_ended(&self) -> bool {
        self.threads.iter().all(JoinHandle::is_finished)
    }

    fn repeat(&mut self, client: &'static str, request: fn(&Shared) -> anyhow::Result<()>) {
        self.spawn(client, move |shared| {
            while !shared.is_stopped.load(Ordering::Relaxed) {
                request(shared)?;
                std::thread::sleep(PAUSE);
            }
            Ok(())
        });
    }

    fn spawn(
        &mut self,
        client: &'static str,
        work: impl FnOnce(&Shared) -> anyhow::Result<()> + Send + 'static,
    ) {
        let shared = Arc::clone(&self.shared);
        self.threads.push(std::thread::spawn(move || {
            if let Err(error) = work(&shared) {
                shared.first_failure.lock().get_or_insert(format!("a request of {client} failed: {error:#}"));
            }
        }));
    }
}

impl Shared {
    fn chat(&self, prompt: &str, max_tokens: u32) -> Value {
        json!({ "model": self.model, "max_tokens": max_tokens, "messages": [{ "role": "user", "content": prompt }] })
    }

    /// Returns the id of the node that has answered.
    fn ask(&self, user_agent: &str, body: &Value) -> anyhow::Result<String> {
        let mut response = http::agent().post(&self.url).header("user-agent", user_agent).send_json(body)?;
        let answer: Value = response.body_mut().read_json()?;
        ensure!(response.status() == 200, "{}", answer["error"]["message"]);

        self.received.lock().short_tokens += answer["usage"]["completion_tokens"].as_u64().unwrap_or(0);
        Ok(answer["pomona"][0]["node"].as_str().context("the answer names no node")?.to_owned())
    }

    fn read_long_answer(&self, agent: usize, max_tokens: u32) -> anyhow::Result<()> {
        let mut body = self.chat(&format!("Rewrite module {agent}, and explain each step."), max_tokens);
        body["stream"] = true.into();
        body["ignore_eos"] = true.into();
        // A small model soon repeats itself otherwise, and speculation then ends the answer many times sooner.
        body["temperature"] = 2.into();

        let mut events = Events::new(http::open_stream(&http::agent(), &self.url, &body)?);
        while !self.is_stopped.load(Ordering::Relaxed) {
            let event = events.next_json()?;
            ensure!(event["error"].is_null(), "{}", event["error"]["message"]);
            self.received.lock().agent_events[agent] +=
                u64::from(pomona_rig::events::content(&event).is_some());
        }
        Ok(())
    }
}
