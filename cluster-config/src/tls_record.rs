//! Records in the state folder that an endpoint serves TLS, so that a start without the setting does not fall back to
//! plain HTTP.

use std::fs;
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use pomona_common::durable;

use crate::Config;
use crate::tls::{HttpEndpoint, TlsConfig, TlsRecord, TlsSource};

impl Config {
    /// Reads the records of both endpoints. One on the network serves TLS without a record too, unless plain HTTP was
    /// chosen.
    pub fn recall_tls(&mut self) {
        let record = |endpoint| {
            let default = || self.has_tls_by_default(endpoint).then_some(TlsRecord::Default);
            Some((endpoint, read(&self.tls_record_path(endpoint)).or_else(default)?))
        };
        self.tls.records = HttpEndpoint::ALL.into_iter().filter_map(record).collect();
    }

    fn has_tls_by_default(&self, endpoint: HttpEndpoint) -> bool {
        let state = self.state_folder();
        let is_open = match endpoint {
            // `pomona listen` records TLS before it opens the port, so its marker alone means plain HTTP.
            HttpEndpoint::Coordinator => {
                !self.coordinator_http.ip().is_loopback() && !state.open_endpoint_marker().exists()
            }
            HttpEndpoint::Node => !self.node_http.ip().is_loopback(),
        };
        is_open && !state.plain_http_marker().exists()
    }

    /// Records the configured TLS of an endpoint that starts.
    ///
    /// # Errors
    /// The state folder cannot be written.
    pub fn record_tls(&self, endpoint: HttpEndpoint) -> io::Result<()> {
        let path = self.tls_record_path(endpoint);
        let stored = read(&path);
        let record = match self.tls.configured() {
            None => return Ok(()),
            Some(TlsSource::Cluster) if stored == Some(TlsRecord::Chosen) => TlsRecord::Chosen,
            Some(TlsSource::Cluster) => TlsRecord::Cluster,
            Some(TlsSource::Files { certificate, key }) => TlsRecord::files(certificate, key),
        };
        if stored.as_ref() == Some(&record) {
            return Ok(());
        }
        write(&path, &record)
    }

    /// Turns TLS on for the coordinator's endpoint, or off for both, here and for later starts.
    ///
    /// # Errors
    /// The state folder cannot be written.
    pub fn choose_tls(&mut self, is_on: bool) -> io::Result<()> {
        if is_on {
            let record = match self.tls.configured() {
                Some(TlsSource::Files { certificate, key }) => TlsRecord::files(certificate, key),
                _ => TlsRecord::Chosen,
            };
            write(&self.tls_record_path(HttpEndpoint::Coordinator), &record)?;
            // A node's endpoint that is open has clients, which this command must not cut off.
            let marker = self.state_folder().plain_http_marker();
            if self.node_http.ip().is_loopback() && marker.exists() {
                fs::remove_file(marker)?;
            }
        } else {
            fs::DirBuilder::new().recursive(true).mode(0o700).create(&self.state)?;
            durable::write(&self.state_folder().plain_http_marker(), "")?;
            for path in HttpEndpoint::ALL.map(|endpoint| self.tls_record_path(endpoint)) {
                if path.exists() {
                    fs::remove_file(path)?;
                }
            }
            self.tls = TlsConfig::default();
        }
        self.recall_tls();
        Ok(())
    }

    /// The warning for an endpoint that serves TLS only because it did before.
    pub fn tls_notice(&self, endpoint: HttpEndpoint) -> Option<String> {
        if self.tls.configured().is_some() {
            return None;
        }
        let (certificate, setting) = match self.tls.records.get(&endpoint)? {
            TlsRecord::Default | TlsRecord::Chosen => return None,
            TlsRecord::Cluster => ("the cluster's certificate".to_owned(), "tls.issuer cluster"),
            TlsRecord::Files { certificate, .. } => {
                (certificate.display().to_string(), "tls.certificate FILE tls.key FILE")
            }
        };
        // Without `--off` the command would also open a coordinator's endpoint to the network.
        let off = if self.coordinator_http.ip().is_loopback() { " --off" } else { "" };
        Some(format!(
            "TLS is not configured any more, but stays on at the {}'s endpoint, with {certificate}. \
             `pomona config set {setting}` keeps it; `pomona listen --http{off} --no-tls` turns it off",
            endpoint.part()
        ))
    }

    fn tls_record_path(&self, endpoint: HttpEndpoint) -> PathBuf {
        match endpoint {
            HttpEndpoint::Coordinator => self.state_folder().coordinator_tls_record(),
            HttpEndpoint::Node => self.state_folder().node_tls_record(),
        }
    }
}

/// A damaged record still means TLS.
fn read(path: &Path) -> Option<TlsRecord> {
    if !path.exists() {
        return None;
    }
    let bytes = fs::read(path).unwrap_or_default();
    let words: Vec<String> = serde_json::from_slice(&bytes).unwrap_or_default();
    Some(match words.as_slice() {
        [kind] if kind == "chosen" => TlsRecord::Chosen,
        [kind, certificate, key] if kind == "files" => {
            TlsRecord::files(Path::new(certificate), Path::new(key))
        }
        _ => TlsRecord::Cluster,
    })
}

fn write(path: &Path, record: &TlsRecord) -> io::Result<()> {
    let words = match record {
        TlsRecord::Default | TlsRecord::Chosen => serde_json::json!(["chosen"]),
        TlsRecord::Cluster => serde_json::json!(["cluster"]),
        TlsRecord::Files { certificate, key } => {
            serde_json::json!(["files", certificate.to_string_lossy(), key.to_string_lossy()])
        }
    };
    durable::write(path, format!("{words}\n"))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::net::SocketAddr;

    use super::*;
    use crate::tls::HttpEndpoint::{Coordinator, Node};

    const FILES: &str = "[tls]\ncertificate = '/a.crt'\nkey = '/a.key'";
    const ISSUED: &str = "[tls]\nissuer = 'cluster'";

    fn load(state: &Path, file: &str) -> Config {
        for folder in ["cluster", "node"] {
            fs::create_dir_all(state.join(folder)).unwrap();
        }
        let mut config = Config::load(file, &BTreeMap::<String, String>::new()).unwrap();
        config.state = state.to_owned();
        config.recall_tls();
        config
    }

    #[test]
    fn only_the_endpoint_that_served_tls_keeps_it_with_the_same_certificate() {
        for file in [FILES, ISSUED] {
            let state = tempfile::tempdir().unwrap();
            let before = load(state.path(), file);
            before.record_tls(Node).unwrap();
            assert_eq!(load(state.path(), file).tls_notice(Node), None);
            for later in ["", "[tls]\nissuer = 'none'"] {
                let config = load(state.path(), later);
                config.record_tls(Node).unwrap();
                assert_eq!(config.tls.source_of(Node), before.tls.configured());
                assert!(config.tls_notice(Node).unwrap().contains("--no-tls"));
                let schemes = [7710, 7711].map(|port| config.scheme(SocketAddr::from(([10, 0, 0, 1], port))));
                assert_eq!(schemes, ["https", "http"]);
            }
            load(state.path(), "").choose_tls(false).unwrap();
            assert_eq!(load(state.path(), "").tls.source(), None);
        }
    }

    #[test]
    fn chosen_tls_needs_no_warning_and_yields_to_configured_files() {
        let state = tempfile::tempdir().unwrap();
        load(state.path(), "").choose_tls(true).unwrap();
        load(state.path(), ISSUED).record_tls(Coordinator).unwrap();
        let config = load(state.path(), "");
        assert_eq!(config.tls.source_of(Coordinator), Some(TlsSource::Cluster));
        assert_eq!(config.tls_notice(Coordinator), None);
        let mut own = load(state.path(), FILES);
        own.choose_tls(true).unwrap();
        let config = load(state.path(), "");
        assert_eq!(config.tls.source_of(Coordinator), own.tls.configured());
    }

    #[test]
    fn an_endpoint_on_the_network_serves_tls_until_plain_http_is_chosen() {
        const OPEN: &str = "[http]\ncoordinator = '0.0.0.0:7711'\nnode = '10.0.0.1:7710'";
        let state = tempfile::tempdir().unwrap();
        let has_tls =
            |file| [Coordinator, Node].map(|one| load(state.path(), file).tls.source_of(one).is_some());

        assert_eq!([has_tls(""), has_tls(OPEN)], [[false; 2], [true; 2]]);
        assert_eq!(load(state.path(), OPEN).tls_notice(Node), None);

        // As `pomona listen --http` of 0.10.0 has left it.
        fs::write(load(state.path(), "").state_folder().open_endpoint_marker(), "").unwrap();
        assert_eq!(has_tls(OPEN), [false, true]);

        load(state.path(), "").choose_tls(false).unwrap();
        assert_eq!(has_tls(OPEN), [false; 2]);
        load(state.path(), OPEN).choose_tls(true).unwrap();
        assert_eq!(has_tls(OPEN), [true, false]);
        load(state.path(), "").choose_tls(true).unwrap();
        assert_eq!(has_tls(OPEN), [true; 2]);
    }

    #[test]
    fn a_damaged_record_keeps_tls_on() {
        let state = tempfile::tempdir().unwrap();
        fs::write(load(state.path(), "").tls_record_path(Coordinator), [0xff]).unwrap();
        let config = load(state.path(), "");
        assert_eq!(config.tls.source_of(Coordinator), Some(TlsSource::Cluster));
    }
}
