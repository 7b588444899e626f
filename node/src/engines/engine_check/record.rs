//! The stored result of the short self-test, with the identity of the build that it is valid for.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

use pomona_common::machine::selftest::{BlockUsers, FastPath};
use pomona_common::protocol::selftest_problem::{SelftestEffect, SelftestProblem};
use pomona_common::state_folder::node_entry;
use serde::{Deserialize, Serialize};

use super::{EngineInfo, disabled_by_user};
use crate::files::write_json;

/// In the node's folder.
const FILE: &str = node_entry::ENGINE_CHECK;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    pub(super) identity: Identity,
    pub outcome: Outcome,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Outcome {
    Tested {
        switched_off: BTreeSet<FastPath>,
        /// Some failed checks that no fallback repairs, the worst first.
        failures: Vec<String>,
        /// Names of all checks that gave wrong values.
        #[serde(default)]
        wrong: Vec<String>,
    },
    /// The program has no self-test.
    Unsupported,
    /// The test gave no result, for this reason.
    Inconclusive(String),
}

impl Outcome {
    pub(crate) fn wrong_checks(&self) -> &[String] {
        match self {
            Self::Tested { wrong, .. } => wrong,
            Self::Unsupported | Self::Inconclusive(_) => &[],
        }
    }

    /// `None` if every block is sound, or has a sound fallback.
    pub(crate) fn problem(&self, is_ignored: bool) -> Option<SelftestProblem> {
        let found = match self {
            Self::Tested { failures, .. } => failures.first()?.clone(),
            Self::Unsupported => "its engine has none".to_owned(),
            Self::Inconclusive(why) => why.clone(),
        };
        let effect = match self.wrong_checks() {
            [] => SelftestEffect::Unclear,
            _ if is_ignored => SelftestEffect::Ignored,
            wrong if wrong.iter().any(|name| BlockUsers::of(name) == BlockUsers::All) => {
                SelftestEffect::BarsAllModels
            }
            _ => SelftestEffect::BarsSomeModels,
        };
        Some(SelftestProblem { effect, found })
    }
}

/// Everything that the engine's arithmetic depends on.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Identity {
    engine: EngineInfo,
    /// Chip, and version of the operating system, which brings the GPU's driver and compiler.
    pub(super) system: String,
    files: BTreeMap<String, FileStamp>,
    /// These paths were not tested.
    disabled_by_user: String,
}

/// Inode, length and time of modification. Hashing MLX's files would delay every start.
type FileStamp = (u64, u64, i64, i64);

impl Identity {
    pub(super) fn of(program: &Path, engine: &EngineInfo) -> Self {
        Self {
            // The limit is a setting of the system, and changes no arithmetic.
            engine: EngineInfo { gpu_limit: None, ..engine.clone() },
            system: system(),
            files: stamps(program, engine),
            disabled_by_user: disabled_by_user(),
        }
    }
}

fn system() -> String {
    let (chip, os) = pomona_probe::chip_and_os(None);
    format!("{chip}, {os}")
}

/// Stamps of the program and of MLX's files: its library, and the kernels beside it.
fn stamps(program: &Path, engine: &EngineInfo) -> BTreeMap<String, FileStamp> {
    let folder = engine.mlx_library.as_deref().and_then(Path::parent);
    let entries = folder.into_iter().flat_map(fs::read_dir).flatten().flatten();
    let of_mlx = entries.filter(|entry| entry.file_name().to_string_lossy().contains("mlx"));
    let stamp = |path: PathBuf| {
        let file = fs::metadata(&path).ok()?;
        let stamp = (file.ino(), file.len(), file.mtime(), file.mtime_nsec());
        Some((path.to_string_lossy().into_owned(), stamp))
    };
    let program = fs::canonicalize(program);
    of_mlx.map(|entry| entry.path()).chain(program).filter_map(stamp).collect()
}

impl Record {
    /// Reads the record in a node's folder; `None` if it is missing or damaged.
    pub fn read(folder: &Path) -> Option<Self> {
        serde_json::from_slice(&fs::read(folder.join(FILE)).ok()?).ok()
    }

    pub(crate) fn write(&self, folder: &Path) -> io::Result<()> {
        write_json(&folder.join(FILE), self)
    }

    /// Whether program, library and system are still those that were tested. It starts no process.
    pub fn is_current(&self, program: &Path) -> bool {
        self.identity.files == stamps(program, &self.identity.engine) && self.identity.system == system()
    }

    /// Whether this build needs no further test.
    pub(super) fn settles(&self, identity: &Identity) -> bool {
        self.identity == *identity && self.is_conclusive()
    }

    pub(super) fn is_conclusive(&self) -> bool {
        !matches!(self.outcome, Outcome::Inconclusive(_))
    }

    /// Whether an engine would do more without this record.
    pub(super) fn has_findings(&self) -> bool {
        !self.switched_off().is_empty() || !self.outcome.wrong_checks().is_empty()
    }

    pub(crate) fn switched_off(&self) -> BTreeSet<FastPath> {
        match &self.outcome {
            Outcome::Tested { switched_off, .. } => switched_off.clone(),
            Outcome::Unsupported | Outcome::Inconclusive(_) => BTreeSet::new(),
        }
    }
}
