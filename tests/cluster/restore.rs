//! Coordinators are restored from plain copies of their folders, in every role of clusters of one, two and three.

use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use pomona_tests::{Machine, eventually};
use serde_json::{Value, json};

use crate::former::{SOON, lead, status};
use crate::{Scale, quantile};

/// Coordinators of the cluster, and whether the restored one leads it.
const ROLES: [(usize, bool); 5] = [(1, true), (2, true), (2, false), (3, true), (3, false)];

pub(crate) fn run(scale: Scale) -> Value {
    let mut seconds = Vec::new();
    for away_s in &[0, 60][..scale.pick(1, 2)] {
        std::thread::scope(|scope| {
            let away = Duration::from_secs(*away_s);
            let clusters = ROLES.map(|(size, leads)| scope.spawn(move || restore(size, leads, away)));
            seconds.extend(clusters.map(|cluster| cluster.join().unwrap().as_secs_f64()));
        });
    }
    json!({ "restores": seconds.len(), "writes_again_max_s": quantile(&seconds, 1.0) })
}

/// Returns the time from the restored coordinator's start until it accepts a change.
fn restore(size: usize, leads: bool, away: Duration) -> Duration {
    let mut machines: Vec<Machine> = (0..size).map(|_| Machine::empty()).collect();
    lead(&mut machines[0]);
    for nth in 1..size {
        machines[nth].join(&machines[0], &["coordinator", "add"]);
        machines[nth].start_coordinator();
    }
    machines[0].json(&["key", "create", "old"]);
    all_have(&machines, &["old"]);
    let has_role = |machine: &Machine| status(machine)["raft"]["leads"] == leads;
    let nth = machines.iter().position(has_role).expect("one in this role");
    let copy = tempfile::tempdir().unwrap();
    // Frozen, not restarted, so that it keeps its role.
    machines[nth].signal_alone("STOP");
    copy_over(&machines[nth].path("coordinator"), copy.path());
    machines[nth].signal_alone("CONT");
    machines[0].json(&["key", "revoke", "old"]);
    machines[0].json(&["key", "create", "new"]);
    all_have(&machines, &["new"]);

    machines[nth].kill();
    std::thread::sleep(away);
    copy_over(copy.path(), &machines[nth].path("coordinator"));
    let began = Instant::now();
    machines[nth].start_coordinator();
    eventually("it accepts changes", SOON, || machines[nth].pomona(&["key", "create", "later"]).0);
    let took = began.elapsed();
    // A single coordinator has no peer that remembers later changes.
    all_have(&machines, &["later", if size == 1 { "old" } else { "new" }]);
    took
}

fn copy_over(from: &Path, to: &Path) {
    let copied = Command::new("cp").arg("-a").arg(from.join(".")).arg(to).status();
    assert!(copied.unwrap().success());
}

fn all_have(machines: &[Machine], keys: &[&str]) {
    eventually(&format!("all have the keys {keys:?}"), SOON, || {
        machines.iter().all(|machine| machine.keys() == keys)
    });
}
