//! A build halves a laptop's speed. Long prompts are then answered in the rack; the first one moves there before its
//! first token. The laptop answers short ones, those in its cache, and all of them after the build. Real engines, each
//! on a core of its own; another program shares the laptop's core, and the reading of a build is scripted.

use std::process::Command;
use std::time::{Duration, Instant};

use pomona_rig::sensors;
use pomona_rig::{Process, resources};
use pomona_tests::{MODEL, Machine, agent, eventually, greedy};
use serde_json::{Value, json};

use crate::former::{SOON, holders, pin_pair};
use crate::offload::of_role;
use crate::{Scale, keep, quantile};

/// Words of long prompts, which the laptop computes in some seconds, and of short ones.
const LONG_PROMPT_WORDS: usize = 350;
const SHORT_PROMPT_WORDS: usize = 5;
/// Long prompts that set the baseline, and those in each later part.
const BASELINE_PROMPTS: usize = 8;
const PROMPTS_PER_PHASE: usize = 4;
/// A prompt that gets into the laptop's cache through the coordinator's endpoint.
const CACHED_CASE: usize = 1000;
/// Time to report its readings.
const REPORT_DELAY: Duration = Duration::from_secs(3);

pub(crate) fn run(_: Scale) -> Value {
    let folder = tempfile::tempdir().expect("a folder");
    let script = folder.path().join("readings.json");
    let builds = |builds: bool| {
        sensors::write(&script, &json!({ "chip": sensors::LARGE_CHIP, "indexing": builds }));
        std::thread::sleep(REPORT_DELAY);
    };
    builds(false);
    let (mut coordinator, mut laptop, mut rack) = (Machine::empty(), Machine::empty(), Machine::empty());
    pin_pair(&mut coordinator, (&mut laptop, &mut rack), &script);
    let own = of_role(&coordinator, "laptop")["id"].as_str().expect("an id").to_owned();
    let mut asked = 0;
    let mut ask = |words: usize, count: usize| -> Vec<(bool, f64)> {
        let mut one = || {
            asked += 1;
            let (node, seconds) = ask_case(laptop.node, asked, words);
            (node == own, seconds)
        };
        (0..count).map(|_| one()).collect()
    };
    let usual = ask(LONG_PROMPT_WORDS, BASELINE_PROMPTS);
    let build = start_build(0);
    builds(true);
    let first = ask(LONG_PROMPT_WORDS, 1);
    let left = || laptop.log().matches("request continues on another target").count();
    let moved = left();
    let beside = ask(LONG_PROMPT_WORDS, PROMPTS_PER_PHASE);
    let short = ask(SHORT_PROMPT_WORDS, PROMPTS_PER_PHASE);
    // For comparison, without the rack.
    rack.stop();
    eventually("the rack is gone", SOON, || holders(&coordinator, MODEL) == 1);
    let alone = ask(LONG_PROMPT_WORDS, PROMPTS_PER_PHASE);
    ask_case(coordinator.coordinator, CACHED_CASE, LONG_PROMPT_WORDS);
    rack.start_node("mlx");
    eventually("the rack is back", SOON, || holders(&coordinator, MODEL) == 2);
    let (cached_at, _) = ask_case(laptop.node, CACHED_CASE, LONG_PROMPT_WORDS);
    drop(build);
    builds(false);
    let after = ask(LONG_PROMPT_WORDS, PROMPTS_PER_PHASE);

    let p50 = |answers: &[(bool, f64)]| quantile(&answers.iter().map(|(_, s)| *s).collect::<Vec<_>>(), 0.5);
    let here = |answers: &[(bool, f64)]| answers.iter().filter(|(here, _)| *here).count();
    let figures = json!({
        "usual_p50_s": p50(&usual), "first_beside_a_build_s": p50(&first), "left_before_its_first_token": moved,
        "beside_a_build_p50_s": p50(&beside), "without_a_rack_p50_s": p50(&alone), "after_it_p50_s": p50(&after),
        "answered_here": { "usual": here(&usual), "beside_a_build": here(&beside), "short_beside_a_build": here(&short),
            "after_it": here(&after) },
    });
    keep(
        "slowed",
        &json!({ "figures": figures, "usual": usual, "first": first, "beside": beside, "short": short,
            "alone": alone, "after": after }),
    );
    assert_eq!((here(&usual), here(&after)), (BASELINE_PROMPTS, PROMPTS_PER_PHASE), "{figures}");
    assert_eq!((here(&beside), here(&short)), (0, PROMPTS_PER_PHASE), "{figures}");
    assert_eq!(moved, 1, "{figures}");
    assert_eq!(cached_at, own, "a cached prompt left the laptop");
    assert!(p50(&beside) < p50(&alone), "{figures}");
    figures
}

/// Requests one token for a numbered prompt; gives the node that answered, and the seconds that it took.
fn ask_case(port: u16, nth: usize, words: usize) -> (String, f64) {
    let text: String = (0..words).map(|i| format!("{} ", (i * 7 + nth * 31) % 97)).collect();
    let began = Instant::now();
    let mut response = agent()
        .post(format!("http://127.0.0.1:{port}/v1/chat/completions"))
        .send_json(greedy(&format!("Case {nth}: {text}"), 1))
        .expect("an answer");
    let node = response.headers().get("x-pomona-node").expect("who answered");
    let node = node.to_str().expect("an id").to_owned();
    let answer: serde_json::Value = response.body_mut().read_json().expect("JSON");
    assert!(answer["error"].is_null(), "{answer}");
    (node, began.elapsed().as_secs_f64())
}

/// Starts another program that wants all of a core.
fn start_build(core: usize) -> Process {
    let mut busy = Command::new("sh");
    busy.args(["-c", "while :; do :; done"]);
    let started = Process::spawn(&mut resources::pinned(&busy, &pomona_tests::nth_core(core)));
    started.expect("taskset").without_grace()
}
