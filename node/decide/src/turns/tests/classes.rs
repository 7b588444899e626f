//! Turns between classes of different urgency.

use pomona_common::ClassReason;

use super::*;
use Class::{Background, Batch, Interactive};

fn answering(class: Class) -> Activity {
    Activity::of(true, [class], [running(class)])
}

fn parked(class: Class) -> Activity {
    Activity::of(false, [class], [])
}

/// Advances with these activities, and returns whether `a` is still to be loaded.
fn keeps_a(turns: &mut Turns, now_s: u64, activities: &[(&str, Activity)]) -> bool {
    turns.advance(secs(now_s), |model| {
        let found = activities.iter().find(|(name, _)| *name == model.as_str());
        found.map_or_default(|(_, activity)| *activity)
    });
    turns.current().contains(&name("a"))
}

fn request_for_a(class: Class, class_reason: ClassReason) -> Request {
    Request { class, class_reason, ..Request::new(name("a")) }
}

#[test]
fn a_less_urgent_request_waits_until_the_model_is_unused_for_two_minutes() {
    for (user, waiter) in [(Interactive, Batch), (Interactive, Background), (Background, Batch)] {
        let mut turns = loaded();
        turns.follow(target("b kept"), secs(1000));
        assert!(keeps_a(&mut turns, 1000, &[("a", answering(user)), ("b", parked(waiter))]));
        assert!(turns.is_open(&name("a")));
        assert_eq!(turns.in_the_way(&name("b")), Some(&name("a")));

        let unused = [("a", IDLE), ("b", parked(waiter))];
        assert!(keeps_a(&mut turns, 1119, &unused), "{user} {waiter}");
        assert!(!keeps_a(&mut turns, 1120, &unused), "{user} {waiter}");
        assert_eq!(turns.in_the_way(&name("b")), None);
    }
}

#[test]
fn a_returning_editor_cuts_only_batch_answers_and_waits_for_no_turn() {
    for (of_a, stays) in [(answering(Batch), false), (parked(Batch), false), (answering(Background), true)] {
        let mut turns = loaded();
        turns.on_request(&name("a"), of_a.most_urgent.unwrap(), secs(21));
        turns.follow(target("b kept"), secs(21));

        assert_eq!(keeps_a(&mut turns, 21, &[("a", of_a), ("b", parked(Interactive))]), stays, "{of_a:?}");
        assert!(!turns.is_open(&name("a")));
    }
}

#[test]
fn an_editor_does_not_queue_behind_a_batch_request() {
    let mut turns = loaded();
    turns.follow(target("b kept"), secs(21));
    assert!(keeps_a(&mut turns, 21, &[("a", answering(Batch)), ("b", parked(Batch))]));

    turns.follow(target("c kept"), secs(22));
    keeps_a(&mut turns, 22, &[("a", answering(Batch)), ("b", parked(Batch)), ("c", parked(Interactive))]);
    assert_eq!(turns.wanted(), target("c kept"));
}

#[test]
fn a_model_that_is_closed_for_batch_opens_again_for_an_agent() {
    let mut turns = loaded();
    turns.follow(target("b kept"), secs(100));
    let batch_only = [("a", answering(Batch)), ("b", parked(Batch))];
    assert!(keeps_a(&mut turns, 100, &batch_only) && !turns.is_open(&name("a")));

    turns.on_request(&name("a"), Interactive, secs(101));
    assert!(keeps_a(&mut turns, 101, &batch_only) && turns.is_open(&name("a")));
}

#[test]
fn a_closed_model_takes_editors_only_while_an_older_answer_runs() {
    let (editor, agent) =
        (request_for_a(Interactive, ClassReason::Header), request_for_a(Interactive, ClassReason::Default));
    let mut turns = loaded();
    turns.follow(target("b kept"), secs(100));
    keeps_a(&mut turns, 100, &[("a", ANSWERING), ("b", parked(Interactive))]);
    assert!(turns.takes(&editor) && !turns.takes(&agent));
    assert!(!turns.takes(&request_for_a(Background, ClassReason::Header)));

    let latecomer = RunningRequest { is_latecomer: true, ..running(Interactive) };
    let only_editor = Activity::of(true, [Interactive], [latecomer]);
    assert!(keeps_a(&mut turns, 101, &[("a", only_editor), ("b", parked(Interactive))]));
    assert!(!turns.takes(&editor));
    assert!(!keeps_a(&mut turns, 102, &[("a", IDLE), ("b", parked(Interactive))]));
}

#[test]
fn batch_does_not_cut_another_models_batch_prefill() {
    let prefill = RunningRequest { has_answered: false, ..running(Batch) };
    let prefilling = [("a", Activity::of(true, [Batch], [prefill])), ("b", parked(Batch))];
    let mut turns = loaded();
    turns.follow(target("b kept"), secs(100));
    assert!(keeps_a(&mut turns, 100, &prefilling) && keeps_a(&mut turns, 900, &prefilling));

    let decoding = [("a", answering(Batch)), ("b", parked(Batch))];
    assert!(keeps_a(&mut turns, 929, &decoding));
    assert!(!keeps_a(&mut turns, 930, &decoding));
}

#[test]
fn uses_name_the_most_urgent_recent_class_and_omit_a_load_without_requests() {
    let mut turns = loaded();
    turns.on_load(&name("kept"), secs(20));
    turns.on_request(&name("a"), Interactive, secs(30));
    turns.on_request(&name("a"), Batch, secs(100));

    for (now_s, class) in [(149, Some(Interactive)), (150, Some(Batch)), (220, None)] {
        let expected = ModelUse { class, idle_s: now_s - 100, ..ModelUse::default() };
        assert_eq!(turns.uses(secs(now_s)), [(name("a"), expected)].into());
    }
}

#[test]
fn a_batch_requests_target_displaces_no_used_model_before_it_arrives_or_after_it_has_left() {
    let mut turns = loaded();
    turns.on_request(&name("a"), Interactive, secs(1000));
    turns.queue_for(target("b kept"), Batch, secs(1060));
    assert!(keeps_a(&mut turns, 1060, &[("a", IDLE)]));

    let mut turns = loaded();
    turns.follow(target("b kept"), secs(1000));
    assert!(keeps_a(&mut turns, 1000, &[("a", ANSWERING), ("b", parked(Batch))]));
    assert!(keeps_a(&mut turns, 1060, &[("a", IDLE)]) && turns.is_open(&name("a")));
}

#[test]
fn a_batch_request_does_not_lower_the_class_of_a_waiting_target() {
    let mut turns = loaded();
    turns.on_request(&name("a"), Interactive, secs(1000));
    turns.queue_for(target("b kept"), Interactive, secs(1060));
    turns.queue_for(target("b kept"), Batch, secs(1060));
    assert!(!keeps_a(&mut turns, 1060, &[("a", IDLE)]));
}

#[test]
fn a_coordinators_target_waits_for_its_request_before_it_displaces_a_used_model() {
    for (arrived, is_kept) in [(parked(Batch), true), (parked(Interactive), false)] {
        let mut turns = loaded();
        turns.on_request(&name("a"), Interactive, secs(1000));
        turns.follow(target("b kept"), secs(1060));
        assert!(keeps_a(&mut turns, 1060, &[("a", IDLE)]));
        assert_eq!(keeps_a(&mut turns, 1061, &[("a", IDLE), ("b", arrived)]), is_kept);
    }

    let mut turns = loaded();
    turns.on_request(&name("a"), Interactive, secs(1000));
    turns.follow(target("b kept"), secs(1060));
    assert!(!keeps_a(&mut turns, 1062, &[("a", IDLE)]), "a plan has no request");
}
