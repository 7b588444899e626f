use std::assert_matches;
use std::ops::Range;
use std::time::Duration;

use pomona_common::{CallerId, Class, EngineKnobs, QueueClaim, limits};
use proptest::prelude::*;

use crate::{Caching, NewSequence, Refusal, Scheduler, SequenceId};

const NOW: Duration = Duration::from_secs(1);
const SCRIPT: u64 = 1;
const COLLEAGUE: u64 = 2;
const UNMARKED_SLOTS: u64 = 16;

fn scheduler(kv_budget_bytes: u64) -> Scheduler {
    let mut knobs = EngineKnobs { kv_budget_bytes, ..EngineKnobs::default() };
    knobs.batch.window_ms = 0;
    knobs.interactive.max_slots = UNMARKED_SLOTS as u32 + knobs.interactive.reserved_slots;
    let mut scheduler = Scheduler::new(knobs);
    scheduler.add_model("m".parse().unwrap(), 1, 100_000);
    scheduler
}

fn roomy() -> Scheduler {
    scheduler(1 << 30)
}

fn request(id: SequenceId, key: u64, prompt: usize) -> NewSequence {
    NewSequence {
        id,
        model: "m".parse().unwrap(),
        class: Class::Interactive,
        is_unmarked: true,
        tokens: vec![id as u32; prompt],
        max_new: 100,
        begun: false,
        claim: QueueClaim { caller: CallerId::Key(key), ..QueueClaim::default() },
        caching: Caching::default(),
    }
}

fn submit(scheduler: &mut Scheduler, ids: Range<u64>, key: u64, prompt: usize) {
    ids.for_each(|id| scheduler.submit(request(id, key, prompt), NOW).unwrap());
}

fn admit(scheduler: &mut Scheduler) -> Vec<SequenceId> {
    scheduler.admit(NOW).iter().map(|admission| admission.id).collect()
}

fn admit_after(scheduler: &mut Scheduler, ended: Range<u64>) -> Vec<SequenceId> {
    ended.for_each(|id| scheduler.end(id));
    admit(scheduler)
}

#[test]
fn a_caller_who_is_alone_gets_every_slot_in_the_order_of_arrival() {
    let mut scheduler = roomy();
    submit(&mut scheduler, 0..128, SCRIPT, 10);

    assert!(admit(&mut scheduler).into_iter().eq(0..UNMARKED_SLOTS));
    assert_eq!(admit_after(&mut scheduler, 3..6), [16, 17, 18]);
}

#[test]
fn a_free_slot_goes_to_the_caller_with_the_fewest_running_sequences() {
    let mut scheduler = roomy();
    submit(&mut scheduler, 0..128, SCRIPT, 10);
    admit(&mut scheduler);
    submit(&mut scheduler, 200..300, COLLEAGUE, 10);
    assert!(admit(&mut scheduler).is_empty(), "nothing is preempted");

    assert_eq!(admit_after(&mut scheduler, 0..2), [200, 201]);
    submit(&mut scheduler, 300..301, 3, 10);
    assert_eq!(admit_after(&mut scheduler, 2..4), [300, 202]);

    let admitted = admit_after(&mut scheduler, 4..16);
    assert_eq!(admitted.iter().filter(|id| **id < 200).count(), 8, "{admitted:?}");
}

#[test]
fn editors_and_resumed_answers_stay_first() {
    let editor = NewSequence { is_unmarked: false, ..request(500, SCRIPT, 10) };
    let resumed = NewSequence { begun: true, ..request(500, SCRIPT, 10) };
    for first in [editor, resumed] {
        let mut scheduler = roomy();
        submit(&mut scheduler, 0..UNMARKED_SLOTS, SCRIPT, 10);
        admit(&mut scheduler);
        submit(&mut scheduler, 200..201, COLLEAGUE, 10);
        scheduler.submit(first, NOW).unwrap();

        assert_eq!(admit_after(&mut scheduler, 0..1)[0], 500);
    }
}

#[test]
fn callers_share_memory_too_and_a_waiting_prompt_gives_way_only_once() {
    // Three of these prompts fit.
    let mut scheduler = scheduler(36_000);
    submit(&mut scheduler, 0..20, SCRIPT, 10_000);
    assert_eq!(admit(&mut scheduler), [0, 1, 2]);
    submit(&mut scheduler, 200..220, COLLEAGUE, 10_000);
    admit(&mut scheduler);

    assert_eq!(admit_after(&mut scheduler, 0..1), [200]);
    assert_eq!(admit_after(&mut scheduler, 200..201), [3]);
    assert_eq!(admit_after(&mut scheduler, 1..2), [201]);
}

#[test]
fn a_full_queue_refuses_the_caller_who_has_most_in_it_but_no_accepted_work() {
    const END: u64 = UNMARKED_SLOTS + limits::QUEUE.capacity as u64;
    let mut scheduler = roomy();
    submit(&mut scheduler, 0..END - 1, SCRIPT, 10);
    let mut later_answer = request(END - 1, SCRIPT, 10);
    later_answer.claim.is_accepted = true;
    scheduler.submit(later_answer, NOW).unwrap();
    admit(&mut scheduler);

    let refusal = scheduler.submit(request(END, SCRIPT, 10), NOW);
    assert_matches!(refusal, Err(Refusal::QueueFull { .. }));
    assert!(scheduler.take_displaced().is_empty());

    submit(&mut scheduler, 1000..1002, COLLEAGUE, 10);
    assert_eq!(scheduler.take_displaced(), [END - 2, END - 3]);
    assert_eq!(scheduler.sequence_counts(None, None).waiting as usize, limits::QUEUE.capacity);
}

proptest! {
    #[test]
    fn sharing_leaves_no_slot_free_that_the_order_of_arrival_would_fill(
        kv_budget_bytes in prop::sample::select(vec![20_000, 60_000, 1 << 30]),
        arrivals in prop::collection::vec(
            (0..3u64, 0..3usize, any::<bool>(), prop::sample::select(vec![10, 2000, 9000]), 0..4usize),
            1..120,
        ),
    ) {
        let mut scheduler = scheduler(kv_budget_bytes);
        for (id, (key, class, is_unmarked, prompt, action)) in (0..).zip(arrivals) {
            let new = NewSequence { class: Class::ALL[class], is_unmarked, ..request(id, key, prompt) };
            scheduler.submit(new, NOW).unwrap();
            let oldest = scheduler.running().map(|(id, _)| *id).next();
            match (action, oldest) {
                (0, _) => continue,
                (1, Some(oldest)) => scheduler.end(oldest),
                _ => {}
            }

            // A preemption may free room that only the next call of `admit` fills.
            let is_settled = (0..10).any(|_| admit(&mut scheduler).is_empty());
            prop_assert!(is_settled);

            let mut one_caller = scheduler.clone();
            one_caller.sequences.values_mut().for_each(|sequence| sequence.claim = QueueClaim::default());
            prop_assert_eq!(admit(&mut one_caller), [0; 0]);
        }
    }
}
