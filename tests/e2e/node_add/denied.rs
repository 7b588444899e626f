//! `pomona node add` between two Macs whose services are denied the local network.

use pomona_tests::lan::{Denial, Lan};
use pomona_tests::ssh_host::{START_NODE, SshHost};
use pomona_tests::{MODEL, Machine, SOON, eventually};
use serde_json::json;

use super::Host;

/// Starts it as a denied service, while its commands stay exempt.
fn restart(desk: &mut Machine, denial: &Denial) {
    desk.stop();
    let variables = denial.variables();
    for (name, value) in variables.clone() {
        desk.set(name, value);
    }
    desk.start_up("echo");
    for (name, _) in variables {
        desk.set(name, "");
    }
    eventually("it serves its model", SOON, || desk.pomona(&["ps"]).1.contains(MODEL));
}

#[test]
#[ignore = "needs sshd and network namespaces"]
fn a_denial_keeps_the_installation_and_the_next_run_goes_on() {
    let (mut lan, at_desk, at_mini) = (Lan::new(), Denial::build(), Denial::build());
    let mut desk = Machine::on_lan(&lan.host("10.77.0.10"));
    desk.set("POMONA_QUIC", "127.0.0.1:7712");
    desk.set("POMONA_MDNS", "false");
    desk.pull_model();
    restart(&mut desk, &at_desk);
    let host = Host(SshHost::start_at(Some(&lan.host("10.77.0.11")), "10.77.0.11"));
    let variables = at_mini.variables().map(|(name, value)| format!("{name}='{value}'")).join(" ");
    host.service_manager(&format!("export {variables}\n{START_NODE}"));
    desk.set("PATH", host.search_path());
    let package = host.package("");
    let add = ["node", "add", "mini", "--name", "mini", "--package", package.as_str()];
    let refusal = |desk: &Machine, machine: &str| {
        let (is_added, _, errors) = desk.pomona(&add);
        let error = format!("error: macOS denies Pomona the local network 10.77.0.0/16 on {machine}: ");
        assert!(!is_added && errors.contains(&error) && errors.contains("exempts every program"), "{errors}");
        assert_eq!(desk.json(&["token", "list"]), json!([]));
        errors
    };

    at_desk.follow(&refusal(&desk, "this machine"));
    assert_eq!(host.home(), Vec::<String>::new());
    restart(&mut desk, &at_desk);

    refusal(&desk, "mini");
    assert_eq!(host.home(), [".local", ".pomona"]);
    at_mini.follow(&refusal(&desk, "mini"));

    let (is_added, added, errors) = desk.pomona(&add);
    assert!(is_added, "{errors}");
    assert_eq!(added.trim(), format!("mini has joined as a rack machine, and answers with {MODEL}."));
    assert_eq!(desk.json(&["nodes"]).as_array().unwrap().len(), 2);
    let calls = host.read("calls");
    assert!(calls.matches("join -").count() == 1 && !calls.contains(".tar.gz --yes"), "{calls}");
    assert!(!host.path("a home/.pomona/node/unfinished-add").exists());
}
