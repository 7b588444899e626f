//! Replacements of files and folders, also interrupted ones. `tests/e2e/power_cut.rs` checks their syncs.

use std::fs::{self, File};
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use pomona_common::durable;

/// A new folder with subfolders, each of which has a file with the given text.
fn folder(test: &str, subfolders: &[(&str, &str)]) -> PathBuf {
    let root = Path::new(env!("CARGO_TARGET_TMPDIR")).join("durable").join(test);
    let _ = fs::remove_dir_all(&root);
    fs::create_dir_all(&root).unwrap();
    for (name, text) in subfolders {
        fs::create_dir(root.join(name)).unwrap();
        fs::write(root.join(name).join("file"), text).unwrap();
    }
    root
}

/// Each subfolder as `name=text`.
fn contents(root: &Path) -> Vec<String> {
    let line = |entry: fs::DirEntry| {
        let text = fs::read_to_string(entry.path().join("file")).unwrap();
        format!("{}={text}", entry.file_name().display())
    };
    let mut lines: Vec<String> = fs::read_dir(root).unwrap().flatten().map(line).collect();
    lines.sort();
    lines
}

#[test]
fn concurrent_writers_succeed_and_leave_one_whole_file() {
    let root = folder("writers", &[]);
    let (path, texts) = (&root.join("pomona.json"), ["a", "bb", "ccc", "dddd"]);
    std::thread::scope(|scope| {
        for text in texts {
            scope.spawn(move || (0..20).for_each(|_| durable::write(path, text).unwrap()));
        }
    });
    assert!(texts.contains(&fs::read_to_string(path).unwrap().as_str()));
    assert_eq!(fs::read_dir(root).unwrap().count(), 1);
}

#[test]
fn an_unsynced_write_does_not_change_the_file_that_a_reader_has_open() {
    let root = folder("unsynced", &[]);
    let path = root.join("state.json");
    durable::write_unsynced(&path, "old").unwrap();
    let reader = File::open(&path).unwrap();
    durable::write_unsynced(&path, "new").unwrap();
    assert_eq!(std::io::read_to_string(reader).unwrap(), "old");
    assert_eq!(fs::read_to_string(&path).unwrap(), "new");
    assert_eq!(fs::read_dir(root).unwrap().count(), 1);
}

#[test]
fn a_failed_replacement_keeps_the_old_folder() {
    let root = folder("failed", &[("m", "old"), ("m/inner", "new")]);
    // The second fails only at its rename: it has moved along with the old folder.
    for new in ["missing", "m/inner"] {
        assert!(durable::replace_folder(&root.join(new), &root.join("m")).is_err());
        assert_eq!(contents(&root), ["m=old"]);
    }
}

#[test]
fn a_replaced_link_goes_and_its_target_stays() {
    let root = folder("link", &[("new", "new"), ("target", "old")]);
    symlink("target", root.join("m")).unwrap();
    symlink("nowhere", root.join("new/dangling")).unwrap();
    durable::replace_folder(&root.join("new"), &root.join("m")).unwrap();
    assert_eq!(contents(&root), ["m=new", "target=old"]);
}

#[test]
fn recovery_brings_back_only_a_whole_folder_without_a_successor() {
    let left = [
        (".a.replaced", "old"),
        (".b.replaced", "old"),
        ("b", "new"),
        (".c.discarded", "half"),
        (".other", "kept"),
    ];
    let root = folder("recovery", &left);
    let replacing = File::open(&root).unwrap();
    replacing.lock().unwrap();
    durable::recover(&root).unwrap();
    assert_eq!(contents(&root).len(), left.len(), "a replacement is under way");
    drop(replacing);
    durable::recover(&root).unwrap();
    assert_eq!(contents(&root), [".other=kept", "a=old", "b=new"]);
}
