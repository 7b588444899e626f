//! `pomona update` and `uninstall`, with packages whose programs are scripts around the built one.

use std::env::consts::{ARCH, OS};
use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use pomona_tests::{Machine, SOON, eventually, model_folder, programs, root};

/// A user's home folder, with the package `v1` installed.
struct Home(tempfile::TempDir);

impl Home {
    fn new() -> Self {
        let home = Self(tempfile::Builder::new().prefix("a home ").tempdir().unwrap());
        let mut install = Command::new("sh");
        install.arg(root().join("install.sh")).arg("--from").arg(home.pack("v1", ""));
        let output = install.env("HOME", home.0.path()).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        home
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    /// Makes a folder with a package, whose program does `at_start` before it runs as `up` or `node`.
    fn pack(&self, name: &str, at_start: &str) -> PathBuf {
        self.pack_with_engine(name, at_start, "true")
    }

    fn pack_with_engine(&self, name: &str, at_start: &str, engine: &str) -> PathBuf {
        let folder = self.path(name);
        let (tree, built) = (folder.join("pomona"), programs().join("pomona"));
        let program = format!(
            "built='{}'\ncase \"$*\" in\n--version) echo pomona {name}; exit ;;\n\
             up | *' up' | node | *' node') {at_start} ;;\nesac\nexec \"$built\" \"$@\"",
            built.display()
        );
        write_script(&tree.join("libexec/pomona/pomona"), &program);
        write_script(&tree.join("libexec/pomona/pomona-engine"), engine);
        write_script(&tree.join("share").join(name), "");
        fs::create_dir(tree.join("bin")).unwrap();
        symlink("../libexec/pomona/pomona", tree.join("bin/pomona")).unwrap();
        let pack = "tar -czf $0 pomona && { sha256sum $0 || shasum -a 256 $0; } >$0.sha256";
        let packed = Command::new("sh").args(["-c", pack, &archive()]).current_dir(&folder).output();
        assert!(packed.unwrap().status.success());
        folder
    }

    /// The built program, which is not the installed one, with the stand-ins of `tools`.
    fn command(&self, machine: &Machine, arguments: &[&str]) -> Command {
        let path = format!("{}:{}", self.path("tools").display(), std::env::var("PATH").unwrap());
        let mut command = machine.command(arguments);
        command.env("HOME", self.0.path()).env("PATH", path);
        command.env("POMONA_ENGINE", "echo").env_remove("SUDO_USER");
        command
    }

    /// Whether it succeeded, and all that it printed.
    fn run(&self, machine: &Machine, arguments: &[&str]) -> (bool, String) {
        let output = self.command(machine, arguments).output().unwrap();
        let printed = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        (output.status.success(), printed)
    }

    fn update(&self, machine: &Machine, package: &Path) -> (bool, String) {
        self.run(machine, &["update", package.to_str().unwrap(), "--yes"])
    }

    fn uninstall(&self, machine: &Machine) -> (bool, String) {
        self.run(machine, &["uninstall", "--yes", "--prefix", self.path(".local").to_str().unwrap()])
    }

    fn assert_has(&self, name: &str) {
        let printed = Command::new(self.path(".local/bin/pomona")).arg("--version").output();
        assert_eq!(printed.unwrap().stdout, format!("pomona {name}\n").into_bytes());
        let shared = fs::read_dir(self.path(".local/share")).unwrap();
        let shared: Vec<_> = shared.map(|entry| entry.unwrap().file_name()).collect();
        assert_eq!(shared, [name]);
    }
}

fn archive() -> String {
    format!("pomona-{OS}-{ARCH}.tar.gz")
}

fn write_script(path: &Path, body: &str) {
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(path, format!("#!/bin/sh\n{body}\n")).unwrap();
    fs::set_permissions(path, fs::Permissions::from_mode(0o755)).unwrap();
}

/// Stops processes that are not children of the test.
struct Down<'a>(&'a Machine);

impl Drop for Down<'_> {
    fn drop(&mut self) {
        self.0.pomona(&["down"]);
    }
}

fn listed(cluster: &Machine, id: &str) -> serde_json::Value {
    let (_, out, _) = cluster.pomona(&["--json", "status"]);
    let status: serde_json::Value = serde_json::from_str(&out).unwrap_or_default();
    let mut nodes = status["nodes"].as_array().into_iter().flatten();
    nodes.find(|node| node["id"] == id).cloned().unwrap_or_default()
}

fn start_up(machine: &mut Machine) {
    machine.start_up("echo");
    eventually("it is up", SOON, || listed(machine, &machine.node_id())["connected"] == true);
}

fn joined_node(cluster: &Machine) -> Machine {
    let mut node = Machine::empty();
    node.join(cluster, &["token", "create", "--role", "rack"]);
    node.start_node("echo");
    eventually("it is connected", SOON, || listed(&node, &node.node_id())["connected"] == true);
    node
}

#[test]
fn a_failed_update_goes_back_unless_it_has_committed() {
    let (home, mut machine) = (Home::new(), Machine::empty());
    start_up(&mut machine);
    machine.json(&["key", "create", "ada"]);

    let good = home.pack("v2", "");
    let other = if OS == "macos" { "linux-x86_64" } else { "macos-aarch64" };
    let foreign = good.join(format!("pomona-{other}.tar.gz"));
    fs::copy(good.join(archive()), &foreign).unwrap();
    let (ok, printed) = home.update(&machine, &foreign);
    assert!(!ok && printed.contains("another platform"), "{printed}");
    assert!(machine.pomona(&["status"]).0, "it was not stopped");

    let key = fs::read(machine.path("cluster/ca.key")).unwrap();
    let damage = "echo new >\"$POMONA_STATE/cluster/ca.key\"; echo no luck; exit 1";
    let (ok, printed) = home.update(&machine, &home.pack("early", damage));
    assert!(!ok && printed.contains("no luck"), "{printed}");
    assert!(printed.contains("pomona v1 is back, with its state.\nStart it again"), "{printed}");
    home.assert_has("v1");
    assert_eq!(fs::read(machine.path("cluster/ca.key")).unwrap(), key);
    machine.stop();
    start_up(&mut machine);

    // A recovery begins a new term, as an election does.
    let late = home.pack("late", "\"$built\" coordinator recover --yes; exit 1");
    let (ok, printed) = home.update(&machine, &late);
    assert!(!ok && printed.contains("not rolled back"), "{printed}");
    home.assert_has("late");

    let (ok, printed) = home.update(&machine, &good.join(archive()));
    assert!(ok && printed.contains(" up`"), "{printed}");
    home.assert_has("v2");
    assert_eq!(fs::read_dir(home.path(".local/libexec")).unwrap().count(), 1);
    machine.stop();
    start_up(&mut machine);
    assert_eq!(machine.keys(), ["ada"]);

    let (ok, printed) = home.uninstall(&machine);
    assert!(ok && printed.contains("has not left its cluster"), "{printed}");
    assert!(!machine.pomona(&["status"]).0 && machine.path("cluster/ca.key").exists());
}

#[test]
fn a_killed_update_is_finished_and_a_node_uninstalls_without_its_cluster() {
    let (home, mut cluster) = (Home::new(), Machine::empty());
    start_up(&mut cluster);
    let node = joined_node(&cluster);
    let (id, _down) = (node.node_id(), Down(&node));
    // The new program's first start kills the update that started it.
    let package = home.pack("v2", "if mkdir \"$HOME/once\"; then kill -KILL $PPID; exit 1; fi");
    let mut killed = home.command(&node, &["update", package.to_str().unwrap(), "--yes"]);
    assert_eq!(killed.stderr(Stdio::null()).status().unwrap().code(), None);
    assert!(listed(&cluster, &id)["availability"]["Draining"].is_object());
    let is_named = || home.run(&node, &["--json", "doctor"]).1.contains("an update is unfinished");
    assert!(is_named());

    let (ok, printed) = home.update(&node, &package);
    assert!(!is_named());
    assert!(ok && printed.contains("It is finished now"), "{printed}");
    home.assert_has("v2");
    assert_eq!(listed(&cluster, &id)["availability"], "Open");

    cluster.stop();
    fs::create_dir_all(node.path("agents")).unwrap();
    fs::write(node.path("agents/settings.json"), "{}").unwrap();
    let (ok, printed) = home.uninstall(&node);
    assert!(!node.path("agents").exists(), "the agents' merged settings stay: {printed}");
    assert!(ok && printed.contains(&format!("pomona node remove {id}")), "{printed}");
    assert!(!home.path(".local/libexec/pomona").exists());
}

#[test]
fn a_signal_during_an_update_leaves_no_drain() {
    let (home, mut cluster) = (Home::new(), Machine::empty());
    start_up(&mut cluster);
    let mut node = joined_node(&cluster);
    let id = node.node_id();
    let source = node.path("source");
    model_folder::write(&source, 0);
    node.json(&["pull", source.to_str().unwrap(), "--name", "m"]);

    // The test of the new programs sends the signal. A lost terminal does not end the update.
    for (signal, version) in [("INT", "v1"), ("TERM", "v1"), ("HUP", "HUP")] {
        let package = home.pack(signal, &format!("kill -{signal} $PPID"));
        let (ok, printed) = home.update(&node, &package);
        assert_eq!((ok, printed.contains("interrupted")), (version != "v1", version == "v1"), "{printed}");
        home.assert_has(version);
        assert_eq!(listed(&cluster, &id)["availability"], "Open", "{printed}");

        node.start_node("echo");
        eventually("it is connected", SOON, || listed(&node, &id)["connected"] == true);
    }
}

#[test]
#[cfg(any(target_os = "linux", clippy))]
fn a_service_is_updated_keeps_its_cordon_and_leaves_at_uninstall() {
    let (home, mut cluster) = (Home::new(), Machine::empty());
    start_up(&mut cluster);
    let node = joined_node(&cluster);
    let (id, _down) = (node.node_id(), Down(&node));
    assert!(cluster.pomona(&["node", "cordon", &id]).0);
    let unit = format!(
        "ExecStart=\"{}\" \"node\"\nEnvironment=\"POMONA_STATE={}\"\n",
        home.path(".local/libexec/pomona/pomona").display(),
        node.state.path().display()
    );
    fs::write(home.path("pomona-node.service"), unit).unwrap();
    let systemctl = r#"echo "$@" >>"$HOME/record"
case $1 in
cat) cat "$HOME/$2" ;;
restart) "$HOME/.local/bin/pomona" node >>"$POMONA_STATE/log" 2>&1 </dev/null & ;;
esac"#;
    write_script(&home.path("tools/systemctl"), systemctl);
    write_script(&home.path("tools/sudo"), "exec \"$@\"");

    let package = home.pack("v2", "touch \"$HOME/started\"");
    let (ok, printed) = home.update(&node, &package);
    assert!(ok && printed.contains("Draining") && printed.contains("It runs again"), "{printed}");
    assert!(home.path("started").exists());
    let now = listed(&cluster, &id);
    assert!(now["connected"] == true && now["availability"] == "Cordoned", "{now}");
    let (ok, printed) = home.update(&node, &package);
    assert!(ok && printed.contains("installed already"), "{printed}");

    let model = node.path("node/models/notes");
    fs::write(&model, "").unwrap();
    write_script(&home.path("tools/rm"), "echo rm \"$@\" >>\"$HOME/record\"");
    let (ok, printed) = home.uninstall(&node);
    assert!(ok && printed.contains("has left the cluster"), "{printed}");
    assert!(listed(&cluster, &id).is_null() && model.exists());
    assert!(!node.path("running-node.json").exists() && !home.path(".local/libexec/pomona").exists());
    let record = fs::read_to_string(home.path("record")).unwrap();
    assert_eq!(record.matches("restart pomona-node").count(), 1, "{record}");
    let unit = node.path("root/etc/systemd/system/pomona-node.service");
    assert!(record.contains(&format!("rm -f {}", unit.display())), "{record}");
}

#[test]
fn a_single_coordinator_goes_back_on_request_after_it_has_committed() {
    let (home, mut machine) = (Home::new(), Machine::empty());
    start_up(&mut machine);
    machine.json(&["key", "create", "ada"]);
    let commit =
        "\"$built\" coordinator recover --yes; touch \"$POMONA_STATE/cluster/added\"; sleep 1; exit 1";
    let late = home.pack("late", commit);
    // A second attempt must not cost the way back.
    assert!(!home.update(&machine, &late).0);
    let (ok, printed) = home.update(&machine, &late);
    let advice = "To go back to pomona v1 and its state: pomona update '";
    assert!(!ok && printed.contains(advice), "{printed}");
    let (kept, _) = printed.split_once(advice).unwrap().1.split_once('\'').unwrap();

    let (ok, printed) = home.update(&machine, Path::new(kept));
    assert!(ok, "{printed}");
    home.assert_has("v1");
    assert!(!machine.path("cluster/added").exists());
    machine.stop();
    start_up(&mut machine);
    assert_eq!(machine.keys(), ["ada"]);
}

#[test]
#[cfg(any(target_os = "linux", clippy))]
fn installed_and_updated_programs_are_on_the_disk() {
    let (home, machine) = (Home::new(), Machine::empty());
    let mut install = Command::new("sh");
    install.arg(root().join("install.sh")).arg("--from").arg(home.pack("v2", ""));
    install.env("HOME", home.0.path());
    let update = home.command(&machine, &["update", home.pack("v3", "").to_str().unwrap(), "--yes"]);
    for (name, mut command) in [("v2", install), ("v3", update)] {
        let disk = pomona_tests::power_cut::Disk::build();
        let output = disk.watch(&mut command).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        home.assert_has(name);
        for path in ["libexec/pomona", "bin", "share"] {
            let at_risk = disk.at_risk(&home.path(".local").join(path));
            assert!(at_risk.is_empty(), "{name}: {at_risk:?}");
        }
    }
}

#[test]
fn the_old_programs_stay_until_the_new_ones_have_answered() {
    let (home, mut machine) = (Home::new(), Machine::empty());
    let real = format!("exec '{}' \"$@\"", programs().join("pomona-engine").display());
    let pack = |name: &str, fault: &str| {
        let own_engine = "export POMONA_ENGINE_PROGRAM=\"${0%/*}/pomona-engine\"";
        home.pack_with_engine(name, own_engine, &format!("{fault}\n{real}"))
    };
    let crashes = "[ \"$1\" = info ] || exit 1";
    assert!(home.update(&machine, &pack("good", "")).0);
    let source = machine.path("source");
    model_folder::write(&source, 0);
    machine.json(&["pull", source.to_str().unwrap(), "--name", "m"]);
    machine.start_up("mlx");
    eventually("it is loaded", SOON, || {
        listed(&machine, &machine.node_id())["report"]["engine"]["models"]["m"].is_object()
    });

    // A lone coordinator goes back too, since the new one has not started.
    let crashing = pack("crashing", crashes);
    let (ok, printed) = home.update(&machine, &crashing);
    let refusal = "pomona crashing does not answer with m: ";
    assert!(!ok && printed.contains(refusal) && printed.contains("pomona good is back"), "{printed}");
    home.assert_has("good");

    // Nothing runs now, so nothing is loaded.
    let update = |package: &Path| {
        let mut command = home.command(&machine, &["update", package.to_str().unwrap(), "--yes"]);
        let output = command.env("POMONA_ENGINE", "mlx").output().unwrap();
        (output.status.success(), String::from_utf8(output.stderr).unwrap())
    };
    let (ok, printed) = update(&pack("better", ""));
    assert!(ok && printed.contains("with a tiny model") && !printed.contains("warning"), "{printed}");

    // An engine that is broken already holds no update back.
    write_script(&home.path(".local/libexec/pomona/pomona-engine"), "exit 1");
    let (ok, printed) = update(&crashing);
    assert!(ok && printed.contains("neither version answers"), "{printed}");
    home.assert_has("crashing");
}
