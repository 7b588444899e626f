//! A laptop by itself: it starts with no coordinator in reach, and still answers its person.

use pomona_tests::{MODEL, Machine, SOON, eventually, greedy, try_stream};

use crate::placement::holders;

#[test]
fn isolated_node_serves_its_last_models() {
    let mut coordinator = Machine::empty();
    coordinator.start_coordinator();
    let mut laptop = Machine::empty();
    laptop.pull_model();
    laptop.join(&coordinator, &["token", "create", "--role", "laptop", "--name", "laptop"]);
    laptop.start_node("echo:1");
    let ask = |laptop: &Machine| {
        let mut body = greedy("Hi", 4);
        body["stream"] = true.into();
        let answer = try_stream(laptop.node, &body).ok()?;
        answer.error.is_none().then_some(answer.text)
    };
    eventually("it answers", SOON, || ask(&laptop).is_some());
    let answer = ask(&laptop);
    let (ok, _, errors) = coordinator.pomona(&["knobs", "set", "batch.window_ms=60"]);
    assert!(ok, "{errors}");
    assert!(coordinator.pomona(&["fallback", "set", "batch=rack,pause:1"]).0);
    assert!(coordinator.pomona(&["slo", "set", "batch.queue=9"]).0);
    eventually("knobs and lists are there", SOON, || laptop.log().contains("knobs=1 fallbacks=1 slos=1"));

    laptop.stop();
    coordinator.stop();
    laptop.start_node("echo:1");
    eventually("it answers alone", SOON, || ask(&laptop).is_some());
    assert_eq!(ask(&laptop), answer);
    let log = laptop.log();
    let begins = "starting with the saved cluster settings models=1 knobs=1 fallbacks=1 slos=1";
    assert!(log.contains(begins), "{log}");

    // What the cluster wants by now counts as soon as it says so.
    coordinator.start_coordinator();
    let (ok, _, errors) = coordinator.pomona(&["model", "place", MODEL, "--keep", "1"]);
    assert!(ok, "{errors}");
    eventually("it is unloaded", SOON, || holders(&coordinator).is_empty());
}
