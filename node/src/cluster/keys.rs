//! API keys at this node's own endpoint: learned from coordinators, and kept on disk for when none is in reach; and
//! their usage here.

use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use pomona_api::{Access, Tenancy};
use pomona_clocks::wall_s;
use pomona_common::protocol::control::CoordinatorMessage;
use pomona_common::protocol::coordinator_facts::CoordinatorFacts;
use pomona_common::protocol::node_facts::NodeFacts;
use pomona_common::{ClusterId, MachineRole, ModelName, Pools};
use pomona_keys::{KeyCache, Withdrawals};
use serde::{Deserialize, Serialize};
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;

use crate::files::{read_json, write_json};

/// In the node's folder.
const FILE: &str = "keys";
const WRITE_RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Time after which a write that has not ended needs attention.
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);

/// See the module's documentation. Clones share it.
#[derive(Debug, Clone)]
pub(crate) struct Keys {
    access: Access,
    learned: Arc<Mutex<KeyState>>,
    changes: Arc<Notify>,
    /// Wakes the task that writes the file.
    unsaved: Arc<Notify>,
    /// Why the latest write has failed. Its receivers wake after each write that succeeds, or fails in a new way.
    save_error: watch::Sender<Option<String>>,
}

#[derive(Debug, Default, Serialize, Deserialize)]
struct OnDisk {
    cluster: Option<ClusterId>,
    learned: KeyCache,
    #[serde(default)]
    withdrawals: Withdrawals,
    #[serde(default)]
    required_by: BTreeSet<u64>,
    #[serde(default)]
    has_known_key: bool,
}

#[derive(Debug)]
struct KeyState {
    cluster: Option<ClusterId>,
    learned: KeyCache,
    withdrawals: Withdrawals,
    /// Coordinators that require keys. Only rented nodes are told.
    required_by: BTreeSet<u64>,
    path: PathBuf,
    /// The numbers of changes in memory, and of those on the disk.
    changes: u64,
    saved_changes: u64,
}

impl KeyState {
    fn tenancy(&self) -> Tenancy {
        let needs_keys = !self.required_by.is_empty();
        // A new node hears of the requirement before its role.
        if self.learned.role.map_or(needs_keys, |role| role == MachineRole::Rented) {
            Tenancy::Rented { needs_keys }
        } else {
            Tenancy::Team
        }
    }
}

/// The role that the node whose state is in `folder` knew last.
pub(crate) fn saved_role(folder: &Path) -> io::Result<Option<MachineRole>> {
    Ok(read_json::<OnDisk>(&folder.join(FILE))?.learned.role)
}

impl Keys {
    /// Reads what the node whose state is in `folder` knew last of its cluster's keys.
    ///
    /// # Errors
    /// The file is there and cannot be read.
    pub(crate) fn open(folder: &Path, access: Access, cluster: Option<ClusterId>) -> io::Result<Self> {
        let path = folder.join(FILE);
        let on_disk: OnDisk = read_json(&path)?;
        // Another cluster's keys open nothing here.
        let on_disk = if on_disk.cluster == cluster { on_disk } else { OnDisk::default() };
        access.learn(|ring| {
            on_disk.learned.fill(ring);
            ring.is_partial = cluster.is_some() && !on_disk.learned.is_complete();
        });
        if on_disk.has_known_key {
            access.note_key();
        }

        let kept = KeyState {
            cluster,
            learned: on_disk.learned,
            withdrawals: on_disk.withdrawals,
            required_by: on_disk.required_by,
            path,
            changes: 0,
            saved_changes: 0,
        };
        access.set_tenancy(kept.tenancy());
        Ok(Self {
            access,
            learned: Arc::new(Mutex::new(kept)),
            changes: Arc::default(),
            unsaved: Arc::default(),
            save_error: watch::Sender::new(None),
        })
    }

    pub(crate) fn is_empty(&self) -> bool {
        !self.kept().learned.has_keys()
    }

    pub(crate) fn access(&self) -> &Access {
        &self.access
    }

    /// This machine's role in the cluster, if known.
    pub(crate) fn role(&self) -> Option<MachineRole> {
        self.kept().learned.role
    }

    /// Whether this node belongs to a cluster whose state it has never received. A session sends the catalogue and the
    /// aliases before the role.
    pub(crate) fn awaits_first_session(&self) -> bool {
        let kept = self.kept();
        kept.cluster.is_some() && kept.learned.role.is_none()
    }

    /// Reads keys and role as of one moment.
    pub(crate) fn read<T>(&self, read: impl FnOnce(&KeyCache) -> T) -> T {
        read(&self.kept().learned)
    }

    /// The private models as last known.
    pub(crate) fn private_models(&self) -> BTreeSet<ModelName> {
        self.kept().withdrawals.private_models().clone()
    }

    /// Adds the keys' position, and whether the disk has it, as of one moment.
    pub(crate) fn add_facts(&self, facts: &mut NodeFacts) {
        let kept = self.kept();
        facts.keys_position = Some(kept.learned.position());
        facts.has_unsaved_keys = kept.saved_changes < kept.changes;
        facts.keys_save_error.clone_from(&self.save_error.borrow());
        facts.revived_keys = kept.withdrawals.revived(&kept.learned);
    }

    pub(crate) fn save_error(&self) -> watch::Receiver<Option<String>> {
        self.save_error.subscribe()
    }

    /// Waits until a key or the role has changed since the last call. Only one task may call it.
    pub(crate) async fn changed(&self) {
        self.changes.notified().await;
    }

    /// Whether this machine may answer a request for these pools.
    pub(crate) fn is_in(&self, pools: &Pools) -> bool {
        pools.is_any() || self.role().is_some_and(|role| pools.allow(role))
    }

    /// Records what a coordinator says of keys.
    pub(crate) fn learn(&self, message: CoordinatorMessage) {
        let mut kept = self.kept();
        let KeyState { learned, withdrawals, .. } = &mut *kept;
        let is_new = match message {
            CoordinatorMessage::Keys { applied, ids, role } => {
                withdrawals.observe_list(learned, (applied, &ids, role), wall_s());
                let is_new = learned.learn_keys(applied, &ids, role);
                self.access.learn(|ring| learned.fill(ring));
                is_new
            }
            CoordinatorMessage::Key { applied, id, record } => {
                withdrawals.observe_key(learned, applied, id, &record);
                let is_new = learned.learn_key(applied, id, *record);
                self.access.learn(|ring| learned.fill_key(ring, id));
                is_new
            }
            CoordinatorMessage::Spent { applied, spent, charged } => {
                learned.learn_spent(applied, spent, charged, wall_s());
                self.access.learn(|ring| learned.fill_spent(ring));
                // Not saved: usage is of this minute and this day.
                false
            }
            _ => false,
        };
        if is_new {
            self.access.learn(|ring| ring.is_partial = ring.is_partial && !kept.learned.is_complete());
            self.access.set_tenancy(kept.tenancy());
            self.mark_unsaved(&mut kept);
            self.changes.notify_one();
        }
    }

    /// Records whether the cluster has a key, and which models are private.
    pub(crate) fn learn_facts(&self, facts: &CoordinatorFacts) {
        let mut kept = self.kept();
        if facts.has_keys && !self.access.has_known_key() {
            self.access.note_key();
            self.mark_unsaved(&mut kept);
        }
        if facts.private_models.as_ref().is_some_and(|list| kept.withdrawals.observe_private_models(list)) {
            self.mark_unsaved(&mut kept);
        }
    }

    /// Records whether a coordinator requires keys.
    pub(crate) fn learn_requirement(&self, coordinator: u64, is_required: bool) {
        self.change_requirements(|required_by| {
            if is_required {
                required_by.insert(coordinator);
            } else {
                required_by.remove(&coordinator);
            }
        });
    }

    /// Forgets the requirements of removed coordinators.
    pub(crate) fn learn_coordinators(&self, coordinators: &[(u64, SocketAddr)]) {
        let is_listed = |number: &u64| coordinators.iter().any(|(listed, _)| listed == number);
        // A list without any is from a coordinator that has not caught up.
        if !coordinators.is_empty() {
            self.change_requirements(|required_by| required_by.retain(is_listed));
        }
    }

    fn change_requirements(&self, change: impl FnOnce(&mut BTreeSet<u64>)) {
        let mut kept = self.kept();
        let before = kept.required_by.clone();
        change(&mut kept.required_by);
        if kept.required_by != before {
            self.access.set_tenancy(kept.tenancy());
            self.mark_unsaved(&mut kept);
        }
    }

    fn mark_unsaved(&self, kept: &mut KeyState) {
        kept.changes += 1;
        self.unsaved.notify_one();
    }

    /// Writes changes until the stop, and then once more: a key that was just revoked must not work after the next
    /// start.
    pub(crate) async fn run(self, stopped: CancellationToken) {
        // An operator's command waits for the write. Keys that arrive during it share the next one.
        while stopped.run_until_cancelled(self.unsaved.notified()).await.is_some() {
            if !self.save().await {
                self.unsaved.notify_one();
                stopped.run_until_cancelled(tokio::time::sleep(WRITE_RETRY_INTERVAL)).await;
            }
        }
        // A rented machine that leaves destroys its folder, and has nothing to keep.
        if self.role() != Some(MachineRole::Rented) {
            self.save().await;
        }
    }

    /// Returns false if the write has failed.
    async fn save(&self) -> bool {
        let Some((changes, path, on_disk)) = self.unwritten() else {
            return true;
        };
        // Disks may be slow, and requests ask what is known.
        let mut write = tokio::task::spawn_blocking(move || write_json(&path, &on_disk));
        let written = match tokio::time::timeout(WRITE_TIMEOUT, &mut write).await {
            Ok(written) => written,
            Err(_) => {
                self.save_error.send_replace(Some("its disk does not answer".to_owned()));
                write.await
            }
        };

        if let Err(error) = written.unwrap_or_else(|error| Err(error.into())) {
            tracing::error!(%error, lasting = true, "failed to save API keys: check the disk");
            self.save_error.send_if_modified(|known| known.replace(error.to_string()) != *known);
            return false;
        }
        self.kept().saved_changes = changes;
        self.save_error.send_replace(None);
        true
    }

    fn unwritten(&self) -> Option<(u64, PathBuf, OnDisk)> {
        let kept = self.kept();
        let on_disk = || OnDisk {
            cluster: kept.cluster,
            learned: kept.learned.clone(),
            withdrawals: kept.withdrawals.clone(),
            required_by: kept.required_by.clone(),
            has_known_key: self.access.has_known_key(),
        };
        (kept.saved_changes < kept.changes).then(|| (kept.changes, kept.path.clone(), on_disk()))
    }

    fn kept(&self) -> MutexGuard<'_, KeyState> {
        self.learned.lock()
    }
}

#[cfg(test)]
mod tests {
    use pomona_common::KeyId;
    use pomona_common::policy::key::{KeyHash, KeyRecord};
    use pomona_keys::Denied;

    use super::*;

    #[tokio::test]
    async fn key_cache_persists_per_cluster() -> io::Result<()> {
        let folder = tempfile::tempdir()?;
        let cluster = |bits| Some(ClusterId::from_bits(bits));
        let open = |cluster| Keys::open(folder.path(), Access::new(false, 1), cluster);
        let keys = open(cluster(1))?;
        let id = KeyId::from_bits(7);
        let (applied, role) = (9, MachineRole::Laptop);
        keys.learn(CoordinatorMessage::Keys { applied, ids: vec![id], role });
        let record = Box::new(KeyRecord::new("ci", KeyHash([1; 32]), 0));
        keys.learn(CoordinatorMessage::Key { applied, id, record });
        // Stopped before the first tick: it is written all the same.
        let stopped = CancellationToken::new();
        stopped.cancel();
        keys.run(stopped).await;
        let again = open(cluster(1))?;
        assert!(!again.is_empty() && again.role() == Some(role));
        let other = open(cluster(2))?;
        assert!(other.is_empty() && other.role().is_none());
        Ok(())
    }

    fn verdict_on(keys: &Keys, id: KeyId) -> Result<(), Denied> {
        let mut verdict = Ok(());
        keys.access().learn(|ring| verdict = ring.valid(id, 0).map(drop));
        verdict
    }

    #[test]
    fn no_key_is_called_invalid_until_the_first_keys_have_all_arrived() -> io::Result<()> {
        let folder = tempfile::tempdir()?;
        let open = |cluster| Keys::open(folder.path(), Access::new(false, 1), cluster);
        let [valid, later, unknown] = [1, 2, 3].map(KeyId::from_bits);
        let list = |ids| CoordinatorMessage::Keys { applied: 1, ids, role: MachineRole::Laptop };
        let keys = open(Some(ClusterId::from_bits(1)))?;
        assert!(keys.awaits_first_session());
        assert_eq!(verdict_on(&keys, valid), Err(Denied::KeysNotReceived));

        keys.learn(list(vec![valid]));
        assert_eq!(verdict_on(&keys, valid), Err(Denied::KeysNotReceived));

        let record = Box::new(KeyRecord::new("ci", KeyHash([1; 32]), 0));
        keys.learn(CoordinatorMessage::Key { applied: 1, id: valid, record });
        assert_eq!([valid, unknown].map(|id| verdict_on(&keys, id)), [Ok(()), Err(Denied::Invalid)]);
        let (_, path, on_disk) = keys.unwritten().unwrap();
        write_json(&path, &on_disk)?;

        keys.learn(list(vec![valid, later]));
        let restarted = open(Some(ClusterId::from_bits(1)))?;
        let without_cluster = open(None)?;
        for keys in [keys, restarted, without_cluster] {
            assert!(!keys.awaits_first_session());
            assert_eq!(verdict_on(&keys, unknown), Err(Denied::Invalid));
        }
        Ok(())
    }

    #[test]
    fn a_node_without_keys_remembers_that_its_cluster_had_one() -> io::Result<()> {
        let folder = tempfile::tempdir()?;
        let open = |bits| Keys::open(folder.path(), Access::new(false, 1), Some(ClusterId::from_bits(bits)));
        let keys = open(1)?;
        for (has_keys, expected) in [(false, false), (true, true), (false, true)] {
            keys.learn_facts(&CoordinatorFacts { has_keys, ..CoordinatorFacts::default() });
            assert_eq!(keys.access().has_known_key(), expected);
        }

        let (_, path, on_disk) = keys.unwritten().unwrap();
        write_json(&path, &on_disk)?;
        assert!(open(1)?.access().has_known_key());
        assert!(!open(2)?.access().has_known_key(), "another cluster");
        Ok(())
    }

    #[test]
    fn a_rented_node_needs_keys_until_no_coordinator_requires_them() -> io::Result<()> {
        let folder = tempfile::tempdir()?;
        let open = || Keys::open(folder.path(), Access::new(false, 1), Some(ClusterId::from_bits(1)));
        let keys = open()?;
        keys.learn(CoordinatorMessage::Keys { applied: 1, ids: Vec::new(), role: MachineRole::Rented });
        keys.learn_requirement(1, true);
        keys.learn_requirement(2, true);
        keys.learn_requirement(3, false);
        let (_, path, on_disk) = keys.unwritten().unwrap();
        write_json(&path, &on_disk)?;

        let restarted = open()?;
        restarted.learn_requirement(1, false);
        assert_eq!(restarted.kept().tenancy(), Tenancy::Rented { needs_keys: true });
        restarted.learn_coordinators(&[(1, ([127, 0, 0, 1], 7712).into())]);
        assert_eq!(restarted.kept().tenancy(), Tenancy::Rented { needs_keys: false });
        Ok(())
    }

    #[test]
    fn a_replaced_secret_that_was_saved_with_its_grace_is_read() -> io::Result<()> {
        let saved = serde_json::json!({ "secrets": [{ "secret": vec![7; 32], "grace_until_s": 99 }] });
        assert_ne!(serde_json::from_value::<Withdrawals>(saved)?, Withdrawals::default());
        Ok(())
    }
}
