mod slowdown;

use pomona_common::machine::report::EngineBuild;
use pomona_common::{ClassReason, EngineKnobs, Hints, MachineRole, Pools, Task};
use proptest::prelude::*;

use super::*;

const HOT: f32 = 60.0;
const COOL: f32 = 20.0;
const SYSTEM_TOKENS: u32 = 100;
const RACK: Location = Location::Remote(NodeId::from_bits(7));

/// A laptop with a budget of 45 W that reads its sensors every second.
struct Laptop {
    offloader: Offloader,
    now: Duration,
    is_enabled: bool,
    is_building: bool,
    shed_level: ShedLevel,
}

impl Laptop {
    fn new() -> Self {
        let mut laptop = Self {
            offloader: Offloader::default(),
            now: Duration::ZERO,
            is_enabled: true,
            is_building: false,
            shed_level: ShedLevel::Normal,
        };
        laptop.draw(COOL, 1);
        laptop
    }

    fn hot() -> Self {
        let mut laptop = Self::new();
        laptop.draw(HOT, 4);
        laptop
    }

    fn draw(&mut self, watts: f32, seconds: u64) {
        let reading = PowerReading {
            watts: Some(Watts(watts)),
            budget: Some(Watts(45.0)),
            is_building: self.is_building,
        };
        for _ in 0..seconds {
            self.now += Duration::from_secs(1);
            self.offloader.observe(self.is_enabled, reading, self.shed_level, self.now);
        }
    }

    /// Starts a request, on the rack if it leaves.
    fn start(&mut self, request: &Request) -> (EntryId, bool) {
        let (id, leaves) = self.offloader.admit(request, None, self.now);
        if leaves {
            self.offloader.locate(id, RACK);
        }
        (id, leaves)
    }

    /// Runs a whole turn, and returns whether it left.
    fn turn(&mut self, request: &Request, watts: f32, seconds: u64) -> bool {
        let (id, left) = self.start(request);
        self.draw(watts, seconds);
        self.offloader.remove(id, self.now);
        left
    }

    fn leavers(&self) -> Vec<u128> {
        let answers = self.offloader.leavers().into_iter();
        answers.map(|(request, _)| request.bits()).collect()
    }
}

/// An unmarked turn of an agent's conversation. All agents share their system prompt.
fn agent(number: u32, tokens: u32) -> Request {
    let token = |at| if at < SYSTEM_TOKENS { at } else { number };
    Request {
        id: RequestId::from_bits(number.into()),
        class_reason: ClassReason::Default,
        prompt: (0..tokens).map(token).collect(),
        hints: Hints { boundaries: vec![SYSTEM_TOKENS, tokens - 3], ..Hints::default() },
        ..Request::new("m".parse().unwrap())
    }
}

fn marked(class_reason: ClassReason, request: Request) -> Request {
    Request { class_reason, ..request }
}

#[test]
fn the_limit_follows_sustained_power_with_hysteresis() {
    let rows: [(&[(f32, u64)], bool); 7] = [
        (&[(HOT, 3)], false),
        (&[(HOT, 4)], true),
        (&[(HOT, 3), (COOL, 1), (HOT, 3)], false),
        (&[(44.0, 60)], false),
        (&[(HOT, 4), (44.0, 60)], true),
        (&[(HOT, 4), (COOL, 19)], true),
        (&[(HOT, 4), (COOL, 20)], false),
    ];
    for (phases, is_limiting) in rows {
        let mut laptop = Laptop::new();
        for (watts, seconds) in phases {
            laptop.draw(*watts, *seconds);
        }
        assert_eq!(laptop.offloader.is_limiting(), is_limiting, "{phases:?}");
    }
}

#[test]
fn ladder_limits_a_cool_laptop_and_lifting_the_budget_clears_it() {
    let mut on_battery = Laptop::new();
    on_battery.shed_level = ShedLevel::Hold;
    on_battery.draw(COOL, 1);
    assert!(on_battery.offloader.is_limiting());

    let Laptop { mut offloader, now, .. } = Laptop::hot();
    offloader.observe(true, PowerReading::default(), ShedLevel::Normal, now);
    assert!(!offloader.is_limiting());
}

#[test]
fn hot_laptop_offloads_eight_of_ten_new_requests() {
    for (mut laptop, expected) in [(Laptop::new(), 0), (Laptop::hot(), 8)] {
        let left = (1..=10).filter(|number| laptop.start(&agent(*number, 13_000)).1).count();
        assert_eq!(left, expected);
        assert_eq!(laptop.offloader.elsewhere().values().sum::<usize>(), expected);
        assert!(laptop.leavers().is_empty());
    }
}

#[test]
fn running_requests_move_shortest_first_and_the_longest_two_stay() {
    let mut laptop = Laptop::new();
    for (number, tokens) in (1..).zip([13_000, 100_000, 500, 40_000, 20_000]) {
        laptop.start(&agent(number, tokens));
    }
    assert!(laptop.leavers().is_empty());
    laptop.draw(HOT, 4);
    assert_eq!(laptop.leavers(), [3, 1, 5]);
}

#[test]
fn a_long_cached_conversation_displaces_a_short_one() {
    let mut laptop = Laptop::new();
    laptop.turn(&agent(1, 100_000), COOL, 1);
    laptop.start(&agent(2, 13_000));
    laptop.start(&agent(3, 14_000));
    laptop.draw(HOT, 4);
    assert!(laptop.start(&agent(4, 100_000)).1, "it has no cache to lose");
    assert!(!laptop.start(&agent(1, 101_000)).1);
    assert_eq!(laptop.leavers(), [2]);
}

#[test]
fn queries_to_an_encoder_stay_on_a_hot_laptop() {
    let mut laptop = Laptop::hot();
    for number in 1..=4 {
        let inputs = vec![pomona_common::EncoderInput::single(500)];
        let query =
            Request { task: Task::Encode(pomona_common::Encoding { inputs }.into()), ..agent(number, 500) };
        assert!(!laptop.start(&query).1);
    }
    assert!(laptop.leavers().is_empty());
}

#[test]
fn marked_and_private_requests_stay_local_without_using_unmarked_slots() {
    let mut laptop = Laptop::hot();
    let private = |number| Request {
        pools: Pools::only([MachineRole::Laptop, MachineRole::Rack]),
        ..agent(number, 500)
    };
    let reasons = [ClassReason::Client, ClassReason::Header, ClassReason::Key];
    for (number, reason) in (1..).zip(reasons) {
        assert!(!laptop.start(&marked(reason, agent(number, 500))).1);
        assert!(!laptop.start(&private(10 + number)).1);
        assert_eq!(laptop.start(&agent(20 + number, 500)).1, number == 3);
    }
    assert!(!laptop.turn(&private(30), HOT, 60));
    assert!(!laptop.turn(&marked(ClassReason::Client, agent(31, 500)), HOT, 60));
    assert!(!laptop.start(&marked(ClassReason::Client, agent(31, 900))).1);
    assert!(laptop.leavers().is_empty());
}

#[test]
fn a_lone_agent_moves_at_its_next_turn_if_it_keeps_the_laptop_hot() {
    // Tokens, watts, seconds, a build, and whether the next turn leaves.
    let rows = [
        (13_000, HOT, 15, false, true),
        (13_000, HOT, 5, false, false),
        (13_000, COOL, 600, false, false),
        (13_000, HOT, 60, true, false),
        (100_000, HOT, 15, false, false),
        (100_000, HOT, 60, false, true),
    ];
    for row @ (tokens, watts, seconds, is_building, leaves) in rows {
        let mut laptop = Laptop::new();
        laptop.is_building = is_building;
        assert!(!laptop.turn(&agent(1, tokens), watts, seconds), "{row:?}");
        laptop.draw(COOL, 10);
        assert_eq!(laptop.start(&agent(1, tokens + 500)).1, leaves, "{row:?}");
    }
}

#[test]
fn a_chat_that_lets_the_laptop_cool_stays_and_a_tool_loop_does_not() {
    for is_tool_loop in [false, true] {
        let mut laptop = Laptop::new();
        laptop.turn(&agent(1, 2000), HOT, 30);
        laptop.draw(COOL, 30);
        let mut next = agent(1, 2500);
        if is_tool_loop {
            next.hints.boundaries = vec![SYSTEM_TOKENS, 1997, 2497];
        }
        assert_eq!(laptop.start(&next).1, is_tool_loop);
    }
}

#[test]
fn an_agent_is_not_blamed_for_heat_between_its_turns() {
    let mut laptop = Laptop::new();
    for turn in 0..3 {
        laptop.draw(HOT, 120);
        assert!(!laptop.turn(&agent(1, 100_000 + 100 * turn), HOT, 2), "turn {turn}");
    }
}

#[test]
fn turns_that_end_between_two_readings_add_up() {
    let mut laptop = Laptop::new();
    let left = (0..20).position(|turn| {
        laptop.draw(HOT, 1);
        laptop.turn(&agent(1, 2000 + 10 * turn), HOT, 0)
    });
    assert!(left.is_some_and(|turn| turn > 6), "{left:?}");
}

#[test]
fn short_hot_turns_add_up_across_tool_calls() {
    let mut laptop = Laptop::new();
    let left: Vec<bool> = (0..4)
        .map(|turn| {
            laptop.draw(COOL, 10);
            laptop.turn(&agent(1, 13_000 + 100 * turn), HOT, 6)
        })
        .collect();
    assert_eq!(left, [false, false, false, true]);
}

#[test]
fn migrated_agent_stays_with_its_cache_after_cooldown() {
    let mut laptop = Laptop::new();
    laptop.turn(&agent(1, 13_000), HOT, 15);
    for turn in 1..=5 {
        assert!(laptop.turn(&agent(1, 13_000 + 100 * turn), COOL, 600), "turn {turn}");
    }
    assert!(!laptop.turn(&agent(2, 14_000), COOL, 1), "only the system prompt is shared");
    let other_key = Request { cache_salt: 1, ..agent(1, 14_000) };
    assert!(!laptop.turn(&other_key, COOL, 1));

    // The rack is full for one turn.
    let (id, _) = laptop.start(&agent(1, 14_000));
    laptop.offloader.locate(id, Location::Local);
    laptop.offloader.remove(id, laptop.now);
    assert!(laptop.turn(&agent(1, 15_000), COOL, 1));

    laptop.draw(COOL, 15 * 60);
    assert!(!laptop.turn(&agent(1, 16_000), COOL, 1), "the cache has expired");
}

#[test]
fn a_conversation_that_moved_mid_answer_continues_on_the_rack() {
    let mut laptop = Laptop::new();
    let local = [1, 2, 3].map(|number| laptop.start(&agent(number, 1000 * number)).0);
    laptop.draw(HOT, 30);
    let moved = laptop.offloader.track(&agent(1, 1000), None);
    laptop.offloader.locate(moved, RACK);
    laptop.offloader.remove(local[0], laptop.now);
    laptop.draw(COOL, 30);
    for id in [moved, local[1], local[2]] {
        laptop.offloader.remove(id, laptop.now);
    }
    assert!(laptop.turn(&agent(1, 1500), COOL, 1));
    assert!(!laptop.turn(&agent(2, 2500), COOL, 1), "it was not the cause alone");
}

#[test]
fn conversation_is_matched_without_reasoning_and_among_many_completions() {
    let mut laptop = Laptop::new();
    let mut in_tool_loop = agent(1, 2000);
    in_tool_loop.hints.boundaries = vec![SYSTEM_TOKENS, 500, 1997];
    laptop.turn(&in_tool_loop, HOT, 15);
    for number in 10..400 {
        laptop.turn(&marked(ClassReason::Client, agent(number, 300)), COOL, 0);
    }
    let next_question = Request {
        prompt: in_tool_loop.prompt[..500].iter().copied().chain([9; 2000]).collect(),
        ..agent(1, 2500)
    };
    assert!(laptop.start(&next_question).1);
}

#[test]
fn the_setting_keeps_all_unmarked_requests_local() {
    let mut laptop = Laptop::new();
    (laptop.is_enabled, laptop.shed_level) = (false, ShedLevel::MoveRunning);
    laptop.turn(&agent(1, 500), HOT, 60);
    assert!((1..=10).all(|number| !laptop.start(&agent(number, 900)).1));
    assert!(laptop.leavers().is_empty());
}

#[test]
fn second_agent_offloads_instead_of_waiting_for_memory() {
    // A budget of 60,000 tokens. Tokens of a running local request, reported tokens, the new prompt, whether it leaves.
    let rows = [
        (Some((Class::Interactive, 50_000)), 0, 13_000, true),
        (Some((Class::Interactive, 47_000)), 0, 13_000, false),
        (Some((Class::Batch, 50_000)), 0, 13_000, false),
        (None, 50_000, 13_000, true),
        (None, 0, 59_000, false),
    ];
    for row @ (running, reported, tokens, leaves) in rows {
        let report = engine_report(reported);
        let (mut offloader, engine) = (Offloader::default(), local_engine(&report));
        if let Some((class, tokens)) = running {
            let first = Request { class, ..agent(1, tokens) };
            let id = offloader.track(&first, engine);
            offloader.locate(id, Location::Local);
        }
        let second = marked(ClassReason::Header, agent(2, tokens));
        assert_eq!(offloader.admit(&second, engine, Duration::ZERO).1, leaves, "{row:?}");
    }
}

#[test]
fn agents_own_last_turn_does_not_trigger_offload() {
    let mut laptop = Laptop::new();
    laptop.turn(&agent(1, 50_000), COOL, 1);
    let stale = engine_report(50_000);
    let (_, leaves) = laptop.offloader.admit(&agent(1, 51_000), local_engine(&stale), laptop.now);
    assert!(!leaves);
}

#[test]
fn a_subagent_does_not_leave_for_memory_that_its_parent_has_just_freed() {
    for (seconds, leaves) in [(0, false), (5, true)] {
        let mut laptop = Laptop::new();
        laptop.turn(&agent(1, 50_000), COOL, 1);
        laptop.draw(COOL, seconds);
        // Later, this is the memory of another endpoint's request.
        let report = engine_report(50_000);
        let admitted = laptop.offloader.admit(&agent(2, 13_000), local_engine(&report), laptop.now);
        assert_eq!(admitted.1, leaves, "after {seconds} s");
    }
}

fn engine_report(used_tokens: u64) -> EngineReport {
    EngineReport {
        build: EngineBuild::default(),
        knobs: EngineKnobs { kv_budget_bytes: 60_000 * 8, ..EngineKnobs::default() },
        models: BTreeMap::new(),
        classes: BTreeMap::new(),
        kv_used: used_tokens * 8,
        steps: 0,
        step_ms: None,
    }
}

#[expect(clippy::unnecessary_wraps, reason = "the form that `admit` takes")]
fn local_engine(report: &EngineReport) -> Option<LocalEngine<'_>> {
    Some(LocalEngine { report, context: Some(60_000), kv_bytes_per_token: 8, speed: None, stored_tokens: 0 })
}

proptest! {
    /// Each step starts a request, may end one, and reads the sensors.
    #[test]
    fn only_the_shortest_unmarked_requests_beyond_the_limit_leave(
        steps in prop::collection::vec((200..900u32, any::<bool>(), 0..30usize, 10.0..90.0f32, 0..8u64), 1..40),
    ) {
        let mut laptop = Laptop::new();
        let mut local: Vec<(EntryId, Request)> = Vec::new();
        for (number, (tokens, is_editor, ends, watts, seconds)) in (1..).zip(steps) {
            let reason = if is_editor { ClassReason::Client } else { ClassReason::Default };
            let request = marked(reason, agent(number, tokens));
            let is_full = laptop.offloader.is_limiting() && laptop.offloader.unmarked_here() >= UNMARKED_SLOTS;
            let (id, leaves) = laptop.start(&request);
            prop_assert_eq!(leaves, is_full && !is_editor);
            if !leaves {
                local.push((id, request));
            }
            if ends < local.len() {
                laptop.offloader.remove(local.remove(ends).0, laptop.now);
            }
            laptop.draw(watts, seconds);

            let leavers = laptop.leavers();
            let unmarked = local.iter().map(|(_, one)| one).filter(|one| is_unmarked(one));
            let (moving, kept): (Vec<_>, Vec<_>) = unmarked.partition(|one| leavers.contains(&one.id.bits()));
            prop_assert_eq!(moving.len(), leavers.len());
            if laptop.offloader.is_limiting() {
                prop_assert_eq!(kept.len(), UNMARKED_SLOTS.min(kept.len() + moving.len()));
            } else {
                prop_assert!(moving.is_empty());
            }
            prop_assert!(moving.iter().all(|one| kept.iter().all(|other| one.prompt.len() <= other.prompt.len())));
        }
    }
}
