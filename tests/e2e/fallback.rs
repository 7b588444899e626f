//! Requests go where the list of their class says, in its order, and are held where it says so.

use pomona_rig::sensors;
use pomona_tests::{Cluster, MODEL, Machine, SOON, agent, eventually, greedy, hold_stream};
use serde_json::Value;

use crate::offload::node;
use crate::placement::holders;
use crate::sleep::seen;

/// Status, the node that answered, when to come back, and the answer.
pub(crate) fn ask(port: u16, class: &str) -> (u16, String, Option<u64>, Value) {
    let mut response = agent()
        .post(format!("http://127.0.0.1:{port}/v1/chat/completions"))
        .header("x-pomona-class", class)
        .send_json(greedy("Hi", 2))
        .unwrap();
    let header = |name: &str| {
        let value = response.headers().get(name)?;
        Some(value.to_str().unwrap().to_owned())
    };
    let (node, retry) = (header("x-pomona-node"), header("retry-after"));
    let retry = retry.and_then(|seconds| seconds.parse().ok());
    let answer = response.body_mut().read_json().unwrap_or_default();
    (response.status().as_u16(), node.unwrap_or_default(), retry, answer)
}

fn id(at: &Machine, name: &str) -> String {
    let nodes = at.json(&["nodes"]);
    let nodes = nodes.as_array().or_else(|| nodes["nodes"].as_array()).unwrap();
    let node = nodes.iter().find(|node| node["name"] == name).unwrap();
    node["id"].as_str().unwrap().to_owned()
}

fn start_node(coordinator: &Machine, name: &str, role: &str) -> Machine {
    let mut machine = Machine::empty();
    machine.pull_model();
    let token = ["token", "create", "--role", role, "--name", name, "--lease-hours", "8"];
    // Only rented machines have a lease.
    let named = if role == "rented" { &token[..] } else { &token[..6] };
    machine.join(coordinator, named);
    machine.start_node("echo:1");
    machine
}

fn bad_lists_are_refused(coordinator: &Machine) {
    for (bad, why) in [
        ("batch=rak,pause", "unknown target `rak`"),
        ("batch=rack,pause,rented", "pause must be last"),
        ("batch=pause:5", "has no machine"),
        ("interactive=rack,local", "local must come first"),
        ("batch=rack,local,rented", "after all other machines"),
        ("bulk=rack", "unknown class"),
        ("batch", "not CLASS=LIST"),
    ] {
        let (ok, _, errors) = coordinator.pomona(&["fallback", "set", bad]);
        assert!(!ok && errors.contains(why), "{bad}: {errors}");
    }
}

#[test]
fn requests_follow_their_class_fallback_list() {
    let mut coordinator = Machine::empty();
    coordinator.start_coordinator();
    let machines = [("laptop", "laptop"), ("mini", "rack"), ("hired", "rented")]
        .map(|(name, role)| start_node(&coordinator, name, role));
    let [laptop, mini, hired] = ["laptop", "mini", "hired"];
    assert!(coordinator.pomona(&["model", "place", MODEL, "--replicas", "3"]).0);
    eventually("all hold it", SOON, || {
        let holders = holders(&coordinator);
        holders.len() == 3 && holders.iter().all(|(_, loaded)| *loaded)
    });
    let node = |name: &str| id(&coordinator, name);
    let answered_by = |port, class| {
        let (status, node, _, answer) = ask(port, class);
        assert_eq!(status, 200, "{answer}");
        node
    };
    let at_cluster = coordinator.coordinator;
    for class in ["interactive", "background", "batch"] {
        assert_eq!(answered_by(at_cluster, class), node(mini), "{class}");
    }
    assert_eq!(answered_by(machines[0].node, "interactive"), node(laptop));
    assert_eq!(answered_by(machines[0].node, "batch"), node(mini));

    bad_lists_are_refused(&coordinator);
    let set = |list: &str| {
        let (ok, _, errors) = coordinator.pomona(&["fallback", "set", list]);
        assert!(ok, "{errors}");
    };
    set("batch=rented,laptop");
    assert_eq!(answered_by(at_cluster, "batch"), node(hired));
    assert_eq!(answered_by(at_cluster, "interactive"), node(mini), "its own list");
    set("batch=local,rack");
    eventually("the laptop knows", SOON, || answered_by(machines[0].node, "batch") == node(laptop));
    assert_eq!(coordinator.json(&["fallback", "show"])["version"], 2);

    // Drained machines answer last, but still do if the list names no others.
    set("batch=rack,rented,pause:2");
    assert!(coordinator.pomona(&["node", "drain", mini]).0);
    eventually("the next one answers", SOON, || answered_by(at_cluster, "batch") == node(hired));

    // No machine in the list has the model: the error says so, whatever others have. A request from before they unload
    // it would look for another node for minutes.
    assert!(coordinator.pomona(&["node", "drain", hired]).0);
    eventually("they let it go", SOON, || holders(&coordinator).len() == 1);
    eventually("nobody in the list has it", SOON, || {
        let (status, _, _, answer) = ask(at_cluster, "batch");
        status == 503 && answer.to_string().contains("rack, rented, pause:2")
    });
    assert_eq!(answered_by(at_cluster, "interactive"), node(laptop));

    assert!(coordinator.pomona(&["fallback", "rollback", "0"]).0);
    assert_eq!(answered_by(at_cluster, "batch"), node(laptop));
}

/// Interactive requests to a person's own machine go elsewhere when its queue is full, and when it is drained. With
/// real engines: the echo engine has no queue.
#[test]
fn full_or_drained_laptop_forwards_to_the_cluster() {
    let mut coordinator = Machine::empty();
    coordinator.start_coordinator();
    let laptop = node(&coordinator, "laptop", "laptop", "mlx", None);
    let _mini = node(&coordinator, "mini", "rack", "mlx", None);
    let change = |arguments: &[&str]| {
        let (ok, _, errors) = coordinator.pomona(arguments);
        assert!(ok, "{errors}");
    };
    change(&["model", "place", MODEL, "--replicas", "2"]);
    let one_slot = ["interactive.max_slots=1", "interactive.reserved_slots=1"];
    change(&["knobs", "set", one_slot[0], one_slot[1]]);
    // A queued request waits until the test frees the slot.
    change(&["slo", "set", "interactive.queue=1", "interactive.wait_s=300"]);
    let of_interactive = |part: &str| {
        let laptop = seen(&coordinator, "laptop");
        laptop["report"]["engine"][part]["interactive"].clone()
    };
    let here = |field: &str| of_interactive("classes")[field].clone();
    eventually("both hold it", SOON, || {
        let holders = holders(&coordinator);
        holders.len() == 2 && holders.iter().all(|(_, loaded)| *loaded)
    });
    eventually("the laptop knows", SOON, || {
        of_interactive("knobs")["max_slots"] == 1 && laptop.log().contains("slos=1")
    });
    let answered_by = || {
        let (status, node, _, answer) = ask(laptop.node, "interactive");
        assert_eq!(status, 200, "{answer}");
        node
    };
    let [of_laptop, of_mini] = ["laptop", "mini"].map(|name| id(&coordinator, name));
    // A machine that is well leaves nothing to others, however much is asked.
    (0..20).for_each(|_| assert_eq!(answered_by(), of_laptop));
    std::thread::scope(|scope| {
        let held = hold_stream(laptop.node, "Count");
        let queued = scope.spawn(|| ask(laptop.node, "interactive"));
        eventually("one runs and one waits", SOON, || here("running") == 1 && here("waiting") == 1);
        assert_eq!(answered_by(), of_mini, "its queue is full");
        assert_eq!(here("waiting"), 1, "and was all the time");
        drop(held);
        let (status, _, _, answer) = queued.join().unwrap();
        assert_eq!(status, 200, "{answer}");
    });
    assert_eq!(answered_by(), of_laptop);
    change(&["node", "drain", "laptop"]);
    eventually("its models have gone", SOON, || answered_by() == of_mini);
}

/// Whatever the engine itself takes: the memory is the system's.
#[test]
fn memory_pressure_admits_only_interactive_requests() {
    let folder = tempfile::tempdir().unwrap();
    let script = folder.path().join("readings.json");
    let pressure =
        |percent: u32| sensors::write(&script, &serde_json::json!({ "pressure_percent": percent }));
    pressure(40);
    let cluster = Cluster::configured("echo:1", &format!("[probe]\nscript = {script:?}\n"));
    cluster.wait_ready();
    let anywhere = "local,laptop,rack";
    let lists = ["background", "batch"].map(|class| format!("{class}={anywhere}"));
    assert!(cluster.pomona(&["fallback", "set", &lists[0], &lists[1]]).0);
    let status = |class| ask(cluster.node, class).0;
    for class in ["interactive", "background", "batch"] {
        eventually("it is taken", SOON, || status(class) == 200);
    }
    pressure(90);
    for class in ["background", "batch"] {
        eventually("it is refused", SOON, || {
            let (status, _, retry_after_s, answer) = ask(cluster.node, class);
            status == 429 && retry_after_s.is_some() && answer.to_string().contains("short of memory")
        });
    }
    assert_eq!(status("interactive"), 200);
    pressure(40);
    eventually("it is taken again", SOON, || status("background") == 200);
}
