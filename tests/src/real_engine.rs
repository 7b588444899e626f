//! Makes the real engine of a test's machine cheap: a script saves it processor time, and its self-test has run already.

use std::ffi::OsStr;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use pomona_common::StateFolder;
use pomona_common::machine::selftest::DISABLE_VARIABLE;
use pomona_rig::{Ports, Process, READY_TIMEOUT, cheap_engine, sensors};

use crate::{eventually, model_folder, programs, template};

const DEVICE_VARIABLE: &str = "POMONA_ENGINE_DEVICE";
const SELFTEST_ATTEMPTS: usize = 5;

/// Prepares a command that starts today's node in this state folder.
pub(crate) fn configure(command: &mut Command, state: &Path) {
    // The test is about the engine's program or its libraries.
    if ["POMONA_ENGINE_PROGRAM", "LD_PRELOAD"].iter().any(|name| variable(command, name).is_some()) {
        return;
    }
    cheap_engine::configure(command);

    // The self-test has to meet a planted fault.
    let state = StateFolder::new(state);
    if variable(command, "POMONA_TEST_FAULT").is_none() && !state.engine_check().exists() {
        let inherited = std::env::var_os(DEVICE_VARIABLE);
        let record = selftest_record(variable(command, DEVICE_VARIABLE).or(inherited.as_deref()));
        fs::create_dir_all(state.node()).expect("a folder");
        fs::copy(record, state.engine_check()).expect("a record");
    }
}

fn variable<'a>(command: &'a Command, name: &str) -> Option<&'a OsStr> {
    command.get_envs().find(|(other, _)| *other == name)?.1
}

/// The record that a node has written on this device. A node tests again if its own engine differs in any way.
fn selftest_record(device: Option<&OsStr>) -> PathBuf {
    let mut sources = vec![programs().join("pomona"), programs().join("pomona-engine")];
    sources.extend(std::env::var_os(cheap_engine::VARIABLE).map(PathBuf::from));

    // A record holds only for the fast paths that were tested.
    let disabled = std::env::var(DISABLE_VARIABLE).unwrap_or_default();
    let name = format!("selftest-{}-{disabled}", device.unwrap_or_default().display());
    let folder = template::prepare(&name, &sources, |folder| {
        // Every machine would repeat a self-test that has timed out on a busy host.
        for _ in 0..SELFTEST_ATTEMPTS {
            if run_selftest(device, &folder.join("record")) {
                break;
            }
        }
    });
    folder.join("record")
}

/// Returns whether the self-test has given a result.
fn run_selftest(device: Option<&OsStr>, copy: &Path) -> bool {
    // The path of a template may be too long for the node's sockets.
    let state = tempfile::tempdir().expect("a temporary folder");
    // A node without a model starts no engine.
    model_folder::write(&StateFolder::new(state.path()).models().join("tiny"), 0);

    let mut command = Command::new(programs().join("pomona"));
    Ports::free().configure(&mut command, state.path());
    sensors::configure(&mut command, &sensors::calm_file());
    cheap_engine::configure(&mut command);
    command.arg("up").env("POMONA_ENGINE", "mlx").env("POMONA_FIRST_MODEL", "none");
    command.envs(device.map(|device| (DEVICE_VARIABLE, device)));

    let _running = Process::start(&mut command, &copy.with_file_name("log")).expect("pomona is built");
    let record = StateFolder::new(state.path()).engine_check();
    eventually("the engine's self-test has ended", READY_TIMEOUT, || record.exists());
    fs::copy(record, copy).expect("a record");

    !fs::read_to_string(copy).expect("a record").contains("\"inconclusive\"")
}
