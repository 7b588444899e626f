//! Finds out which program has one of Pomona's HTTP ports.

use std::io::ErrorKind;
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use super::facts::Port;

/// A Mac that swaps stalls a process for seconds, so a timeout proves nothing.
const ATTEMPTS: usize = 3;

/// `is_running` says whether a process of Pomona has started with this address.
pub(super) fn identify(address: SocketAddr, is_running: bool, timeout: Duration) -> Port {
    let verdict = (0..ATTEMPTS).find_map(|_| probe(address, is_running, timeout));

    verdict.unwrap_or(if is_running { Port::Stalled } else { Port::Taken })
}

/// Returns `None` after a timeout.
fn probe(address: SocketAddr, is_running: bool, timeout: Duration) -> Option<Port> {
    if let Err(error) = TcpStream::connect_timeout(&address, timeout) {
        // Waiting clients fill the backlog of a stalled process.
        let has_stalled = is_running && error.kind() == ErrorKind::TimedOut;
        return (!has_stalled).then_some(Port::Free);
    }

    let agent: ureq::Agent =
        ureq::Agent::config_builder().timeout_global(Some(timeout)).proxy(None).build().into();
    match agent.get(format!("http://{address}/healthz")).call() {
        Ok(_) => Some(Port::Ours),
        Err(ureq::Error::Timeout(_)) => None,
        Err(_) => Some(Port::Taken),
    }
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader, Write};
    use std::net::TcpListener;

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(2);

    /// Leaves so many requests unanswered, and answers the next one with this status.
    fn server(unanswered: usize, status: &'static str) -> SocketAddr {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();

        std::thread::spawn(move || {
            let has_request = |stream: &TcpStream| {
                BufReader::new(stream).lines().map_while(Result::ok).any(|line| line.is_empty())
            };
            let mut requests = listener.incoming().map_while(Result::ok).filter(has_request);
            let _open: Vec<TcpStream> = requests.by_ref().take(unanswered).collect();
            for mut stream in requests.take(ATTEMPTS) {
                let _ = write!(stream, "HTTP/1.1 {status}\r\ncontent-length: 0\r\n\r\n");
            }
        });
        address
    }

    #[test]
    fn a_timeout_is_followed_by_another_probe() {
        assert_eq!(identify(server(1, "200 OK"), true, TIMEOUT), Port::Ours);
    }

    #[test]
    fn another_programs_answer_needs_no_further_probe() {
        assert_eq!(identify(server(0, "404 Not Found"), true, 30 * TIMEOUT), Port::Taken);
    }

    #[test]
    fn lasting_silence_is_another_programs_only_if_pomona_does_not_run() {
        let silent = TcpListener::bind("127.0.0.1:0").unwrap();
        let identify = |is_running| identify(silent.local_addr().unwrap(), is_running, TIMEOUT / 10);

        assert_eq!([true, false].map(identify), [Port::Stalled, Port::Taken]);
    }
}
