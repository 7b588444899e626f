//! The default model, imported once for each build and copied into the stores of machines: an import takes seconds.

use std::fs::{self, File};
use std::path::Path;
use std::process::Command;

use pomona_rig::stores::copy_model;

use crate::{MODEL, gguf, programs};

/// Puts the default model into the store of a state folder, as `pomona model pull` leaves it.
pub(crate) fn copy_to(state: &Path) {
    let template = programs().join("test-store");
    fs::create_dir_all(&template).expect("a folder");
    // Another test process may import it anew meanwhile.
    let lock = File::create(template.join("test.lock")).expect("a file");
    lock.lock().expect("a lock");
    import_if_outdated(&template);

    copy_model(&template.join("node/models").join(MODEL), state).expect("a store without the model");
    lock.unlock().expect("a lock");
}

fn import_if_outdated(state: &Path) {
    let sources = [programs().join("pomona"), gguf()].map(|file| {
        let modified = fs::metadata(&file).and_then(|metadata| metadata.modified());
        (file, modified.expect("pomona is built"))
    });
    let (stamp_file, stamp) = (state.join("test.stamp"), format!("{sources:?}"));
    let is_current = fs::read_to_string(&stamp_file).is_ok_and(|stored| stored == stamp);
    if !is_current || !state.join("node/models").join(MODEL).exists() {
        import(state);
        fs::write(stamp_file, stamp).expect("a file");
    }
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
