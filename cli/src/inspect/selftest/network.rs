//! UDP and QUIC on loopback, and toward the cluster that this machine belongs to. Without one, nothing leaves the machine.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use pomona_cluster_config::Config;
use pomona_common::{ClusterId, NodeId};
use pomona_discovery::MDNS_GROUP;
use pomona_link::{Accepted, Authority, Endpoint, LinkError, Purpose, Role, SendError, probe_send, resolve};
use pomona_node::reach::{ClusterMembership, belonging};
use serde_json::json;
use tokio::net::UdpSocket;

use super::report::{Finding, Verdict};
use crate::host::machine::Machine;
use crate::inspect::doctor;

/// Many packets, so that segmentation offload takes part where the system has it.
const PAYLOAD_BYTES: usize = 256 << 10;
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) async fn loopback(folder: &Path) -> anyhow::Result<Finding> {
    let any_port = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
    let socket = UdpSocket::bind(any_port).await.context("cannot open a UDP port")?;
    probe_send(socket.local_addr()?)?;
    socket.recv(&mut [0; 64]).await?;

    let authority = Authority::open_or_create(&folder.join("authority"), ClusterId::from_bits(1))?;
    let server = Endpoint::server(any_port, authority.issue(Role::Coordinator(1))?)?;
    let client = Endpoint::client(any_port, authority.issue(Role::Node(NodeId::from_bits(1)))?)?;
    let payload: Vec<_> = (0..PAYLOAD_BYTES).map(|at| (at % 251) as u8).collect();
    let send = async {
        let session = client.dial(server.local_address()?, Purpose::Control).await?;
        let (mut sender, _receiver) = session.open().await?;
        sender.send_bytes(&payload).await?;
        sender.finish();
        anyhow::Ok(session)
    };
    let receive = async {
        let incoming = server.accept().await.context("the QUIC port closed")?;
        let Accepted::Session(session) = incoming.finish().await? else {
            bail!("the peer showed no certificate");
        };
        let (_sender, mut receiver) = session.accept().await?;
        let bytes = receiver.rest(PAYLOAD_BYTES).await?;
        Ok((session, bytes))
    };
    let (session, (_accepted, received)) = tokio::try_join!(send, receive)?;
    ensure!(received == payload, "QUIC delivered other bytes than were sent");
    let round_trip_ms = session.round_trip().as_secs_f64() * 1e3;
    Ok(Finding::passed("UDP, and QUIC with mutual TLS").with(json!({ "round_trip_ms": round_trip_ms })))
}

/// Dials the coordinators that the configuration or the membership names. One in reach is enough for a node.
pub(super) async fn coordinators(config: &Config) -> anyhow::Result<Finding> {
    let membership = belonging(config)?;
    if membership.as_ref().is_some_and(|own| own.dial_back.is_some()) {
        return Ok(Finding::skipped("coordinators dial this machine: `pomona doctor` checks that"));
    }
    let addresses = match &membership {
        Some(membership) => membership.coordinators.clone(),
        None => resolve(&config.coordinators, LOOKUP_TIMEOUT)
            .into_iter()
            .flatten()
            .flatten()
            .collect::<BTreeSet<_>>(),
    };
    if addresses.is_empty() {
        return Ok(Finding::skipped("this machine knows of no remote coordinator"));
    }
    let mut results = Vec::new();
    for address in addresses {
        results.push(reach(membership.as_ref(), address).await);
    }
    Ok(combined(&results))
}

fn combined(results: &[Finding]) -> Finding {
    let found = results.iter().map(|result| result.found.as_str()).collect::<Vec<_>>().join("\n");
    let has = |verdict| results.iter().any(|result| result.verdict == verdict);
    match (has(Verdict::Passed), has(Verdict::Failed)) {
        (true, _) => Finding::passed(found),
        (false, true) => Finding::failed(found),
        (false, false) => Finding::skipped(found),
    }
}

async fn reach(membership: Option<&ClusterMembership>, address: SocketAddr) -> Finding {
    if let Err(error) = probe_send(address) {
        return refused(&error);
    }
    let Some(membership) = membership else {
        return Finding::skipped(format!("{address} answers only after `pomona join`"));
    };
    match membership.reach(address).await {
        Ok(round_trip) => Finding::passed(format!("{address} in {:.1} ms", round_trip.as_secs_f64() * 1e3)),
        Err(error) => unreached(address, &error),
    }
}

/// Silence is no fault of this machine: a laptop may be away from its cluster.
fn unreached(address: SocketAddr, error: &LinkError) -> Finding {
    match error {
        LinkError::Send(error) => refused(error),
        LinkError::NoAnswer(_) | LinkError::Deadline(_) => {
            Finding::skipped(format!("{address} does not answer: it is off, or on another network"))
        }
        _ => Finding::failed(format!("{address} is unreachable: {error}")),
    }
}

pub(super) async fn mdns(config: &Config) -> anyhow::Result<Finding> {
    if !config.mdns {
        return Ok(Finding::skipped("it is switched off"));
    }
    let serves_itself_only = !Machine::of(config).is_member() && config.quic.ip().is_loopback();
    let cluster = doctor::cluster_of(config, belonging(config)?.as_ref());
    let Some(cluster) = cluster.filter(|_| !serves_itself_only) else {
        return Ok(Finding::skipped("this machine is in no cluster on the LAN"));
    };
    if let Err(error) = probe_send(MDNS_GROUP) {
        return Ok(refused(&error));
    }
    let seen = tokio::task::spawn_blocking(move || doctor::sightings(cluster)).await?;
    let count = seen.context("discovery does not start")?.len();
    Ok(Finding::passed(format!("multicast is sent; coordinators seen: {count}")))
}

/// A machine that is offline passes the self-test.
fn refused(error: &SendError) -> Finding {
    let finding = if error.may_be_denied() {
        Finding::failed(error.to_string())
    } else {
        Finding::skipped(error.to_string())
    };
    finding.with(json!({ "errno": error.errno() }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn unanswered_datagram_does_not_pass_the_check() {
        let silent = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let finding = reach(None, silent.local_addr().unwrap()).await;
        assert_eq!(finding.verdict, Verdict::Skipped);
        assert!(finding.found.contains("pomona join"), "{finding:?}");
    }

    #[test]
    fn a_refusal_fails_unless_another_coordinator_is_reached() {
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, 7712));
        let connect = |reason: &str| {
            let reason = reason.to_owned();
            unreached(address, &LinkError::Connect { address, reason })
        };
        let silent = unreached(address, &LinkError::NoAnswer(address));
        let revoked = unreached(address, &LinkError::Closed("revoked".into()));
        for (results, verdict) in [
            (vec![silent.clone()], Verdict::Skipped),
            (vec![connect("no protocol in common")], Verdict::Failed),
            (vec![silent, revoked.clone()], Verdict::Failed),
            (vec![revoked, Finding::passed("reached")], Verdict::Passed),
        ] {
            assert_eq!(combined(&results).verdict, verdict, "{results:?}");
        }
    }
}
