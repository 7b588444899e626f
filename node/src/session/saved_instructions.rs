//! The coordinators' last instructions, kept on disk. A machine that starts without a coordinator in reach follows them,
//! so that a laptop on a train still answers.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use pomona_common::policy::plan::NodeTarget;
use pomona_common::{ClusterId, ModelName, ModelRecord, Watts};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::cluster::instructions::{Agreed, Instructed, Instructions};
use crate::files::{read_json, write_json};
use crate::supervisor::Supervisor;

/// Pause after a failed write, as on a full disk.
const RETRY_DELAY: Duration = Duration::from_secs(2);

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct OnDisk {
    cluster: Option<ClusterId>,
    /// The models that this node should hold.
    target: Option<NodeTarget>,
    /// The cluster's models.
    catalogue: Vec<ModelRecord>,
    /// Models that are pinned here or always kept.
    kept: Option<BTreeSet<ModelName>>,
    /// Models that the planner unloads after a time of their own.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    timed: BTreeSet<ModelName>,
    power_budget: Option<Watts>,
    /// What the cluster agrees on.
    #[serde(flatten)]
    agreed: Agreed,
}

const FILE: &str = "told.json";

/// The cluster's models as the node with this folder last knew them.
pub fn saved_catalogue(folder: &Path) -> Vec<ModelRecord> {
    read_json::<OnDisk>(&folder.join(FILE)).unwrap_or_default().catalogue
}

/// The instructions on disk. Clones share them.
#[derive(Debug, Clone)]
pub(crate) struct SavedInstructions {
    written: OnDisk,
    /// The target at the start, from disk.
    resumed: Option<NodeTarget>,
    /// The latest target from a coordinator since.
    target: watch::Sender<Option<NodeTarget>>,
    path: PathBuf,
}

impl SavedInstructions {
    /// Reads the last instructions that the node whose state is in `folder` got in this cluster.
    ///
    /// # Errors
    /// The file is there and cannot be read.
    pub(crate) fn open(folder: &Path, cluster: ClusterId) -> io::Result<Self> {
        let path = folder.join(FILE);
        let on_disk: OnDisk = read_json(&path)?;
        let on_disk = if on_disk.cluster == Some(cluster) {
            on_disk
        } else {
            OnDisk { cluster: Some(cluster), ..OnDisk::default() }
        };
        Ok(Self { resumed: on_disk.target.clone(), written: on_disk, target: watch::Sender::new(None), path })
    }

    pub(crate) fn cluster(&self) -> Option<ClusterId> {
        self.written.cluster
    }

    /// Follows the saved instructions until a coordinator sends others.
    pub(crate) async fn resume(&mut self, instructed: &Instructed, supervisor: &Supervisor) {
        let OnDisk { target, catalogue, kept, timed, power_budget, agreed, .. } = self.written.clone();
        let versions = (
            agreed.knobs.as_ref().map(|set| set.version),
            agreed.fallbacks.as_ref().map(|set| set.version),
            agreed.slos.as_ref().map(|set| set.version),
        );
        instructed.resume(agreed);
        instructed.set_catalogue(Arc::new(catalogue));
        instructed.set_timed(timed);
        instructed.set_comfort(0, power_budget);
        if let Some(kept) = kept {
            instructed.set_kept(0, kept);
        }
        self.resumed = target.map(|target| resumed(target, supervisor.killed_before.as_ref()));
        if let Some(target) = self.resumed.clone() {
            tracing::info!(
                models = target.models.len(),
                knobs = versions.0,
                fallbacks = versions.1,
                slos = versions.2,
                "starting with the saved cluster settings"
            );
            supervisor.follow(target).await;
        }
    }

    /// Records a coordinator's target; the newest wins.
    pub(crate) fn learn_target(&self, target: &NodeTarget) {
        self.target.send_if_modified(|known| {
            let is_changed = known.as_ref().is_none_or(|known| known.generation < target.generation);
            if is_changed {
                *known = Some(target.clone());
            }
            is_changed
        });
    }

    /// Writes changes until the stop, and then once more, unless a rented machine removes its folder by then.
    pub(crate) async fn run(
        self,
        mut instructions: watch::Receiver<Instructions>,
        is_rented: impl Fn() -> bool,
        stopped: CancellationToken,
    ) {
        let mut targets = self.target.subscribe();
        let mut written = self.written;
        loop {
            let is_last = stopped.is_cancelled();
            let now = {
                let instructions = instructions.borrow_and_update();
                OnDisk {
                    cluster: written.cluster,
                    target: targets.borrow_and_update().clone().or(self.resumed.clone()),
                    catalogue: instructions.catalogue.to_vec(),
                    kept: instructions.kept.clone(),
                    timed: instructions.timed.clone(),
                    power_budget: instructions.comfort,
                    agreed: instructions.agreed.clone(),
                }
            };
            if now != written && !(is_last && is_rented()) {
                let (path, value) = (self.path.clone(), now.clone());
                // Disks may be slow, and sessions go on.
                let saved = tokio::task::spawn_blocking(move || write_json(&path, &value)).await;
                match saved.unwrap_or_else(|error| Err(error.into())) {
                    Ok(()) => written.clone_from(&now),
                    Err(error) => {
                        tracing::error!(%error, "failed to save the cluster settings: check the disk")
                    }
                }
            }
            if is_last {
                return;
            }
            tokio::select! {
                changed = instructions.changed() => if changed.is_err() { return },
                _ = targets.changed() => {}
                () = tokio::time::sleep(RETRY_DELAY), if now != written => {}
                () = stopped.cancelled() => {}
            }
        }
    }
}

/// The target at the start. Any later one of a coordinator replaces it, because the cluster may have been set back. A
/// model that is known to have taken this node down with its engine is left out until then, or it would do so at every
/// start.
fn resumed(mut target: NodeTarget, killed_before: Option<&ModelName>) -> NodeTarget {
    target.generation = 0;
    if let Some(model) = killed_before {
        target.models.remove(model);
    }
    target
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use pomona_common::{EngineKnobs, Fallbacks, KnobSet};

    use super::*;

    #[tokio::test]
    async fn latest_instructions_persist_per_cluster() -> io::Result<()> {
        let folder = tempfile::tempdir()?;
        let (cluster, other) = (ClusterId::from_bits(1), ClusterId::from_bits(2));
        let saved = SavedInstructions::open(folder.path(), cluster)?;
        let instructed = Instructed::new();
        for generation in [3, 7, 5] {
            let models = BTreeMap::new();
            saved.learn_target(&NodeTarget { generation, models });
        }
        let knobs = KnobSet { version: 2, ..KnobSet::of(&EngineKnobs::default()) };
        instructed.agree(0, |agreed| &mut agreed.knobs, knobs.clone());
        let fallbacks = Fallbacks { version: 3, ..Fallbacks::default() };
        instructed.agree(0, |agreed| &mut agreed.fallbacks, fallbacks.clone());
        let agreed = instructed.watch().borrow().agreed.clone();
        // Stopped before the first tick: it is written all the same, unless the machine is rented.
        let stopped = CancellationToken::new();
        stopped.cancel();
        saved.clone().run(instructed.watch(), || true, stopped.clone()).await;
        assert_eq!(SavedInstructions::open(folder.path(), cluster)?.written.target, None);
        saved.run(instructed.watch(), || false, stopped).await;
        let again = SavedInstructions::open(folder.path(), cluster)?.written;
        assert_eq!(again.target.map(|target| target.generation), Some(7));
        assert_eq!((&again.agreed.knobs, &again.agreed.fallbacks), (&Some(knobs), &Some(fallbacks)));
        assert_eq!(again.agreed, agreed);
        let elsewhere = SavedInstructions::open(folder.path(), other)?.written;
        assert_eq!((elsewhere.target, elsewhere.agreed), (None, Agreed::default()));
        Ok(())
    }

    #[tokio::test]
    async fn a_failed_write_is_repeated_without_a_further_change() -> io::Result<()> {
        let folder = tempfile::tempdir()?;
        let saved = SavedInstructions::open(folder.path(), ClusterId::from_bits(1))?;
        let path = saved.path.clone();
        std::fs::create_dir(&path)?;
        let (generation, models) = (1, BTreeMap::new());
        saved.learn_target(&NodeTarget { generation, models });
        let (instructed, stopped) = (Instructed::new(), CancellationToken::new());
        let mend = async {
            tokio::time::sleep(Duration::from_millis(200)).await;
            std::fs::remove_dir(&path)?;
            while !path.is_file() {
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
            Ok(())
        };
        tokio::select! {
            () = saved.run(instructed.watch(), || false, stopped) => Err(io::Error::other("it gave up")),
            mended = tokio::time::timeout(30 * RETRY_DELAY, mend) => mended?,
        }
    }

    #[test]
    fn model_that_crashed_the_node_is_not_resumed() -> Result<(), String> {
        let names = ["a", "b"].map(str::parse::<ModelName>);
        let names: Result<Vec<ModelName>, _> = names.into_iter().collect();
        let names = names.map_err(|error| error.to_string())?;
        let models = names.iter().map(|name| (name.clone(), String::new())).collect();
        let target = NodeTarget { generation: 7, models };
        let resumed = |killed| resumed(target.clone(), killed);
        assert_eq!((resumed(None).generation, resumed(None).models.len()), (0, 2));
        let left: Vec<ModelName> = resumed(Some(&names[0])).models.into_keys().collect();
        assert_eq!(left, names[1..]);
        Ok(())
    }

    #[test]
    fn corrupt_file_is_ignored() -> io::Result<()> {
        let folder = tempfile::tempdir()?;
        std::fs::write(folder.path().join("told.json"), "{\"target\":")?;
        let saved = SavedInstructions::open(folder.path(), ClusterId::from_bits(1))?;
        assert_eq!(saved.written.target, None);
        Ok(())
    }
}
