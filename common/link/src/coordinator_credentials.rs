//! Files of a coordinator: the authority, its own number, and the addresses of the others.

use std::fs;
use std::net::SocketAddr;
use std::path::Path;

use pomona_common::ClusterId;

use crate::authority::Authority;
use crate::error::LinkError;
use crate::files::{file_error, read_addresses, write_addresses, write_private};

/// Marks the folder of a coordinator that has only joined.
const NEW: &str = "new";

const REMOVED_MARKER: &str = "removed";
const REMOVAL_NOTICE: &str = "removed-by";
const ORIGINAL_ADDRESS: &str = "original";

/// Credentials that a coordinator receives when it joins.
pub struct CoordinatorCredentials {
    pub(crate) cluster: ClusterId,
    pub(crate) number: u64,
    pub(crate) authority_pem: String,
    pub(crate) key_pem: String,
    pub(crate) coordinators: Vec<(u64, SocketAddr)>,
}

impl CoordinatorCredentials {
    /// Writes authority, number and the other coordinators' addresses to `folder`.
    ///
    /// # Errors
    /// The folder cannot be written, or what came is no authority.
    pub fn save(&self, folder: &Path) -> Result<Authority, LinkError> {
        fs::create_dir_all(folder).map_err(file_error(folder))?;
        let addresses: Vec<SocketAddr> = self.coordinators.iter().map(|(_, address)| *address).collect();
        write_coordinators(folder, &addresses)?;
        write_number(folder, self.number)?;
        write_private(&folder.join(NEW), "")?;
        // The key makes the machine a coordinator: with it, the number must be there.
        Authority::keep(folder, self.cluster, &self.authority_pem, &self.key_pem)
    }

    /// The number of the new coordinator.
    pub fn number(&self) -> u64 {
        self.number
    }
}

/// Last known addresses of the coordinators; none for one that was always alone.
///
/// # Errors
/// The file cannot be read or is damaged.
pub fn read_coordinators(folder: &Path) -> Result<Vec<SocketAddr>, LinkError> {
    read_addresses(&folder.join("coordinators"))
}

/// Saves the coordinators' addresses for the next start.
///
/// # Errors
/// The file cannot be written.
pub fn write_coordinators(folder: &Path, coordinators: &[SocketAddr]) -> Result<(), LinkError> {
    write_addresses(&folder.join("coordinators"), coordinators)
}

/// The number of the coordinator with the authority in `folder`; `None` before it has founded its cluster.
///
/// # Errors
/// The file cannot be read or is damaged.
pub fn read_number(folder: &Path) -> Result<Option<u64>, LinkError> {
    let path = folder.join("number");
    if !path.exists() {
        return Ok(None);
    }
    let text = fs::read_to_string(&path).map_err(file_error(&path))?;
    let number = text.trim().parse();
    number.map(Some).map_err(|_| LinkError::Certificate(format!("{} is damaged", path.display())))
}

/// Keeps the number of a coordinator.
///
/// # Errors
/// The folder cannot be written.
pub fn write_number(folder: &Path, number: u64) -> Result<(), LinkError> {
    write_private(&folder.join("number"), &number.to_string())
}

/// Whether the coordinator with the authority in `folder` has joined, and has yet to finish its first start.
pub fn is_new(folder: &Path) -> bool {
    folder.join(NEW).exists()
}

/// # Errors
/// The folder cannot be written.
pub fn mark_started(folder: &Path) -> Result<(), LinkError> {
    let path = folder.join(NEW);
    fs::remove_file(&path).map_err(file_error(&path))
}

/// Records that the cluster goes on without the coordinator with the authority in `folder`.
///
/// # Errors
/// The folder cannot be written.
pub fn mark_removed(folder: &Path) -> Result<(), LinkError> {
    write_private(&folder.join(REMOVED_MARKER), "")
}

/// Whether the cluster still has a coordinator.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum RemovalState {
    #[default]
    Member,
    /// Only the coordinator with this number says that it was removed.
    ToldBy(u64),
    /// The coordinator's own state or an operator confirms the removal.
    Removed,
}

impl RemovalState {
    /// The state of the coordinator in `folder`, as [`mark_removed`] and [`write_removal_notice`] have recorded it.
    pub fn read(folder: &Path) -> Self {
        if folder.join(REMOVED_MARKER).exists() {
            return Self::Removed;
        }

        let notice = fs::read_to_string(folder.join(REMOVAL_NOTICE)).unwrap_or_default();
        notice.trim().parse().map_or(Self::Member, Self::ToldBy)
    }

    /// The coordinator whose word is the only evidence.
    pub const fn told_by(self) -> Option<u64> {
        match self {
            Self::ToldBy(sender) => Some(sender),
            Self::Member | Self::Removed => None,
        }
    }
}

/// Records the coordinator that says that the one in `folder` was removed, or that none does. Unlike
/// [`mark_removed`], this leads to no deletion.
///
/// # Errors
/// The folder cannot be written.
pub fn write_removal_notice(folder: &Path, by: Option<u64>) -> Result<(), LinkError> {
    let path = folder.join(REMOVAL_NOTICE);
    match by {
        Some(number) => write_private(&path, &number.to_string()),
        None if path.exists() => fs::remove_file(&path).map_err(file_error(&path)),
        None => Ok(()),
    }
}

/// Records where a start found the coordinator that `folder` is a copy of, or that it found none.
///
/// # Errors
/// The folder cannot be written.
pub fn write_original(folder: &Path, address: Option<SocketAddr>) -> Result<(), LinkError> {
    let path = folder.join(ORIGINAL_ADDRESS);
    match address {
        Some(address) => write_addresses(&path, &[address]),
        None if path.exists() => fs::remove_file(&path).map_err(file_error(&path)),
        None => Ok(()),
    }
}

/// The address that [`write_original`] recorded last.
pub fn read_original(folder: &Path) -> Option<SocketAddr> {
    read_addresses(&folder.join(ORIGINAL_ADDRESS)).ok()?.pop()
}
