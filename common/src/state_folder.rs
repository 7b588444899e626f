//! The layout of a machine's state folder, and the rule for the id of its node.
//!
//! | entry | holds |
//! |---|---|
//! | `cluster/` | the cluster's authority, on a coordinator's machine |
//! | `coordinator/` | the replicated state, the ledger and the audit logs |
//! | `node/` | the node's identity, models and disk cache |
//! | `blobs/` | inputs and results of batch jobs |
//! | others | the configuration, sockets, logs, and what commands stage or move aside |
//!
//! Releases find each other's files after an update or a rollback, backups contain these names, and the script of
//! `pomona node add` reads some of them. So no path may change. A file that only one module knows is named there, below
//! one of these folders.

use std::fmt::Display;
use std::fs;
use std::path::{Path, PathBuf};

use crate::id::{ClusterId, NodeId};

/// Names in [`StateFolder::node`], for code that lists that folder or is given only its path.
pub mod node_entry {
    pub const ENGINE_CHECK: &str = "engine-selftest.json";
    pub const GPU_LEASE: &str = "gpu.json";
    pub const HAD_MODEL: &str = "had-model";
    pub const KV_CACHE: &str = "kv-cache";
    pub const MEMBERSHIP: &str = "membership";
    pub const MODELS: &str = "models";
    pub const RENTED_MARKER: &str = "rented";
    pub const TLS_RECORD: &str = "listen-tls";
}

/// The paths of a state folder, or of a folder with the same layout, such as an unpacked backup. Caches nothing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StateFolder {
    root: PathBuf,
}

/// The folder itself, and what its files say about the machine.
impl StateFolder {
    pub fn new(path: impl Into<PathBuf>) -> Self {
        Self { root: path.into() }
    }

    /// Gives paths without a root, such as `node/id`: the names in a backup, or in two folders at once.
    pub fn relative() -> Self {
        Self::new("")
    }

    /// The state folder that has this top-level entry, such as the node's folder.
    pub fn containing(entry: &Path) -> Self {
        entry.parent().map_or_else(Self::relative, Self::new)
    }

    /// The id of this machine's node: the one in its membership, else the one that it drew. A file that holds no id
    /// counts as missing. `None` until a node has started or joined, which may be after the coordinator's start.
    pub fn node_id(&self) -> Option<NodeId> {
        read_id(&self.membership().join("node")).or_else(|| read_id(&self.own_id()))
    }

    /// Whether the machine has a coordinator, running or not.
    pub fn has_coordinator(&self) -> bool {
        self.authority_key().exists()
    }

    /// Whether the node has a membership, with or without a coordinator beside it.
    pub fn has_joined(&self) -> bool {
        self.membership().exists()
    }
}

/// Entries of the whole machine.
impl StateFolder {
    pub fn config_file(&self) -> PathBuf {
        self.root.join("config.toml")
    }

    /// Records that `pomona listen --no-tls` has allowed plain HTTP on the network, at endpoints without a record of TLS.
    pub fn plain_http_marker(&self) -> PathBuf {
        self.root.join("plain-http")
    }

    /// The secret with which `pomona` shows an endpoint that it runs as this folder's owner.
    pub fn owner_secret(&self) -> PathBuf {
        self.root.join("owner.secret")
    }

    /// Claude Code's folder under `pomona launch`, with the conversations.
    pub fn claude(&self) -> PathBuf {
        self.root.join("claude")
    }

    /// The same of Codex.
    pub fn codex(&self) -> PathBuf {
        self.root.join("codex")
    }

    pub fn admin_socket(&self) -> PathBuf {
        self.root.join("admin.sock")
    }

    /// Folder of the sockets on which the engine sends and receives KV. macOS limits a socket's path to 104 bytes.
    /// With six digits, `run/NUMBER` fits wherever `admin.sock` does.
    pub fn kv_sockets(&self) -> PathBuf {
        self.root.join("run")
    }

    /// Folder of the tuner's records.
    pub fn tuning(&self) -> PathBuf {
        self.root.join("tuning")
    }

    /// `remote.sh` of `pomona node add` reads it too.
    pub fn network_check(&self) -> PathBuf {
        self.root.join("network-check.json")
    }

    /// The jumps of the wall clock that earlier processes saw.
    pub fn clock_jumps(&self) -> PathBuf {
        self.root.join("clock")
    }

    /// The page that leads a browser to the dashboard.
    pub fn sign_in_page(&self) -> PathBuf {
        self.root.join("page.html")
    }

    /// Folder of the open invitations to sign in to the dashboard.
    pub fn sign_in_invitations(&self) -> PathBuf {
        self.root.join("invitations")
    }

    /// Folder of the operators' sessions on the dashboard.
    pub fn dashboard_sessions(&self) -> PathBuf {
        self.root.join("sessions")
    }

    /// The log of a service. `part` is `node` or `coordinator`.
    pub fn service_log(&self, part: impl Display) -> PathBuf {
        self.root.join(format!("{part}.log"))
    }

    /// The settings that a part publishes while it runs.
    pub fn running_settings(&self, part: impl Display) -> PathBuf {
        self.root.join(format!("running-{part}.json"))
    }

    /// Outside the folders that backups copy, because blobs hold prompts and answers.
    pub fn blobs(&self) -> PathBuf {
        self.root.join("blobs")
    }

    pub fn coordinator_blobs(&self) -> PathBuf {
        self.blobs().join("coordinator")
    }

    pub fn node_blobs(&self) -> PathBuf {
        self.blobs().join("node")
    }
}

/// Entries of a coordinator. `pomona-link` writes the authority's files, and `pomona-raft` those of Raft.
impl StateFolder {
    /// Folder of the cluster's certificate authority.
    pub fn authority(&self) -> PathBuf {
        self.root.join("cluster")
    }

    pub fn authority_key(&self) -> PathBuf {
        self.authority().join("ca.key")
    }

    pub fn authority_cluster_id(&self) -> PathBuf {
        self.authority().join("cluster")
    }

    pub fn coordinator_number(&self) -> PathBuf {
        self.authority().join("number")
    }

    /// Records that `pomona listen --http` has opened the coordinator's endpoint to the network.
    pub fn open_endpoint_marker(&self) -> PathBuf {
        self.authority().join("listen-http")
    }

    /// Records that the coordinator's endpoint serves TLS. It lies beside the marker of the open port, so that a backup
    /// has both.
    pub fn coordinator_tls_record(&self) -> PathBuf {
        self.authority().join("listen-tls")
    }

    /// Shows that the coordinator has had databases. It lies outside their folder, so that it outlasts their loss.
    pub fn has_run_marker(&self) -> PathBuf {
        self.authority().join("has-run")
    }

    /// Records which database the coordinator's last start found missing or damaged.
    pub fn lost_state_record(&self) -> PathBuf {
        self.authority().join("lost-state")
    }

    pub fn coordinator(&self) -> PathBuf {
        self.root.join("coordinator")
    }

    pub fn raft_log(&self) -> PathBuf {
        self.coordinator().join("log.redb")
    }

    pub fn raft_state(&self) -> PathBuf {
        self.coordinator().join("state.redb")
    }

    /// With a new marker a coordinator knows that it is a copy, and catches up before it votes.
    pub fn raft_marker(&self) -> PathBuf {
        self.coordinator().join("marker")
    }

    /// Folder in which a running coordinator hands out copies of its databases for a backup.
    pub fn database_copies(&self) -> PathBuf {
        self.coordinator().join("copy")
    }

    pub fn ledger(&self) -> PathBuf {
        self.coordinator().join("ledger")
    }

    pub fn coordinator_usage(&self) -> PathBuf {
        self.coordinator().join("usage")
    }

    /// Shows that the cluster has or had an API key, so that proxies' requests need one after the last is revoked.
    pub fn had_key_marker(&self) -> PathBuf {
        self.coordinator().join("had-key")
    }

    /// Left by `pomona restore`, until the coordinator is recovered or has begun its epoch. A copied disk has none.
    pub fn from_backup_marker(&self) -> PathBuf {
        self.coordinator().join("from-backup")
    }

    /// Tells the dashboard where the node beside the coordinator serves HTTP.
    pub fn own_node_endpoint(&self) -> PathBuf {
        self.coordinator().join("own-node.json")
    }
}

/// Entries of the node.
impl StateFolder {
    pub fn node(&self) -> PathBuf {
        self.root.join("node")
    }

    /// The file with the id that the node drew. [`Self::node_id`] says which id applies.
    pub fn own_id(&self) -> PathBuf {
        self.node().join("id")
    }

    /// The key with which the machine asked to join.
    pub fn join_key(&self) -> PathBuf {
        self.node().join("join.key")
    }

    /// Folder of the credentials of a node that joined. `pomona-link` writes them.
    pub fn membership(&self) -> PathBuf {
        self.node().join(node_entry::MEMBERSHIP)
    }

    pub fn membership_cluster_id(&self) -> PathBuf {
        self.membership().join("cluster")
    }

    /// Shows that the node's identity was made for a store node, which has no engine.
    pub fn store_only_marker(&self) -> PathBuf {
        self.node().join("store-only")
    }

    pub fn models(&self) -> PathBuf {
        self.node().join(node_entry::MODELS)
    }

    /// Keeps a first model that was removed on purpose from coming back.
    pub fn had_model_marker(&self) -> PathBuf {
        self.node().join(node_entry::HAD_MODEL)
    }

    /// The result of the engine's first self-test, with the fast paths that it switched off.
    pub fn engine_check(&self) -> PathBuf {
        self.node().join(node_entry::ENGINE_CHECK)
    }

    /// Records that the node's endpoint serves TLS.
    pub fn node_tls_record(&self) -> PathBuf {
        self.node().join(node_entry::TLS_RECORD)
    }

    /// The coordinators that the node refuses, because another one has said that they were removed.
    pub fn removed_coordinators(&self) -> PathBuf {
        self.node().join("removed-coordinators.json")
    }

    pub fn node_usage(&self) -> PathBuf {
        self.node().join("usage")
    }

    /// Files that `pomona launch` writes anew for an agent at each start, and removes after a month.
    pub fn agents(&self) -> PathBuf {
        self.root.join("agents")
    }
}

/// What commands stage or move aside. It lies in the state folder, so that renames can move it, and so that only the
/// folder's user can read the keys in it. Times are seconds since 1970.
impl StateFolder {
    /// The start of the names of [`Self::before_update`] and [`Self::kept_update`].
    pub const BEFORE_UPDATE: &str = "before-update";

    pub fn unpacked_backup(&self) -> PathBuf {
        self.root.join("restore.partial")
    }

    /// Where a new backup is unpacked for its check.
    pub fn checked_backup(&self) -> PathBuf {
        self.root.join("backup.check")
    }

    /// The state folder in which `join --replace` joins while the old cluster still runs.
    pub fn staged_join(&self, cluster: ClusterId) -> PathBuf {
        self.root.join(format!("joining-{cluster}"))
    }

    pub fn former_cluster(&self, at_s: u64) -> PathBuf {
        self.root.join(format!("former-cluster-{at_s}"))
    }

    pub fn former_coordinator(&self, at_s: u64) -> PathBuf {
        self.root.join(format!("former-coordinator-{at_s}"))
    }

    /// The folders of [`Self::former_cluster`] and [`Self::former_coordinator`] that exist.
    ///
    /// # Errors
    /// The state folder cannot be read.
    pub fn former_folders(&self) -> std::io::Result<Vec<Self>> {
        let mut found = Vec::new();
        for entry in std::fs::read_dir(&self.root)? {
            let entry = entry?;
            if entry.file_name().to_string_lossy().starts_with("former-") && entry.file_type()?.is_dir() {
                found.push(Self::new(entry.path()));
            }
        }
        Ok(found)
    }

    /// The state from before a running update.
    pub fn before_update(&self) -> PathBuf {
        self.root.join(Self::BEFORE_UPDATE)
    }

    /// The state and the programs from before an update that failed.
    pub fn kept_update(&self, at_s: u64) -> PathBuf {
        self.root.join(format!("{}-{at_s}", Self::BEFORE_UPDATE))
    }

    /// The output of the processes that an update starts on trial.
    pub fn update_log(&self) -> PathBuf {
        self.root.join("update.log")
    }

    /// The output of the node with which an update tests an engine, in that node's temporary state folder.
    pub fn private_node_log(&self) -> PathBuf {
        self.root.join("log")
    }
}

fn read_id(file: &Path) -> Option<NodeId> {
    fs::read_to_string(file).ok()?.trim().parse().ok()
}
