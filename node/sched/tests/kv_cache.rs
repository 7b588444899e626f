//! The KV cache under agents' conversations at their real sizes, and under random ones.

mod documents;
mod followers;
mod jobs;
mod memory;
mod prewarming;
mod surplus;
mod world;

use std::time::Duration;

use pomona_common::Class;
use pomona_sched::{Refusal, RowCost, WindowCost, budget_for_context};
use proptest::prelude::*;

use world::{ANSWER, World};

/// Costs in KiB, in the proportions of Qwen3-Coder-30B, Qwen3.5-27B and Gemma 4 26B.
const ATTENTION: RowCost = RowCost { token: 96, state: 0, window: None };
const RECURRENT: RowCost = RowCost { token: 64, state: 147 << 10, window: None };
const WINDOWED: RowCost =
    RowCost { token: 20, state: 0, window: Some(WindowCost { token: 200, room: 2048, tokens: 1024 }) };
const FAMILIES: [RowCost; 3] = [ATTENTION, RECURRENT, WINDOWED];
const SYSTEM: u32 = 13_000;
/// Ends a prompt; the next turn has other tokens there.
const GENERATION_PROMPT: [u32; 4] = [1; 4];

/// The messages of a conversation, with a system prompt that all share.
#[derive(Clone)]
struct Conversation {
    tokens: Vec<u32>,
    system_end: u32,
    question_end: u32,
}

impl Conversation {
    fn new(system: u32, name: u32) -> Self {
        let mut conversation =
            Self { tokens: (100..100 + system).collect(), system_end: system, question_end: 0 };
        conversation.question(name, 200);
        conversation
    }

    fn add(&mut self, token: u32, len: u32) {
        self.tokens.extend((0..len).map(|_| token));
    }

    fn question(&mut self, token: u32, len: u32) {
        self.add(token, len);
        self.question_end = self.tokens.len() as u32;
    }

    fn prompt(&self) -> (Vec<u32>, Vec<u32>) {
        let mut boundaries = vec![self.system_end, self.question_end, self.tokens.len() as u32];
        boundaries.dedup();
        ([&self.tokens[..], &GENERATION_PROMPT].concat(), boundaries)
    }

    fn ask(&self, world: &mut World) -> u32 {
        let (tokens, boundaries) = self.prompt();
        world.ask(&tokens, &boundaries, 3)
    }
}

fn world_for(cost: RowCost, context: u32) -> World {
    World::new(cost, budget_for_context(cost, context))
}

#[test]
fn one_conversation_uses_and_keeps_85_percent_of_the_budget_without_a_copy() {
    for cost in FAMILIES {
        let mut world = world_for(cost, 102_400);
        let mut conversation = Conversation::new(SYSTEM, 2);
        conversation.ask(&mut world);
        while conversation.tokens.len() < 98_000 {
            let before = conversation.tokens.len() as u32;
            conversation.add(before, 3000);
            assert_eq!(conversation.ask(&mut world), before, "{cost:?}");
        }
        let share = cost.of(conversation.tokens.len() as u64) * 100 / world.scheduler.knobs().kv_budget_bytes;
        assert!(share >= 85, "{share} %");
        assert_eq!(world.memory.copied, 0);
    }
}

#[test]
fn a_question_after_a_tool_loop_resumes_at_the_last_question() {
    for cost in FAMILIES {
        let mut world = world_for(cost, 100_000);
        let first = Conversation::new(SYSTEM, 2);
        let mut looping = first.clone();
        for call in 0..14 {
            looping.ask(&mut world);
            looping.add(10 + call, 1500);
        }
        let mut without_reasoning = first.clone();
        without_reasoning.add(3, 5000);
        without_reasoning.question(4, 100);
        assert_eq!(without_reasoning.ask(&mut world), first.question_end, "{cost:?}");
    }
}

#[test]
fn a_sub_agent_shares_the_system_prompt_and_leaves_its_parent_cached() {
    for cost in FAMILIES {
        let mut world = world_for(cost, 200_000);
        let mut parent = Conversation::new(SYSTEM, 2);
        parent.add(3, 30_000);
        parent.ask(&mut world);
        assert_eq!(Conversation::new(SYSTEM, 4).ask(&mut world), SYSTEM, "{cost:?}");
        let before = parent.tokens.len() as u32;
        parent.add(5, 500);
        assert_eq!(parent.ask(&mut world), before, "{cost:?}");
    }
}

#[test]
fn shared_prefix_without_boundaries_is_cached_by_the_third_prompt() {
    let mut world = world_for(RECURRENT, 100_000);
    let cached = [2, 3, 4].map(|name| world.ask(&Conversation::new(6000, name).tokens, &[], 3));
    assert_eq!(cached, [0, 0, 6000]);
}

#[test]
fn a_cancelled_prefill_is_kept_even_in_the_middle_of_a_step() {
    for cost in FAMILIES {
        let mut world = world_for(cost, 100_000);
        let (tokens, boundaries) = Conversation::new(SYSTEM, 2).prompt();
        let id = world.submit(Class::Interactive, &tokens, &boundaries, 3).unwrap();
        (0..3).for_each(|_| world.step(false));
        world.step(true);
        world.end(id);
        let done = world.prefilled as u32;
        assert!(done >= 3072);
        assert_eq!(world.ask(&tokens, &boundaries, 3), done, "{cost:?}");
    }
}

#[test]
fn batch_requests_that_arrive_together_share_the_prefill_of_their_prefix() {
    let (prefix, own, requests) = (2000, 500, 10);
    // Without checkpoints in the first row, the second request computes the prefix again.
    for (cost, prefills) in [(ATTENTION, 1), (RECURRENT, 2), (WINDOWED, 2)] {
        // Room for ten windows beside the checkpoint.
        let mut world = world_for(cost, 1_000_000);
        let submit = |token| {
            let tokens = [vec![2; prefix], vec![token; own]].concat();
            world.submit(Class::Batch, &tokens, &[], 50).unwrap()
        };
        let ids: Vec<_> = (10..).take(requests).map(submit).collect();
        for id in ids {
            world.finish(id);
        }
        let most = prefills * prefix + requests * (own + 64);
        assert!(world.prefilled <= most as u64, "{cost:?}: {:?}", world.cached);
    }
}

#[test]
fn preemption_frees_only_the_required_part_of_a_prefill() {
    let mut world = world_for(ATTENTION, 65_536);
    let batch = world.submit(Class::Batch, &[2; 50_000], &[], 3).unwrap();
    while world.prefilled < 45_000 {
        world.step(false);
    }
    world.ask(&[3; 20_000], &[], 3);
    world.finish(batch);
    assert!(world.prefilled <= 70_000, "{}", world.prefilled);
}

#[test]
fn editor_overtakes_an_agent_waiting_for_memory() {
    for cost in FAMILIES {
        let mut world = world_for(cost, 100_000);
        let first = world.submit(Class::Interactive, &[2; 70_000], &[], 900).unwrap();
        world.step(false);
        let second = world.submit(Class::Interactive, &[3; 70_000], &[], 3).unwrap();
        world.step(false);
        let editor = world.submit(Class::Interactive, &[4; 100], &[], 1).unwrap();
        assert_eq!(world.finish(editor), 1);
        assert!(world.scheduler.kv_slot(second).is_none() && world.scheduler.is_served(second));
        assert_eq!(world.scheduler.expire(world.now + Duration::from_secs(1000)), [0; 0]);
        world.end(first);
        world.finish(second);
    }
}

#[test]
fn a_stream_of_smaller_prompts_does_not_starve_a_large_one() {
    let mut world = world_for(ATTENTION, 32_768);
    let mut latest = world.submit(Class::Interactive, &[2; 10_000], &[], 20).unwrap();
    let large = world.submit(Class::Interactive, &[3; 30_000], &[], 3).unwrap();
    for token in 4..8 {
        let next = world.submit(Class::Interactive, &[token; 10_000], &[], 20).unwrap();
        world.finish(std::mem::replace(&mut latest, next));
    }
    assert!(!world.running.contains_key(&large));
}

#[test]
fn a_large_prompt_keeps_its_memory_reservation_while_it_waits_for_its_prefix() {
    let mut world = world_for(ATTENTION, 32_768);
    for tokens in [vec![2; 10_000], vec![3; 30_000]] {
        world.submit(Class::Batch, &tokens, &[], 3).unwrap();
        world.step(false);
    }
    // The first fits beside the large prompt and begins their common prefix. The second does not fit beside it.
    for (tokens, admitted) in [(vec![3; 300], 1), (vec![4; 10_000], 0)] {
        world.submit(Class::Batch, &tokens, &[], 3).unwrap();
        assert_eq!(world.scheduler.admit(world.now).len(), admitted);
    }
}

#[test]
fn an_editors_completions_do_not_evict_a_conversation() {
    let mut world = world_for(ATTENTION, 65_536);
    let mut conversation = Conversation::new(60_000, 2);
    conversation.ask(&mut world);
    for file in 0..100 {
        world.ask(&[file; 700], &[], 3);
    }
    conversation.add(3, 100);
    assert_eq!(conversation.ask(&mut world), 60_200);
}

#[test]
fn answers_that_outgrow_the_budget_together_both_finish() {
    let mut world = world_for(ATTENTION, 12_288);
    let ids = [2, 3].map(|token| world.submit(Class::Interactive, &[token; 5000], &[], 2500).unwrap());
    for id in ids {
        world.finish(id);
    }
    assert!(world.prefilled < 14_000, "{}", world.prefilled);
}

#[test]
fn memory_pressure_keeps_the_longest_and_latest_conversations() {
    let mut world = world_for(ATTENTION, 100_000);
    let prompts = [vec![2; 30_000], vec![3; 20_000], vec![4; 10_000]];
    for prompt in &prompts {
        world.ask(prompt, &[], 3);
    }
    world.scheduler.set_memory_pressure(true);
    assert_eq!([2, 0, 1].map(|nth| world.ask(&prompts[nth], &[], 3)), [9999, 29_999, 0]);
}

#[test]
fn editor_overtakes_after_an_agents_row_grows() {
    let mut world = world_for(ATTENTION, 20_480);
    let first = world.submit(Class::Interactive, &[2; 13_000], &[], 3000).unwrap();
    world.submit(Class::Interactive, &[3; 13_000], &[], 3).unwrap();
    while world.running[&first].len() < 14_500 {
        world.step(false);
    }
    let editor = world.submit(Class::Interactive, &[4; 100], &[], 1).unwrap();
    assert_eq!(world.finish(editor), 1);
}

#[test]
fn a_chat_is_cached_beside_agents_that_fill_the_budget() {
    let mut world = world_for(ATTENTION, 65_536);
    for token in [2, 3] {
        world.ask(&[token; 40_000], &[], 3);
    }
    assert_eq!([0, 1].map(|_| world.ask(&[4; 3000], &[], 3)), [0, 2999]);
}

#[test]
fn prompt_over_the_usable_context_is_rejected_with_both_sizes() {
    let mut world = world_for(ATTENTION, 20_480);
    let refusal = |tokens, context| Refusal::ContextExceeded { tokens, context };
    assert_eq!(world.submit(Class::Interactive, &[2; 20_480], &[], 1), Err(refusal(20_480, 20_480)));
    // Another model is loaded while it waits.
    let id = world.submit(Class::Interactive, &[2; 20_479], &[], 1).unwrap();
    let mut knobs = world.scheduler.knobs().clone();
    knobs.kv_budget_bytes = budget_for_context(ATTENTION, 10_240);
    world.scheduler.set_knobs(knobs);
    assert_eq!(world.scheduler.evict_oversized(), [(id, refusal(20_479, 10_240))]);
}

#[derive(Debug, Clone)]
enum Event {
    /// A conversation loses its last tokens, gets the answer or not, and new ones.
    Turn {
        conversation: usize,
        dropped: u32,
        repeats_answer: bool,
        added: u32,
        max_new: u32,
        class: Class,
    },
    Steps {
        count: u32,
        ends_interrupted: bool,
    },
    Cancel(usize),
    Pause(u64),
    Pressure(bool),
}

fn event() -> impl Strategy<Value = Event> {
    let dropped = prop_oneof![3 => Just(0), 1 => 0..1500u32, 1 => 0..9000u32];
    let max_new = prop_oneof![20 => 1..12u32, 1 => 1000..1300u32];
    let class = prop::sample::select(Class::ALL.to_vec());
    let turn = (0..3usize, dropped, any::<bool>(), 1..3000u32, max_new, class);
    prop_oneof![
        8 => turn.prop_map(|(conversation, dropped, repeats_answer, added, max_new, class)| Event::Turn { conversation, dropped, repeats_answer, added, max_new, class }),
        8 => (1..25u32, any::<bool>()).prop_map(|(count, ends_interrupted)| Event::Steps { count, ends_interrupted }),
        3 => any::<usize>().prop_map(Event::Cancel),
        1 => (0..900u64).prop_map(Event::Pause),
        1 => prop::bool::weighted(0.3).prop_map(Event::Pressure),
    ]
}

fn take_turn(world: &mut World, conversations: &mut [Conversation], event: &Event, token: u32) {
    let Event::Turn { conversation, dropped, repeats_answer, added, max_new, class } = *event else {
        return;
    };
    let conversation = &mut conversations[conversation];
    let kept = (conversation.tokens.len() as u32).saturating_sub(dropped).max(conversation.system_end);
    conversation.tokens.truncate(kept as usize);
    match dropped {
        0 => conversation.add(token, added),
        _ => conversation.question(token, added),
    }
    let (tokens, boundaries) = conversation.prompt();
    let boundaries = if token.is_multiple_of(5) { &[][..] } else { &boundaries };
    if world.submit(class, &tokens, boundaries, max_new).is_ok() && repeats_answer {
        conversation.tokens = tokens;
        conversation.add(ANSWER, max_new);
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 150, failure_persistence: None, ..ProptestConfig::default() })]

    /// Every step finds the KV, windows and states of its own tokens, and the budget holds after every change.
    #[test]
    fn cached_rows_equal_computed_ones(
        cost in prop::sample::select(FAMILIES.to_vec()),
        context in 2000..40_000u32,
        system in 100..6000u32,
        events in prop::collection::vec(event(), 1..70),
    ) {
        let mut world = world_for(cost, context);
        let mut conversations = [2, 3, 4].map(|name| Conversation::new(system, name));
        for (token, event) in (10..).zip(&events) {
            match *event {
                Event::Turn { .. } => take_turn(&mut world, &mut conversations, event, token),
                Event::Steps { count, ends_interrupted } => (1..=count).for_each(|i| world.step(ends_interrupted && i == count)),
                Event::Cancel(nth) => {
                    if let Some(id) = world.running.keys().nth(nth % world.running.len().max(1)) {
                        world.end(*id);
                    }
                }
                Event::Pause(seconds) => world.now += Duration::from_secs(seconds),
                Event::Pressure(is_short) => world.scheduler.set_memory_pressure(is_short),
            }
        }
        world.scheduler.set_memory_pressure(false);
        while let Some(id) = world.running.keys().next() {
            world.finish(*id);
        }
    }
}
