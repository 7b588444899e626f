//! Addresses of coordinators that the user gave. They have a file of their own, because the cluster's list replaces the
//! stored one, and lacks forwarded ports, VPN addresses and host names.

use std::fs;
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use pomona_common::{HostPort, StateFolder};

use crate::error::LinkError;
use crate::files::{file_error, write_private};
use crate::names::{self, Names};

const FILE: &str = "given-coordinators";
/// Interval at which a running process reads the file.
const FILE_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The file of given addresses in one state folder.
#[derive(Debug, Clone)]
pub struct GivenAddresses {
    state: StateFolder,
}

impl GivenAddresses {
    /// Addresses that `pomona node connect` accepts: three for each of five coordinators, and one more.
    pub const MAX: usize = 16;

    pub fn in_state(state: &Path) -> Self {
        Self { state: StateFolder::new(state) }
    }

    /// The addresses; none without the file.
    ///
    /// # Errors
    /// The file cannot be read or is damaged.
    pub fn read(&self) -> Result<Vec<HostPort>, LinkError> {
        let path = self.path();
        let text = match fs::read_to_string(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
            text => text.map_err(file_error(&path))?,
        };
        let lines = text.lines().map(str::trim).filter(|line| !line.is_empty());
        let parsed: Result<Vec<HostPort>, _> = lines.map(str::parse::<HostPort>).collect();
        parsed.map_err(|error| LinkError::File {
            path,
            source: std::io::Error::other(format!("{error}; correct or delete that line")),
        })
    }

    /// Replaces the addresses.
    ///
    /// # Errors
    /// The file cannot be written, as on a machine without a cluster.
    pub fn write(&self, addresses: &[HostPort]) -> Result<(), LinkError> {
        let lines: Vec<String> = addresses.iter().map(HostPort::to_string).collect();
        write_private(&self.path(), &lines.join("\n"))
    }

    /// Creates the file if a version before 0.4.0 joined. It stored the address of the join among the cluster's,
    /// so a stored address that the cluster does not name counts as given.
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn adopt(&self, stored: &[SocketAddr], named: &[SocketAddr]) -> Result<(), LinkError> {
        if self.path().exists() || named.is_empty() {
            return Ok(());
        }
        let unnamed = stored.iter().filter(|address| !named.contains(address));
        self.write(&unnamed.copied().map(HostPort::from).collect::<Vec<_>>())
    }

    /// Calls `learn` with the resolved addresses of `configured` and of the file whenever they change. Never returns.
    pub async fn follow(
        &self,
        configured: &[HostPort],
        is_connected: impl Fn() -> bool,
        learn: impl Fn(&[SocketAddr]),
    ) {
        let began = Instant::now();
        let (sender, mut lookups) = tokio::sync::mpsc::channel(Self::MAX);
        let mut names = Names::default();
        let (mut stored, mut learnt) = (Vec::new(), Vec::new());
        let mut is_damaged = false;
        loop {
            match self.read() {
                Ok(read) => (stored, is_damaged) = (read, false),
                Err(error) if !is_damaged => {
                    is_damaged = true;
                    tracing::warn!(?error, lasting = true, "cannot read the given addresses of coordinators");
                }
                Err(_) => {}
            }
            names.set(&[configured, stored.as_slice()].concat());
            for name in names.due(is_connected(), began.elapsed()) {
                let (sender, key) = (sender.clone(), name.clone());
                let reply = move |found| drop(sender.blocking_send((key, found)));
                if let Err(error) = names::look_up(name.clone(), reply) {
                    names.looked_up(&name, Err(error), began.elapsed());
                }
            }
            let addresses = names.addresses();
            if addresses != learnt {
                learn(&addresses);
                learnt = addresses;
            }
            if let Ok(Some((name, found))) =
                tokio::time::timeout_at(pomona_clocks::next_tick(FILE_POLL_INTERVAL), lookups.recv()).await
            {
                names.looked_up(&name, found, began.elapsed());
            }
        }
    }

    /// Beside the credentials, so that it is backed up and deleted with them.
    fn path(&self) -> PathBuf {
        if self.state.has_coordinator() {
            self.state.authority().join(FILE)
        } else {
            self.state.membership().join(FILE)
        }
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    fn member() -> (tempfile::TempDir, GivenAddresses) {
        let state = tempfile::tempdir().unwrap();
        fs::create_dir_all(state.path().join("node/membership")).unwrap();
        let given = GivenAddresses::in_state(state.path());
        (state, given)
    }

    #[test]
    fn address_of_a_join_before_0_4_0_is_adopted_once() {
        let (_state, given) = member();
        let [forwarded, lan, moved] = [1, 2, 3].map(|n| SocketAddr::from(([10, 0, 0, n], 7712)));
        given.adopt(&[forwarded, lan], &[]).unwrap();
        given.adopt(&[forwarded, lan], &[lan]).unwrap();
        given.adopt(&[lan], &[moved]).unwrap();
        assert_eq!(given.read().unwrap(), [HostPort::from(forwarded)]);
    }

    #[test]
    fn names_are_stored_as_names_and_damage_is_reported() {
        let (_state, given) = member();
        assert!(given.read().unwrap().is_empty());
        let names = [HostPort::parse("mini.example", 7712).unwrap()];
        given.write(&names).unwrap();
        assert_eq!(given.read().unwrap(), names);
        fs::write(given.path(), "mini:7712\nno address\n").unwrap();
        assert_matches!(given.read(), Err(LinkError::File { .. }));
    }
}
