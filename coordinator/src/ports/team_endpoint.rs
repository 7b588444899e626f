//! Describes this coordinator's `/v1` to the other coordinators, and opens it on a new one if theirs are open.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use pomona_cluster_config::{Config, HttpEndpoint, TlsConfig, TlsSource};
use pomona_link::coordinator_credentials;
use pomona_link::https::{Certificates, local_name, own_addresses};
use pomona_raft::Replica;
use tokio::time::{Instant, sleep, timeout};

use super::listening::Listening;
use crate::coordinators::address::reachable;
use crate::coordinators::endpoint_offer::{EndpointOffer, Trust};
use crate::coordinators::peers::Peers;
use crate::coordinators::raft_link;

/// A machine's address may change while its listener stays.
const REFRESH_INTERVAL: Duration = Duration::from_secs(30);
/// Time after the first answer of another coordinator within which a new one may still open its endpoint.
const INHERIT_TIMEOUT: Duration = Duration::from_mins(1);
const INHERIT_POLL_INTERVAL: Duration = Duration::from_millis(200);

const CLOSED: &str =
    "It works once `pomona listen --http` on the coordinator's machine has opened the endpoint.";
const PLAIN: &str =
    "Traffic is not encrypted. After `pomona listen --http --tls`, rotate the key for a new invitation.";
const OWN_CERTIFICATE: &str = "It has no root certificate: your colleague's machine has to trust yours.";
const NO_ADDRESS: &str = "The coordinator's machine has no address that others reach: connect it to a network, and rotate the key.";
const PUBLIC_ADDRESS: &str = "The cluster's certificate does not cover this public address: set `tls.certificate` and `tls.key`, restart, and rotate the key.";

/// What the endpoint presents once it is open.
#[derive(Debug, PartialEq, Eq)]
enum Certificate {
    None,
    Cluster,
    /// The operator's own, for these names.
    Own(Vec<String>),
}

struct Facts {
    is_open: bool,
    address: SocketAddr,
    /// Whether the cluster's certificate covers the address.
    is_private: bool,
    /// A Mac's name below `.local`, which outlasts its address.
    bonjour: Option<String>,
    certificate: Certificate,
}

/// The source of this coordinator's offer.
#[derive(Clone)]
pub(crate) struct TeamListener {
    listening: Listening,
    pub(crate) tls: TlsConfig,
    /// A new coordinator would lack this setting, and show its metrics to more keys.
    pub(crate) metrics_keys: Option<Vec<String>>,
}

impl TeamListener {
    pub(crate) fn new(config: &Config, listening: Listening) -> Self {
        Self { listening, tls: config.tls.clone(), metrics_keys: config.metrics_keys.clone() }
    }

    pub(crate) async fn offer(&self) -> Result<EndpointOffer, tokio::task::JoinError> {
        let served = self.listening.http();
        let tls = self.tls.clone();
        let facts = tokio::task::spawn_blocking(move || Facts::gather(served, &tls)).await?;

        let trust = match facts.certificate {
            Certificate::None => Trust::PlainHttp,
            Certificate::Cluster => Trust::ClusterRoot,
            Certificate::Own(_) => Trust::OwnCertificate,
        };
        let scheme = if trust == Trust::PlainHttp { "http" } else { "https" };
        let (origin, notes) = facts.origin();
        Ok(EndpointOffer {
            is_open: facts.is_open,
            origin,
            url: format!("{scheme}://{}/v1", facts.address),
            trust,
            is_passed_on: served.0.ip().is_unspecified()
                && trust == Trust::ClusterRoot
                && self.metrics_keys.is_none(),
            notes,
        })
    }

    /// Keeps the offer current that the other coordinators read.
    pub(crate) async fn publish(self, peers: Peers) {
        let mut served = self.listening.watch_http();
        loop {
            served.mark_unchanged();
            let offer = self.offer().await.ok();
            *peers.served().own_offer.lock() = offer;

            if let Ok(Err(_)) = timeout(REFRESH_INTERVAL, served.changed()).await {
                return;
            }
        }
    }
}

/// At a joined coordinator's first start, opens its endpoint if another one passes that on. `folder` is its authority's.
pub(crate) async fn inherit(folder: PathBuf, is_laptop: bool, replica: Replica, peers: Peers) {
    if !coordinator_credentials::is_new(&folder) {
        return;
    }

    if !is_laptop && let Err(why) = open_like_peers(&replica, &peers).await {
        tracing::warn!(why, "the team's endpoint stays closed here: run `pomona listen --http`");
    }
    if let Err(error) = coordinator_credentials::mark_started(&folder) {
        tracing::warn!(%error, "cannot record this coordinator's first start");
    }
}

async fn open_like_peers(replica: &Replica, peers: &Peers) -> Result<(), String> {
    let mut deadline = None;
    loop {
        sleep(INHERIT_POLL_INTERVAL).await;
        let state = replica.known();
        if !state.coordinators.contains_key(&peers.number()) {
            continue;
        }

        peers.refresh_offers().await;
        let is_late = Instant::now() >= *deadline.get_or_insert(Instant::now() + INHERIT_TIMEOUT);
        if peers.offers(replica).values().any(|offer| offer.is_passed_on) {
            // The admin socket may not serve yet.
            let opened = raft_link::open_endpoint(&peers.served().admin, true).await;
            if opened.is_ok() || is_late {
                return opened.map(drop);
            }
            continue;
        }

        let mut others = state.coordinators.keys().filter(|number| **number != peers.number());
        if is_late || others.all(|number| peers.offer_of(*number).is_some()) {
            return Ok(());
        }
    }
}

impl Facts {
    /// An endpoint opens only after its first key exists, so a closed one counts as `listen --http` will leave it.
    fn gather((listens, has_tls): (SocketAddr, bool), tls: &TlsConfig) -> Self {
        let is_open = !listens.ip().is_loopback();
        let listens = if is_open { listens } else { (Ipv4Addr::UNSPECIFIED, listens.port()).into() };
        let address = reachable(listens, None);
        let certificate = match tls.source_of(HttpEndpoint::Coordinator) {
            _ if is_open && !has_tls => Certificate::None,
            // The endpoint falls back in the same way.
            Some(TlsSource::Files { certificate, key }) => Certificates::read(certificate, key)
                .map_or(Certificate::Cluster, |own| Certificate::Own(own.hosts())),
            Some(TlsSource::Cluster) | None => Certificate::Cluster,
        };
        // The name stands for every interface, and certificates have it only in ASCII.
        let bonjour =
            pomona_probe::bonjour_name().filter(|name| listens.ip().is_unspecified() && name.is_ascii());
        let is_private = own_addresses().contains(&address.ip());
        Self { is_open, address, is_private, bonjour: bonjour.and_then(local_name), certificate }
    }

    /// The URL without `/v1`, and what the operator should know about it.
    fn origin(&self) -> (String, Vec<String>) {
        let (scheme, name, note) = match &self.certificate {
            Certificate::None => ("http", self.bonjour.as_ref(), Some(PLAIN)),
            Certificate::Cluster => {
                let is_covered = self.is_private || self.bonjour.is_some();
                ("https", self.bonjour.as_ref(), (!is_covered).then_some(PUBLIC_ADDRESS))
            }
            Certificate::Own(names) => {
                let name = names.iter().find(|name| !name.starts_with('*') && *name != "localhost");
                ("https", name, Some(OWN_CERTIFICATE))
            }
        };
        let origin = match name {
            Some(name) => format!("{scheme}://{name}:{}", self.address.port()),
            None => format!("{scheme}://{}", self.address),
        };
        let is_offline = name.is_none() && self.address.ip().is_loopback();
        let notes = [(!self.is_open).then_some(CLOSED), is_offline.then_some(NO_ADDRESS), note];
        (origin, notes.into_iter().flatten().map(str::to_owned).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_url_is_one_that_the_certificate_covers() {
        let own =
            || Certificate::Own(["*.example.com", "localhost", "ai.example.com"].map(String::from).into());
        let mac = Some("desk.local");
        for (address, bonjour, certificate, origin, notes) in [
            ("10.0.0.2:7711", mac, Certificate::Cluster, "https://desk.local:7711", &[][..]),
            ("10.0.0.2:7711", None, Certificate::Cluster, "https://10.0.0.2:7711", &[]),
            ("[fd00::2]:7711", None, Certificate::None, "http://[fd00::2]:7711", &[PLAIN]),
            ("10.0.0.2:443", mac, own(), "https://ai.example.com:443", &[OWN_CERTIFICATE]),
            ("203.0.113.5:7711", None, Certificate::Cluster, "https://203.0.113.5:7711", &[PUBLIC_ADDRESS]),
            ("127.0.0.1:7711", None, Certificate::Cluster, "https://127.0.0.1:7711", &[NO_ADDRESS]),
        ] {
            let facts = Facts {
                is_open: true,
                address: address.parse().unwrap(),
                is_private: !address.starts_with("203."),
                bonjour: bonjour.map(str::to_owned),
                certificate,
            };
            assert_eq!(facts.origin().0, origin);
            assert_eq!(facts.origin().1, notes);
            assert_eq!(Facts { is_open: false, ..facts }.origin().1[0], CLOSED);
        }
    }
}
