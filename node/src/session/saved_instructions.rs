//! The coordinators' last instructions, kept on disk. A machine that starts without a coordinator in reach follows them,
//! so that a laptop on a train still answers.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use pomona_common::policy::plan::NodeTarget;
use pomona_common::protocol::instructions::{Agreed, Instructions};
use pomona_common::{ClusterId, ModelName, ModelRecord, Watts};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::cluster::instructions::Instructed;
use crate::files::{read_json, write_json};
use crate::supervisor::Supervisor;

/// Pause after a failed write, as on a full disk.
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// The [`Instructions`] that hold without a coordinator. Nothing there would end a drain or shedding.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct OnDisk {
    cluster: Option<ClusterId>,
    /// The models that this node should hold.
    target: Option<NodeTarget>,
    /// The cluster's models.
    catalogue: Arc<Vec<ModelRecord>>,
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
    read_json::<OnDisk>(&folder.join(FILE)).unwrap_or_default().catalogue.to_vec()
}

/// The instructions on disk.
#[derive(Debug, Clone)]
pub(crate) struct SavedInstructions {
    written: OnDisk,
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
        Ok(Self { written: on_disk, path })
    }

    pub(crate) fn cluster(&self) -> Option<ClusterId> {
        self.written.cluster
    }

    /// Follows the saved instructions until a coordinator sends others.
    pub(crate) async fn resume(&self, instructed: &Instructed, supervisor: &Supervisor) {
        let OnDisk { target, catalogue, kept, timed, power_budget, agreed, .. } = self.written.clone();
        let target = target.map(|target| resumed(target, supervisor.killed_before.as_ref()));
        if let Some(target) = &target {
            tracing::info!(
                models = target.models.len(),
                knobs = agreed.knobs.as_ref().map(|set| set.version),
                fallbacks = agreed.fallbacks.as_ref().map(|set| set.version),
                slos = agreed.slos.as_ref().map(|set| set.version),
                "starting with the saved cluster settings"
            );
        }

        let saved = Instructions {
            target: target.clone(),
            catalogue,
            kept,
            timed,
            power_budget,
            agreed,
            ..Instructions::default()
        };
        instructed.take(0, saved);
        if let Some(target) = target {
            supervisor.follow(target).await;
        }
    }

    /// Writes changes until the stop, and then once more, unless a rented machine removes its folder by then.
    pub(crate) async fn run(
        self,
        mut instructions: watch::Receiver<Instructions>,
        is_rented: impl Fn() -> bool,
        stopped: CancellationToken,
    ) {
        let mut written = self.written;
        loop {
            let is_last = stopped.is_cancelled();
            let Instructions { target, catalogue, kept, timed, power_budget, agreed, .. } =
                instructions.borrow_and_update().clone();
            let now =
                OnDisk { cluster: written.cluster, target, catalogue, kept, timed, power_budget, agreed };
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
                () = tokio::time::sleep(RETRY_DELAY), if now != written => {}
                () = stopped.cancelled() => {}
            }
        }
    }
}

/// The target at the start. Its generation 0 tells coordinators that it is from no present plan. A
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

    fn with_target(generation: u64) -> Instructions {
        Instructions {
            target: Some(NodeTarget { generation, models: BTreeMap::new() }),
            ..Instructions::default()
        }
    }

    #[tokio::test]
    async fn latest_instructions_persist_per_cluster() -> io::Result<()> {
        let folder = tempfile::tempdir()?;
        let (cluster, other) = (ClusterId::from_bits(1), ClusterId::from_bits(2));
        let saved = SavedInstructions::open(folder.path(), cluster)?;
        let instructed = Instructed::new();
        let knobs = KnobSet { version: 2, ..KnobSet::of(&EngineKnobs::default()) };
        let fallbacks = Fallbacks { version: 3, ..Fallbacks::default() };
        let agreed =
            Agreed { knobs: Some(knobs.clone()), fallbacks: Some(fallbacks.clone()), ..Agreed::default() };
        instructed.take(1, Instructions { agreed: agreed.clone(), ..with_target(7) });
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
        let (instructed, stopped) = (Instructed::new(), CancellationToken::new());
        instructed.take(1, with_target(1));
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
