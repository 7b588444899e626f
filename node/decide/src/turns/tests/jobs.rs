//! Turns between jobs, and the use that a node reports of them.

use pomona_common::Task;

use super::*;

const LOAD_S: u64 = 10;

fn request(class: Class, is_job_line: bool) -> RequestKind {
    let mut request = Request { class, ..Request::new(name("any")) };
    request.hints.is_job_line = is_job_line;
    RequestKind::from(&request)
}

fn with_loaded_model() -> Turns {
    let mut turns = Turns::default();
    turns.follow(target("first"), Duration::ZERO);
    turns.advance(Duration::ZERO, |_| Activity::default());
    turns.on_load(&name("first"), Duration::ZERO);
    turns.on_loaded(&name("first"), secs(LOAD_S));
    turns
}

/// The seconds from the first model's load until it takes no more requests, while both models always have one.
fn turn_s(own: RequestKind, rival: RequestKind) -> u64 {
    let mut turns = with_loaded_model();
    turns.follow(target("second"), secs(LOAD_S));

    let is_closed = |now_s: &u64| {
        turns.advance(secs(*now_s), |model| {
            let is_first = *model == name("first");
            Activity::of(is_first, [if is_first { own } else { rival }], [])
        });
        !turns.is_open(&name("first"))
    };
    (LOAD_S..1000).find(is_closed).unwrap() - LOAD_S
}

#[test]
fn a_turn_lasts_ten_loads_only_between_two_jobs() {
    let (line, batch) = (request(Class::Batch, true), request(Class::Batch, false));
    let chat = request(Class::Interactive, false);

    assert_eq!(turn_s(line, line), 10 * LOAD_S);
    for (own, rival) in [(line, batch), (batch, line), (batch, batch), (chat, chat)] {
        assert_eq!(turn_s(own, rival), 3 * LOAD_S, "{own:?}, {rival:?}");
    }
    assert_eq!(turn_s(line, chat), 0);
}

/// The reported use after these requests have run from second 20 to second 30.
fn use_after(requests: &[RequestKind]) -> ModelUse {
    let mut turns = with_loaded_model();
    for now_s in 20..=30 {
        turns.advance(secs(now_s), |_| Activity::of(true, requests.iter().copied(), []));
    }
    turns.uses(secs(30))[&name("first")]
}

#[test]
fn lines_are_no_demand_unless_a_client_uses_the_model_too() {
    let line = request(Class::Batch, true);
    let health_check = RequestKind::from(&Request { task: Task::Canary, ..Request::new(name("first")) });

    assert!(!use_after(&[line]).is_demand() && !use_after(&[line, health_check]).is_demand());
    for class in Class::ALL {
        assert!(use_after(&[line, request(class, false)]).is_demand(), "{class}");
    }
}

#[test]
fn a_model_is_busy_only_with_peoples_requests_and_only_until_a_break() {
    let busy_s = |class, is_job_line| use_after(&[request(class, is_job_line)]).busy_s;
    assert_eq!([busy_s(Class::Interactive, false), busy_s(Class::Background, false)], [10, 10]);
    assert_eq!([busy_s(Class::Batch, false), busy_s(Class::Batch, true)], [0, 0]);

    let mut turns = with_loaded_model();
    for now_s in 20..=30 {
        let requests = (now_s != 28).then_some(Class::Interactive);
        turns.advance(secs(now_s), |_| Activity::of(true, requests, []));
    }
    assert_eq!(turns.uses(secs(30))[&name("first")].busy_s, 1);
}
