//! Measures a host's link: what plain TCP gets through it, and when a transfer used it.

use std::io::{Read, Write};
use std::net::TcpListener;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use pomona_tests::lan::{HelperProcess, command_on};
use pomona_tests::{Machine, SOON, StopOnDrop, eventually};

/// First argument that makes this program the sender of [`tcp_mb_s`].
pub(crate) const ARGUMENT: &str = "--serve-zeros";
const PORT: u16 = 7799;
const PROBE_BYTES: u64 = 200_000_000;
const SAMPLE_INTERVAL: Duration = Duration::from_millis(20);
/// Share of the bytes at each end that counts as other traffic, such as reports.
const MARGIN: f64 = 0.01;

/// Answers one HTTP request with zeros.
pub(crate) fn serve_zeros(address: &str) {
    let listener = TcpListener::bind(address).expect("a port");
    let (mut client, _) = listener.accept().expect("a client");
    write!(client, "HTTP/1.1 200 OK\r\ncontent-length: {PROBE_BYTES}\r\n\r\n").expect("a header");
    let zeros = vec![0; 1_000_000];
    for _ in 0..PROBE_BYTES / zeros.len() as u64 {
        client.write_all(&zeros).expect("a client that reads");
    }
    // Closing with an unread request would reset the connection.
    let _ = client.read_to_end(&mut Vec::new());
}

/// The rate of one TCP stream from a host with this address to another host, in MB/s.
pub(super) fn tcp_mb_s((from, address): (&str, &str), to: &str) -> f64 {
    let address = format!("{address}:{PORT}");
    let _sender = HelperProcess::start(from, &[ARGUMENT, &address]);
    let mut bytes_a_second = None;
    eventually("the sender answers", SOON, || {
        let mut curl = command_on(to, "curl");
        curl.args(["--silent", "--noproxy", "*", "--max-time", "60", "--output", "/dev/null"]);
        curl.args(["--write-out", "%{speed_download}", &format!("http://{address}")]);
        let output = curl.output().expect("curl");
        bytes_a_second = String::from_utf8_lossy(&output.stdout).parse::<f64>().ok();
        output.status.success()
    });
    bytes_a_second.expect("a rate") / 1e6
}

/// The time in which a machine sent nearly all of its bytes.
#[derive(Debug)]
pub(super) struct Transfer {
    began: Instant,
    ended: Instant,
    pub(super) mb: f64,
}

impl Transfer {
    /// Samples a machine's interface while `work` runs.
    pub(super) fn during<T>(machine: &Machine, work: impl FnOnce() -> T) -> (T, Self) {
        let (pid, done) = (machine.pid(), AtomicBool::new(false));
        let (result, samples) = std::thread::scope(|scope| {
            let sampler = scope.spawn(|| {
                let mut samples = vec![(Instant::now(), sent_bytes(pid))];
                while !done.load(Ordering::Relaxed) {
                    std::thread::sleep(SAMPLE_INTERVAL);
                    samples.push((Instant::now(), sent_bytes(pid)));
                }
                samples
            });
            let stop = StopOnDrop(&done);
            let result = work();
            drop(stop);
            (result, sampler.join().expect("a sampler"))
        });
        let (first, last) = (samples[0].1, samples[samples.len() - 1].1);
        let reached = |share: f64| {
            let sample = samples.iter().find(|(_, sent)| sent - first >= share * (last - first));
            sample.expect("the last sample has all bytes").0
        };
        let transfer =
            Self { began: reached(MARGIN), ended: reached(1.0 - MARGIN), mb: (last - first) / 1e6 };
        (result, transfer)
    }

    pub(super) fn seconds(&self) -> f64 {
        (self.ended - self.began).as_secs_f64()
    }

    pub(super) fn mb_s(&self) -> f64 {
        self.mb * (1.0 - 2.0 * MARGIN) / self.seconds()
    }
}

/// Bytes that the host of a process has sent.
fn sent_bytes(pid: u32) -> f64 {
    let table = std::fs::read_to_string(format!("/proc/{pid}/net/dev")).expect("a running process");
    let (_, counters) = table.split_once("eth0:").expect("an interface");
    // Eight counters of received packets come first.
    let sent = counters.split_whitespace().nth(8).expect("a counter");
    sent.parse().expect("a number")
}
