//! `pomona node add` against a real `sshd` on loopback, whose logins get a home folder, ports and a service manager
//! of their own.

mod denied;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use pomona_rig::sensors;
use pomona_tests::lan::command_on;
use pomona_tests::{Cluster, MODEL, SOON, eventually, free_port, programs, send};
use serde_json::{Value, json};

const SSHD: &str = "/usr/sbin/sshd";
const START_NODE: &str = r#"case $1 in restart|bootstrap) "$HOME/.local/bin/pomona" node >"$HOME/../node.log" 2>&1 </dev/null & ;; esac"#;

/// The machine `mini` of the operator's SSH configuration.
struct Host {
    folder: tempfile::TempDir,
    sshd: Child,
}

impl Host {
    fn start() -> Self {
        Self::start_at(None, "127.0.0.1")
    }

    fn start_at(namespace: Option<&str>, address: &str) -> Self {
        let (folder, port) = (tempfile::tempdir().unwrap(), free_port());
        let root = folder.path().display().to_string();
        for name in ["a home", "bin", "client"] {
            fs::create_dir(folder.path().join(name)).unwrap();
        }
        for key in ["host_key", "key"] {
            let mut keygen = Command::new("ssh-keygen");
            keygen.args(["-q", "-t", "ed25519", "-N", "", "-f"]);
            assert!(keygen.arg(folder.path().join(key)).status().unwrap().success());
        }
        let server = format!(
            "ListenAddress {address}:{port}\nHostKey {root}/host_key\nAuthorizedKeysFile {root}/key.pub\n\
             PidFile none\nStrictModes no\nPermitUserRC no\nPasswordAuthentication no\n\
             KbdInteractiveAuthentication no\nLogLevel INFO\n\
             SetEnv \"HOME={root}/a home\" PATH={root}/bin:/usr/bin:/bin:/usr/sbin:/sbin POMONA_ENGINE=echo \
             POMONA_TEST_ROOT={root} POMONA_MDNS=false POMONA_NODE_HTTP=127.0.0.1:{} POMONA_NODE_QUIC=127.0.0.1:0 POMONA_PROBE_POWER=false \
             \"POMONA_PROBE_SCRIPT={}\"\n",
            free_port(),
            sensors::calm_file().display()
        );
        let client = format!(
            "Host mini\nHostName {address}\nPort {port}\nIdentityFile {root}/key\nIdentitiesOnly yes\n\
             IdentityAgent none\nUserKnownHostsFile {root}/known_hosts\nStrictHostKeyChecking accept-new\n"
        );
        fs::write(folder.path().join("sshd_config"), server).unwrap();
        fs::write(folder.path().join("ssh_config"), client).unwrap();
        // As root, Debian's sshd needs the folder that its service would make.
        let _ = fs::create_dir("/run/sshd");
        let mut sshd = namespace.map_or_else(|| Command::new(SSHD), |namespace| command_on(namespace, SSHD));
        sshd.args(["-D", "-f", &format!("{root}/sshd_config"), "-E", &format!("{root}/sshd.log")]);
        let sshd = sshd.spawn().expect("sshd: install openssh-server");
        let host = Self { folder, sshd };
        host.script("client/ssh", &format!("exec /usr/bin/ssh -F {root}/ssh_config \"$@\""));
        host.script("bin/sudo", "[ \"$1\" != -n ] || shift\nexec \"$@\"");
        host.script("bin/install", "");
        host.service_manager(START_NODE);
        eventually("sshd listens", SOON, || host.read("sshd.log").contains("Server listening"));
        host
    }

    fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).unwrap_or_default()
    }

    /// Another process writes it: a file that is open here would be busy for tests that start programs meanwhile.
    fn script(&self, name: &str, body: &str) {
        fs::write(self.path("draft"), format!("#!/bin/sh\n{body}\n")).unwrap();
        let mut install = Command::new("install");
        install.args(["-m", "755"]).args([self.path("draft"), self.path(name)]);
        assert!(install.status().unwrap().success());
    }

    fn service_manager(&self, body: &str) {
        self.script("bin/systemctl", body);
        self.script("bin/launchctl", body);
    }

    /// A small package whose program records its arguments, runs `first`, and then the real program.
    fn package(&self, first: &str) -> String {
        for part in ["bin", "libexec/pomona", "share"] {
            fs::create_dir_all(self.path("pomona").join(part)).unwrap();
        }
        let real = programs().join("pomona");
        let body = format!("echo \"$@\" >>\"$HOME/../calls\"\n{first}\nexec '{}' \"$@\"", real.display());
        self.script("pomona/libexec/pomona/pomona", &body);
        self.script("pomona/libexec/pomona/pomona-engine", "");
        let _ = std::os::unix::fs::symlink("../libexec/pomona/pomona", self.path("pomona/bin/pomona"));
        let mut tar = Command::new("tar");
        tar.args(["-czf", "small.tar.gz", "pomona"]).current_dir(self.folder.path());
        assert!(tar.status().unwrap().success());
        self.path("small.tar.gz").display().to_string()
    }

    fn command(&self, cluster: &Cluster, options: &[&str]) -> Command {
        let mut command = cluster.command(&[&["node", "add", "mini"][..], options].concat());
        let path = format!("{}:{}", self.path("client").display(), std::env::var("PATH").unwrap());
        command.env("PATH", path).stdin(Stdio::null());
        command
    }

    /// The standard output, or the error's line.
    fn add(&self, cluster: &Cluster, options: &[&str]) -> Result<String, String> {
        let output = self.command(cluster, options).output().unwrap();
        let errors = String::from_utf8(output.stderr).unwrap();
        println!("{errors}");
        if output.status.success() {
            Ok(String::from_utf8(output.stdout).unwrap())
        } else {
            Err(errors.lines().last().unwrap_or_default().to_owned())
        }
    }

    fn home(&self) -> Vec<String> {
        names_in(&self.path("a home"))
    }

    fn assert_untouched(&self, cluster: &Cluster) {
        assert_eq!(self.home(), Vec::<String>::new());
        assert_eq!(cluster.json(&["token", "list"]), json!([]));
        assert_eq!(cluster.json(&["nodes"]).as_array().unwrap().len(), 1);
    }

    fn assert_refused(&self, cluster: &Cluster, options: &[&str], advice: &str) {
        let error = self.add(cluster, options).unwrap_err();
        assert!(error.starts_with("error: ") && error.contains(advice), "{error}");
        self.assert_untouched(cluster);
    }

    fn stop_node(&self) {
        let mut down = Command::new(programs().join("pomona"));
        let _ = down.arg("down").env("POMONA_STATE", self.path("a home/.pomona")).output();
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        self.stop_node();
        let _ = self.sshd.kill();
        let _ = self.sshd.wait();
        if std::thread::panicking() {
            println!("{}\n{}", self.read("sshd.log"), self.read("node.log"));
        }
    }
}

fn names_in(folder: &Path) -> Vec<String> {
    let entries = fs::read_dir(folder).unwrap();
    let mut names: Vec<_> = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
    names.sort();
    names
}

fn node_called(cluster: &Cluster, name: &str) -> Value {
    let nodes = cluster.json(&["nodes"]);
    let found = nodes.as_array().unwrap().iter().find(|node| node["name"] == name);
    found.cloned().unwrap_or_else(|| panic!("no {name} in {nodes}"))
}

#[test]
#[ignore = "needs sshd"]
fn one_command_adds_a_machine_and_later_updates_it() {
    let (cluster, host) = (Cluster::start("echo"), Host::start());
    let name = "Ada's $(touch x) \"mini\"; 9";
    // No hub has called the model public.
    assert!(cluster.pomona(&["model", "place", MODEL, "--pool=laptop", "--pool=rack", "--pool=rented"]).0);

    let added = host.add(&cluster, &["--role", "rented", "--lease-hours", "720", "--name", name]);

    let added = added.unwrap();
    assert!(added.contains(&format!("rented machine, and answers with {MODEL}")), "{added}");
    let node = node_called(&cluster, name);
    assert_eq!(node["connected"], true);
    assert_eq!(host.home(), [".local", ".pomona"]);
    assert_eq!(host.read("sshd.log").matches("Accepted publickey").count(), 1);
    assert_eq!(cluster.json(&["token", "list"]), json!([]));

    // `pomona update` has its own tests. This member is stopped, and must be started again.
    host.stop_node();
    eventually("it is away", SOON, || node_called(&cluster, name)["connected"] == false);
    let package = host.package("[ \"$1\" != update ] || { [ -f \"$2.sha256\" ]; exit; }");
    let updated = host.add(&cluster, &["--package", &package, "--lease-hours", "1000", "--json"]);

    let updated: Value = serde_json::from_str(&updated.unwrap()).unwrap();
    assert_eq!(updated["action"], "updated");
    assert_eq!(updated["node"], node["id"]);
    assert!(host.read("calls").contains(".tar.gz --yes"));
    let after = node_called(&cluster, name);
    assert_eq!(after["connected"], true);
    assert!(after["lease"]["ends_s"].as_u64() > node["lease"]["ends_s"].as_u64());
    assert_eq!(host.home(), [".local", ".pomona"]);
}

#[test]
#[ignore = "needs sshd"]
fn failed_checks_change_nothing() {
    let (cluster, host) = (Cluster::start("echo"), Host::start());
    let package = host.package("");
    let options = ["--package", package.as_str()];

    host.assert_refused(&cluster, &["-o", "PubkeyAuthentication=no"], "ssh-copy-id mini");
    host.assert_refused(&cluster, &["--port", &free_port().to_string()], "Remote Login");
    host.script("bin/uname", "echo Darwin x86_64");
    host.assert_refused(&cluster, &options, "Apple silicon");
    fs::remove_file(host.path("bin/uname")).unwrap();
    host.script("bin/df", "echo Filesystem; echo '/dev/my disk 9000000 8990000 10000 99% /'");
    host.assert_refused(&cluster, &options, "0.01 GiB of free disk");
    fs::remove_file(host.path("bin/df")).unwrap();
    fs::write(&package, "not an archive").unwrap();
    host.assert_refused(&cluster, &options, "cannot unpack");

    fs::create_dir_all(host.path("a home/.pomona/node/membership")).unwrap();
    fs::write(host.path("a home/.pomona/node/membership/cluster"), "7".repeat(32)).unwrap();
    assert!(host.add(&cluster, &options).unwrap_err().contains("another cluster"));
    assert_eq!(host.home(), [".pomona"]);
}

#[test]
#[ignore = "needs sshd"]
fn later_failures_and_ctrl_c_are_undone() {
    let (cluster, host) = (Cluster::start("echo"), Host::start());

    // The real program would wait out both timeouts.
    let silent = host.package("[ \"$1\" != join ] || { echo \"error: no answer: $4\" >&2; exit 1; }");
    let port = free_port();
    let options = ["--package", &silent, "--address", &format!("127.0.0.1:{port}")];
    host.assert_refused(&cluster, &options, "--role rented");
    assert!(!host.read("calls").contains("--dial-back"));
    host.assert_refused(
        &cluster,
        &[&options[..], &["--role", "rack"]].concat(),
        &format!("open UDP port {port}"),
    );
    assert!(host.read("calls").contains("--dial-back"));

    let package = host.package("");
    host.script("bin/install", "exit 1");
    host.assert_refused(&cluster, &["--package", &package], "cannot start the service");
    assert!(!host.read("calls").contains("pomona-join-"), "the token is on no command line");

    let wait = r#"echo yes >"$HOME/../waits"
        for _ in $(seq 900); do [ -e "$HOME/../go" ] || sleep 0.1; done; exit 1"#;
    host.script("bin/install", wait);
    let errors = fs::File::create(host.path("errors")).unwrap();
    let mut command = host.command(&cluster, &["--package", &package]);
    let mut adding = command.stderr(errors).spawn().unwrap();
    eventually("it installs the service", SOON, || !host.read("waits").is_empty());
    send("INT", adding.id());
    eventually("it undoes", SOON, || host.read("errors").contains("Undoing"));
    fs::write(host.path("go"), "").unwrap();
    assert!(!adding.wait().unwrap().success());
    assert!(host.read("errors").contains("error: interrupted"));
    host.assert_untouched(&cluster);
}
