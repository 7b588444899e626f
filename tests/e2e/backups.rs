//! Coordinators that come back from backups and copies, or never: the cluster keeps one state, and a way on.

use std::path::Path;

use pomona_tests::batches::{Client, create_key};
use pomona_tests::{MODEL, Machine, SOON, eventually, greedy, post_to};

use crate::coordinators::{add_coordinator, founder, leads, three, voters};
use crate::sleep::seen;

fn forget_cluster(machine: &Machine) {
    for folder in ["cluster", "coordinator"] {
        std::fs::remove_dir_all(machine.path(folder)).unwrap();
    }
}

/// Restores the founder of two; the follower has later changes.
#[test]
fn restored_coordinator_catches_up_with_its_peer() {
    let mut first = founder();
    let second = add_coordinator(&first);
    let key = |name: &str| assert!(first.pomona(&["key", "create", name]).0);
    key("old");
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("monday.backup");
    let file = file.to_str().unwrap();
    let settings_file = first.path("config.toml");
    let settings_file = settings_file.to_str().unwrap();
    let (ok, printed, errors) = first.pomona(&["backup", file]);
    assert!(ok, "{errors}");
    assert!(printed.contains("only `security.*`") && printed.contains(settings_file), "{printed}");
    assert!(!first.pomona(&["backup", file]).0, "nothing is overwritten");
    assert!(first.pomona(&["key", "revoke", "old"]).0);
    key("new");
    eventually("the other one knows", SOON, || second.keys() == ["new"]);

    let (ok, _, errors) = first.pomona(&["restore", file]);
    assert!(!ok && errors.contains("has cluster"), "{errors}");
    first.stop();
    forget_cluster(&first);
    refuses_what_is_no_backup(&first, Path::new(file));
    let (ok, printed, errors) = first.pomona(&["restore", file]);
    assert!(ok, "{errors}");
    assert!(printed.contains("other than `security.*`") && printed.contains(settings_file), "{printed}");
    first.start_coordinator();
    eventually("it leads again", SOON, || leads(&first));
    assert_eq!(first.keys(), ["new"], "what was revoked stays so");
    assert!(first.pomona(&["key", "create", "later"]).0);
    for machine in [&first, &second] {
        eventually("both know the same", SOON, || machine.keys() == ["later", "new"]);
    }
}

#[test]
fn backup_and_restore_name_the_configuration_file_in_use() {
    let first = founder();
    let paths = ["monday.backup", "named.toml"].map(|name| first.path(name));
    let [file, named] = paths.each_ref().map(|path| path.to_str().unwrap());
    std::fs::write(named, "").unwrap();

    for (machine, command) in [(&first, "backup"), (&Machine::empty(), "restore")] {
        let (ok, printed, errors) = machine.pomona(&["--config", named, command, file]);
        assert!(ok && printed.contains(named), "{printed}{errors}");
    }
}

#[test]
fn a_restore_keeps_the_name_role_and_pins_of_the_machine() {
    let mut studio = Machine::empty();
    studio.pull_model();
    studio.set("POMONA_NODE_NAME", "before");
    studio.start_up("echo");
    eventually("it has its model", SOON, || studio.pomona(&["models"]).1.contains(MODEL));
    studio.json(&["node", "rename", "before", "studio"]);
    studio.json(&["node", "role", "studio", "laptop"]);
    studio.json(&["model", "place", MODEL, "--pin", "studio"]);
    let (id, files) = (studio.node_id(), ["new.backup", "released.backup"].map(|name| studio.path(name)));
    studio.json(&["backup", files[0].to_str().unwrap()]);
    studio.stop();
    // Versions before 0.3.0 wrote the same archive without the node's id.
    std::fs::remove_file(studio.path("node/id")).unwrap();
    studio.json(&["backup", files[1].to_str().unwrap()]);
    for file in files {
        let mut restored = Machine::empty();
        restored.json(&["restore", file.to_str().unwrap()]);
        restored.pull_model();
        restored.start_up("echo");
        eventually("its node is connected", SOON, || {
            restored.pomona(&["status"]).0 && seen(&restored, "studio")["connected"] == true
        });
        let nodes = restored.json(&["status"])["nodes"].clone();
        assert_eq!(nodes.as_array().unwrap().len(), 1, "{nodes}");
        assert!(nodes[0]["id"] == id.as_str() && nodes[0]["role"] == "laptop", "{nodes}");
        let pins = restored.json(&["plan", "explain", MODEL])["policy"]["pins"].to_string();
        assert!(pins.contains("studio") || pins.contains(&id), "{pins}");
    }
}

#[test]
fn a_surviving_member_restores_the_cluster_and_keeps_its_models() {
    let mut desk = founder();
    let mut mini = Machine::empty();
    mini.pull_model();
    mini.join(&desk, &["token", "create", "--role", "rack", "--name", "mini"]);
    mini.start_node("echo");
    let answers =
        |port| Client { port, key: "none" }.call("POST", "/v1/chat/completions", &greedy("Hi", 1)).0 == 200;
    eventually("the cluster answers", SOON, || answers(desk.coordinator));

    // Two schedules may begin together.
    let files = ["hourly", "nightly"].map(|name| desk.path(name).to_str().unwrap().to_owned());
    std::thread::scope(|scope| {
        for file in &files {
            scope.spawn(|| desk.json(&["backup", file]));
        }
    });
    desk.kill();
    mini.stop();

    let id = mini.node_id();
    std::fs::create_dir(mini.path("restore.partial")).unwrap();
    assert!(mini.pomona(&["--json", "doctor"]).1.contains("a restore is unfinished"));
    mini.json(&["restore", &files[1]]);
    assert!(!mini.pomona(&["--json", "doctor"]).1.contains("unfinished"));

    mini.start_up("echo");
    eventually("the restored cluster answers", SOON, || answers(mini.coordinator));
    assert_eq!(seen(&mini, "mini")["id"], id);
}

#[test]
fn nodes_follow_a_restore_whether_they_ran_or_restarted() {
    let mut first = founder();
    let mut nodes = [Machine::empty(), Machine::empty()];
    for node in &mut nodes {
        node.pull_model();
        node.join(&first, &["token", "create", "--role", "rack"]);
        node.start_node("echo");
    }
    let ports = [nodes[0].node, nodes[1].node];
    let all_answer = |what: &str, key: &str, model: &str, status: u16| {
        let mut body = greedy("Hi", 1);
        body["model"] = model.into();
        for port in ports {
            eventually(what, SOON, || {
                let path = "/v1/chat/completions";
                let answer = match key {
                    "" => post_to(port, path, &body),
                    key => Client { port, key }.call("POST", path, &body),
                };
                answer.0 == status
            });
        }
    };
    let key = create_key(&first, "ci", &[]);
    all_answer("the key opens", &key, MODEL, 200);
    first.json(&["model", "alias", "kept", MODEL]);
    let file = first.path("monday.backup");
    first.json(&["backup", file.to_str().unwrap()]);
    // More commits than follow the restore.
    for number in 0..20 {
        create_key(&first, &format!("later-{number}"), &[]);
    }
    first.json(&["key", "rotate", "ci", "--grace-hours", "0"]);
    first.json(&["model", "alias", "later", MODEL]);
    all_answer("the old secret is refused", &key, MODEL, 401);
    all_answer("the later alias works", "", "later", 200);

    first.stop();
    nodes[1].stop();
    forget_cluster(&first);
    first.json(&["restore", file.to_str().unwrap()]);
    first.start_coordinator();
    nodes[1].start_node("echo");
    all_answer("the restored secret opens", &key, "kept", 200);
    all_answer("the later alias is gone", "", "later", 404);
    first.json(&["key", "revoke", "ci"]);
    all_answer("a revocation takes effect", &key, MODEL, 401);
}

#[test]
fn machines_that_joined_after_a_backup_keep_their_roles() {
    let mut first = founder();
    let file = first.path("monday.backup");
    first.json(&["backup", file.to_str().unwrap()]);
    let mut laptop = Machine::empty();
    laptop.join(&first, &["token", "create", "--role", "laptop"]);
    let mut rented = Machine::empty();
    rented.join(&first, &["token", "create", "--role", "rented"]);

    first.stop();
    forget_cluster(&first);
    first.json(&["restore", file.to_str().unwrap()]);
    first.start_coordinator();
    eventually("it leads again", SOON, || leads(&first));
    let roles = || {
        let listed = first.json(&["nodes"]);
        let nodes = listed.as_array().unwrap().iter();
        nodes.map(|node| node["role"].as_str().unwrap().to_owned()).collect::<Vec<_>>()
    };
    laptop.start_node("echo");
    rented.spawn_with(&["node"], "echo");
    eventually("the rented one is told why", SOON, || rented.log().contains("joined after the backup"));
    eventually("only the laptop is back", SOON, || roles() == ["laptop"]);

    rented.stop();
    rented.join(&first, &["token", "create", "--role", "rented"]);
    assert!(roles().contains(&"rented".to_owned()));
}

fn refuses_what_is_no_backup(machine: &Machine, file: &Path) {
    let bytes = std::fs::read(file).unwrap();
    let other = file.with_extension("other");
    let mut damaged = bytes.clone();
    damaged[bytes.len() / 2] ^= 0xff;
    for (bytes, why) in [
        (&bytes[..bytes.len() / 2], "truncated"),
        (b"monday".as_slice(), "not a backup"),
        (damaged.as_slice(), "is damaged; nothing was changed"),
    ] {
        std::fs::write(&other, bytes).unwrap();
        let (ok, _, errors) = machine.pomona(&["restore", other.to_str().unwrap()]);
        assert!(!ok && errors.contains(why), "{errors}");
        assert!(!machine.path("cluster").exists() && !machine.path("restore.partial").exists());
    }
}

#[test]
fn restore_refuses_duplicates_and_foreign_clusters() {
    let [first, second, mut third] = three();
    let file = first.path("third.backup");
    let file = file.to_str().unwrap();
    let cluster = third.json(&["backup", file])["cluster"].clone();
    let other = founder();
    let (ok, _, errors) = other.pomona(&["restore", file]);
    assert!(!ok && errors.contains(cluster.as_str().unwrap()) && leads(&other), "{errors}");

    let [mut successor, mut duplicate] = [(); 2].map(|()| Machine::empty());
    for machine in [&successor, &duplicate] {
        machine.json(&["restore", file]);
    }
    successor.spawn_with(&["coordinator"], "none");
    let refusal = format!("coordinator 3, which runs at {} already", third.quic());
    eventually("it does not start beside the original", SOON, || successor.log().contains(&refusal));
    successor.stop();
    a_copy_is_named_and_joins_as_a_node(file, &first, &third);
    third.stop();
    successor.start_coordinator();
    eventually("it takes part", SOON, || successor.log().contains("takes part again"));
    assert!(!successor.pomona(&["doctor"]).1.contains("did not start"));
    duplicate.spawn_with(&["coordinator"], "none");
    let refusal = format!("coordinator 3 runs at {} already", successor.quic());
    eventually("the others refuse a second one", SOON, || duplicate.log().contains(&refusal));
    first.json(&["key", "create", "later"]);
    eventually("the cluster goes on", SOON, || {
        [&second, &successor].iter().all(|machine| machine.keys() == ["later"])
    });
    assert!(!duplicate.log().contains("takes part again"));
}

fn a_copy_is_named_and_joins_as_a_node(backup: &str, operator: &Machine, original: &Machine) {
    let mut copy = Machine::empty();
    copy.json(&["restore", backup]);
    copy.spawn_with(&["coordinator"], "none");
    eventually("it does not start", SOON, || copy.log().contains("is a copy of coordinator"));
    copy.stop();
    for command in ["status", "doctor"] {
        let (ok, out, errors) = copy.pomona(&["--json", command]);
        let said = out + &errors;
        let cause = format!("is a copy of the one at {}", original.quic());
        assert!(!ok && said.contains(&cause) && said.contains("--replace"), "{command}: {said}");
    }

    let token = operator.json(&["token", "create"])["token"].as_str().unwrap().to_owned();
    let join = ["join", &token, "--coordinator", &operator.quic()];
    let (ok, _, errors) = copy.pomona(&join);
    assert!(!ok && errors.contains("a copy of a coordinator"), "{errors}");
    assert!(copy.json(&[&join[..], &["--replace"]].concat())["node"].is_string());
    assert!(!copy.path("cluster").exists());
    assert!(original.pomona(&["status"]).0);
}

#[test]
fn last_of_three_coordinators_recovers_alone() {
    let [mut first, mut second, mut third] = three();
    assert!(first.pomona(&["key", "create", "kept"]).0);
    eventually("the third knows", SOON, || third.keys() == ["kept"]);
    first.kill();
    second.kill();
    eventually("it says that it decides nothing", SOON, || third.pomona(&["status"]).1.contains("2 needed"));
    let (ok, _, errors) = third.pomona(&["backup", third.path("old.backup").to_str().unwrap()]);
    assert!(ok && errors.contains("has no quorum"), "{errors}");
    let recover = ["coordinator", "recover", "--yes"];
    let (ok, _, errors) = third.pomona(&recover);
    assert!(!ok && errors.contains("stop this machine's coordinator first"), "{errors}");
    third.stop();
    let (ok, _, errors) = third.pomona(&recover[..2]);
    assert!(!ok && errors.contains("--yes"), "{errors}");
    let (ok, out, errors) = third.pomona(&recover);
    assert!(ok && out.contains("without 1, 2"), "{out}{errors}");
    third.start_coordinator();
    eventually("it leads", SOON, || leads(&third));
    assert_eq!((voters(&third), third.keys()), (vec![3], vec!["kept".to_owned()]));
    assert!(third.pomona(&["key", "create", "after"]).0);
    let audit = third.json(&["audit"]).to_string();
    assert!(audit.contains("coordinator.remove"), "{audit}");
    // A lost coordinator that comes back is refused.
    second.start_coordinator();
    eventually("it is refused", SOON, || second.pomona(&["status"]).1.contains("was removed"));
    assert!(leads(&third));
}

#[test]
fn commands_work_on_a_machine_that_is_only_a_node() {
    let first = founder();
    let mut laptop = Machine::empty();
    let (ok, _, errors) = laptop.pomona(&["status"]);
    assert!(!ok && errors.contains("in no cluster"), "{errors}");
    assert!(!errors.contains("os error"), "{errors}");
    laptop.pull_model();
    laptop.join(&first, &["token", "create", "--name", "laptop-4"]);
    let (ok, _, errors) = laptop.pomona(&["nodes"]);
    assert!(!ok && errors.contains("`pomona node` starts it"), "{errors}");
    let (ok, _, errors) = laptop.pomona(&["coordinator"]);
    assert!(!ok && errors.contains("is a node of a cluster"), "{errors}");
    assert!(!laptop.path("cluster").exists());
    laptop.start_node("echo");
    eventually("it sees itself", SOON, || laptop.pomona(&["nodes"]).1.contains("laptop-4"));
    for command in [&["status"][..], &["models"], &["gates"], &["plan", "show"], &["knobs", "show"]] {
        let (ok, _, errors) = laptop.pomona(command);
        assert!(ok, "{command:?}: {errors}");
    }
    eventually("it answers", SOON, || laptop.pomona(&["chat", "Hello", "--max-tokens", "3"]).0);
    for (command, why) in [
        (&["node", "rename", "laptop-4", "mine"][..], "needs an operator"),
        (&["key", "list"], "needs an operator"),
    ] {
        let (ok, _, errors) = laptop.pomona(command);
        assert!(!ok && errors.contains(why), "{errors}");
    }
}
