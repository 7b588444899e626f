//! `pomona node connect`: shows and changes where this machine looks for coordinators. It works on the state folder, so
//! it needs neither a running node nor a coordinator.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use pomona_cluster_config::Config;
use pomona_common::HostPort;
use pomona_link::{GivenAddresses, LinkError, resolve};
use pomona_node::reach::Prober;
use serde::Serialize;
use serde_json::json;
use tokio::task::JoinSet;

use crate::arguments::Connect;
use crate::client::admin;
use crate::cluster::forget_removals::{ForgetOutcome, forget_removals};
use crate::cluster::lan;
use crate::terminal::tables;

/// Longer than the five seconds after which a resolver tries its next name server.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(6);

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
enum Source {
    Given,
    Configuration,
    ThisMachine,
    Cluster,
    Mdns,
}

#[derive(Debug, Serialize)]
struct Row {
    address: HostPort,
    sources: Vec<Source>,
    resolved: Vec<SocketAddr>,
    /// Whether a coordinator of this cluster answers there, and accepts this machine.
    answers: bool,
    round_trip_ms: Option<f64>,
    error: Option<String>,
}

pub(crate) fn run(config: &Config, options: &Connect, json: bool) -> anyhow::Result<()> {
    let prober = Prober::open(config)?
        .context("this machine is in no cluster: run `pomona join TOKEN --coordinator HOST:PORT`")?;
    let file = GivenAddresses::in_state(&config.state);
    let before = file.read()?;
    let given = changed(&before, options, &config.coordinators)?;
    if given != before {
        file.write(&given)?;
    }
    let forgetting = options.forget_removals.then(|| forget_removals(config)).transpose()?;
    let own = prober.has_coordinator.then(|| config.own_coordinator());
    let seen = if config.mdns { lan::found_on_lan(prober.cluster)? } else { Vec::new() };
    let named = |addresses: &[SocketAddr]| addresses.iter().copied().map(HostPort::from).collect::<Vec<_>>();
    // The stored list also has the address of the join.
    let mut of_cluster = named(&prober.stored);
    of_cluster.retain(|address| !before.contains(address));
    let mut rows = merged([
        (Source::Given, given),
        (Source::Configuration, config.coordinators.clone()),
        (Source::ThisMachine, named(own.as_slice())),
        (Source::Cluster, of_cluster),
        (Source::Mdns, named(&seen)),
    ]);
    probe(prober, &mut rows)?;
    let dial_back = pomona_node::dial_back_address(config)?;
    let is_connected = dial_back.is_some() && admin::get(config, &pomona_admin::PING).is_ok();
    if json {
        let overruled = forgetting.as_ref().map_or(&[][..], ForgetOutcome::overruled);
        let dial_back = dial_back.map(|address| json!({ "address": address, "connected": is_connected }));
        tables::print_json(&json!({ "addresses": rows, "dial_back": dial_back, "overruled": overruled }));
        return Ok(());
    }
    tables::table(&["address", "source", "answers"], rows.iter().map(cells).collect());
    if !options.addresses.is_empty() || !options.forget.is_empty() {
        tables::say("Saved. A running node follows within seconds.");
    }
    if let Some(outcome) = forgetting {
        tables::say(&outcome.message());
    }
    if let Some(address) = dial_back {
        let state = if is_connected { "is connected" } else { "is not connected: `pomona doctor` says why" };
        tables::say(&format!(
            "Coordinators dial this machine at UDP port {}, so no address needs to answer. Its node {state}.",
            address.port()
        ));
    } else if !rows.iter().any(|row| row.answers) {
        tables::say(
            "No coordinator answers. If one has another address now, run `pomona node connect HOST:PORT`.",
        );
    }
    Ok(())
}

/// The given addresses after the command.
fn changed(before: &[HostPort], options: &Connect, configured: &[HostPort]) -> anyhow::Result<Vec<HostPort>> {
    for address in &options.forget {
        ensure!(!options.addresses.contains(address), "{address} is both added and forgotten: give it once");
        match (before.contains(address), configured.contains(address)) {
            (true, _) => {}
            (false, true) => bail!(
                "{address} comes from `node.coordinators` or POMONA_COORDINATORS: remove it there, and restart"
            ),
            (false, false) => bail!("{address} is not a given address: `pomona node connect` lists them"),
        }
    }
    let mut given = before.to_vec();
    given.retain(|address| !options.forget.contains(address));
    for address in &options.addresses {
        if given.contains(address) {
            continue;
        }
        ensure!(
            given.len() < GivenAddresses::MAX,
            "a machine keeps at most {} given addresses: remove one with --forget",
            GivenAddresses::MAX
        );
        given.push(address.clone());
    }
    Ok(given)
}

/// One row for each address, in the order of the sources.
fn merged(sources: impl IntoIterator<Item = (Source, Vec<HostPort>)>) -> Vec<Row> {
    let mut rows: Vec<Row> = Vec::new();
    for (source, addresses) in sources {
        for address in addresses {
            match rows.iter_mut().find(|row| row.address == address) {
                Some(row) if row.sources.contains(&source) => {}
                Some(row) => row.sources.push(source),
                None => rows.push(Row {
                    address,
                    sources: vec![source],
                    resolved: Vec::new(),
                    answers: false,
                    round_trip_ms: None,
                    error: None,
                }),
            }
        }
    }
    rows
}

/// Resolves and dials all addresses at once.
fn probe(prober: Prober, rows: &mut [Row]) -> anyhow::Result<()> {
    let names: Vec<_> = rows.iter().map(|row| row.address.clone()).collect();
    for (row, found) in rows.iter_mut().zip(resolve(&names, LOOKUP_TIMEOUT)) {
        match found {
            Ok(addresses) => row.resolved = addresses,
            Err(error) => row.error = Some(format!("the name is not resolved ({error})")),
        }
    }
    let mut addresses: Vec<_> = rows.iter().flat_map(|row| row.resolved.iter().copied()).collect();
    addresses.sort_unstable();
    addresses.dedup();
    let prober = Arc::new(prober);
    let outcomes = crate::host::runtime::current_thread()?.block_on(async {
        let mut dials = JoinSet::new();
        for address in addresses {
            let prober = prober.clone();
            dials.spawn(async move { (address, prober.probe(address).await) });
        }
        BTreeMap::from_iter(dials.join_all().await)
    });
    for row in rows {
        let of_row = row.resolved.iter().filter_map(|address| outcomes.get(address));
        let best = of_row.min_by_key(|outcome| outcome.as_ref().map_or(Duration::MAX, |time| *time));
        match best {
            Some(Ok(round_trip)) => {
                row.answers = true;
                row.round_trip_ms = Some(round_trip.as_secs_f64() * 1e3);
            }
            Some(Err(LinkError::NoAnswer(_))) => row.error = Some("no answer".to_owned()),
            Some(Err(error)) => row.error = Some(error.to_string()),
            None => {}
        }
    }
    Ok(())
}

fn cells(row: &Row) -> Vec<String> {
    let sources: Vec<_> = row
        .sources
        .iter()
        .map(|source| match source {
            Source::Given => "given",
            Source::Configuration => "configuration",
            Source::ThisMachine => "this machine",
            Source::Cluster => "cluster",
            Source::Mdns => "mDNS",
        })
        .collect();
    let answer = match row.round_trip_ms {
        Some(ms) => format!("yes, in {ms:.1} ms"),
        None => format!("no: {}", row.error.as_deref().unwrap_or("no answer")),
    };
    vec![row.address.to_string(), sources.join(", "), answer]
}

#[cfg(test)]
mod tests {
    use super::*;

    fn list(texts: &[&str]) -> Vec<HostPort> {
        texts.iter().map(|text| HostPort::parse(text, 7712).unwrap()).collect::<Vec<_>>()
    }

    fn change(before: &[HostPort], add: &[&str], forget: &[&str]) -> anyhow::Result<Vec<HostPort>> {
        let options = Connect { addresses: list(add), forget: list(forget), forget_removals: false };
        changed(before, &options, &list(&["configured"]))
    }

    #[test]
    fn addresses_are_added_once_and_forgotten() {
        let after = change(&list(&["a", "b"]), &["B:7712", "c", "c"], &["a"]).unwrap();
        assert_eq!(after, list(&["b", "c"]));
    }

    #[test]
    fn impossible_changes_name_the_way_out() {
        let full: Vec<_> = (0..GivenAddresses::MAX).flat_map(|n| list(&[&format!("m{n}")])).collect();
        for (outcome, advice) in [
            (change(&full, &["a"], &[]), "--forget"),
            (change(&full, &["m0"], &["m0"]), "give it once"),
            (change(&full, &[], &["a"]), "lists them"),
            (change(&full, &[], &["configured"]), "node.coordinators"),
        ] {
            assert!(outcome.unwrap_err().to_string().contains(advice), "{advice}");
        }
        assert!(change(&full, &["a"], &["m0"]).is_ok());
    }

    #[test]
    fn address_from_two_sources_has_one_row() {
        let rows = merged([(Source::Given, list(&["a"])), (Source::Cluster, list(&["b", "a", "a"]))]);
        assert_eq!(rows.len(), 2);
        assert_eq!(cells(&rows[0]), ["a:7712", "given, cluster", "no: no answer"]);
    }
}
