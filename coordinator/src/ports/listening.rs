//! The coordinator's listeners, which an operator moves between loopback and the network while it runs. A marker
//! file for each keeps that choice across restarts.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::{fs, io};

use axum::Router;
use pomona_admin::membership::{ListenRequest, Listener};
use pomona_admin::{AdminError, ErrorCode};
use pomona_api::{Access, HttpServer};
use pomona_cluster_config::{Config, HttpEndpoint, TlsSource};
use pomona_common::{ClusterId, durable};
use pomona_discovery::{Announcement, Discovery, PeerId, Sighting};
use pomona_link::https::{Tls, TlsError};
use pomona_link::{Authority, Endpoint};
use pomona_raft::Replica;
use tokio::net::TcpListener;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::coordinators::peers::Peers;
use crate::error::CoordinatorError;
use crate::membership::authority::authority_folder;

/// The port of `/v1`, not served yet.
pub(crate) struct HttpPort {
    pub(crate) listener: TcpListener,
    pub(crate) tls: HttpTls,
}

/// The TLS of `/v1`, with what it takes to turn it on later.
pub(crate) struct HttpTls {
    current: Option<Tls>,
    authority: Arc<Authority>,
    machine: String,
}

impl HttpTls {
    fn apply(&mut self, config: &Config) -> Result<(), TlsError> {
        let issued =
            || Tls::from_authority(self.authority.clone(), pomona_probe::certified_names(&self.machine));
        let tls = config.tls.source_of(HttpEndpoint::Coordinator).map(|source| match source {
            TlsSource::Files { certificate, key } => match Tls::from_files(certificate, key) {
                Err(error) if config.tls.configured().is_none() => {
                    tracing::warn!(%error, "the earlier certificate is unusable: /v1 serves the cluster's");
                    issued()
                }
                tls => tls,
            },
            TlsSource::Cluster => issued(),
        });
        self.current = tls.transpose()?;
        Ok(())
    }
}

impl HttpPort {
    pub(crate) fn open(
        config: &Config,
        authority: &Arc<Authority>,
        machine: &str,
    ) -> Result<Self, CoordinatorError> {
        let mut tls = HttpTls { current: None, authority: authority.clone(), machine: machine.to_owned() };
        if let Some(notice) = config.tls_notice(HttpEndpoint::Coordinator) {
            tracing::warn!("{notice}");
        }
        tls.apply(config)?;
        let address = config.coordinator_http;
        let listener =
            pomona_api::listen(address).map_err(|source| CoordinatorError::Listen { address, source })?;
        if let Err(error) = config.record_tls(HttpEndpoint::Coordinator) {
            tracing::warn!(%error, "cannot record that TLS is on: a start without the setting would serve plain HTTP");
        }
        Ok(Self { listener, tls })
    }
}

/// Applies the stored choices to a configuration. An address other than loopback in the configuration wins.
pub fn apply_listen_choices(config: &mut Config) {
    if marker(config, Listener::Quic).exists() {
        config.quic = scoped(config.quic, true);
    }
    if marker(config, Listener::Http).exists() {
        config.coordinator_http = scoped(config.coordinator_http, true);
    }
}

/// Stores a choice for the next start.
///
/// # Errors
/// The state folder cannot be written.
pub fn store_listen_choice(config: &Config, request: ListenRequest) -> io::Result<()> {
    let path = marker(config, request.listener);
    match (request.network, path.exists()) {
        (true, false) => durable::write(&path, ""),
        (false, true) => fs::remove_file(path).and_then(|()| durable::sync(&authority_folder(config))),
        _ => Ok(()),
    }
}

fn marker(config: &Config, listener: Listener) -> PathBuf {
    match listener {
        Listener::Quic => authority_folder(config).join("listen-quic"),
        Listener::Http => config.state_folder().open_endpoint_marker(),
    }
}

/// The same port on the network or on loopback; unchanged if it is there already.
fn scoped(address: SocketAddr, network: bool) -> SocketAddr {
    if address.ip().is_loopback() != network {
        return address;
    }
    let ip: IpAddr = match (address.is_ipv4(), network) {
        (true, true) => Ipv4Addr::UNSPECIFIED.into(),
        (true, false) => Ipv4Addr::LOCALHOST.into(),
        (false, true) => Ipv6Addr::UNSPECIFIED.into(),
        (false, false) => Ipv6Addr::LOCALHOST.into(),
    };
    SocketAddr::new(ip, address.port())
}

/// What decides whether a listener may move.
#[derive(Debug, Clone, Copy)]
struct Conditions {
    has_marker: bool,
    has_keys: bool,
    coordinators: usize,
}

fn refusal(request: ListenRequest, conditions: Conditions) -> Option<&'static str> {
    match (request.listener, request.network) {
        (Listener::Http, true) if !conditions.has_keys => Some(
            "/v1 on the network requires an API key, and there is none: run `pomona key create NAME` first",
        ),
        (Listener::Http, false) if !conditions.has_marker => Some(
            "the address comes from `http.coordinator` or POMONA_COORDINATOR_HTTP: change it there, and restart",
        ),
        (Listener::Quic, false) if !conditions.has_marker => {
            Some("the address comes from `quic.listen` or POMONA_QUIC: change it there, and restart")
        }
        (Listener::Quic, false) if conditions.coordinators > 1 => Some(
            "the other coordinators would lose this one: run `pomona coordinator move` or `remove` first",
        ),
        _ => None,
    }
}

enum Order {
    Move(ListenRequest, oneshot::Sender<Result<SocketAddr, AdminError>>),
    DrainHttp(oneshot::Sender<()>),
}

/// A handle of the task that owns the listeners. A move runs there, so a caller that disconnects cannot interrupt it.
#[derive(Clone)]
pub(crate) struct Listening {
    orders: mpsc::Sender<Order>,
    quic: watch::Receiver<SocketAddr>,
    http: watch::Receiver<(SocketAddr, bool)>,
}

impl Listening {
    /// The address that QUIC is bound to.
    pub(crate) fn quic(&self) -> SocketAddr {
        *self.quic.borrow()
    }

    /// The address that `/v1` is bound to, and whether it serves TLS.
    pub(crate) fn http(&self) -> (SocketAddr, bool) {
        *self.http.borrow()
    }

    pub(crate) fn watch_http(&self) -> watch::Receiver<(SocketAddr, bool)> {
        self.http.clone()
    }

    /// Moves a listener, and returns the address that it is bound to.
    pub(crate) async fn change(&self, request: ListenRequest) -> Result<SocketAddr, AdminError> {
        let (reply, replied) = oneshot::channel();
        // A lost order drops `reply`.
        let _ = self.orders.send(Order::Move(request, reply)).await;
        let stopping = |_| AdminError::new(ErrorCode::Unavailable, "the coordinator is stopping");
        replied.await.map_err(stopping)?
    }

    /// Stops accepting over HTTP, and waits briefly for running responses.
    pub(crate) async fn drain_http(&self) {
        let (reply, replied) = oneshot::channel();
        let _ = self.orders.send(Order::DrainHttp(reply)).await;
        let _ = replied.await;
    }
}

/// The parts of a coordinator that its listeners need.
pub(crate) struct Listeners {
    pub(crate) config: Config,
    pub(crate) cluster: ClusterId,
    pub(crate) replica: Replica,
    pub(crate) peers: Peers,
    pub(crate) endpoint: Arc<Endpoint>,
    pub(crate) quic: watch::Sender<SocketAddr>,
    pub(crate) router: Router,
    pub(crate) access: Access,
    pub(crate) tls: HttpTls,
}

impl Listeners {
    /// Serves `/v1` on `listener`, and runs mDNS, until `stop` is cancelled.
    pub(crate) fn start(
        self,
        listener: TcpListener,
        tasks: &mut JoinSet<()>,
        stop: CancellationToken,
    ) -> Listening {
        let (orders, mut received) = mpsc::channel(1);
        let quic = self.quic.subscribe();
        let mut bound = Bound {
            http_address: listener.local_addr().unwrap_or(self.config.coordinator_http),
            http: HttpServer::start(listener, self.router.clone(), self.tls.current.clone()),
            discovery: self.discover(),
            parts: self,
        };
        let served = |bound: &Bound| (bound.http_address, bound.parts.tls.current.is_some());
        let (http_sender, http) = watch::channel(served(&bound));
        tasks.spawn(async move {
            while let Some(Some(order)) = stop.run_until_cancelled(received.recv()).await {
                match order {
                    Order::Move(request, reply) => {
                        let outcome = bound.change(request).await;
                        http_sender.send_replace(served(&bound));
                        let _ = reply.send(outcome);
                    }
                    Order::DrainHttp(reply) => {
                        bound.http.stop().await;
                        let _ = reply.send(());
                    }
                }
            }
        });
        Listening { orders, quic, http }
    }

    /// Starts mDNS, unless it is off or QUIC is on loopback, which the LAN cannot reach.
    fn discover(&self) -> Option<Discovery> {
        let address = *self.quic.borrow();
        if !self.config.mdns || address.ip().is_loopback() {
            return None;
        }
        let own = Announcement {
            cluster: self.cluster,
            peer: PeerId::Coordinator(self.replica.number()),
            port: address.port(),
        };
        let peers = self.peers.clone();
        let found = move |sighting: Sighting| {
            if let Some(number) = sighting.coordinator() {
                peers.hint(number, sighting.address);
            }
        };
        Discovery::start(self.cluster, Some(own), found)
            .inspect_err(|error| tracing::warn!(%error, "mDNS is unavailable: join with --coordinator"))
            .ok()
    }
}

struct Bound {
    parts: Listeners,
    http: HttpServer,
    http_address: SocketAddr,
    discovery: Option<Discovery>,
}

impl Bound {
    async fn change(&mut self, request: ListenRequest) -> Result<SocketAddr, AdminError> {
        let from = match request.listener {
            Listener::Quic => *self.parts.quic.borrow(),
            Listener::Http => self.http_address,
        };
        let to = scoped(from, request.network);
        let opens = request.network && to != from;
        let tls =
            request.tls.or(opens.then_some(true)).filter(|_| matches!(request.listener, Listener::Http));
        if to != from {
            self.check(request)?;
        }
        // In this order the network never sees plain HTTP unless the request asks for it.
        if tls == Some(true) {
            self.switch_tls(true).await?;
        }
        if to != from {
            self.relocate(request, from, to).await?;
        }
        if tls == Some(false) {
            self.switch_tls(false).await?;
        }
        Ok(to)
    }

    fn check(&self, request: ListenRequest) -> Result<(), AdminError> {
        let state = self.parts.replica.known();
        let conditions = Conditions {
            has_marker: marker(&self.parts.config, request.listener).exists(),
            has_keys: !state.keys.keys.is_empty(),
            coordinators: state.coordinators.len(),
        };
        match refusal(request, conditions) {
            Some(why) => Err(AdminError::new(ErrorCode::Conflict, why)),
            None => Ok(()),
        }
    }

    async fn switch_tls(&mut self, is_on: bool) -> Result<(), AdminError> {
        let failed = |why: String| AdminError::new(ErrorCode::Conflict, format!("cannot switch TLS: {why}"));
        if self.store_tls(is_on).map_err(failed)? {
            self.move_http(self.http_address).await.map_err(failed)?;
            tracing::info!(is_on, "TLS switched");
        }
        Ok(())
    }

    /// Stores the choice, and returns whether it changes what `/v1` serves.
    fn store_tls(&mut self, is_on: bool) -> Result<bool, String> {
        let mut config = self.parts.config.clone();
        config.choose_tls(is_on).map_err(|error| format!("the state folder is not writable ({error})"))?;
        let endpoint = HttpEndpoint::Coordinator;
        let is_changed = config.tls.source_of(endpoint) != self.parts.config.tls.source_of(endpoint);
        if is_changed {
            self.parts.tls.apply(&config).map_err(|error| error.to_string())?;
        }
        self.parts.config = config;
        Ok(is_changed)
    }

    async fn relocate(
        &mut self,
        request: ListenRequest,
        from: SocketAddr,
        to: SocketAddr,
    ) -> Result<(), AdminError> {
        let failed =
            |why: String| AdminError::new(ErrorCode::Conflict, format!("cannot listen on {to}: {why}"));
        store_listen_choice(&self.parts.config, request)
            .map_err(|error| failed(format!("the state folder is not writable ({error})")))?;
        let moved = match request.listener {
            Listener::Quic => self.move_quic(to).await,
            Listener::Http => self.move_http(to).await,
        };
        if let Err(why) = moved {
            let network = !request.network;
            let _ = store_listen_choice(&self.parts.config, ListenRequest { network, ..request });
            return Err(failed(format!("{why}; check whether another program uses the port")));
        }
        tracing::info!(listener = ?request.listener, %from, %to, "listener moved");
        Ok(())
    }

    async fn move_quic(&mut self, to: SocketAddr) -> Result<(), String> {
        let moved = self.parts.endpoint.rebind(to).await;
        moved.map_err(|error| std::error::Error::source(&error).unwrap_or(&error).to_string())?;
        self.parts.quic.send_replace(to);
        drop(self.discovery.take());
        self.discovery = self.parts.discover();
        Ok(())
    }

    async fn move_http(&mut self, to: SocketAddr) -> Result<(), String> {
        // The two addresses share a port, so they cannot be bound at once.
        self.http.stop().await;
        let moved = self.serve_http(to);
        if moved.is_err()
            && let Err(error) = self.serve_http(self.http_address)
        {
            tracing::error!(%error, "/v1 has lost its port: restart the coordinator");
        }
        moved.map_err(|error| error.to_string())
    }

    fn serve_http(&mut self, address: SocketAddr) -> io::Result<()> {
        let listener = pomona_api::listen(address)?;
        self.parts.access.set_required(self.parts.config.needs_keys(address));
        self.http = HttpServer::start(listener, self.parts.router.clone(), self.parts.tls.current.clone());
        self.http_address = address;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    fn request(listener: Listener, network: bool) -> ListenRequest {
        ListenRequest { listener, network, tls: None }
    }

    #[test]
    fn stored_listen_setting_widens_only_its_own_loopback_address() {
        let state = tempfile::tempdir().unwrap();
        let load = |file: &str| {
            let mut config = Config::load(file, &BTreeMap::new()).unwrap();
            config.state = state.path().to_owned();
            apply_listen_choices(&mut config);
            config
        };
        let addresses = |file: &str| [load(file).quic.to_string(), load(file).coordinator_http.to_string()];
        let store = |listener, network| store_listen_choice(&load(""), request(listener, network)).unwrap();
        fs::create_dir(authority_folder(&load(""))).unwrap();
        assert_eq!(addresses(""), ["127.0.0.1:7712", "127.0.0.1:7711"]);
        store(Listener::Quic, true);
        store(Listener::Quic, true);
        assert_eq!(addresses(""), ["0.0.0.0:7712", "127.0.0.1:7711"]);
        assert_eq!(addresses("[quic]\nlisten = \"[::1]:9\"")[0], "[::]:9");
        assert_eq!(addresses("[quic]\nlisten = \"10.1.2.3:9\"")[0], "10.1.2.3:9");
        store(Listener::Quic, false);
        store(Listener::Http, true);
        assert_eq!(addresses(""), ["127.0.0.1:7712", "0.0.0.0:7711"]);
        assert!(load("").needs_keys(load("").coordinator_http));
    }

    #[tokio::test]
    async fn session_survives_successful_and_failed_rebinds() {
        use pomona_link::{Accepted, Authority, CloseCode, Purpose, Role};

        let folder = tempfile::tempdir().unwrap();
        let authority = Authority::open_or_create(folder.path(), ClusterId::from_bits(1)).unwrap();
        let any_port = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
        let server = Endpoint::server(any_port, authority.issue(Role::Coordinator(1)).unwrap()).unwrap();
        let node = Role::Node(pomona_common::NodeId::from_bits(7));
        let client = Endpoint::client(any_port, authority.issue(node).unwrap()).unwrap();
        let address = server.local_address().unwrap();
        let accept = async { server.accept().await.unwrap().finish().await.unwrap() };
        let (Accepted::Session(served), Ok(dialled)) =
            tokio::join!(accept, client.dial(address, Purpose::Control))
        else {
            panic!("no session");
        };
        // Its own address conflicts with the open socket, as a wildcard would.
        server.rebind(address).await.unwrap();
        let taken = std::net::UdpSocket::bind(any_port).unwrap();
        assert!(server.rebind(taken.local_addr().unwrap()).await.is_err());
        assert_eq!(server.local_address().unwrap(), address);
        served.close_with(CloseCode::Revoked, "test");
        dialled.ended().await;
        assert_eq!(dialled.close_code(), Some(CloseCode::Revoked));
    }

    #[test]
    fn moves_that_would_expose_or_split_the_cluster_are_refused() {
        for (listener, network, has_marker, has_keys, coordinators, advice) in [
            (Listener::Quic, true, false, false, 1, None),
            (Listener::Http, true, false, false, 1, Some("key create")),
            (Listener::Http, true, false, true, 1, None),
            (Listener::Http, false, true, false, 3, None),
            (Listener::Http, false, false, true, 1, Some("http.coordinator")),
            (Listener::Quic, false, false, true, 1, Some("quic.listen")),
            (Listener::Quic, false, true, true, 3, Some("coordinator move")),
            (Listener::Quic, false, true, true, 1, None),
        ] {
            let conditions = Conditions { has_marker, has_keys, coordinators };
            let why = refusal(request(listener, network), conditions);
            assert_eq!(why.is_some(), advice.is_some(), "{conditions:?}");
            assert!(why.unwrap_or_default().contains(advice.unwrap_or_default()), "{why:?}");
        }
    }
}
