//! The HTTP client.

use std::io::BufReader;
use std::time::Duration;

use anyhow::bail;
use serde_json::Value;
use ureq::{Agent, Body, BodyReader};

/// Bound of one request: a real engine on a slow or loaded machine takes minutes.
const REQUEST_TIMEOUT: Duration = Duration::from_mins(15);

/// The body of a running response. Dropping it cancels the request.
pub type StreamBody = BufReader<BodyReader<'static>>;

/// A client without proxy and without errors for statuses.
pub fn agent() -> Agent {
    agent_with_timeout(REQUEST_TIMEOUT)
}

pub fn agent_with_timeout(timeout: Duration) -> Agent {
    Agent::config_builder()
        .http_status_as_error(false)
        .timeout_global(Some(timeout))
        .proxy(None)
        .build()
        .into()
}

/// Posts JSON, and reads the JSON of the response.
///
/// # Errors
/// No response, another status than 200, or no JSON.
pub fn post(agent: &Agent, url: &str, body: &Value) -> anyhow::Result<Value> {
    let text = send(agent, url, body)?.read_to_string()?;
    Ok(serde_json::from_str(&text)?)
}

/// Posts JSON, and returns once the response begins.
///
/// # Errors
/// No response, or another status than 200. The message then begins with the status, and has the body.
pub fn open_stream(agent: &Agent, url: &str, body: &Value) -> anyhow::Result<StreamBody> {
    Ok(BufReader::new(send(agent, url, body)?.into_reader()))
}

fn send(agent: &Agent, url: &str, body: &Value) -> anyhow::Result<Body> {
    let mut response = agent.post(url).send_json(body)?;
    if response.status() != 200 {
        let text = response.body_mut().read_to_string().unwrap_or_default();
        bail!("{}: {text}", response.status());
    }
    Ok(response.into_body())
}
