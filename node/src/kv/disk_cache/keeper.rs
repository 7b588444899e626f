//! The task that follows keys, role and models: it publishes the engine's settings, and deletes all other blocks.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use pomona_clocks::{settled_s, wall_s};
use pomona_cluster_config::{Config, DiskCacheConfig};
use pomona_common::ModelRecord;
use pomona_common::protocol::engine::DiskCacheSettings;
use pomona_node_decide::disk_cache::CacheHost;
use pomona_store::blocks;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::{BLOCKS, erase, host, open_secret, retain_models};
use crate::cluster::keys::Keys;
use crate::store::Store;

/// Interval between checks for expired keys. A timer for the next expiry would stand still while the machine sleeps.
const EXPIRY_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between sweeps without a change, for old blocks and for writes that were under way during the last one.
const SWEEP_INTERVAL: Duration = Duration::from_mins(1);

#[derive(Debug)]
pub(crate) struct Keeper {
    node_folder: PathBuf,
    bounds: DiskCacheConfig,
    host: CacheHost,
    keys: Keys,
    settings: watch::Sender<Option<DiskCacheSettings>>,
    revoked: CancellationToken,
}

impl Keeper {
    pub(crate) fn new(config: &Config, is_in_cluster: bool, keys: Keys) -> Self {
        Self {
            node_folder: config.state_folder().node(),
            bounds: config.disk_cache,
            host: host(config, is_in_cluster, None),
            keys,
            settings: watch::Sender::new(None),
            revoked: CancellationToken::new(),
        }
    }

    /// Subscribes to the engine's settings, which are `None` until the cache is first allowed.
    pub(crate) fn settings(&self) -> watch::Receiver<Option<DiskCacheSettings>> {
        self.settings.subscribe()
    }

    /// The token to cancel when the cluster has removed this node for good.
    pub(crate) fn revocation(&self) -> CancellationToken {
        self.revoked.clone()
    }

    pub(crate) async fn run(self, store: Store, stopped: CancellationToken) {
        let (scopes, to_keep) = watch::channel(self.scopes(settled_s()));
        // Separate loops, so that a long deletion does not delay the engine's settings.
        tokio::select! {
            () = self.follow_keys(&scopes) => {}
            () = self.keep_sweeping(to_keep, &store) => {}
            () = self.revoked.cancelled() => drop(stopped.run_until_cancelled(self.keep_erased()).await),
            () = stopped.cancelled() => {}
        }
    }

    /// Turns the cache off, and erases it with its secret: it holds colleagues' conversations.
    async fn keep_erased(&self) {
        self.settings
            .send_modify(|settings| settings.iter_mut().for_each(|settings| settings.scopes.clear()));

        // The engine may still finish a write, so the first repeat comes soon.
        let mut pause = EXPIRY_POLL_INTERVAL;
        loop {
            let folder = self.node_folder.clone();
            if let Ok(Err(error)) = tokio::task::spawn_blocking(move || erase(&folder)).await {
                tracing::error!(%error, lasting = true, "failed to erase the disk cache: run `pomona leave`");
            }
            tokio::time::sleep(pause).await;
            pause = SWEEP_INTERVAL.min(2 * pause);
        }
    }

    fn scopes(&self, now_s: u64) -> BTreeSet<u64> {
        self.keys.read(|known| {
            let host = CacheHost { role: known.role, ..self.host };
            host.scopes(known.records(), now_s)
        })
    }

    async fn follow_keys(&self, to_keep: &watch::Sender<BTreeSet<u64>>) {
        let (mut published, mut has_failed) = (None, false);
        loop {
            let scopes = self.scopes(wall_s());
            let is_new = published.as_ref() != Some(&scopes);
            if is_new || has_failed {
                let outcome = self.publish(scopes.clone()).await;
                has_failed = outcome.is_err();
                if is_new && let Err(error) = outcome {
                    tracing::error!(%error, "cannot open the disk cache's secret, so the cache is off: check the disk");
                }
            }
            if is_new {
                published = Some(scopes);
            }
            // An expired key's blocks are out of use at once, and deleted when the clock can be trusted.
            let kept = self.scopes(settled_s());
            if *to_keep.borrow() != kept {
                to_keep.send_replace(kept);
            }
            let _ =
                tokio::time::timeout_at(pomona_clocks::next_tick(EXPIRY_POLL_INTERVAL), self.keys.changed())
                    .await;
        }
    }

    async fn publish(&self, scopes: BTreeSet<u64>) -> io::Result<()> {
        let known = self.settings.borrow().as_ref().map(|settings| settings.secret);
        let secret = match known {
            Some(secret) => secret,
            None if scopes.is_empty() => return Ok(()),
            None => {
                let folder = self.node_folder.clone();
                let opened = tokio::task::spawn_blocking(move || open_secret(&folder)).await;
                opened.map_err(io::Error::other)??
            }
        };
        self.settings.send_replace(Some(DiskCacheSettings {
            folder: self.node_folder.join(BLOCKS).to_string_lossy().into_owned(),
            secret,
            max_bytes: self.bounds.max_bytes(),
            min_free_bytes: self.bounds.min_free_bytes(),
            // The engine cannot tell a jump of the clock, so only the sweeps delete by age.
            max_age_s: u64::MAX,
            daily_write_bytes: self.bounds.daily_write_bytes(),
            scopes,
        }));
        Ok(())
    }

    async fn keep_sweeping(&self, mut scopes: watch::Receiver<BTreeSet<u64>>, store: &Store) {
        // Before the first scan every model looks removed.
        store.scanned().await;
        let mut models = store.models();
        loop {
            let folder = self.node_folder.join(BLOCKS);
            let allowed: Vec<_> = scopes.borrow_and_update().iter().copied().collect();
            let had_folder = store.folder_problem().is_none();
            let stored = models.borrow_and_update().clone();
            let cutoff_s = settled_s().saturating_sub(self.bounds.max_age_s());
            let store_folder = store.folder().to_owned();
            let swept = tokio::task::spawn_blocking(move || {
                // On a disk that is not mounted or not readable every model looks removed too.
                let stored = (had_folder && store_folder.is_dir()).then_some(stored.as_slice());
                sweep(&folder, &allowed, stored, cutoff_s)
            });
            let swept = swept.await;
            if let Ok(Err(error)) = swept {
                tracing::error!(%error, lasting = true, "failed to delete blocks of the disk cache: check the disk");
            }
            tokio::select! {
                Ok(()) = scopes.changed() => {}
                Ok(()) = models.changed() => {}
                () = tokio::time::sleep(SWEEP_INTERVAL) => {}
            }
        }
    }
}

/// Continues after an error, and returns the first one.
fn sweep(folder: &Path, scopes: &[u64], models: Option<&[ModelRecord]>, cutoff_s: u64) -> io::Result<()> {
    let of_keys = blocks::retain_scopes(folder, scopes).map(drop);
    let of_models = models.map_or(Ok(()), |models| retain_models(folder, models));
    let of_age = blocks::expire(folder, cutoff_s).map(drop);
    of_keys.and(of_models).and(of_age)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use pomona_api::Access;
    use pomona_common::policy::key::{KeyHash, KeyRecord};
    use pomona_common::protocol::control::CoordinatorMessage;
    use pomona_common::{ClusterId, KeyId, MachineRole};
    use tokio::task::JoinSet;

    use super::*;

    /// Waits until the engine would be sent exactly these scopes.
    async fn expect_scopes(settings: &mut watch::Receiver<Option<DiskCacheSettings>>, scopes: &[u64]) {
        let has_them =
            |now: &Option<DiskCacheSettings>| now.as_ref().is_some_and(|now| now.scopes.iter().eq(scopes));
        let found = tokio::time::timeout(Duration::from_mins(1), settings.wait_for(has_them)).await;
        assert!(found.is_ok_and(|found| found.is_ok()), "{scopes:?}");
    }

    #[tokio::test]
    async fn settings_follow_the_role_and_the_keys() -> Result<(), Box<dyn std::error::Error>> {
        let state = tempfile::tempdir()?;
        let mut config = Config::load("", &BTreeMap::<String, String>::new())?;
        config.state = state.path().to_owned();
        let folder = config.state_folder().node();
        std::fs::create_dir(&folder)?;
        let keys = Keys::open(&folder, Access::new(false, 1), Some(ClusterId::from_bits(1)))?;
        let keeper = Keeper::new(&config, true, keys.clone());
        let mut settings = keeper.settings();
        keeper.publish(keeper.scopes(wall_s())).await?;
        assert!(settings.borrow().is_none(), "the role is unknown");
        assert_eq!(std::fs::read_dir(&folder)?.count(), 0);

        let (mut tasks, stop) = (JoinSet::new(), CancellationToken::new());
        let store = Store::open(folder.join("models"), &mut tasks, stop.clone());
        tasks.spawn(keeper.run(store, stop));
        let id = KeyId::from_bits(7);
        let list = |applied, ids, role| keys.learn(CoordinatorMessage::Keys { applied, ids, role });
        list(1, vec![id], MachineRole::Laptop);
        // The key's record has not come yet, so it may be private.
        expect_scopes(&mut settings, &[0]).await;
        let (applied, record) = (1, Box::new(KeyRecord::new("ci", KeyHash([1; 32]), 0)));
        keys.learn(CoordinatorMessage::Key { applied, id, record });
        expect_scopes(&mut settings, &[0, 7]).await;

        // After a restart, the first sweep keeps these scopes before any coordinator has answered.
        let stopped = CancellationToken::new();
        stopped.cancel();
        keys.clone().run(stopped).await;
        let saved = Keys::open(&folder, Access::new(false, 1), Some(ClusterId::from_bits(1)))?;
        assert_eq!(Keeper::new(&config, true, saved).scopes(0), BTreeSet::from([0, 7]));

        list(2, Vec::new(), MachineRole::Laptop);
        expect_scopes(&mut settings, &[0]).await;
        list(3, Vec::new(), MachineRole::Rented);
        expect_scopes(&mut settings, &[]).await;
        Ok(())
    }
}
