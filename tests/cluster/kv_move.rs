//! A conversation of 8,000 tokens leaves a laptop with its KV over a link of 1 Gbit/s: at its next turn, in the middle of an
//! answer, and through the coordinator's relay.
//!
//! Real engines with one BLAS thread, and default settings otherwise. The laptop's engine has the first core; the rack's
//! engine, both nodes and the coordinator share the second.

pub(crate) mod link;
mod twin;

use std::cell::OnceCell;
use std::io::Write;
use std::process::Stdio;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use pomona_rig::sensors;
use pomona_tests::lan::Lan;
use pomona_tests::{MODEL, Machine, Streamed, eventually};
use serde_json::{Value, json};

use self::link::Transfer;
use crate::former::{SOON, join, lead, status};
use crate::{Scale, keep};

const COORDINATOR: &str = "10.77.0.10";
const LAPTOP: &str = "10.77.0.11";
const RACK: &str = "10.77.0.12";
/// With the answer, nearly the model's context of 8,192 tokens. The move comes at about 8,000.
const PROMPT_TOKENS: u64 = 7850;
const ANSWER_TOKENS: u64 = 320;
const QUESTION: &str = "Tell a long story about this orchard.";
/// A hot laptop keeps its two longest answers, so the one that moves needs two beside it.
const LONGER_QUESTIONS: [&str; 2] = [
    "Write a long poem about the best rows of this orchard.",
    "Describe the work of a whole year in this orchard at length.",
];
/// Time before the laptop gets hot, which then takes some seconds more to decide.
const COOL_TIME: Duration = Duration::from_secs(2);
/// A disk cache whose size stays the same for this long has no writes in progress.
const SETTLED: Duration = Duration::from_secs(1);
const MAX_PAUSE_OVER_COLD: f64 = 0.05;

pub(crate) fn run(scale: Scale) -> Value {
    let mut lan = Lan::new();
    let hosts = [COORDINATOR, LAPTOP, RACK].map(|address| lan.host(address));
    hosts.iter().for_each(|host| lan.shape(host, "1gbit"));
    let link = row("link", json!({ "tcp_mb_s": link::tcp_mb_s((&hosts[1], LAPTOP), &hosts[2]) }));

    let mut coordinator = Machine::on_lan(&hosts[0]);
    lead(&mut coordinator);
    coordinator.pin(1);
    let script = coordinator.path("readings.json");
    let power = |watts: u32| sensors::write_watts(&script, watts);
    power(12);
    let laptop = Machine::on_lan(&hosts[1]);
    laptop.configure(&format!("[probe]\nscript = {script:?}\n"));
    let laptop = start_node(&coordinator, laptop, "laptop", 0);

    // The only cold prefill: all later prompts begin with the same system prompt.
    let system = system_prompt(&laptop);
    let first = chat(&system, &[QUESTION], ANSWER_TOKENS);
    let undisturbed = ask(&coordinator, coordinator.coordinator, &first);
    let cold_s = undisturbed.first.expect("content").as_secs_f64();
    let cold = row("cold", json!({ "prompt_tokens": undisturbed.usage["prompt_tokens"], "ttft_s": cold_s }));

    let next = chat(&system, &[QUESTION, "It is an old orchard.", "How old is it?"], 16);
    let next_at_laptop = OnceCell::new();
    let fetch = || next_turn((&coordinator, &laptop), &next, &next_at_laptop, cold_s);

    let with_new_rack = |name: &str, measure: &dyn Fn() -> Value| {
        let rack = start_node(&coordinator, Machine::on_lan(&hosts[2]), "rack", 1);
        // A node's first request loads the tokenizer and warms up the engine.
        ask(&rack, rack.node, &chat("", &["Hello"], 1));
        wait_for_disk_cache(&laptop);
        let mut figures = measure();
        figures["relayed"] = rack.log().contains(r#"path="relay""#).into();
        row(name, figures)
    };
    let direct = with_new_rack("next_turn", &fetch);
    let twin = twin::start(&system);
    let decoding = with_new_rack("decoding", &|| twin::decode_during([&laptop, &twin], &system, fetch));
    drop(twin);
    let moved = with_new_rack("move", &|| move_answer(&laptop, &system, &undisturbed, || power(70)));
    power(12);
    lan.cut(&hosts[2], LAPTOP, true);
    let relayed = with_new_rack("relayed_turn", &fetch);

    let figures = json!({
        "link": link, "cold": cold, "next_turn": direct, "decoding": decoding, "move": moved, "relayed_turn": relayed,
    });
    keep("kv_move", &json!({ "figures": figures }));
    check(&figures, scale);
    figures
}

/// The cost of sending has no limit: here it competes with decoding for a core, whereas a Mac decodes on its GPU.
fn check(figures: &Value, scale: Scale) {
    for name in ["next_turn", "decoding", "move", "relayed_turn"] {
        let row = &figures[name];
        assert!(row["peer_tokens"].as_u64() >= Some(PROMPT_TOKENS * 95 / 100), "{name}: {row}");
        assert_eq!(row["same_text"], true, "{name}: {row}");
        assert_eq!(row["relayed"], name == "relayed_turn", "{name}: {row}");
    }
    if scale == Scale::Full {
        let pause = figures["move"]["pause_over_cold"].as_f64().expect("a ratio");
        assert!(pause <= MAX_PAUSE_OVER_COLD, "{figures}");
    }
}

/// Prints a row at once, so that a later failure does not lose it.
fn row(name: &str, figures: Value) -> Value {
    println!("{name}: {figures}");
    figures
}

fn start_node(coordinator: &Machine, mut node: Machine, role: &str, engine_core: usize) -> Machine {
    node.set("OPENBLAS_NUM_THREADS", "1");
    node.pull_model();
    join(coordinator, &node, role, Some(&format!("{COORDINATOR}:7712")));
    node.start_node("mlx");
    eventually("the node has its model", SOON, || {
        let nodes = status(coordinator)["nodes"].as_array().cloned().unwrap_or_default();
        let is_it = |seen: &&Value| seen["id"] == node.node_id().trim();
        nodes.iter().find(is_it).is_some_and(|seen| seen["report"]["engine"]["models"][MODEL].is_object())
    });
    node.pin(1);
    node.pin_engine(engine_core);
    node
}

fn wait_for_disk_cache(node: &Machine) {
    let bytes = || node.json(&["cache"])["bytes"].as_u64();
    eventually("the disk cache has settled", SOON, || {
        let before = bytes();
        std::thread::sleep(SETTLED);
        bytes() == before
    });
}

/// A text that makes a prompt of at most [`PROMPT_TOKENS`]. Its sentences have equally many tokens.
fn system_prompt(node: &Machine) -> String {
    let text = |rows: u64| (1000..1000 + rows).map(|row| format!("Row {row} is ripe. ")).collect::<String>();
    let [one, two] = [1, 2].map(|rows| {
        let answer = ask(node, node.node, &chat(&text(rows), &[QUESTION], 1));
        answer.usage["prompt_tokens"].as_u64().expect("usage")
    });
    text(1 + (PROMPT_TOKENS - one) / (two - one))
}

/// A seeded chat whose `turns` alternate between user and assistant. Its answer hardly repeats itself, so speculation
/// leaves its rate steady.
fn chat(system: &str, turns: &[&str], max_tokens: u64) -> Value {
    let roles = ["user", "assistant"].into_iter().cycle();
    let messages = [("system", system)].into_iter().chain(roles.zip(turns.iter().copied()));
    let messages: Value =
        messages.map(|(role, content)| json!({ "role": role, "content": content })).collect();
    json!({
        "model": MODEL, "messages": messages, "max_tokens": max_tokens, "ignore_eos": true,
        "temperature": 1.5, "top_k": 40, "seed": 1, "stream": true, "stream_options": { "include_usage": true },
    })
}

fn ask(machine: &Machine, port: u16, body: &Value) -> Streamed {
    ask_counting_start(machine, port, body, &AtomicUsize::new(0))
}

/// Streams a chat with curl, since the endpoint is in the machine's network namespace.
fn ask_counting_start(machine: &Machine, port: u16, body: &Value, started: &AtomicUsize) -> Streamed {
    let mut curl = machine.program("curl");
    curl.args(["--silent", "--show-error", "--fail", "--no-buffer", "--noproxy", "*", "--max-time", "900"]);
    curl.args(["--header", "content-type: application/json", "--data-binary", "@-"]);
    curl.arg(format!("http://127.0.0.1:{port}/v1/chat/completions"));
    let asked = Instant::now();
    let mut curl = curl.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("curl");
    let mut input = curl.stdin.take().expect("a pipe");
    input.write_all(body.to_string().as_bytes()).expect("curl reads");
    drop(input);
    let answer = Streamed::read(curl.stdout.take().expect("a pipe"), asked, started).expect("JSON");
    let ended = curl.wait().expect("curl");
    assert!(answer.done && answer.error.is_none(), "curl {ended}: {:?}", answer.error);
    answer
}

/// The coordinator sends the next turn to the rack, which comes before laptops in its list.
fn next_turn(
    (coordinator, laptop): (&Machine, &Machine),
    body: &Value,
    at_laptop: &OnceCell<Streamed>,
    cold_s: f64,
) -> Value {
    let (fetched, transfer) = Transfer::during(laptop, || ask(coordinator, coordinator.coordinator, body));
    // Only now, so that the laptop had none of this turn; and only once, since it is hot later.
    let at_laptop = at_laptop.get_or_init(|| ask(laptop, laptop.node, body));
    let ttft_s = fetched.first.expect("content").as_secs_f64();
    let mut figures = comparison(&fetched, at_laptop, &transfer);
    figures["ttft_s"] = ttft_s.into();
    figures["ttft_over_cold"] = (ttft_s / cold_s).into();
    figures
}

/// Three agents run on the laptop when it gets hot, and the one with the shortest context moves.
fn move_answer(laptop: &Machine, system: &str, undisturbed: &Streamed, heat: impl FnOnce()) -> Value {
    let started = &AtomicUsize::new(0);
    let agent = |question: &str| {
        ask_counting_start(laptop, laptop.node, &chat(system, &[question], ANSWER_TOKENS), started)
    };
    let (moved, transfer) = std::thread::scope(|scope| {
        for question in LONGER_QUESTIONS {
            scope.spawn(move || agent(question));
        }
        let wait_for = |answers: usize| {
            eventually("the answers run", SOON, || started.load(Ordering::Relaxed) == answers);
        };
        wait_for(LONGER_QUESTIONS.len());
        let moved = scope.spawn(move || agent(QUESTION));
        wait_for(LONGER_QUESTIONS.len() + 1);
        Transfer::during(laptop, || {
            std::thread::sleep(COOL_TIME);
            heat();
            moved.join().expect("a client")
        })
    });
    let gaps = moved.arrivals.windows(2).map(|pair| (pair[1] - pair[0]).as_secs_f64());
    let pause_s = gaps.fold(0.0, f64::max);
    let mut figures = comparison(&moved, undisturbed, &transfer);
    figures["longest_pause_s"] = pause_s.into();
    figures["pause_over_cold"] = (pause_s / undisturbed.first.expect("content").as_secs_f64()).into();
    figures
}

/// Figures of an answer from the rack, beside the same one from the laptop.
fn comparison(answer: &Streamed, expected: &Streamed, transfer: &Transfer) -> Value {
    let tokens = |answer: &Streamed| answer.usage["completion_tokens"].as_u64();
    json!({
        "prompt_tokens": answer.usage["prompt_tokens"], "peer_tokens": answer.accounting[0]["peer_tokens"],
        "same_text": answer.text == expected.text && tokens(answer) == tokens(expected),
        "sent_mb": transfer.mb, "transfer_s": transfer.seconds(), "transfer_mb_s": transfer.mb_s(),
    })
}
