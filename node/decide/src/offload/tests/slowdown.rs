use pomona_common::Seek;

use super::*;

/// 1 ms for a token of a prompt and 10 ms for one of an answer: 5 s for an answer of usual length.
const SPEED: ModelSpeed = ModelSpeed {
    prefill_ns_per_token: Some(1_000_000),
    context_unit: u32::MAX,
    decode_ns_per_token: Some(10_000_000),
    staging: None,
};
const BOUND_2: SpeedRules = SpeedRules { max_slowdown: Some(2.0), prefer_faster: false };
const PREFER_FASTER: SpeedRules = SpeedRules { max_slowdown: None, prefer_faster: true };

fn laptop_with(rules: SpeedRules, watts: f32) -> Laptop {
    let mut laptop = Laptop { offloader: Offloader::new(rules), ..Laptop::new() };
    laptop.draw(watts, 4);
    laptop
}

fn turn(number: u32, tokens: u32) -> Request {
    Request { max_tokens: 32_000, ..agent(number, tokens) }
}

fn roomy_report() -> EngineReport {
    let mut report = EngineReport::default();
    report.knobs.kv_budget_bytes = 60_000 * 8;
    report
}

fn measured(report: &EngineReport) -> Option<LocalEngine<'_>> {
    local_engine(report).map(|engine| LocalEngine { speed: Some(SPEED), ..engine })
}

/// Whether a request is offered to other machines, and its bound in whole milliseconds.
fn offer(laptop: &mut Laptop, request: &Request, engine: Option<LocalEngine<'_>>) -> (bool, Option<u128>) {
    let (id, leaves) = laptop.offloader.admit(request, engine, laptop.now);
    (leaves, laptop.offloader.finish_within(id).map(|time| time.as_millis()))
}

#[test]
fn an_agent_leaves_a_hot_laptop_under_a_bound_on_its_cached_time() {
    let report = roomy_report();
    for (rules, engine, within_ms) in [
        (SpeedRules::default(), measured(&report), None),
        // 1,000 new tokens and the answer.
        (BOUND_2, measured(&report), Some(12_000)),
        (BOUND_2, local_engine(&report), None),
    ] {
        let mut laptop = laptop_with(rules, HOT);
        assert!(!laptop.turn(&turn(1, 4000), HOT, 30));
        assert_eq!(offer(&mut laptop, &turn(1, 5000), engine), (true, within_ms), "{rules:?}");
    }
}

#[test]
fn a_paced_agent_leaves_a_cool_laptop_under_a_bound_on_its_paced_time() {
    let (report, mut laptop) = (roomy_report(), laptop_with(BOUND_2, COOL));
    laptop.offloader.set_agent_pace(Some(25));
    laptop.draw(COOL, 10);
    assert!(!laptop.offloader.is_limiting(), "no agent runs");
    assert!(!laptop.turn(&turn(1, 4000), COOL, 30));
    assert_eq!(offer(&mut laptop, &turn(1, 5000), measured(&report)), (true, Some(48_000)));
}

#[test]
fn own_time_counts_running_answers_and_the_disk() {
    let (report, mut laptop) = (roomy_report(), laptop_with(BOUND_2, HOT));
    laptop.start(&turn(1, 9000));
    laptop.start(&turn(2, 9000));
    let engine = measured(&report).map(|engine| LocalEngine { stored_tokens: 4000, ..engine });
    assert_eq!(offer(&mut laptop, &turn(3, 5000), engine), (true, Some(36_000)));
}

#[test]
fn a_running_answer_moves_under_a_bound_on_its_rest() {
    let (report, mut laptop) = (roomy_report(), laptop_with(BOUND_2, COOL));
    for (number, tokens) in [(1, 9000), (2, 9000), (3, 5000)] {
        laptop.start(&turn(number, tokens));
    }
    let search = Request { seek: Seek::Better, resume: vec![7; 100], max_tokens: 300, ..turn(3, 5000) };
    let within = |laptop: &mut Laptop| {
        let id = laptop.offloader.track(&search, measured(&report));
        laptop.offloader.finish_within(id)
    };
    assert_eq!(within(&mut laptop), None, "it moves for another reason, such as a drain");
    laptop.draw(HOT, 4);
    assert_eq!(within(&mut laptop), Some(Duration::from_secs(12)));
}

#[test]
fn lack_of_memory_ignores_the_bound() {
    let (report, mut laptop) = (roomy_report(), laptop_with(BOUND_2, HOT));
    for number in [1, 2] {
        assert!(!offer(&mut laptop, &agent(number, 25_000), measured(&report)).0);
    }
    assert_eq!(offer(&mut laptop, &turn(3, 20_000), measured(&report)), (true, None));
}

#[test]
fn a_cool_laptop_offers_long_unmarked_turns_only_if_its_owner_asks() {
    let report = roomy_report();
    let short = Request { max_tokens: 100, ..turn(1, 1000) };
    let editor = marked(ClassReason::Client, turn(1, 1000));
    for (rules, request, engine, expected) in [
        (SpeedRules::default(), &turn(1, 1000), measured(&report), (false, None)),
        (BOUND_2, &turn(1, 1000), measured(&report), (false, None)),
        (PREFER_FASTER, &turn(1, 1000), measured(&report), (true, Some(3000))),
        (PREFER_FASTER, &turn(1, 1000), local_engine(&report), (false, None)),
        (PREFER_FASTER, &short, measured(&report), (false, None)),
        (PREFER_FASTER, &editor, measured(&report), (false, None)),
    ] {
        let found = offer(&mut laptop_with(rules, COOL), request, engine);
        assert_eq!(found, expected, "{rules:?}, {} tokens", request.max_tokens);
    }
    let mut switched_off = laptop_with(PREFER_FASTER, COOL);
    switched_off.is_enabled = false;
    switched_off.draw(COOL, 1);
    assert!(!offer(&mut switched_off, &turn(1, 1000), measured(&report)).0);
}

#[test]
fn a_conversation_that_left_for_speed_is_compared_again_at_each_turn() {
    let (report, mut laptop) = (roomy_report(), laptop_with(PREFER_FASTER, COOL));
    let (id, leaves) = laptop.offloader.admit(&turn(1, 1000), measured(&report), laptop.now);
    assert!(leaves);
    laptop.offloader.locate(id, RACK);
    laptop.offloader.remove(id, laptop.now);
    assert_eq!(offer(&mut laptop, &turn(1, 3000), measured(&report)), (true, Some(4000)));
    let latest = laptop.offloader.latest_turn().unwrap();
    assert_eq!((latest.cached, latest.here.as_secs()), (0, 8));
}
