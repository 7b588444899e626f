use std::time::Duration;

use pomona_common::policy::key::{KeyHash, KeyRecord};
use pomona_common::request::PromptImage;
use pomona_common::{Class, ClassReason, KeyId, MachineRole, NodeId, Pools, Request, Task};

use super::queue::{MAX_WAIT, MAX_WAITING};
use super::{CopyOutcome, CopyQueue, IDLE_TIME, NoCopy, Turn, has_private_key, refuses_copy};

const SYSTEM_TOKENS: u32 = 1000;
const QUESTION_END: u32 = 1100;
const MINI: NodeId = NodeId::from_bits(1);
const STUDIO: NodeId = NodeId::from_bits(2);
const START: Duration = Duration::ZERO;
const SECOND: Duration = Duration::from_secs(1);

/// An unmarked step of an agent's tool loop. All conversations share the system prompt and the question's beginning.
fn chat(conversation: u32, tokens: u32) -> Request {
    let token = |at: u32| if at < QUESTION_END - 10 { at } else { conversation };
    let mut request = Request {
        class_reason: ClassReason::Default,
        prompt: (0..tokens).map(token).collect(),
        ..Request::new("m".parse().unwrap())
    };
    request.hints.boundaries = vec![SYSTEM_TOKENS, QUESTION_END, tokens - 5];
    request
}

fn turn(holder: NodeId, conversation: u32, tokens: u32) -> Turn {
    Turn { request: chat(conversation, tokens), holder, ingress: None, is_asked: false }
}

/// Runs all copies that are due, and returns the length of each with whether it was final.
fn drain(queue: &mut CopyQueue, now: Duration, outcome: CopyOutcome) -> Vec<(usize, bool)> {
    let mut copies = Vec::new();
    while let Some(copy) = queue.next(now) {
        queue.finish(copy.turn.holder, outcome);
        copies.push((copy.turn.request.prompt.len(), copy.is_final));
    }
    copies
}

#[test]
fn editors_and_batch_are_never_copied_and_laptops_only_on_request() {
    use Class::{Background, Batch, Interactive};
    let (laptop, editor) = (Some(NoCopy::Laptop), Some(NoCopy::Editor));
    // On a rack machine, a rented one, a laptop, and a laptop that asks.
    for (class, class_reason, expected) in [
        (Interactive, ClassReason::Default, [None, None, laptop, None]),
        (Background, ClassReason::Client, [None, None, laptop, laptop]),
        (Interactive, ClassReason::Client, [editor; 4]),
        (Interactive, ClassReason::Header, [editor; 4]),
        (Interactive, ClassReason::Key, [editor; 4]),
        (Batch, ClassReason::Header, [Some(NoCopy::Batch); 4]),
    ] {
        let request = Request { class, class_reason, ..chat(1, 2000) };
        let holders = [
            (MachineRole::Rack, false),
            (MachineRole::Rented, false),
            (MachineRole::Laptop, false),
            (MachineRole::Laptop, true),
        ];
        let refusals = holders.map(|(role, is_asked)| refuses_copy(&request, role, is_asked));
        assert_eq!(refusals, expected, "{class} by {class_reason:?}");
    }
}

#[test]
fn only_long_answers_that_the_rack_may_see_are_copied() {
    let changed = |tokens: u32, change: fn(&mut Request)| {
        let mut request = chat(1, tokens);
        change(&mut request);
        refuses_copy(&request, MachineRole::Rack, false)
    };
    let short = Some(NoCopy::Short);
    assert_eq!(changed(1023, |_| {}), short);
    assert_eq!(changed(1023, |turn| turn.resume.push(1)), None);
    assert_eq!(changed(4095, |turn| turn.hints.is_first_turn = true), short);
    assert_eq!(changed(4096, |turn| turn.hints.is_first_turn = true), None);
    assert_eq!(changed(4095, |turn| turn.hints.boundaries.clear()), short);
    assert_eq!(changed(4096, |turn| turn.hints.boundaries.clear()), None);
    assert_eq!(changed(5000, |turn| turn.task = Task::WarmUp { max_tokens: 9 }), short);
    assert_eq!(
        changed(5000, |turn| turn.pools = Pools::only([MachineRole::Rented])),
        Some(NoCopy::OutsidePools)
    );
    let cache_fill = |turn: &mut Request| {
        (turn.class, turn.class_reason) = (Class::Background, ClassReason::Client);
        turn.hints.boundaries.clear();
    };
    assert_eq!(changed(5000, cache_fill), Some(NoCopy::Editor));
}

#[test]
fn an_unknown_key_counts_as_private() {
    let open = KeyRecord::new("open", KeyHash([1; 32]), 0);
    let mut private = open.clone();
    private.terms.private = true;
    let keys = [open, private];
    let verdicts = [0, 1, 2, 3].map(|cache_salt| {
        let request = Request { cache_salt, ..chat(1, 2000) };
        has_private_key(&request, (1..).map(KeyId::from_bits).zip(&keys))
    });
    assert_eq!(verdicts, [false, false, true, true]);
}

#[test]
fn each_holder_sends_one_copy_at_a_time() {
    let mut queue = CopyQueue::default();
    for (holder, conversation) in [(MINI, 1), (MINI, 2), (STUDIO, 3)] {
        queue.push(turn(holder, conversation, 2000), START);
    }
    let started = [(); 3].map(|()| queue.next(START).map(|copy| copy.turn));
    assert_eq!(started, [Some(turn(MINI, 1, 2000)), Some(turn(STUDIO, 3, 2000)), None]);
    assert_eq!(queue.next_due(), None);
    queue.finish(MINI, CopyOutcome::Done);
    assert_eq!(queue.next(START).map(|copy| copy.turn), Some(turn(MINI, 2, 2000)));
}

#[test]
fn a_later_turn_takes_the_place_of_a_waiting_one() {
    let mut queue = CopyQueue::default();
    queue.push(turn(MINI, 1, 2000), START);
    queue.push(turn(MINI, 2, 2500), SECOND);
    let mut other_key = turn(MINI, 1, 2600);
    other_key.request.cache_salt = 7;
    queue.push(other_key, SECOND);
    queue.push(turn(MINI, 1, 3000), 2 * SECOND);
    assert_eq!(
        drain(&mut queue, 2 * SECOND, CopyOutcome::Done),
        [(3000, false), (2500, false), (2600, false)]
    );
    assert_eq!(queue.next_due(), None);
}

#[test]
fn a_new_question_replaces_the_tool_loop_that_it_rewrites() {
    for (question_end, copies) in [(QUESTION_END, 2), (1500, 1)] {
        let mut later = turn(MINI, 1, 1600);
        let mut prompt = later.request.prompt.to_vec();
        prompt[QUESTION_END as usize..].fill(9);
        later.request.prompt = prompt.into();
        later.request.hints.boundaries[1] = question_end;
        let mut queue = CopyQueue::default();
        queue.push(turn(MINI, 1, 2000), START);
        queue.push(later, START);
        assert_eq!(drain(&mut queue, START, CopyOutcome::Done).len(), copies);
    }
}

#[test]
fn a_pending_copy_is_repeated_once_when_its_conversation_is_idle() {
    let mut queue = CopyQueue::default();
    queue.push(turn(MINI, 1, 2000), START);
    assert_eq!(drain(&mut queue, SECOND, CopyOutcome::Pending), [(2000, false)]);
    assert_eq!(queue.next_due(), Some(IDLE_TIME));

    queue.push(turn(MINI, 1, 3000), 10 * SECOND);
    assert_eq!(drain(&mut queue, IDLE_TIME, CopyOutcome::Pending), [(3000, false)]);
    let idle_at = IDLE_TIME + 10 * SECOND;
    assert_eq!(drain(&mut queue, idle_at, CopyOutcome::Pending), [(3000, true)]);
    assert_eq!(queue.next_due(), None);
}

#[test]
fn a_running_copy_is_not_repeated_after_a_later_turn_elsewhere() {
    let mut queue = CopyQueue::default();
    queue.push(turn(MINI, 1, 2000), START);
    assert!(queue.next(START).is_some());
    queue.push(turn(STUDIO, 1, 3000), SECOND);
    queue.finish(MINI, CopyOutcome::Pending);
    assert_eq!(drain(&mut queue, 2 * IDLE_TIME, CopyOutcome::Done), [(3000, true)]);
}

#[test]
fn the_queue_is_bounded_in_length_and_time() {
    let filled = || {
        let mut queue = CopyQueue::default();
        for conversation in 0..=MAX_WAITING as u32 {
            queue.push(turn(MINI, conversation, 2000 + conversation), START);
        }
        queue
    };
    let copies = drain(&mut filled(), START, CopyOutcome::Done);
    assert_eq!((copies.len(), copies[0].0), (MAX_WAITING, 2001));
    assert_eq!(drain(&mut filled(), MAX_WAIT, CopyOutcome::Done), []);
}

#[test]
fn a_copy_has_the_turns_tokens_but_no_files() {
    let mut answered = turn(MINI, 1, 2000);
    answered.request.resume = vec![4, 5];
    answered.request.hints.kv_source = Some(STUDIO);
    answered.request.images.push(PromptImage { start: 0, end: 8, width: 64, height: 128, file: [0].into() });
    let mut queue = CopyQueue::default();
    queue.push(answered.clone(), START);
    let request = queue.next(IDLE_TIME).unwrap().request();
    assert_eq!(request.task, Task::Copy { source: MINI });
    assert_eq!(request.class, Class::Background);
    assert_eq!(request.prompt, answered.request.prompt);
    assert_eq!(request.resume, answered.request.resume);
    assert_eq!(request.hints.boundaries, answered.request.hints.boundaries);
    assert!(request.images.is_empty() && request.hints.kv_source.is_none() && request.hints.is_final_copy);
}
