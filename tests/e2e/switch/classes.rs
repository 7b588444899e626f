//! Requests of different classes for models that take turns.

use pomona_tests::batches::{Client, create_key};

use super::*;

const CHAT: &str = "/v1/chat/completions";

fn loads(machine: &Machine) -> usize {
    machine.log().matches("model loaded").count()
}

/// Asks for two tokens as an editor does.
fn complete(port: u16, model: &str) -> u16 {
    let request =
        agent().post(format!("http://127.0.0.1:{port}{CHAT}")).header("x-pomona-class", "interactive");
    let mut response = request.send_json(chat(model, 2)).unwrap();
    assert!(response.body_mut().read_to_string().unwrap().contains("[DONE]"));
    response.status().as_u16()
}

fn is_parked(machine: &Machine, model: &str) -> bool {
    let rows = machine.pomona(&["ps"]).1;
    rows.lines().any(|row| {
        let cells: Vec<_> = row.split_whitespace().collect();
        cells.first() == Some(&model) && row.contains("not loaded") && cells.last() == Some(&"1")
    })
}

#[test]
fn a_batch_request_waits_behind_an_editors_model_and_is_refused_unbilled_with_the_cause() {
    let mut desk = with_room_for_one();
    desk.set("POMONA_BATCH_PROGRESS_TIMEOUT_S", "6");
    desk.start_up(ECHO);
    eventually("one is loaded", SOON, || is_ready(&desk));
    let key = create_key(&desk, "nightly", &["--class", "batch"]);
    let _agent = hold_request(desk.node, chat("a", 8000));
    eventually("its use is reported", SOON, || desk.json(&["ps"])[0]["running"] == 1);
    let loads_before = loads(&desk);

    let (status, refusal) = std::thread::scope(|scope| {
        let mut body = chat("b", 2);
        body["stream"] = false.into();
        let client = Client { port: desk.coordinator, key: &key };
        let waiting = scope.spawn(move || client.call("POST", CHAT, &body));

        eventually("it counts as waiting", SOON, || is_parked(&desk, "b") || waiting.is_finished());
        assert_eq!(complete(desk.node, "a"), 200);
        waiting.join().unwrap()
    });
    assert!(status == 503 && refusal.to_string().contains("the memory of `a`"), "{status} {refusal}");
    assert_eq!(loads(&desk), loads_before);

    let spent = || desk.json(&["key", "list"])[0]["spent"]["day"].take();
    eventually("the request is counted", SOON, || spent()["requests"] == 1);
    assert_eq!(spent()["tokens"], 0);
}

#[test]
fn a_batch_request_waits_behind_an_editors_model_without_a_coordinator_too() {
    let office = founder();
    let mut laptop = with_room_for_one();
    laptop.set("POMONA_BATCH_PROGRESS_TIMEOUT_S", "3");
    laptop.join(&office, &["token", "create", "--role", "laptop"]);
    laptop.start_node(ECHO);
    eventually("one is loaded", SOON, || is_ready(&office));
    drop(office);
    assert_eq!(complete(laptop.node, "a"), 200);

    let mut body = chat("b", 2);
    body["stream"] = false.into();
    eventually("the node names the cause", SOON, || {
        let request = agent().post(format!("http://127.0.0.1:{}/batch{CHAT}", laptop.node));
        let mut response = request.send_json(&body).unwrap();
        let refusal = response.body_mut().read_to_string().unwrap();
        assert_eq!(response.status(), 503, "{refusal}");
        refusal.contains("the memory of `a`")
    });
    assert_eq!((loads(&laptop), loaded(laptop.node)), (1, vec!["a".into()]));
}

#[test]
fn a_model_that_is_closed_for_an_agent_answers_editors_while_its_older_answer_runs() {
    let desk = desk();
    let older = hold_request(desk.node, chat("a", 8000));
    std::thread::scope(|scope| {
        let rival = scope.spawn(|| assert_answers(desk.node, "b", 2));
        eventually("it counts as waiting", SOON, || is_parked(&desk, "b"));

        // Longer than the shortest turn, after which the model is closed.
        let began = std::time::Instant::now();
        while began.elapsed().as_secs() < 6 {
            assert_eq!(complete(desk.node, "a"), 200);
        }
        assert!(!rival.is_finished());
        drop(older);
    });
}

#[test]
fn a_parked_request_moves_to_the_node_that_becomes_idle() {
    let office = founder();
    let mut minis = [with_room_for_one(), with_room_for_one()];
    let mut answers = Vec::new();
    for mini in &mut minis {
        mini.join(&office, &["token", "create", "--role", "rack"]);
        mini.start_node(ECHO);
        eventually("it has loaded one", SOON, || get_from(mini.node, "/api/ps").1.contains("a:latest"));
        answers.push(hold_request(mini.node, chat("a", 8000)));
    }

    std::thread::scope(|scope| {
        let waiting = scope.spawn(|| assert_answers(office.coordinator, "b", 2));
        eventually("it counts as waiting", SOON, || is_parked(&office, "b"));
        let nodes = office.json(&["status"])["nodes"].take();
        let chosen = nodes.as_array().unwrap().iter().find(|node| node["parked"]["b"] == 1).unwrap();
        let other = usize::from(chosen["id"] == minis[0].node_id());

        drop(answers.remove(other));
        waiting.join().unwrap();
        assert_eq!(
            (loaded(minis[other].node), loaded(minis[1 - other].node)),
            (vec!["b".into()], vec!["a".into()])
        );
    });
}
