//! `pomona node add` against a real `sshd`.

mod denied;

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};

use pomona_tests::ssh_host::SshHost;
use pomona_tests::{Cluster, MODEL, SOON, eventually, free_port, programs, send};
use serde_json::{Value, json};

struct Host(SshHost);

impl std::ops::Deref for Host {
    type Target = SshHost;

    fn deref(&self) -> &SshHost {
        &self.0
    }
}

impl Host {
    fn start() -> Self {
        Self(SshHost::start())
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
        tar.args(["-czf", "small.tar.gz", "pomona"]).current_dir(self.path(""));
        assert!(tar.status().unwrap().success());
        self.path("small.tar.gz").display().to_string()
    }

    fn command(&self, cluster: &Cluster, options: &[&str]) -> Command {
        let mut command = cluster.command(&[&["node", "add", "mini"][..], options].concat());
        command.env("PATH", self.search_path()).stdin(Stdio::null());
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
