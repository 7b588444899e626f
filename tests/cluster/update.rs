//! Clusters of the last release are updated in the manual's order, while editors and the team ask. The nodes of that
//! release are refused meanwhile. No editor loses an answer, and no model, job, key or usage record is lost.

mod clients;

use std::env::consts::{ARCH, OS};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::RwLock;
use std::sync::atomic::AtomicBool;

use pomona_tests::batches::{Client, assert_billed_once, create_key, has_ended, input};
use pomona_tests::ssh_host::SshHost;
use pomona_tests::{MODEL, Machine, StopOnDrop, eventually, greedy, installed, programs, root};
use serde_json::{Value, json};

use crate::Scale;
use crate::former::{SOON, holders, is_whole, status};
use crate::rolling_restart::{ENGINE, makes_keys};

/// Only the rack's Mac stores this model, so the team lacks the model while that Mac is refused.
const RACKS_MODEL: &str = "racks";
/// The early job runs for longer than the first update takes.
const EARLY_LINES: usize = 1200;
const LATE_LINES: usize = 50;
/// Packs the `pomona` of the folder $1 as the archive $0. The echo engine needs no `pomona-engine`.
const PACK: &str = r#"mkdir -p pomona/bin pomona/libexec/pomona pomona/share && : >pomona/share/empty &&
    cd pomona/libexec/pomona && cp "$1/pomona" . &&
    echo '#!/bin/sh' >pomona-engine && chmod +x pomona-engine && cd ../../.. &&
    ln -s ../libexec/pomona/pomona pomona/bin && tar -cf - pomona | gzip -1 >"$0" &&
    { sha256sum "$0" || shasum -a 256 "$0"; } >"$0.sha256""#;

struct Packages {
    old: tempfile::TempDir,
    new: tempfile::TempDir,
}

struct Team {
    /// Each runs a node too.
    coordinators: Vec<Machine>,
    rack: Machine,
    laptop: Machine,
    rented: SshHost,
}

/// From the released program that `cargo xtask test update` has built.
pub(crate) fn run(_: Scale) -> Value {
    let packages = Packages { old: pack(&installed("POMONA_TEST_RELEASED")), new: pack(&programs()) };
    json!({ "one_coordinator": update(1, &packages), "three_coordinators": update(3, &packages) })
}

fn pack(programs: &Path) -> tempfile::TempDir {
    let folder = tempfile::tempdir().expect("a folder");
    let mut script = Command::new("sh");
    script.args(["-c", PACK, &format!("pomona-{OS}-{ARCH}.tar.gz")]).arg(programs).current_dir(&folder);
    assert!(script.status().expect("sh").success());
    folder
}

fn update(count: usize, packages: &Packages) -> Value {
    let mut team = Team::start(count, packages);
    if count == 1 {
        goes_back_if_too_early(&mut team, packages);
    }
    let first = &team.coordinators[0];
    let [teams_key, early_key, late_key] = ["team", "early", "late"].map(|name| create_key(first, name, &[]));
    assert!(first.pomona(&["knobs", "set", "batch.window_ms=60"]).0);
    let (teams_port, laptops_port) = (first.coordinator, team.laptop.node);
    let [early, late] = [&early_key, &late_key].map(|key| Client { port: teams_port, key });
    let job = |lines| input((0..lines).map(|line| racks_request(&format!("Line {line}"))));
    early.wait_ready();
    let early_job = early.submit(&job(EARLY_LINES));

    // An editor rests while its own Mac is updated: the coordinators' Macs in turn, and the laptop last.
    let ports: Vec<u16> = team.coordinators.iter().map(|mac| mac.node).chain([laptops_port]).collect();
    let rests: Vec<RwLock<()>> = ports.iter().map(|_| RwLock::default()).collect();
    let stop = AtomicBool::new(false);
    let (late_job, editors, asked) = std::thread::scope(|scope| {
        let stops = StopOnDrop(&stop);
        let (stop, teams_key) = (&stop, &teams_key);
        let macs = ports.iter().zip(&rests);
        let editors: Vec<_> =
            macs.map(|(&port, rest)| scope.spawn(move || clients::edit(port, rest, stop))).collect();
        let asking = [greedy("Hi", 20), racks_request("Hi")].map(|body| {
            scope.spawn(move || clients::ask_team(Client { port: teams_port, key: teams_key }, &body, stop))
        });

        for (nth, rest) in rests[..count].iter().enumerate() {
            let _rests = rest.write().unwrap();
            team.update_coordinator(nth, packages);
        }
        team.names_refused_macs();
        let late_job = late.submit(&job(LATE_LINES));
        team.update_rented(packages);
        assert!(!has_ended(&late.batch(&late_job)), "a job waits for its model's Mac");
        update_as_node_add_does(&mut team.rack, packages);
        team.rack.start_node(ENGINE);
        {
            let _rests = rests[count].write().unwrap();
            update_by_hand(&team.laptop, packages);
            team.laptop.start_node(ENGINE);
        }
        team.is_whole();
        eventually("the rack answers", SOON, || holders(&team.coordinators[0], RACKS_MODEL) == 1);
        drop(stops);
        let editors: usize = editors.into_iter().map(|editor| editor.join().unwrap()).sum();
        (late_job, editors, asking.map(|client| client.join().unwrap()))
    });

    let first = &team.coordinators[0];
    for (client, id, key, lines) in
        [(early, early_job, "early", EARLY_LINES), (late, late_job, "late", LATE_LINES)]
    {
        assert_billed_once(first, key, &client.complete_output(&id, lines));
    }
    let answered: u64 = asked.iter().map(|outcomes| outcomes.answered).sum();
    eventually("the report has the team's answers", SOON, || {
        let keys = first.json(&["report"])["keys"].take();
        let mut rows = keys.as_array().into_iter().flatten();
        rows.any(|row| row["name"] == "team" && row["requests"].as_u64() >= Some(answered))
    });
    for mac in &team.coordinators {
        assert!(mac.pomona(&["knobs", "show"]).1.contains("60"));
    }
    let [everywhere, on_the_rack] = asked.map(|outcomes| outcomes.figures());
    json!({ "editors_answers": editors, "team": { "model_on_all_macs": everywhere, "model_on_a_refused_mac": on_the_rack } })
}

fn racks_request(prompt: &str) -> Value {
    let mut body = greedy(prompt, 100);
    body["model"] = RACKS_MODEL.into();
    body["ignore_eos"] = true.into();
    body
}

impl Team {
    fn start(count: usize, packages: &Packages) -> Self {
        let installed = || {
            let mut mac = Machine::empty();
            let mut script = Command::new("sh");
            script.arg(root().join("install.sh")).arg("--from").arg(packages.old.path());
            assert!(script.arg("--prefix").arg(mac.path("usr")).status().expect("sh").success());
            mac.install(mac.path("usr/bin"));
            mac.pull_model();
            mac
        };
        let rented = SshHost::start();
        let mut coordinators: Vec<Machine> = Vec::new();
        for nth in 0..count {
            let mut mac = installed();
            mac.turn_off_copies_on_demand();
            mac.set("PATH", rented.search_path());
            if let Some(first) = coordinators.first() {
                mac.join(first, &["coordinator", "add", "--name", &format!("coordinator-{nth}")]);
            }
            mac.start_up(ENGINE);
            eventually("it knows a leader", SOON, || status(&mac)["raft"]["leader"].is_u64());
            // In the rack, a job would bring it the rack's model.
            eventually("its node is a laptop", SOON, || {
                mac.pomona(&["node", "role", mac.node_id().trim(), "laptop"]).0
            });
            coordinators.push(mac);
        }
        let first = &coordinators[0];
        let [rack, laptop] = ["rack", "laptop"].map(|role| {
            let mut mac = installed();
            if role == "rack" {
                mac.pull_model_as(RACKS_MODEL);
            }
            mac.join(first, &["token", "create", "--role", role, "--name", role]);
            mac.start_node(ENGINE);
            mac
        });
        eventually("the rack has its model", SOON, || holders(first, RACKS_MODEL) == 1);
        first.json(&["model", "place", RACKS_MODEL, "--pool=rack"]);
        first.json(&["model", "place", MODEL, "--pool=laptop", "--pool=rack", "--pool=rented"]);
        let rent = ["--role", "rented", "--lease-hours", "720", "--name", "rented"];
        first.json(&[&["node", "add", "mini", "--package", path_of(&packages.old)][..], &rent].concat());
        let team = Self { coordinators, rack, laptop, rented };
        team.is_whole();
        team
    }

    /// Waits until every Mac is connected, and has the common model.
    fn is_whole(&self) {
        let (first, count) = (&self.coordinators[0], self.coordinators.len());
        eventually("the coordinators are whole", SOON, || {
            self.coordinators.iter().all(|mac| is_whole(mac, count))
        });
        eventually("all Macs are connected", SOON, || self.named_as("connected").len() == count + 3);
        eventually("all Macs have the model", SOON, || holders(first, MODEL) == count + 3);
    }

    /// The names of the Macs that have this flag in the first coordinator's status.
    fn named_as(&self, flag: &str) -> Vec<String> {
        let nodes = status(&self.coordinators[0])["nodes"].take();
        let flagged = nodes.as_array().into_iter().flatten().filter(|node| node[flag] == true);
        let mut names: Vec<String> =
            flagged.filter_map(|node| Some(node["name"].as_str()?.to_owned())).collect();
        names.sort();
        names
    }

    fn update_coordinator(&mut self, nth: usize, packages: &Packages) {
        let count = self.coordinators.len();
        let mac = &mut self.coordinators[nth];
        if nth == 0 {
            update_by_hand(mac, packages);
        } else {
            update_as_node_add_does(mac, packages);
        }
        mac.start_up(ENGINE);
        eventually("the coordinators are whole", SOON, || {
            self.coordinators.iter().all(|mac| is_whole(mac, count))
        });
        makes_keys(&self.coordinators, nth);
    }

    fn names_refused_macs(&self) {
        eventually("the old Macs are refused", SOON, || {
            self.named_as("refused") == ["laptop", "rack", "rented"]
        });
        let (_, shown, _) = self.coordinators[0].pomona(&["status"]);
        let shown = Vec::from_iter(shown.split_whitespace()).join(" ");
        assert!(
            shown.contains("pomona node add") && shown.contains("rack holds it and is refused"),
            "{shown}"
        );
    }

    fn update_rented(&self, packages: &Packages) {
        let updated =
            self.coordinators[0].json(&["node", "add", "mini", "--package", path_of(&packages.new)]);
        assert_eq!(
            (&updated["action"], &updated["name"]),
            (&json!("updated"), &json!("rented")),
            "{updated}"
        );
        assert!(
            self.named_as("connected").contains(&"rented".to_owned()),
            "{}",
            self.rented.read("node.log")
        );
    }
}

fn path_of(package: &tempfile::TempDir) -> &str {
    package.path().to_str().expect("a path")
}

/// Runs the released program's `update`.
fn update_by_hand(mac: &Machine, packages: &Packages) {
    let (ok, out, errors) = mac.pomona(&["update", path_of(&packages.new), "--yes"]);
    assert!(ok, "{out}{errors}");
}

/// `node add` runs the new program's `update`, which leaves a Mac without a service stopped.
fn update_as_node_add_does(mac: &mut Machine, packages: &Packages) {
    let prefix: PathBuf = mac.path("usr");
    mac.install(programs());
    let (ok, out, errors) = mac.pomona(&[
        "update",
        path_of(&packages.new),
        "--yes",
        "--prefix",
        prefix.to_str().expect("a path"),
    ]);
    assert!(ok, "{out}{errors}");
    mac.install(prefix.join("bin"));
}

/// No coordinator takes the new node, so the update fails, and restores the old one.
fn goes_back_if_too_early(team: &mut Team, packages: &Packages) {
    let version = team.rack.pomona(&["--version"]).1;

    let (ok, out, errors) = team.rack.pomona(&["update", path_of(&packages.new), "--yes"]);

    assert!(!ok && errors.contains("is back, with its state"), "{out}{errors}");
    assert_eq!(team.rack.pomona(&["--version"]).1, version);
    team.rack.start_node(ENGINE);
    eventually("the rack has its model", SOON, || holders(&team.coordinators[0], RACKS_MODEL) == 1);
}
