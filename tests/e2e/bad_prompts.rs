//! A prompt that crashes every engine costs a few crashes, and fails no other request.

use pomona_tests::batches::{CHAT, Client, create_key, has_ended, input};
use pomona_tests::{MODEL, Machine, SOON, agent, eventually, greedy, post_to};
use serde_json::{Value, json};

use crate::coordinators::founder;
use crate::placement::holders;

const CRASH_TOKENS: u32 = 100;

/// A coordinator, and rack Macs whose engines crash at long prompts.
fn rack(count: usize) -> (Machine, Vec<Machine>) {
    let coordinator = founder();
    let join = |number| {
        let mut node = Machine::empty();
        node.pull_model();
        node.join(&coordinator, &["token", "create", "--role", "rack", "--name", &format!("mini-{number}")]);
        node.start_with_failing_gpu(&["node"], "echo:20");
        node
    };
    let minis: Vec<Machine> = (0..count).map(join).collect();

    eventually("all have loaded the model", SOON, || {
        coordinator.pomona(&["plan", "explain", MODEL]).0
            && holders(&coordinator).iter().filter(|(_, is_loaded)| *is_loaded).count() == count
    });
    minis.iter().for_each(|mini| mini.crash_engine_at(CRASH_TOKENS));
    (coordinator, minis)
}

fn bad(number: usize) -> Value {
    greedy(&format!("{number} {}", "word ".repeat(200)), 2)
}

fn crashes(minis: &[Machine]) -> Vec<usize> {
    minis.iter().map(|mini| mini.log().matches("engine ended").count()).collect()
}

#[test]
fn a_prompt_is_refused_after_two_macs_and_sdks_are_told_not_to_retry() {
    for is_at_a_node in [false, true] {
        let (coordinator, minis) = rack(3);
        let port = if is_at_a_node { minis[0].node } else { coordinator.coordinator };
        eventually("the endpoint answers", SOON, || post_to(port, CHAT, &greedy("Hi", 2)).0 == 200);

        assert_eq!(post_to(port, CHAT, &bad(0)).1["error"]["code"], "engine_lost");
        // The first Mac is well again, and has the prefix.
        for mini in &minis {
            eventually("it answers", SOON, || post_to(mini.node, CHAT, &greedy("Hi", 2)).0 == 200);
        }
        for _ in 0..10 {
            let response = agent().post(format!("http://127.0.0.1:{port}{CHAT}")).send_json(bad(0)).unwrap();
            assert_eq!(response.status(), 422);
            assert_eq!(response.headers()["x-should-retry"], "false");
        }

        let mut ended = crashes(&minis);
        ended.sort_unstable();
        assert_eq!(ended, [0, 3, 3]);

        // A second bad prompt meets Macs that are failing already.
        let statuses = [(); 3].map(|()| post_to(port, CHAT, &bad(1)).0);
        assert_eq!(statuses[2], 422, "{statuses:?}");
        assert_eq!(post_to(port, CHAT, &greedy("Hello", 2)).0, 200);
    }
}

#[test]
fn one_mac_refuses_no_prompt_and_its_bystanders_are_answered() {
    let (coordinator, minis) = rack(1);
    let port = coordinator.coordinator;

    std::thread::scope(|scope| {
        let poisoned = scope.spawn(|| post_to(port, CHAT, &bad(0)).1);
        eventually("the engine crashes", SOON, || crashes(&minis)[0] > 0);
        let bystanders = [1, 2, 3]
            .map(|number| scope.spawn(move || post_to(port, CHAT, &greedy(&format!("Hi {number}"), 2))));

        assert_eq!(poisoned.join().unwrap()["error"]["code"], "engine_lost");
        for bystander in bystanders {
            let (status, answer) = bystander.join().unwrap();
            assert_eq!(status, 200, "{answer}");
        }
    });

    assert_eq!(post_to(port, CHAT, &bad(0)).1["error"]["code"], "engine_lost");
    minis[0].fail_gpu(None);
    eventually("the Mac was the cause", SOON, || post_to(port, CHAT, &bad(0)).0 == 200);
}

#[test]
fn a_bad_row_costs_one_crash_for_each_attempt_and_fails_no_other_row() {
    let (coordinator, minis) = rack(2);
    let client = Client { port: coordinator.coordinator, key: &create_key(&coordinator, "night", &[]) };
    client.wait_ready();

    let row = |index| if [5, 25].contains(&index) { bad(index) } else { greedy(&format!("row {index}"), 2) };
    let batch = client.wait_for(&client.submit(&input((0..40).map(row))), has_ended);

    assert_eq!(batch["request_counts"], json!({ "total": 40, "completed": 38, "failed": 2 }));
    assert!(crashes(&minis).iter().sum::<usize>() <= 6, "{:?}", crashes(&minis));
}

#[test]
fn macs_that_all_crash_for_a_while_fail_no_line() {
    let (coordinator, minis) = rack(2);
    let client = Client { port: coordinator.coordinator, key: &create_key(&coordinator, "night", &[]) };
    client.wait_ready();

    let id = client.submit(&input((0..12).map(bad)));
    eventually("they have crashed often", 2 * SOON, || crashes(&minis).iter().sum::<usize>() >= 8);
    minis.iter().for_each(|mini| mini.fail_gpu(None));
    client.complete_output(&id, 12);
}
