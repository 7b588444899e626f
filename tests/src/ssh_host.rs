//! A real `sshd` on loopback, whose logins get a home folder, ports and a service manager of their own.

use std::fs;
use std::path::PathBuf;
use std::process::{Child, Command};

use pomona_rig::sensors;

use crate::lan::command_on;
use crate::{SOON, eventually, free_port, programs};

const SSHD: &str = "/usr/sbin/sshd";
/// The body of a service manager that only starts the node.
pub const START_NODE: &str = r#"case $1 in restart|bootstrap) "$HOME/.local/bin/pomona" node >"$HOME/../node.log" 2>&1 </dev/null & ;; esac"#;

/// The machine `mini` of the operator's SSH configuration.
#[derive(Debug)]
pub struct SshHost {
    folder: tempfile::TempDir,
    sshd: Child,
}

impl SshHost {
    pub fn start() -> Self {
        Self::start_at(None, "127.0.0.1")
    }

    pub fn start_at(namespace: Option<&str>, address: &str) -> Self {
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

    pub fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    pub fn read(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).unwrap_or_default()
    }

    /// Another process writes it: a file that is open here would be busy for tests that start programs meanwhile.
    pub fn script(&self, name: &str, body: &str) {
        fs::write(self.path("draft"), format!("#!/bin/sh\n{body}\n")).unwrap();
        let mut install = Command::new("install");
        install.args(["-m", "755"]).args([self.path("draft"), self.path(name)]);
        assert!(install.status().unwrap().success());
    }

    pub fn service_manager(&self, body: &str) {
        self.script("bin/systemctl", body);
        self.script("bin/launchctl", body);
    }

    /// A `PATH` whose `ssh` knows this machine.
    pub fn search_path(&self) -> String {
        format!("{}:{}", self.path("client").display(), std::env::var("PATH").unwrap())
    }

    pub fn stop_node(&self) {
        let mut down = Command::new(programs().join("pomona"));
        let _ = down.arg("down").env("POMONA_STATE", self.path("a home/.pomona")).output();
    }
}

impl Drop for SshHost {
    fn drop(&mut self) {
        self.stop_node();
        let _ = self.sshd.kill();
        let _ = self.sshd.wait();
        if std::thread::panicking() {
            println!("{}\n{}", self.read("sshd.log"), self.read("node.log"));
        }
    }
}
