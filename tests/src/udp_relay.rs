//! A hop between two machines: a small UDP relay that delays, loses, limits the rate, cuts one direction, and changes
//! the address that the far end sees, as a NAT does. It runs in a process of its own, because hosts
//! are network namespaces, and is told what to do on its standard input.

use std::collections::BTreeMap;
use std::io::{BufRead, Write};
use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::lan::HelperProcess;
use crate::{Random, SOON, eventually};

/// First argument that makes a test program the relay.
pub const ARGUMENT: &str = "--udp-relay";
/// Datagrams that are under way in one direction; more are lost, as in a router.
const QUEUE_CAPACITY: usize = 4096;
/// The queue of a line with a rate, as in a router of an office.
const MAX_QUEUE_WAIT: Duration = Duration::from_millis(500);
/// Clients whose packets are passed on.
const MAX_CLIENTS: usize = 64;

/// What happens to datagrams.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Hop {
    delay: Duration,
    /// Share of datagrams to drop, in percent.
    loss: u64,
    /// No datagram gets to the target.
    cut_up: bool,
    /// No datagram returns from the target.
    cut_down: bool,
    /// Rate from the target, which all clients share as an office's uplink. Zero is no limit.
    down_mbit_s: u32,
}

/// The line from the target.
#[derive(Default)]
struct Uplink {
    free_at: Option<Instant>,
    bytes: u64,
    /// The waits in its queue, each times the bytes that have waited.
    byte_waits_s: f64,
}

impl Uplink {
    /// Returns when a datagram has passed the line, or `None` if the queue is full.
    fn pass(&mut self, len: usize, mbit_s: u32) -> Option<Instant> {
        let now = Instant::now();
        let wait = self.free_at.map_or(Duration::ZERO, |at| at.saturating_duration_since(now));
        if wait > MAX_QUEUE_WAIT {
            return None;
        }

        self.bytes += len as u64;
        self.byte_waits_s += len as f64 * wait.as_secs_f64();
        let sending_us = (len as u64 * 8).checked_div(mbit_s.into()).unwrap_or(0);
        Some(*self.free_at.insert(now + wait + Duration::from_micros(sending_us)))
    }
}

/// What has come from a relay's target since the last report.
#[derive(Debug, Clone, Copy)]
pub struct Traffic {
    pub bytes: u64,
    pub mean_wait: Duration,
}

impl Hop {
    fn loses(&self, up: bool, random: &mut Random) -> bool {
        let cut = if up { self.cut_up } else { self.cut_down };
        cut || random.between(0, 100) < self.loss
    }
}

/// A relay in another process; it ends with the value.
pub struct UdpRelay(HelperProcess);

impl UdpRelay {
    /// Starts this very program as a relay on a host.
    pub fn start(host: &str, listens: &str, target: &str) -> Self {
        Self(HelperProcess::start(host, &[ARGUMENT, listens, target]))
    }

    /// Sends it `delay MS`, `loss PERCENT`, `rate MBIT_S`, `cut up|down|both|none` or `rebind`.
    pub fn control(&mut self, command: &str) {
        writeln!(self.0.input(), "{command}").expect("the relay runs");
    }

    pub fn take_traffic(&mut self) -> Traffic {
        let report = tempfile::NamedTempFile::new().expect("a temporary file");
        self.control(&format!("report {}", report.path().display()));

        let read = || serde_json::from_slice::<(u64, f64)>(&std::fs::read(report.path()).ok()?).ok();
        eventually("the relay reports", SOON, || read().is_some());
        let (bytes, byte_waits_s) = read().expect("a report");
        Traffic { bytes, mean_wait: Duration::from_secs_f64(byte_waits_s / bytes.max(1) as f64) }
    }
}

struct Shared {
    hop: Mutex<Hop>,
    uplink: Mutex<Uplink>,
    random: Mutex<Random>,
    /// The sockets that the target sees, by client.
    upstream: Mutex<BTreeMap<SocketAddr, Arc<UdpSocket>>>,
}

/// Runs the relay until standard input ends: `listens` and `target` are addresses.
pub fn run(listens: &str, target: &str) {
    let shared = start(listens, target);
    for line in std::io::stdin().lock().lines().map_while(Result::ok) {
        let words: Vec<&str> = line.split(' ').collect();
        let mut hop = shared.hop.lock();
        match words[..] {
            ["delay", ms] => hop.delay = Duration::from_millis(ms.parse().expect("milliseconds")),
            ["loss", percent] => hop.loss = percent.parse().expect("percent"),
            ["rate", mbit_s] => hop.down_mbit_s = mbit_s.parse().expect("Mbit/s"),
            ["cut", "both"] => (hop.cut_up, hop.cut_down) = (true, true),
            ["cut", which] => (hop.cut_up, hop.cut_down) = (which == "up", which == "down"),
            ["report", ..] => {
                let Uplink { bytes, byte_waits_s, .. } = &mut *shared.uplink.lock();
                let report = serde_json::json!([std::mem::take(bytes), std::mem::take(byte_waits_s)]);
                std::fs::write(words[1..].join(" "), report.to_string()).expect("a report");
            }
            // The next datagram of each client leaves by a port of its own.
            ["rebind"] => shared.upstream.lock().clear(),
            _ => panic!("the relay does not know `{line}`"),
        }
    }
}

/// Forwards a port from threads of this process, until the process ends.
pub fn forward(listens: &str, target: &str) {
    start(listens, target);
}

fn start(listens: &str, target: &str) -> Arc<Shared> {
    let socket = Arc::new(UdpSocket::bind(listens).expect("the relay's port"));
    let target: SocketAddr = target.parse().expect("the relay's target");
    let shared = Arc::new(Shared {
        hop: Mutex::default(),
        uplink: Mutex::default(),
        random: Mutex::new(Random::new(1)),
        upstream: Mutex::default(),
    });
    let passes = shared.clone();
    std::thread::spawn(move || pass_up(&socket, target, &passes));
    shared
}

/// Takes datagrams from clients; each client has a socket toward the target.
fn pass_up(socket: &Arc<UdpSocket>, target: SocketAddr, shared: &Arc<Shared>) {
    let due = queue(|bytes, upstream: &Arc<UdpSocket>| {
        let _ = upstream.send(bytes);
    });
    let mut buffer = vec![0; 65_536];
    while let Ok((len, client)) = socket.recv_from(&mut buffer) {
        let hop = *shared.hop.lock();
        if hop.loses(true, &mut shared.random.lock()) {
            continue;
        }
        let known = shared.upstream.lock().get(&client).cloned();
        let upstream = known.unwrap_or_else(|| open(socket, client, target, shared));
        let _ = due.try_send((Instant::now() + hop.delay, buffer[..len].to_vec(), upstream));
    }
}

/// Opens a socket toward the target for a client, and starts to pass answers back.
fn open(
    socket: &Arc<UdpSocket>,
    client: SocketAddr,
    target: SocketAddr,
    shared: &Arc<Shared>,
) -> Arc<UdpSocket> {
    let any = if target.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" };
    let upstream = Arc::new(UdpSocket::bind(any).expect("a port"));
    upstream.connect(target).expect("the target");
    let mut open = shared.upstream.lock();
    assert!(open.len() < MAX_CLIENTS, "more than {MAX_CLIENTS} clients");
    open.insert(client, upstream.clone());
    let (back, from, shared) = (socket.clone(), upstream.clone(), shared.clone());
    std::thread::spawn(move || {
        let due = queue(move |bytes, client: &SocketAddr| {
            let _ = back.send_to(bytes, client);
        });
        let mut buffer = vec![0; 65_536];
        loop {
            // The target does not listen at the moment: this error is temporary.
            let Ok(len) = from.recv(&mut buffer) else {
                continue;
            };
            let hop = *shared.hop.lock();
            if !hop.loses(false, &mut shared.random.lock())
                && let Some(passed) = shared.uplink.lock().pass(len, hop.down_mbit_s)
            {
                let _ = due.try_send((passed + hop.delay, buffer[..len].to_vec(), client));
            }
        }
    });
    upstream
}

/// A thread that hands datagrams over when they are due, in order.
fn queue<T: Send + 'static>(
    deliver: impl Fn(&[u8], &T) + Send + 'static,
) -> SyncSender<(Instant, Vec<u8>, T)> {
    let (sender, receiver): (_, Receiver<(Instant, Vec<u8>, T)>) = sync_channel(QUEUE_CAPACITY);
    std::thread::spawn(move || {
        for (at, bytes, to) in receiver {
            std::thread::sleep(at.saturating_duration_since(Instant::now()));
            deliver(&bytes, &to);
        }
    });
    sender
}
