//! Many interactive requests at once: an editor among them, and a burst of long prompts.

use std::assert_matches;
use std::time::Duration;

use pomona_common::{Class, EngineKnobs, limits};
use pomona_sched::{Caching, Decision, FollowUp, NewSequence, Refusal, Scheduler, SequenceId, Tier};

const EDITOR: SequenceId = 9999;
const SLICE: Duration = Duration::from_millis(30);
/// Slices of a long prompt's step, each for one layer.
const LAYERS: u32 = 32;

fn scheduler(knobs: EngineKnobs) -> Scheduler {
    let mut scheduler = Scheduler::new(knobs);
    scheduler.add_model("m".parse().unwrap(), 1, 100_000);
    scheduler
}

fn unmarked(id: SequenceId, prompt: usize) -> NewSequence {
    NewSequence {
        id,
        model: "m".parse().unwrap(),
        class: Class::Interactive,
        is_unmarked: true,
        tokens: vec![id as u32; prompt],
        max_new: 1000,
        begun: false,
        claim: Default::default(),
        caching: Caching::default(),
    }
}

fn editors(id: SequenceId) -> NewSequence {
    NewSequence { is_unmarked: false, ..unmarked(id, 10) }
}

fn search(id: SequenceId) -> NewSequence {
    NewSequence { caching: Caching { follow_up: FollowUp::Never, ..Caching::default() }, ..editors(id) }
}

/// Submits sequences until the queue is full or all are in, and returns those that get a slot.
fn admitted(scheduler: &mut Scheduler, sequences: impl IntoIterator<Item = NewSequence>) -> Vec<SequenceId> {
    let now = Duration::from_secs(1);
    let outcome = sequences.into_iter().try_for_each(|new| scheduler.submit(new, now));
    assert_matches!(outcome, Ok(()) | Err(Refusal::QueueFull { .. }));

    scheduler.admit(now).iter().map(|admission| admission.id).collect()
}

#[test]
fn an_editor_gets_a_slot_however_many_unmarked_requests_and_searches_are_open() {
    let mut scheduler = scheduler(EngineKnobs::default());
    assert_eq!(admitted(&mut scheduler, (0..100).map(|id| unmarked(id, 10))).len(), 32);
    assert_eq!(admitted(&mut scheduler, (100..1000).map(search)).len(), 2);
    assert_eq!(scheduler.sequence_counts(None, None).waiting as usize, limits::QUEUE.capacity);

    assert_eq!(admitted(&mut scheduler, [EDITOR, EDITOR + 1, EDITOR + 2].map(editors)), [EDITOR, EDITOR + 1]);
    scheduler.end(0);
    assert_eq!(admitted(&mut scheduler, []), [EDITOR + 2]);
}

#[test]
fn an_editor_gets_a_slot_on_a_machine_with_few() {
    let mut few_of_class = EngineKnobs::default();
    few_of_class.interactive.max_slots = 2;
    let few_in_all = EngineKnobs { total_slots: 8, ..EngineKnobs::default() };

    for knobs in [few_of_class, few_in_all] {
        let mut scheduler = scheduler(knobs);
        assert!(!admitted(&mut scheduler, (0..30).map(|id| unmarked(id, 10))).is_empty());
        admitted(&mut scheduler, (30..60).map(|id| NewSequence { class: Class::Background, ..editors(id) }));
        assert_eq!(admitted(&mut scheduler, [editors(EDITOR)]), [EDITOR]);
    }
}

#[test]
fn unmarked_requests_keep_a_single_slot_and_lose_none_to_running_editors() {
    let mut one_slot = EngineKnobs::default();
    one_slot.interactive.max_slots = 1;
    assert_eq!(admitted(&mut scheduler(one_slot), [unmarked(0, 10)]), [0]);

    let mut scheduler = scheduler(EngineKnobs::default());
    admitted(&mut scheduler, (100..103).map(editors));
    assert_eq!(admitted(&mut scheduler, (0..50).map(|id| unmarked(id, 10))).len(), 32);
}

/// Beside one answer, the most slices that these prompts get in a row, and the longest time between two of its tokens.
/// As with the 9B on an M4, a short step takes 50 ms and 4 ms for each token of a prompt.
fn beside_an_answer(answer: NewSequence, prompts: u64, prompt_tokens: usize) -> (u32, Duration) {
    let (mut scheduler, mut now, id) = (scheduler(EngineKnobs::default()), Duration::from_secs(1), answer.id);
    admitted(&mut scheduler, [answer].into_iter().chain((0..prompts).map(|id| unmarked(id, prompt_tokens))));

    let (mut layer, mut in_a_row, mut most) = (0, 0, 0);
    let (mut last_token, mut longest) = (now, Duration::ZERO);
    while scheduler.left(id) > 800 {
        let (Decision::Begin(step) | Decision::Resume(step)) = scheduler.compose(now) else {
            panic!("nothing runs");
        };
        if step.tier == Tier::LongPrompts {
            (now, layer, in_a_row) = (now + SLICE, (layer + 1) % LAYERS, in_a_row + 1);
            most = most.max(in_a_row);
            if layer > 0 {
                scheduler.interrupt(step);
                continue;
            }
        } else {
            now += Duration::from_millis(50 + 4 * u64::from(step.prefill()));
            (in_a_row, longest, last_token) = (0, longest.max(now - last_token), now);
        }
        scheduler.complete(&step, |_| 0);
    }
    (most, longest)
}

#[test]
fn waiting_prompts_get_more_slices_the_more_of_them_wait() {
    let slices = |prompts| beside_an_answer(unmarked(EDITOR, 10), prompts, 1024).0;
    assert_eq!([1, 2, 3, 8].map(slices), [3, 9, 19, 24]);
}

#[test]
fn an_answer_gets_a_token_every_second_in_a_burst() {
    // The second length leaves the longest rest that runs beside answers in one go.
    for prompt_tokens in [1024, 1024 + 128, 5000] {
        let (_, longest) = beside_an_answer(unmarked(EDITOR, 10), 15, prompt_tokens);
        assert!(longest <= Duration::from_secs(1), "{prompt_tokens}: {longest:?}");
    }
}

#[test]
fn a_burst_gets_no_more_slices_beside_an_editor() {
    assert_eq!(beside_an_answer(editors(EDITOR), 8, 1024).0, 2);
}

#[test]
fn a_crowd_leaves_memory_for_an_editor_but_an_agent_and_its_side_request_do_not() {
    // Four of the longest short rows fill it.
    let knobs = EngineKnobs { kv_budget_bytes: 4 * 4096, ..EngineKnobs::default() };
    let mut crowded = scheduler(knobs.clone());
    assert_eq!(admitted(&mut crowded, (0..20).map(|id| unmarked(id, 3000))).len(), 3);
    assert_eq!(admitted(&mut crowded, [NewSequence { tokens: vec![1; 2500], ..editors(EDITOR) }]), [EDITOR]);

    assert_eq!(admitted(&mut scheduler(knobs), [unmarked(0, 11_000), unmarked(1, 3000)]), [0, 1]);
}

#[test]
fn two_agents_are_no_crowd_and_leave_their_spare_memory_to_a_chat() {
    let mut scheduler = scheduler(EngineKnobs { kv_budget_bytes: 4 * 4096, ..EngineKnobs::default() });
    assert_eq!(admitted(&mut scheduler, [unmarked(0, 5000), unmarked(1, 5000)]), [0, 1]);

    assert_eq!(admitted(&mut scheduler, [unmarked(2, 10)]), [2]);
}
