mod classes;
mod jobs;

use super::*;

const STEP: Duration = Duration::from_millis(100);
const HOUR: Duration = Duration::from_hours(1);

fn secs(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

fn name(model: &str) -> ModelName {
    model.parse().unwrap()
}

fn target(models: &str) -> Target {
    models.split_whitespace().map(name).collect()
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Phase {
    PausesUntil(Duration),
    WaitsSince(Duration),
    RunsUntil(Duration),
}

/// A client that asks for one model again and again.
struct Client {
    model: ModelName,
    answer: Duration,
    pause: Duration,
    phase: Phase,
    answers: u32,
    longest_wait: Duration,
}

fn client(model: &str, answer: Duration, pause: Duration) -> Client {
    Client {
        model: name(model),
        answer,
        pause,
        phase: Phase::PausesUntil(Duration::ZERO),
        answers: 0,
        longest_wait: Duration::ZERO,
    }
}

/// A node with memory for one model, whose planner follows every request that the node does not admit.
struct Node {
    turns: Turns,
    load: Duration,
    /// The model in the engine, and the end of its load.
    held: Option<(ModelName, Duration)>,
    loads: u32,
    clients: Vec<Client>,
}

impl Node {
    fn after_an_hour(load: Duration, clients: Vec<Client>) -> Self {
        let mut node = Self { turns: Turns::default(), load, held: None, loads: 0, clients };
        let mut now = Duration::ZERO;
        while now < HOUR {
            node.step_clients(now);
            node.step_engine(now);
            now += STEP;
        }
        node
    }

    fn step_clients(&mut self, now: Duration) {
        for client in &mut self.clients {
            let model = &client.model;
            let is_loaded = self.held.as_ref().is_some_and(|(held, at)| held == model && *at < now);
            match client.phase {
                Phase::PausesUntil(until) if until <= now => {
                    if !self.turns.admits(model) {
                        self.turns.follow([model.clone()].into(), now);
                    }
                    self.turns.on_request(model, Class::Interactive, now);
                    client.phase = Phase::WaitsSince(now);
                }
                Phase::WaitsSince(since) if is_loaded && self.turns.is_open(model) => {
                    client.longest_wait = client.longest_wait.max(now - since);
                    client.phase = Phase::RunsUntil(now + client.answer);
                }
                Phase::RunsUntil(until) => {
                    assert!(is_loaded, "an answer of {model} is cut off at {now:?}");
                    if until <= now {
                        client.answers += 1;
                        client.phase = Phase::PausesUntil(now + client.pause);
                    }
                }
                _ => {}
            }
        }
    }

    fn step_engine(&mut self, now: Duration) {
        if let Some((model, at)) = &self.held
            && *at == now
        {
            self.turns.on_loaded(model, now);
        }
        self.turns.advance(now, |model| {
            let own = || self.clients.iter().filter(|client| client.model == *model);
            let asking = own().filter(|client| !matches!(client.phase, Phase::PausesUntil(_)));
            let answered = own().filter(|client| matches!(client.phase, Phase::RunsUntil(_)));
            Activity::of(
                self.held.as_ref().is_some_and(|(held, at)| held == model && *at <= now),
                asking.map(|_| Class::Interactive),
                answered.map(|_| running(Class::Interactive)),
            )
        });
        let wanted = self.turns.current().first().cloned();
        if let Some(model) = wanted.filter(|model| self.held.as_ref().is_none_or(|(held, _)| held != model)) {
            self.turns.on_load(&model, now);
            self.held = Some((model, now + self.load));
            self.loads += 1;
        }
    }
}

#[test]
fn agents_with_short_pauses_take_turns_and_loads_take_a_quarter_of_the_time() {
    for (load_s, answer_s, pause_s) in [(1, 1, 0), (5, 3, 2), (20, 10, 8), (60, 20, 14), (60, 200, 0)] {
        for models in [&["a", "b"][..], &["a", "b", "a", "c"]] {
            let (load, answer) = (secs(load_s), secs(answer_s));
            let clients = models.iter().map(|model| client(model, answer, secs(pause_s)));
            let node = Node::after_an_hour(load, clients.collect());
            let turn = (3 * load).max(secs(5));
            let case = format!("{models:?}, load of {load_s} s, answers of {answer_s} s");
            assert!((load + turn) * (node.loads - 1) <= HOUR, "{case}: {}", node.loads);
            // The rest of its own model's answers, then the others' turns, then its load.
            let others = if models.len() == 2 { 1 } else { 2 };
            let longest = answer + (load + turn + answer) * others + load + secs(1);
            for client in &node.clients {
                assert!(client.answers >= 4, "{case}: {}", client.answers);
                assert!(client.longest_wait <= longest, "{case}: {:?}", client.longest_wait);
            }
        }
    }
}

#[test]
fn clients_with_long_pauses_cause_at_most_one_load_per_request() {
    let clients = vec![client("a", secs(2), secs(40)), client("b", secs(2), secs(25))];
    let node = Node::after_an_hour(secs(10), clients);
    let answers: u32 = node.clients.iter().map(|client| client.answers).sum();
    assert!(node.loads <= answers + 1, "{} of {answers}", node.loads);
    for client in &node.clients {
        // The other's load, answer and pause, then its own load.
        assert!(client.longest_wait <= secs(28), "{:?}", client.longest_wait);
    }
}

const IDLE: Activity = Activity {
    has_job_lines: false,
    has_direct_requests: false,
    is_awaited: false,
    is_loaded: true,
    most_urgent: None,
    is_answering: false,
    has_older_answer: false,
    is_running_batch: false,
    is_prefilling_batch: false,
};
const ANSWERING: Activity =
    Activity { most_urgent: Some(Class::Interactive), is_answering: true, has_older_answer: true, ..IDLE };

fn running(class: Class) -> RunningRequest {
    RunningRequest { class, has_answered: true, is_latecomer: false }
}

/// `a` and `kept`, of which `a` was loaded from 0 to 20 s.
fn loaded() -> Turns {
    let mut turns = Turns::default();
    turns.follow(target("a kept"), secs(0));
    turns.advance(secs(0), |_| Activity::default());
    turns.on_load(&name("a"), secs(0));
    turns.on_loaded(&name("a"), secs(20));
    turns
}

fn advance(turns: &mut Turns, now_s: u64, of_a: Activity) {
    turns.advance(secs(now_s), |model| match model.as_str() {
        "a" => of_a,
        _ => Activity::default(),
    });
}

#[test]
fn an_idle_model_gives_way_after_the_arrival_grace_or_after_a_pause_within_its_turn() {
    for (used_s, gone_s) in [(25, 35), (500, 502)] {
        let mut turns = loaded();
        turns.on_request(&name("a"), Class::Interactive, secs(used_s));
        turns.follow(target("b kept"), secs(used_s));
        let mut seconds = used_s..;
        let first = seconds.find(|now_s| {
            advance(&mut turns, *now_s, IDLE);
            turns.current().contains(&name("b"))
        });
        assert_eq!(first, Some(gone_s));
    }
}

#[test]
fn only_the_leaving_model_closes_and_it_opens_again_when_the_waiting_client_has_left() {
    let mut turns = loaded();
    turns.queue_for(target("b kept"), Class::Interactive, secs(100));
    advance(&mut turns, 100, ANSWERING);
    assert!(!turns.admits(&name("a")) && turns.admits(&name("b")) && turns.is_open(&name("kept")));
    turns.follow(target("a kept"), secs(101));
    advance(&mut turns, 101, ANSWERING);
    assert!(turns.admits(&name("a")) && !turns.is_open(&name("a")));
    advance(&mut turns, 102, ANSWERING);
    assert!(turns.is_open(&name("a")) && !turns.admits(&name("b")) && !turns.is_switching());
}

#[test]
fn batch_answers_delay_a_switch_for_a_bounded_time() {
    let batch = Activity::of(true, [Class::Batch], [running(Class::Batch)]);
    for (activity, now_s, stays) in [(batch, 129, true), (batch, 130, false), (ANSWERING, 9000, true)] {
        let mut turns = loaded();
        turns.follow(target("b kept"), secs(100));
        advance(&mut turns, 100, activity);
        advance(&mut turns, now_s, activity);
        assert_eq!(turns.current().contains(&name("a")), stays, "{now_s}");
    }
}

#[test]
fn a_planned_removal_holds_at_once_and_a_queued_one_after_the_answers() {
    let mut turns = loaded();
    turns.follow(target("kept"), secs(100));
    assert_eq!(turns.wanted(), target("kept"));

    let mut turns = loaded();
    turns.queue(target("kept"), secs(21));
    advance(&mut turns, 21, ANSWERING);
    assert_eq!(*turns.current(), target("a kept"));
    advance(&mut turns, 22, IDLE);
    assert_eq!(turns.wanted(), target("kept"));
}

#[test]
fn waiting_targets_are_bounded() {
    let mut turns = loaded();
    for model in ["b", "a"].repeat(50) {
        turns.follow(target(model), secs(30));
    }
    assert_eq!((turns.waiting.len(), turns.latest()), (2, &target("a")));
    for number in 0..100 {
        turns.follow(target(&format!("m{number}")), secs(30));
    }
    assert_eq!(turns.waiting.len(), MAX_WAITING_TARGETS);
    assert_eq!(*turns.latest(), target("m99"));
}
