//! Folders that are prepared once for each build, and from which the machines of all tests copy.

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use crate::programs;

/// Returns the folder of this name. `make` fills it first, unless it has done so from the same files.
pub(crate) fn prepare(name: &str, sources: &[PathBuf], make: impl FnOnce(&Path)) -> PathBuf {
    let templates = programs().join("test-templates");
    fs::create_dir_all(&templates).expect("a folder");
    // Other test processes need it at the same time.
    let lock = File::create(templates.join(format!("{name}.lock"))).expect("a file");
    lock.lock().expect("a lock");

    let modified = |file| fs::metadata(file).and_then(|found| found.modified()).expect("a built program");
    let stamp = format!("{:?}", sources.iter().map(|file| (file, modified(file))).collect::<Vec<_>>());
    let (folder, stamp_file) = (templates.join(name), templates.join(format!("{name}.stamp")));
    if !fs::read_to_string(&stamp_file).is_ok_and(|stored| stored == stamp) {
        let _ = fs::remove_file(&stamp_file);
        let _ = fs::remove_dir_all(&folder);
        fs::create_dir(&folder).expect("a folder");
        make(&folder);
        fs::write(stamp_file, stamp).expect("a file");
    }
    folder
}
