//! Tries what a changed setting will need at the next start, which may be a reboot that no one watches.

use std::io;
use std::net::{SocketAddr, TcpListener, UdpSocket};

use pomona_cluster_config::{Config, EngineKind, HttpEndpoint, TlsRecord, TlsSource};
use pomona_link::https::Certificates;

use crate::host::machine::Machine;
use crate::host::part::Part;

const NO_CERTIFICATE: &str = "an endpoint on the network serves TLS, and a machine that is rented or in no cluster gets \
    no certificate: set tls.certificate and tls.key with it, or first choose plain HTTP with `pomona listen --http --no-tls`";

/// Why `part` would not start with the settings that differ from `before`. Pomona itself holds `own_ports` now.
pub(super) fn problems(part: Part, (before, after): (&Config, &Config), own_ports: &[u16]) -> Vec<String> {
    let mut problems = Vec::new();
    let changed = addresses(part, after).into_iter().zip(addresses(part, before));
    for ((key, address), _) in changed.filter(|(new, old)| new != old) {
        let port = if own_ports.contains(&address.port()) { 0 } else { address.port() };
        if let Err(error) = try_bind(key, SocketAddr::new(address.ip(), port)) {
            problems.push(format!("{key}: cannot listen on {address}: {error}"));
        }
    }
    match after.tls.configured().filter(|new| Some(*new) != before.tls.configured()) {
        Some(TlsSource::Files { certificate, key }) => {
            let error = Certificates::read(certificate, key).err();
            problems.extend(error.map(|error| format!("tls: {:#}", anyhow::Error::from(error))));
        }
        Some(TlsSource::Cluster) if is_lone_node(after) => {
            problems.push("tls.issuer: this machine is in no cluster".to_owned());
        }
        Some(TlsSource::Cluster) | None => {}
    }
    if part == Part::Node && before.node_http != after.node_http && lacks_certificate(after) {
        problems.push(format!("http.node: {NO_CERTIFICATE}"));
    }
    let lacks_engine =
        |config: &Config| config.engine == EngineKind::Mlx && pomona_node::engine_path(config).is_none();
    if part == Part::Node && lacks_engine(after) && !lacks_engine(before) {
        problems.push(match &after.engine_program {
            Some(path) => format!("engine.program: {} does not exist", path.display()),
            None => "engine.kind: pomona-engine is not beside this program".to_owned(),
        });
    }
    problems
}

/// Whether the node's endpoint would need a certificate that no coordinator gives it.
fn lacks_certificate(config: &Config) -> bool {
    let mut config = config.clone();
    config.recall_tls();
    let is_default = config.tls.configured().is_none()
        && config.tls.record(HttpEndpoint::Node) == Some(&TlsRecord::Default);
    is_default && (is_lone_node(&config) || pomona_node::is_rented(&config.state_folder()))
}

/// A node that has run without a cluster. On a new machine, `pomona up` founds one.
fn is_lone_node(config: &Config) -> bool {
    let machine = Machine::of(config);
    config.state_folder().own_id().exists() && !machine.has_coordinator() && !machine.is_member()
}

pub(super) fn addresses(part: Part, config: &Config) -> [(&'static str, SocketAddr); 2] {
    match part {
        Part::Node => [("http.node", config.node_http), ("quic.node", config.node_quic)],
        Part::Coordinator => [("http.coordinator", config.coordinator_http), ("quic.listen", config.quic)],
    }
}

fn try_bind(key: &str, address: SocketAddr) -> io::Result<()> {
    if key.starts_with("quic") {
        UdpSocket::bind(address).map(drop)
    } else {
        TcpListener::bind(address).map(drop)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn setting_that_would_stop_the_next_start_is_named() {
        let state = tempfile::tempdir().unwrap();
        std::fs::create_dir(state.path().join("node")).unwrap();
        std::fs::write(state.path().join("node/id"), "7").unwrap();
        let load = |file: &str| Config {
            state: state.path().to_owned(),
            ..Config::load(file, &BTreeMap::new()).unwrap()
        };
        let before = load("engine.kind = 'echo'");
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
        let (tcp, udp) = (listener.local_addr().unwrap(), socket.local_addr().unwrap());
        let echo = |line: &str| format!("engine.kind = 'echo'\n{line}");
        for (part, file, key) in [
            (Part::Node, echo(&format!("http.node = '{tcp}'")), "http.node"),
            (Part::Coordinator, echo(&format!("quic.listen = '{udp}'")), "quic.listen"),
            (Part::Coordinator, echo("tls = { certificate = '/none/a', key = '/none/b' }"), "/none/a"),
            (Part::Node, echo("tls.issuer = 'cluster'"), "no cluster"),
            (Part::Node, "engine.program = '/none/engine'".to_owned(), "engine.program"),
        ] {
            let after = load(&file);
            let found = problems(part, (&before, &after), &[]);
            assert!(found.len() == 1 && found[0].contains(key), "{file}: {found:?}");
            assert!(problems(part, (&after, &after), &[]).is_empty(), "{file}");
        }
        let taken = load(&echo(&format!("http.node = '{tcp}'")));
        assert!(problems(Part::Node, (&before, &taken), &[tcp.port()]).is_empty());
        assert!(problems(Part::Coordinator, (&before, &taken), &[]).is_empty());
    }
}
