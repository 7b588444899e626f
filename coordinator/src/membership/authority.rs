//! The cluster's certificate authority in the state folder.

use std::path::PathBuf;
use std::sync::Arc;

use pomona_cluster_config::Config;
use pomona_common::ClusterId;
use pomona_link::{Authority, LinkError, coordinator_credentials};

/// The number of the coordinator that founds a cluster.
pub const FOUNDER: u64 = 1;

/// Opens the cluster's certificate authority below the state folder, or makes one.
///
/// # Errors
/// The files cannot be read or written.
pub fn open_authority(config: &Config, new_cluster: ClusterId) -> Result<Arc<Authority>, LinkError> {
    let folder = authority_folder(config);
    if coordinator_credentials::read_number(&folder)?.is_some() && !config.state_folder().has_coordinator() {
        let why = "this machine has not finished joining: repeat `pomona join`";
        return Err(LinkError::Certificate(why.into()));
    }
    let authority = Authority::open_or_create(&folder, new_cluster)?;
    Ok(Arc::new(authority))
}

/// Folder with a coordinator's certificate authority and number.
pub fn authority_folder(config: &Config) -> PathBuf {
    config.state_folder().authority()
}
