//! Inspects a server before it is adopted.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, anyhow, bail};
use pomona_common::ModelName;
use pomona_common::policy::timeouts::ProgressTimeouts;
use pomona_node::adopted::capacity::{self, Capacity};
use pomona_node::adopted::fill::{self, FillSupport};
use pomona_node::adopted::servers::{self, STARTED_MODEL};
use pomona_node::adopted::{local_address, ollama};

use crate::terminal::tables;

/// Assumed where neither the server nor the operator says.
const DEFAULT_CONTEXT: u32 = 32_768;
const DEFAULT_SLOTS: u32 = 2;
/// Maximum parallel requests of one server.
pub(super) const SLOTS_MAX: u32 = 256;

/// A server that has answered.
pub(super) struct Inspected {
    /// Base of its API.
    pub(super) url: String,
    pub(super) port: u16,
    /// The server's name for the model.
    pub(super) model: String,
    /// The cluster's name for it.
    pub(super) name: ModelName,
    pub(super) capacity: Capacity,
    pub(super) fill: FillSupport,
}

/// Adds the scheme, and `/v1` to a URL without a path; the URL as it was given comes second.
pub(super) fn candidates(url: &str) -> Vec<String> {
    let url = url.trim_end_matches('/');
    let url = if url.contains("://") { url.to_owned() } else { format!("http://{url}") };
    if local_address(&url).is_ok_and(|address| address.base.is_empty()) {
        vec![format!("{url}/v1"), url]
    } else {
        vec![url]
    }
}

pub(super) async fn inspect(
    (url, key_file): (&str, Option<&Path>),
    model: Option<&str>,
    name: Option<&str>,
) -> anyhow::Result<Inspected> {
    let mut first_error = None;
    for url in candidates(url) {
        let address = local_address(&url).map_err(|why| anyhow!("{url}: {why}"))?;
        let port = address.port;
        let client =
            servers::client(address, key_file, ProgressTimeouts::default()).map_err(anyhow::Error::msg)?;
        let listed = match servers::models(&client).await {
            Ok(listed) => listed,
            Err(error) => {
                first_error.get_or_insert(error);
                continue;
            }
        };
        let model = select(&url, &listed, model, has_adapter(port))?;
        if model == STARTED_MODEL && name.is_none() {
            bail!("{url} has no name for the model that it was started with: give one with --name");
        }
        let text = name.map_or_else(|| ollama::cluster_name(&model), str::to_owned);
        let name: ModelName = text.parse().with_context(|| {
            format!("`{text}` is not a valid model name in the cluster: give another with --name")
        })?;
        let generates = servers::load_model(&client, name.clone(), &model)
            .await
            .with_context(|| format!("{url} does not answer for `{model}`"))?;
        let capacity = capacity::read(&client, &model).await;
        let fill = if capacity::is_llama_server(&client).await {
            FillSupport::Infill
        } else if generates && !capacity.is_ollama {
            fill::probe(&client, name.clone(), &model).await
        } else {
            FillSupport::Suffix
        };
        return Ok(Inspected { url, port, model, name, capacity, fill });
    }
    let error = first_error.context("no address")?;
    let hint = if error.is_unauthorized() && key_file.is_none() {
        " (it asks for an API key: --key-file)"
    } else {
        ""
    };
    Err(error).with_context(|| format!("{url} does not answer as a server of OpenAI's API{hint}"))
}

/// Whether the server on a port is mlx_lm.server with an adapter. Only its command line tells.
pub(super) fn has_adapter(port: u16) -> bool {
    let command_line =
        |pid: u32| Command::new("ps").args(["-ww", "-o", "args=", "-p", &pid.to_string()]).output().ok();
    let shown = pomona_node::listener(port).and_then(command_line);
    shown.is_some_and(|shown| names_adapter(&String::from_utf8_lossy(&shown.stdout)))
}

/// Python's options may be abbreviated.
fn names_adapter(command_line: &str) -> bool {
    command_line.contains("mlx_lm") && command_line.split_whitespace().any(|word| word.starts_with("--ada"))
}

fn select(url: &str, listed: &[String], wanted: Option<&str>, has_adapter: bool) -> anyhow::Result<String> {
    match wanted {
        Some(STARTED_MODEL) => return Ok(STARTED_MODEL.to_owned()),
        None if has_adapter => return Ok(STARTED_MODEL.to_owned()),
        Some(wanted) if has_adapter => tables::inform(&format!(
            "warning: {url} answers for `{wanted}` without its adapter: `--model {STARTED_MODEL}` is the fine-tune"
        )),
        Some(_) | None => {}
    }
    let all = listed.join(", ");
    let untagged = listed.iter().map(|name| name.trim_end_matches(":latest"));
    match (wanted, listed) {
        // macMLX lists only the model that it has loaded.
        (_, []) => bail!("{url} lists no model: load one there first"),
        (Some(wanted), _) => {
            ollama::find(listed, wanted).cloned().with_context(|| {
                match pomona_admin::nearest(wanted, untagged) {
                    Some(near) => format!("{url} has no `{wanted}`: did you mean `{near}`? It has {all}"),
                    None => format!("{url} has no `{wanted}`; it has {all}"),
                }
            })
        }
        (None, [only]) => Ok(only.clone()),
        (None, _) => bail!("{url} has several models: say which with --model, of {all}"),
    }
}

/// The limits with which a server is adopted.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Limits {
    pub(super) context: u32,
    /// Origin of the context: `server`, `option` or `guess`.
    pub(super) context_from: &'static str,
    pub(super) slots: u32,
    /// Tokens that all slots have together, or 0 if each has its own.
    pub(super) shared_context: u32,
}

/// Options take precedence over the server's report, but cannot enlarge its context.
pub(super) fn limits(reported: Capacity, context: Option<u32>, slots: Option<u32>) -> Limits {
    let (context, context_from) = match (context, reported.context) {
        (Some(wanted), Some(real)) if wanted > real => (real, "server"),
        (Some(wanted), _) => (wanted, "option"),
        (None, Some(real)) => (real, "server"),
        (None, None) => (DEFAULT_CONTEXT, "guess"),
    };

    // No server says whether it was started with separate contexts, so only an operator can.
    let shared_context = reported.context.filter(|_| reported.is_shared && slots.is_none()).unwrap_or(0);
    let slots = slots.or(reported.slots).unwrap_or(DEFAULT_SLOTS).min(SLOTS_MAX);
    Limits { context, context_from, slots, shared_context }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_url_without_a_path_is_tried_with_v1_first() {
        let both = ["http://127.0.0.1:4242/v1", "http://127.0.0.1:4242"];
        assert_eq!(candidates("127.0.0.1:4242"), both);
        assert_eq!(candidates("http://127.0.0.1:4242/"), both);
        assert_eq!(candidates("http://127.0.0.1:4242/v1/"), both[..1]);
    }

    #[test]
    fn a_servers_adapter_is_adopted_unless_another_model_is_named() {
        assert!(names_adapter("python3 -m mlx_lm server --model base --adapter-path=adapters"));
        assert!(!names_adapter("python3 /bin/mlx_lm.server --model adapters/base"));
        assert!(!names_adapter("other-server --adapter x"));

        let listed = ["base".to_owned()];
        for (wanted, has_adapter, expected) in [
            (None, true, STARTED_MODEL),
            (None, false, "base"),
            (Some("base"), true, "base"),
            (Some(STARTED_MODEL), false, STARTED_MODEL),
        ] {
            assert_eq!(select("url", &listed, wanted, has_adapter).unwrap(), expected);
        }
    }

    #[test]
    fn options_override_the_server_but_never_exceed_its_context() {
        let llama = Capacity { context: Some(2048), slots: Some(1), is_ollama: false, is_shared: true };
        for (reported, context, slots, expected) in [
            (llama, None, None, (2048, "server", 1)),
            (llama, Some(4096), None, (2048, "server", 1)),
            (llama, Some(1000), Some(3), (1000, "option", 3)),
            (Capacity::default(), Some(100_000), None, (100_000, "option", 2)),
            (Capacity::default(), None, None, (32_768, "guess", 2)),
        ] {
            let limits = limits(reported, context, slots);
            assert_eq!((limits.context, limits.context_from, limits.slots), expected);
        }

        assert_eq!(limits(llama, Some(1000), None).shared_context, 2048);
        assert_eq!(limits(llama, None, Some(4)).shared_context, 0);
    }
}
