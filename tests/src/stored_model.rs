//! The default model, imported once for each build and copied into the stores of machines: an import takes seconds.

use std::path::{Path, PathBuf};
use std::process::Command;

use pomona_common::StateFolder;
use pomona_rig::stores::copy_model;

use crate::{MODEL, gguf, is_full_run, programs, root, shrunk_model, template};

/// The two forms in which tests get [`MODEL`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ModelWeights {
    /// Random weights of under 2 MB, and a small vocabulary. Copying, loading and running them costs next to nothing.
    Tiny,
    /// SmolLM2 itself, for tests that judge its text, or need its size or its slowness.
    Real,
}

impl ModelWeights {
    /// Tiny ones, except in the long forms, which publish figures and share models with released versions.
    pub fn usual() -> Self {
        if is_full_run() { Self::Real } else { Self::Tiny }
    }

    /// The file or folder that `pomona model pull` takes.
    pub fn source(self) -> PathBuf {
        match self {
            Self::Real => gguf(),
            Self::Tiny => template::prepare("shrunk", &inputs(), |folder| {
                shrunk_model::write(&Self::Real.stored(), folder)
            }),
        }
    }

    /// Puts the model into the store of a state folder, as `pomona model pull` leaves it.
    pub(crate) fn copy_to(self, state: &Path) {
        copy_model(&self.stored(), state).expect("a store without the model");
    }

    fn stored(self) -> PathBuf {
        let state = template::prepare(&format!("{self:?}"), &inputs(), |state| import(&self.source(), state));
        StateFolder::new(&state).models().join(MODEL)
    }
}

/// The files after whose change the models are made anew.
fn inputs() -> [PathBuf; 3] {
    [programs().join("pomona"), gguf(), root().join("tests/src/shrunk_model.rs")]
}

fn import(source: &Path, state: &Path) {
    let output = Command::new(programs().join("pomona"))
        .env("POMONA_STATE", state)
        .args(["model", "pull", "--name", MODEL])
        .arg(source)
        .output()
        .expect("pomona is built");
    assert!(output.status.success(), "{output:?}");
}
