//! Servers of other programs as engines.

mod inspect;

use std::path::{Path, PathBuf};

use anyhow::{Context, bail};
use pomona_admin::{shell_quoted, shell_word};
use pomona_cluster_config::{Config, EngineKind};
use pomona_common::ModelName;
use pomona_common::machine::capacity::RESERVE_BYTES;
use pomona_common::state_folder::node_entry;
use pomona_common::unit::{Bytes, Reading};
use pomona_node::adopted::servers::{self, Found, KNOWN};
use pomona_node::adopted::{self, Adopted, GpuLease, local_address, ollama};
use serde_json::{Value, json};

use self::inspect::{Limits, SLOTS_MAX, candidates, inspect, limits};
use crate::arguments::EngineCommand;
use crate::host::machine::Machine;
use crate::host::part::Part;
use crate::models::losses::Consent;
use crate::models::store::taken_name::confirm_name;
use crate::terminal::{format, tables};

pub(crate) fn run(config: &Config, command: &EngineCommand, json: bool) -> anyhow::Result<()> {
    let machine = Machine::of(config);
    let node = machine.node_folder();
    match command {
        EngineCommand::Detect => list_detected(config, json),
        EngineCommand::Adopt { url, model, name, slots, context, key_file, force, yes } => {
            if slots.is_some_and(|slots| !(1..=SLOTS_MAX).contains(&slots)) || *context == Some(0) {
                bail!("--slots must be between 1 and {SLOTS_MAX}, and --context at least 1");
            }
            // The node reads it too, from its own working directory.
            let key_file = key_file.as_ref().map(|file| {
                let absolute = std::path::absolute(file);
                absolute.with_context(|| format!("{}", file.display()))
            });
            let key_file = key_file.transpose()?;
            let mut addresses = candidates(url).into_iter().flat_map(|url| local_address(&url));
            if addresses.any(|address| is_own(config, address.port)) {
                bail!(
                    "{url} is Pomona's own endpoint: give the address of the other server, which `pomona engine detect` finds"
                );
            }
            let server = (url.as_str(), key_file.as_deref());
            let server = crate::host::runtime::current_thread()?.block_on(inspect(
                server,
                model.as_deref(),
                name.as_deref(),
            ))?;
            let limits = limits(server.capacity, *context, *slots);
            if let Some(wanted) = context.filter(|wanted| *wanted > limits.context) {
                tables::inform(&format!(
                    "warning: --context is {wanted} tokens, but the server runs the model with {}, which is used instead",
                    limits.context
                ));
            }
            let memory = memory(server.port);
            fits(&memory, *force)?;
            let accepted = confirm_name(config, &server.name, Consent::of(*yes, json))?;
            let adopted = Adopted {
                url: server.url,
                model: server.model,
                slots: limits.slots,
                context: limits.context,
                memory_bytes: memory.of_server.unwrap_or_default(),
                adopted_s: pomona_clocks::wall_s(),
                key_file,
                is_ollama: server.capacity.is_ollama,
                fill: server.fill,
                shared_context: Some(limits.shared_context),
            };
            let mut record = adopt(&node, &adopted, &server.name)?;
            accepted.apply(config, &adopted.record(server.name.clone()))?;
            if json {
                record["context_from"] = limits.context_from.into();
                tables::print_json(&record);
            } else {
                let has_running_node = machine.runs(Part::Node);
                tables::say(&describe_adoption(&server.name, &adopted.url, has_running_node));
                tables::say(&describe_limits(&limits, adopted.is_ollama));
            }
            Ok(())
        }
        EngineCommand::Show => show(&node, json),
        EngineCommand::Release => release(&node),
    }
}

fn list_detected(config: &Config, json: bool) -> anyhow::Result<()> {
    let found = detect(config)?;
    if json {
        let listed = found.iter().map(|one| json!({ "who": one.who, "url": one.url, "models": one.models }));
        tables::print_json(&listed.collect::<Value>());
    } else {
        offer(&found);
    }
    Ok(())
}

/// Servers that run beside the node's GPU engine or beside an adopted server: probable program, and URL.
pub(crate) fn not_adopted(config: &Config) -> Vec<(&'static str, String)> {
    let lease = lease(&Machine::of(config).node_folder()).ok().flatten();
    if lease.is_none() && config.engine != EngineKind::Mlx {
        return Vec::new();
    }
    let found = detect(config).unwrap_or_default().into_iter();
    let others =
        found.filter(|one| lease.as_ref().is_none_or(|lease| !is_same_server(&lease.server, &one.url)));
    others.map(|one| (one.who, one.url)).collect()
}

/// Finds inference servers on their usual ports.
fn detect(config: &Config) -> anyhow::Result<Vec<Found>> {
    let mut others = KNOWN.to_vec();
    let host = std::env::var("OLLAMA_HOST").ok();
    if let Some(port) = host.and_then(|host| ollama::local_port(&host)) {
        others.retain(|(known, _)| *known != port);
        others.push((port, "Ollama"));
    }
    others.retain(|(port, _)| !is_own(config, *port));
    Ok(crate::host::runtime::current_thread()?.block_on(servers::detect(&others)))
}

/// Whether Pomona answers on this port, as far as this command knows its settings.
fn is_own(config: &Config, port: u16) -> bool {
    [config.coordinator_http, config.node_http].iter().any(|own| own.port() == port)
}

fn models(node: &Path) -> PathBuf {
    node.join(node_entry::MODELS)
}

fn offer(found: &[Found]) {
    if found.is_empty() {
        let ports: Vec<String> = KNOWN.iter().map(|(port, who)| format!("{port} ({who})")).collect();
        tables::say(&format!(
            "No server answers on {}. For another port, run `pomona engine adopt http://127.0.0.1:PORT/v1`.",
            ports.join(", ")
        ));
        return;
    }
    let rows = found.iter().map(|one| {
        let first = one.models.first().map_or("MODEL", String::as_str);
        let more = if local_address(&one.url).is_ok_and(|address| inspect::has_adapter(address.port)) {
            " --name NAME".to_owned()
        } else if one.models.len() > 1 {
            format!(" --model {}", shell_quoted(first))
        } else {
            String::new()
        };
        vec![
            one.who.to_owned(),
            one.models.join(", "),
            format!("pomona engine adopt {}{more}", shell_word(&one.url)),
        ]
    });
    tables::table(&["PROBABLY", "MODELS", "ADOPT IT"], rows.collect());
}

/// Bytes of a server, and of the machine.
struct Memory {
    of_server: Option<u64>,
    total: Option<u64>,
}

/// Memory of the process that listens on a port.
fn memory(port: u16) -> Memory {
    let bytes = |reading: Reading<Bytes>| reading.value().map(|bytes| bytes.0);
    let readings = pomona_node::listener(port).map(pomona_node::process_memory);
    let (of_server, total) =
        readings.map_or((None, None), |(of_server, total)| (bytes(of_server), bytes(total)));
    Memory { of_server, total }
}

fn describe_adoption(name: &ModelName, url: &str, has_running_node: bool) -> String {
    let when = if has_running_node { "from now on" } else { "once a node runs here" };
    format!(
        "`{name}` is answered by {url} {when}. The node's own engine and its models are off until `pomona engine release`."
    )
}

fn describe_limits(limits: &Limits, is_ollama: bool) -> String {
    let advice = match limits.context_from {
        "guess" => {
            "That context is a guess, since the server reports none: repeat this command with --context."
        }
        "option" => "That context comes from --context: repeat this command to change it.",
        _ if is_ollama => "For a longer context, start Ollama with OLLAMA_CONTEXT_LENGTH and adopt it again.",
        _ => "After changing these at the server, adopt it again.",
    };
    let sharing = if limits.shared_context > 0 && limits.slots > 1 {
        " The slots share that context; if each has its own, repeat this command with --slots."
    } else {
        ""
    };
    format!("Context: {} tokens. Slots: {}. {advice}{sharing}", limits.context, limits.slots)
}

/// Fails unless the server leaves the system enough memory.
fn fits(memory: &Memory, force: bool) -> anyhow::Result<()> {
    let gib = |bytes: u64| format::gib(bytes as f64);
    match (memory.of_server, memory.total) {
        _ if force => Ok(()),
        (Some(server), Some(total)) if server.saturating_add(RESERVE_BYTES) > total => bail!(
            "the server takes {} of {}, which leaves the system less than {}: take a smaller model, or adopt it with --force",
            gib(server),
            gib(total),
            gib(RESERVE_BYTES)
        ),
        (Some(_), Some(_)) => Ok(()),
        _ => bail!(
            "cannot read the server's memory use, probably because it is another user's process: add --force to adopt it anyway"
        ),
    }
}

fn adopt(node: &Path, adopted: &Adopted, name: &ModelName) -> anyhow::Result<Value> {
    let other = lease(node)?.filter(|lease| !is_same_server(&lease.server, &adopted.url));
    if let Some(lease) = other {
        bail!("{} is already adopted and has the GPU: run `pomona engine release` first", lease.server);
    }
    let models = models(node);
    pomona_store::links::create_folder(&models)
        .with_context(|| format!("cannot use {}", models.display()))?;
    pomona_node::store::check_name(&models, name)?;
    adopted.write(&models, name)?;
    let lease = GpuLease { server: adopted.url.clone() };
    lease.write(node)?;
    Ok(json!({ "name": name, "adopted": adopted }))
}

/// Compares hosts and ports: one server may be stored with `/v1` or without.
fn is_same_server(one: &str, other: &str) -> bool {
    match (local_address(one), local_address(other)) {
        (Ok(one), Ok(other)) => one.host == other.host && one.port == other.port,
        _ => false,
    }
}

fn lease(node: &Path) -> anyhow::Result<Option<GpuLease>> {
    GpuLease::read(node)
        .context("cannot read the record of the adopted server: `pomona engine release` resets it")
}

fn show(node: &Path, json: bool) -> anyhow::Result<()> {
    let all = adopted::all(&models(node));
    let lease = lease(node)?;
    if json {
        let listed = all.iter().map(|(name, adopted)| json!({ "name": name, "adopted": adopted }));
        let listed: Vec<Value> = listed.collect();
        tables::print_json(&json!({ "lent_to": lease.map(|lease| lease.server), "models": listed }));
        return Ok(());
    }
    match lease {
        Some(lease) => tables::say(&format!("The adopted server at {} has the GPU.", lease.server)),
        None => tables::say("No server is adopted: this node uses its own engine."),
    }
    let rows = all.into_iter().map(|(name, adopted)| {
        let memory = format::gib(adopted.memory_bytes as f64);
        vec![
            name.to_string(),
            adopted.url,
            adopted.model,
            adopted.slots.to_string(),
            adopted.context.to_string(),
            memory,
        ]
    });
    let rows: Vec<Vec<String>> = rows.collect();
    if !rows.is_empty() {
        tables::table(&["MODEL", "SERVER", "NAME AT SERVER", "SLOTS", "CONTEXT", "MEMORY"], rows);
    }
    Ok(())
}

fn release(node: &Path) -> anyhow::Result<()> {
    let models = models(node);
    adopted::forget_all(&models).with_context(|| format!("cannot change {}", models.display()))?;
    GpuLease::end(node)?;
    tables::say(
        "This node uses its own engine again. `pomona model remove NAME` takes a released model out of the catalogue.",
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_is_identified_by_its_host_and_port() {
        let stored = "http://127.0.0.1:4242";
        assert!(is_same_server(stored, "http://127.0.0.1:4242/v1"));
        assert!(!is_same_server(stored, "http://127.0.0.1:4243"));
    }

    #[test]
    fn adoption_waits_for_a_node_only_if_none_runs() {
        let name: ModelName = "large".parse().unwrap();
        for has_running_node in [true, false] {
            let text = describe_adoption(&name, "http://127.0.0.1:4242/v1", has_running_node);
            assert_eq!(text.contains("from now on"), has_running_node, "{text}");
            assert_eq!(text.contains("a node runs"), !has_running_node, "{text}");
        }
    }

    #[test]
    fn the_advice_on_the_context_names_where_it_is_set() {
        for (context_from, is_ollama, expected) in [
            ("guess", false, "is a guess"),
            ("option", false, "from --context"),
            ("option", true, "from --context"),
            ("server", true, "OLLAMA_CONTEXT_LENGTH"),
            ("server", false, "at the server"),
        ] {
            let limits = Limits { context: 8192, context_from, slots: 2, shared_context: 0 };
            let text = describe_limits(&limits, is_ollama);
            assert!(text.contains(expected), "{text}");
        }
    }

    #[test]
    fn adoption_needs_the_memory_reserve_or_force() {
        let fits = |of_server, total, force| fits(&Memory { of_server, total }, force);
        let gib = 1 << 30;
        let most = 16 * gib - RESERVE_BYTES;
        assert!(fits(Some(most), Some(16 * gib), false).is_ok());
        for (of_server, total, expected) in [
            (Some(most + 1), Some(16 * gib), "smaller model"),
            (Some(u64::MAX), Some(16 * gib), "smaller model"),
            (None, Some(16 * gib), "another user's"),
        ] {
            let error = fits(of_server, total, false).map_err(|error| error.to_string());
            assert!(error.is_err_and(|error| error.contains(expected)), "{of_server:?}");
            assert!(fits(of_server, total, true).is_ok());
        }
    }
}
