//! A removed coordinator returns to a cluster of another version.

use std::path::Path;

use pomona_tests::batches::{Client, create_key};
use pomona_tests::{Machine, eventually, programs};
use serde_json::Value;

use crate::former::{SOON, lead};

/// The last release whose coordinators do not understand a notice of their removal.
pub(crate) const RELEASE: &str = "5daa619f";
const COMMANDS: usize = 20;

/// Returns the number of commands that the real cluster has taken meanwhile.
pub(crate) fn return_both_ways(released: &Path) -> usize {
    let (former, revoked, real, _node) = after_a_return(&programs(), released);
    eventually("today's coordinator understands the release's refusal", SOON, || {
        Client { port: former.coordinator, key: &revoked }.call("GET", "/v1/models", &Value::Null).0 == 503
    });
    drop((former, real));

    let (_former, _, real, node) = after_a_return(released, &programs());
    eventually("the real cluster names the released one", SOON, || {
        real.pomona(&["status"]).1.contains("was removed, but still runs")
    });
    for number in 0..COMMANDS {
        node.json(&["key", "create", &format!("key{number}")]);
    }
    assert_eq!(real.keys().len(), COMMANDS);
    COMMANDS
}

/// Returns the former coordinator, the key that was revoked while it was off, the real coordinator, and today's node.
fn after_a_return(former_programs: &Path, real_programs: &Path) -> (Machine, String, Machine, Machine) {
    let [mut former, mut real, mut node] = [(); 3].map(|()| Machine::empty());
    former.install(former_programs.to_owned());
    real.install(real_programs.to_owned());
    lead(&mut real);
    former.join(&real, &["coordinator", "add"]);
    former.start_coordinator();

    node.join(&real, &["token", "create", "--operator", "ann"]);
    node.json(&["node", "connect", &former.quic()]);
    node.start_node("echo");
    let revoked = create_key(&real, "leaver", &[]);
    eventually("the second coordinator knows the key", SOON, || former.keys() == ["leaver"]);

    former.stop();
    eventually("it is removed", SOON, || real.pomona(&["coordinator", "remove", "2"]).0);
    assert!(real.pomona(&["key", "revoke", "leaver"]).0);
    former.start_coordinator();
    (former, revoked, real, node)
}
