//! Folders that ignore the letter case of names, as a Mac's disk does. On Linux they need root and libfuse 3.

use std::fs;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};

use pomona_rig::Process;

/// An empty folder that ignores letter case for as long as the value lives.
pub struct Disk {
    /// It unmounts at SIGTERM, before its files are deleted.
    _file_system: Option<Process>,
    _files: tempfile::TempDir,
}

impl Disk {
    pub fn at(folder: &Path) -> Self {
        fs::create_dir_all(folder).unwrap();
        let files = tempfile::tempdir().unwrap();
        let file_system = (!ignores_case(folder)).then(|| mount(files.path(), folder));
        assert!(ignores_case(folder));
        Self { _file_system: file_system, _files: files }
    }
}

/// Compiles the file system, which runs as `PROGRAM BACKING_FOLDER MOUNT_POINT`.
pub fn build(program: &Path) {
    let source = crate::root().join("tests/src/case_insensitive/file_system.c");
    let status = Command::new("cc").arg("-o").arg(program).arg(source).arg("-lfuse3").status();
    assert!(status.expect("cc").success(), "the file system needs libfuse3-dev");
}

fn mount(files: &Path, folder: &Path) -> Process {
    let (program, backing) = (files.join("file_system"), files.join("backing"));
    build(&program);
    fs::create_dir(&backing).unwrap();
    fs::set_permissions(&backing, folder.metadata().unwrap().permissions()).unwrap();
    let mut command = Command::new(program);
    let mut process = Process::spawn(command.arg(backing).arg(folder).stdout(Stdio::piped())).unwrap();
    let first_line = BufReader::new(process.child().stdout.take().unwrap()).lines().next();
    assert!(first_line.is_some(), "mounting needs root and /dev/fuse");
    process
}

fn ignores_case(folder: &Path) -> bool {
    let probe = folder.join("Case");
    fs::write(&probe, "").unwrap();
    let is_found = folder.join("cASE").exists();
    fs::remove_file(probe).unwrap();
    is_found
}
