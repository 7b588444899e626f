//! The default model, imported once and copied into the stores of machines: an import takes seconds.

use std::fs::{self, File};
use std::path::Path;
use std::process::Command;
use std::sync::OnceLock;

use crate::{MODEL, gguf, programs};

/// Puts the default model into the store of a state folder, as `pomona model pull` leaves it.
pub(crate) fn copy_to(state: &Path) {
    static IMPORTED: OnceLock<()> = OnceLock::new();
    let template = programs().join("test-store");
    fs::create_dir_all(&template).expect("a folder");
    // Another test process may import it anew meanwhile.
    let lock = File::create(template.join("test.lock")).expect("a file");
    lock.lock().expect("a lock");
    IMPORTED.get_or_init(|| import(&template));

    let models = state.join("node/models");
    fs::create_dir_all(&models).expect("a folder");
    // A running node skips folders with this ending.
    let partial = models.join(format!("{MODEL}.partial"));
    // With the times of the files, by which a node trusts the stored digests.
    let copied = Command::new("cp")
        .arg("-Rp")
        .arg(template.join("node/models").join(MODEL))
        .arg(&partial)
        .status();
    assert!(copied.expect("cp").success());
    fs::rename(partial, models.join(MODEL)).expect("a store without the model");
    lock.unlock().expect("a lock");
}

fn import(state: &Path) {
    let output = Command::new(programs().join("pomona"))
        .env("POMONA_STATE", state)
        .args(["model", "pull", "--name", MODEL])
        .arg(gguf())
        .output()
        .expect("pomona is built");
    assert!(output.status.success(), "{output:?}");
}
