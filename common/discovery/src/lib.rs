//! Finds coordinators and nodes on the LAN over mDNS (`_pomona._udp.local.`, RFC 6762 and 6763). All results are hints:
//! peers prove their identity over TLS, and presence is never decided by mDNS. The one crate that touches mdns-sd.
#![forbid(unsafe_code)]

mod requery;
mod sighting;

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use mdns_sd::{DaemonEvent, IfKind, Receiver, RecvTimeoutError, ServiceDaemon, ServiceEvent, ServiceInfo};
use pomona_common::ClusterId;
use pomona_common::lasting::EndOnPanic;

use requery::Requery;
pub use sighting::{PeerId, Sighting};

/// Destination of mDNS queries over IPv4.
pub const MDNS_GROUP: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(224, 0, 0, 251)), 5353);
const SERVICE: &str = "_pomona._udp.local.";
/// Time that the daemon has to answer a call.
const CALL_TIMEOUT: Duration = Duration::from_millis(250);
/// Interval at which the daemon's cache is checked, and whether a query is due.
const CACHE_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Records that the daemon may keep: it has no bound of its own, and senders choose how long records live. A LAN with
/// all nodes of the largest cluster has some hundreds.
const MAX_CACHED_RECORDS: i64 = 4096;
/// Interval at which the daemon looks for new addresses of this machine. Its default of 5 s is half the time in which a
/// cluster should reconnect.
const INTERFACE_CHECK_INTERVAL_S: u32 = 1;
/// Wait before a daemon that was flooded, or did not start, is restarted.
const RESTART_DELAY: Duration = Duration::from_secs(1);

/// What a process announces.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Announcement {
    pub cluster: ClusterId,
    pub peer: PeerId,
    /// Its QUIC port, on every interface.
    pub port: u16,
}

/// Looks for others until it is dropped.
pub struct Discovery {
    stop: Arc<Stop>,
    thread: Option<JoinHandle<()>>,
}

/// Ends the thread's wait for events, by shutting down the daemon that sends them.
#[derive(Default)]
struct Stop {
    is_requested: AtomicBool,
    daemon: Mutex<Option<ServiceDaemon>>,
}

impl Stop {
    fn is_requested(&self) -> bool {
        self.is_requested.load(Ordering::SeqCst)
    }

    /// Shuts the running daemon down, and waits for its farewell to the LAN.
    fn replace_daemon(&self, next: Option<ServiceDaemon>) {
        let mut daemon = self.daemon.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(Ok(ended)) = std::mem::replace(&mut *daemon, next).map(|daemon| daemon.shutdown()) {
            let _ = ended.recv_timeout(CALL_TIMEOUT);
        }
    }
}

impl Discovery {
    /// Looks for coordinators and nodes of one cluster, and announces `own`. `found` is called in a thread of its own,
    /// repeatedly for a peer that stays.
    ///
    /// # Errors
    /// The system gives no thread. Without multicast nothing is found, which is logged.
    pub fn start(
        cluster: ClusterId,
        own: Option<Announcement>,
        found: impl FnMut(Sighting) + Send + 'static,
    ) -> std::io::Result<Self> {
        Self::start_searching(cluster, own, || false, found)
    }

    /// As [`Discovery::start`], and asks the LAN anew from time to time while `is_lost` holds.
    ///
    /// # Errors
    /// As that.
    pub fn start_searching(
        cluster: ClusterId,
        own: Option<Announcement>,
        is_lost: impl Fn() -> bool + Send + 'static,
        mut found: impl FnMut(Sighting) + Send + 'static,
    ) -> std::io::Result<Self> {
        let stop = Arc::new(Stop::default());
        let stopped = stop.clone();
        let thread = std::thread::Builder::new().name("discovery".into()).spawn(move || {
            let _lasting = EndOnPanic;
            let mut last = String::new();
            while !stopped.is_requested() {
                let why = match watch(cluster, own, &stopped, &is_lost, &mut found) {
                    Err(error) if !stopped.is_requested() => error.to_string(),
                    _ => return,
                };
                if why != last {
                    tracing::info!(why, "restarting discovery");
                    last = why;
                }
                std::thread::sleep(RESTART_DELAY);
            }
        })?;
        Ok(Self { stop, thread: Some(thread) })
    }
}

impl Drop for Discovery {
    fn drop(&mut self) {
        self.stop.is_requested.store(true, Ordering::SeqCst);
        self.stop.replace_daemon(None);
        if let Some(thread) = self.thread.take() {
            // A panic of the thread has ended the process.
            let _ = thread.join();
        }
    }
}

/// Why a daemon is given up.
#[derive(Debug, thiserror::Error)]
enum DaemonError {
    #[error("mDNS is unavailable: {0}")]
    Daemon(#[from] mdns_sd::Error),
    #[error("too many mDNS services on the LAN: {0} records")]
    Flood(i64),
    #[error("the mDNS daemon has stopped")]
    Ended,
}

/// Runs one daemon until the stop, or until it is to be given up.
fn watch(
    cluster: ClusterId,
    own: Option<Announcement>,
    stopped: &Stop,
    is_lost: &impl Fn() -> bool,
    found: &mut impl FnMut(Sighting),
) -> Result<(), DaemonError> {
    let daemon = ServiceDaemon::new()?;
    stopped.replace_daemon(Some(daemon.clone()));
    let outcome = announce_and_browse(&daemon, cluster, own, stopped, is_lost, found);
    stopped.replace_daemon(None);
    outcome
}

fn announce_and_browse(
    daemon: &ServiceDaemon,
    cluster: ClusterId,
    own: Option<Announcement>,
    stopped: &Stop,
    is_lost: &impl Fn() -> bool,
    found: &mut impl FnMut(Sighting),
) -> Result<(), DaemonError> {
    daemon.set_ip_check_interval(INTERFACE_CHECK_INTERVAL_S)?;
    // Loopback addresses are of no use on the LAN.
    daemon.disable_interface(vec![IfKind::LoopbackV4, IfKind::LoopbackV6])?;
    if let Some(own) = own {
        daemon.register(service(own)?)?;
    }
    let changes = daemon.monitor()?;
    let mut events = daemon.browse(SERVICE)?;
    let (began, mut requery) = (Instant::now(), Requery::default());
    let mut weighed = Instant::now();
    while !stopped.is_requested() {
        match events.recv_deadline(weighed + CACHE_CHECK_INTERVAL) {
            Ok(ServiceEvent::ServiceResolved(service)) => {
                for sighting in sighting::of(&service) {
                    if sighting.cluster == cluster {
                        found(sighting);
                    }
                }
            }
            Ok(_) | Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => return Err(DaemonError::Ended),
        }
        for change in changes.try_iter() {
            if matches!(change, DaemonEvent::IpAdd(_)) {
                requery.reset();
            }
        }
        if requery.is_due(is_lost(), began.elapsed()) {
            // Empties the cache, whose records suppress answers and are reported only once.
            daemon.stop_browse(SERVICE)?;
            events = daemon.browse(SERVICE)?;
        }
        if weighed.elapsed() >= CACHE_CHECK_INTERVAL {
            weighed = Instant::now();
            let records = records(&daemon.get_metrics()?);
            if records > MAX_CACHED_RECORDS {
                return Err(DaemonError::Flood(records));
            }
        }
    }
    Ok(())
}

/// Records in the daemon's cache.
fn records(metrics: &Receiver<mdns_sd::Metrics>) -> i64 {
    let metrics = metrics.recv_timeout(CALL_TIMEOUT).unwrap_or_default();
    let kinds = ["cached-ptr", "cached-srv", "cached-addr", "cached-txt", "cached-nsec", "cached-subtype"];
    kinds.iter().filter_map(|kind| metrics.get(*kind)).sum()
}

fn service(own: Announcement) -> Result<ServiceInfo, mdns_sd::Error> {
    let short = &own.cluster.to_string()[..8];
    let (kind, key, id) = match own.peer {
        PeerId::Coordinator(number) => ("coordinator", "n", number.to_string()),
        PeerId::Node(node) => ("node", "node", node.to_string()),
    };
    let name = format!("{kind}-{id}-{short}");
    let host = format!("pomona-{id}-{short}.local.");
    let cluster = own.cluster.to_string();
    let properties = [("v", "1"), ("cluster", cluster.as_str()), (key, id.as_str())];
    // The daemon fills in the addresses: they change.
    Ok(ServiceInfo::new(SERVICE, &name, &host, "", own.port, &properties[..])?.enable_addr_auto())
}
