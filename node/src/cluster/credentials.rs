//! Credentials of a node: a membership, if it joined with a token, or the cluster's authority beside it, on the machine
//! where the cluster was created.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use pomona_common::{ClusterId, NodeId, StateFolder, durable};
use pomona_link::{
    Authority, GivenAddresses, Identity, LinkError, Membership, Role, coordinator_credentials,
};

/// The stored addresses also have given ones, which may be those of former coordinators.
const COORDINATOR_COUNT_FILE: &str = "coordinator-count";

pub(crate) enum Credentials {
    /// The authority itself, kept in a folder: a fresh certificate for every session.
    Authority { folder: PathBuf, authority: Arc<Authority> },
    /// A membership, kept in a folder.
    Member { folder: PathBuf, membership: SharedMembership },
}

/// A membership whose readers never wait for the disk.
pub(crate) struct SharedMembership {
    current: Mutex<Membership>,
    /// Held while the files are ahead of `current`.
    changing: Mutex<()>,
}

impl SharedMembership {
    fn lock(&self) -> MutexGuard<'_, Membership> {
        self.current.lock()
    }

    /// Blocks for the write. The change holds even if the disk refuses it.
    fn change(&self, change: impl FnOnce(&mut Membership) -> Result<(), LinkError>) -> Result<(), LinkError> {
        let _changing = self.changing.lock();
        let mut changed = self.lock().clone();
        let written = change(&mut changed);
        *self.lock() = changed;
        written
    }
}

impl Credentials {
    /// Finds the membership in the state folder, else the authority, else none. A node that joined keeps its
    /// identity when its machine becomes a coordinator as well.
    pub(crate) fn find(
        authority: Option<Arc<Authority>>,
        state: &StateFolder,
    ) -> Result<Option<Self>, LinkError> {
        let folder = state.membership();
        if let Some(membership) = Membership::open(&folder)? {
            let membership = SharedMembership { current: Mutex::new(membership), changing: Mutex::default() };
            return Ok(Some(Credentials::Member { folder, membership }));
        }
        Ok(authority.map(|authority| Credentials::Authority { folder: state.authority(), authority }))
    }

    pub(crate) fn cluster(&self) -> ClusterId {
        match self {
            Credentials::Authority { authority, .. } => authority.cluster(),
            Credentials::Member { membership, .. } => membership.lock().cluster(),
        }
    }

    pub(crate) fn identity(&self, node: NodeId) -> Result<Identity, LinkError> {
        match self {
            Credentials::Authority { authority, .. } => authority.issue(Role::Node(node)),
            Credentials::Member { membership, .. } => Ok(membership.lock().identity()),
        }
    }

    /// Whether every session has a new key and certificate, as beside the authority.
    pub(crate) fn are_fresh(&self) -> bool {
        matches!(self, Credentials::Authority { .. })
    }

    /// Whether a join has stored other credentials since these were read.
    pub(crate) fn are_replaced(&self) -> bool {
        match self {
            Credentials::Authority { .. } => false,
            Credentials::Member { folder, membership } => {
                let settled = membership.changing.try_lock();
                settled.is_some() && membership.lock().replacement_in(folder).is_some()
            }
        }
    }

    /// Takes the key and certificate that a repeated join has stored for the same node.
    pub(crate) fn follow_repeated_join(&self) {
        if let Credentials::Member { folder, membership } = self
            && let Some(_settled) = membership.changing.try_lock()
        {
            let mut own = membership.lock();
            if let Some(stored) = own.replacement_in(folder).filter(|stored| stored.node() == own.node()) {
                *own = stored;
            }
        }
    }

    /// Keeps a renewed certificate. Blocks for the write.
    pub(crate) fn renewed(&self, certificate: String) -> Result<(), LinkError> {
        match self {
            Credentials::Authority { .. } => Ok(()),
            Credentials::Member { folder, membership } => {
                membership.change(|own| own.renew(folder, certificate))
            }
        }
    }

    /// Stores the coordinators' addresses for the next start. Blocks for the write.
    pub(crate) fn keep_coordinators(&self, list: &[(u64, SocketAddr)]) -> Result<(), LinkError> {
        let addresses: Vec<SocketAddr> = list.iter().map(|(_, address)| *address).collect();
        if let Some(state) = self.state_folder() {
            let stored = self.coordinators().unwrap_or_default();
            GivenAddresses::in_state(state).adopt(&stored, &addresses)?;
        }
        match self {
            Credentials::Authority { folder, .. } => {
                coordinator_credentials::write_coordinators(folder, &addresses)
            }
            Credentials::Member { folder, membership } => {
                membership.change(|own| own.keep_coordinators(folder, &addresses))?;
                keep_coordinator_count(folder, list.len())
            }
        }
    }

    fn state_folder(&self) -> Option<&Path> {
        match self {
            Credentials::Authority { folder, .. } => folder.parent(),
            Credentials::Member { folder, .. } => folder.parent()?.parent(),
        }
    }

    /// The id in the membership; `None` when every session's certificate is issued for the machine's id.
    pub(crate) fn node(&self) -> Option<NodeId> {
        match self {
            Credentials::Authority { .. } => None,
            Credentials::Member { membership, .. } => Some(membership.lock().node()),
        }
    }

    /// Last known addresses of the coordinators.
    pub(crate) fn coordinators(&self) -> Result<Vec<SocketAddr>, LinkError> {
        match self {
            Credentials::Authority { folder, .. } => coordinator_credentials::read_coordinators(folder),
            Credentials::Member { membership, .. } => Ok(membership.lock().coordinators().to_vec()),
        }
    }
}

/// The number of coordinators that the cluster named last, from a membership's folder.
pub(crate) fn coordinator_count(folder: &Path) -> Option<usize> {
    let count = std::fs::read_to_string(folder.join(COORDINATOR_COUNT_FILE));
    count.ok()?.parse().ok()
}

fn keep_coordinator_count(folder: &Path, count: usize) -> Result<(), LinkError> {
    if coordinator_count(folder) == Some(count) {
        return Ok(());
    }
    let path = folder.join(COORDINATOR_COUNT_FILE);
    durable::write(&path, count.to_string()).map_err(|source| LinkError::File { path, source })
}
