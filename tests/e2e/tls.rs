//! TLS at both endpoints, as OpenAI's Python package sees it.

use std::fs;
use std::path::Path;
use std::process::Command;

use pomona_tests::{Cluster, MODEL, Machine, SOON, eventually, get_from, installed, python, root};

const OPENSSL_CONFIG: &str = "[req]\ndistinguished_name = name\nx509_extensions = extensions\n[name]\n\
                              [extensions]\nsubjectAltName = DNS:localhost\n";

/// Writes `NAME.crt` and `NAME.key`.
fn self_signed(folder: &Path, name: &str) {
    fs::write(folder.join("openssl.cnf"), OPENSSL_CONFIG).unwrap();
    let arguments = format!(
        "req -x509 -config openssl.cnf -newkey rsa:2048 -nodes -sha256 -days 30 -subj /CN={name} -keyout {name}.key -out {name}.crt"
    );
    let mut openssl = Command::new("openssl");
    let output = openssl.args(arguments.split(' ')).current_dir(folder).output();
    let output = output.expect("openssl");
    assert!(output.status.success(), "{output:?}");
}

fn run_client(folder: &Path, scenario: &str, ports: [u16; 2], argument: &str) {
    let output = python(&installed("POMONA_TEST_CLIENTS"))
        .arg(root().join("tests/e2e/tls_client.py"))
        .args([scenario, MODEL, argument])
        .args(ports.map(|port| port.to_string()))
        .current_dir(folder)
        .output()
        .expect("python3");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

#[test]
#[ignore = "needs the openai package"]
fn streams_continue_while_the_certificate_is_replaced() {
    let folder = tempfile::tempdir().unwrap();
    let folder = folder.path();
    self_signed(folder, "old");
    self_signed(folder, "new");
    let files = |certificate: &str, key: &str| {
        let (certificate, key) = (folder.join(certificate), folder.join(key));
        format!("[tls]\ncertificate = '{}'\nkey = '{}'\n", certificate.display(), key.display())
    };

    let mismatched = Machine::empty();
    mismatched.configure(&files("old.crt", "new.key"));
    let (ok, _, errors) = mismatched.pomona(&["coordinator"]);
    assert!(!ok && errors.contains("does not match its key"), "{errors}");

    fs::copy(folder.join("old.crt"), folder.join("live.crt")).unwrap();
    fs::copy(folder.join("old.key"), folder.join("live.key")).unwrap();
    // The cluster is awaited over plain HTTP on loopback.
    let cluster = Cluster::configured("echo:20", &files("live.crt", "live.key"));
    let log = cluster.state.path().join("log");
    run_client(folder, "replace", [cluster.coordinator, cluster.node], log.to_str().unwrap());
}

#[test]
#[ignore = "needs the openai package"]
fn the_printed_root_verifies_a_coordinator_and_a_joined_node() {
    let (mut studio, mut mini) = (Machine::empty(), Machine::empty());
    studio.set("POMONA_TLS_ISSUER", "cluster");
    studio.set("POMONA_NODE_NAME", "studio");
    mini.set("POMONA_TLS_ISSUER", "cluster");
    studio.start_coordinator();
    mini.pull_model();
    mini.join(&studio, &["token", "create", "--name", "mini"]);
    mini.start_node("echo");
    let ports = [studio.coordinator, mini.node];
    eventually("both endpoints are ready", SOON, || {
        mini.path("node/membership/https.pem").exists()
            && ports.iter().all(|port| get_from(*port, "/v1/ready").0 == 200)
    });

    let (ok, printed, errors) = mini.pomona(&["tls", "root"]);
    assert!(ok, "{errors}");
    assert_eq!(studio.pomona(&["tls", "root"]).1, printed);
    fs::write(studio.path("root.crt"), printed).unwrap();
    run_client(studio.state.path(), "issued", ports, "studio.local,mini.local");
}
