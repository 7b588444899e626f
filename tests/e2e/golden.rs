//! Greedy tokens of the whole path against mlx-lm's: the checked-in ones of
//! `tests/golden/make_greedy.py`, and in the full run live ones on the same weights.

use std::path::Path;
use std::process::Stdio;

use pomona_rig::READY_TIMEOUT;
use pomona_tests::{Cluster, MODEL, agent, eventually, installed, root};
use serde_json::{Value, json};

/// Attempts of a request; each refusal takes seconds.
const RETRIES: usize = 20;
/// Tokens a prompt in CI; the full run takes all 256.
const SHORT: usize = 64;
/// Logits (here log-probabilities) closer than this are a tie, which may fall either way.
const F32_TIE: f64 = 1e-4;
/// The same in bf16: twice the largest gap of mlx-lm itself on this model (`tests/golden/measure_ties.py`).
const BF16_TIE: f64 = 1.5;

/// An answer by its tokens' texts, with the likeliest ones of each position.
struct Answer {
    tokens: Vec<String>,
    likeliest: Vec<Value>,
}

#[test]
fn full_batch_of_twenty_prompts_matches_mlx_lm_tokens() {
    compare_twenty_prompts(None);
}

#[test]
#[ignore = "long: `cargo xtask test servers`"]
fn full_outputs_match_a_live_mlx_lm() {
    compare_twenty_prompts(Some(&installed("POMONA_TEST_ORACLE")));
}

fn compare_twenty_prompts(oracle: Option<&Path>) {
    let goldens: Value =
        serde_json::from_slice(&std::fs::read(root().join("tests/golden/greedy.json")).unwrap()).unwrap();
    let cluster = Cluster::with_real_weights("mlx", "");
    let count = if oracle.is_some() { 256 } else { SHORT };
    let answers = ask_all(&cluster, MODEL, goldens.as_array().unwrap(), count);
    let is_f32 = cluster.engine_build("precision") == "f32";
    let tie = if is_f32 { F32_TIE } else { BF16_TIE };
    compare("the goldens", &goldens, &answers, count, tie);
    if let Some(oracle) = oracle {
        let model = cluster.state.path().join("node/models").join(MODEL);
        compare("mlx-lm, live", &live(oracle, &model, 20, count), &answers, count, tie);
    }
}

#[test]
#[ignore = "large: `cargo xtask test models`"]
fn real_models_of_other_families_match_mlx_lm_tokens() {
    let [files, oracle] =
        ["POMONA_TEST_FAMILIES", "POMONA_TEST_ORACLE"].map(|name| installed(name).into_os_string());
    for file in std::env::split_paths(&files) {
        let name = file.file_name().unwrap().to_str().unwrap().trim_end_matches(".gguf");
        let cluster = Cluster::in_f32();
        let (ok, _, errors) = cluster.pomona(&["model", "pull", "--name", name, file.to_str().unwrap()]);
        assert!(ok, "{errors}");
        eventually("it is loaded", READY_TIMEOUT, || {
            let status = cluster.json(&["status"]);
            let mut loaded = status["loaded"].as_array().into_iter().flatten();
            loaded.any(|loaded| loaded == name)
        });
        let model = cluster.state.path().join("node/models").join(name);
        let goldens = live(Path::new(&oracle), &model, 10, 256);
        assert_same_tokens(&cluster, name, &goldens, 256);
    }
}

/// Holds a model in f32 to the first `count` tokens of each answer of [`live`].
pub(crate) fn assert_same_tokens(cluster: &Cluster, model: &str, goldens: &Value, count: usize) {
    let answers = ask_all(cluster, model, goldens.as_array().unwrap(), count);
    compare(&format!("mlx-lm, live, {model}"), goldens, &answers, count, F32_TIE);
}

/// All prompts at once, every other one as batch: those run in slices, between which the
/// interactive ones pass.
fn ask_all(cluster: &Cluster, model: &str, goldens: &[Value], count: usize) -> Vec<Answer> {
    let ask = &|(i, golden): (usize, &Value)| {
        let tier = if i % 2 == 0 { "flex" } else { "priority" };
        let body = json!({
            "model": model, "prompt": golden["prompt_tokens"], "max_tokens": count, "temperature": 0,
            "logprobs": 5, "ignore_eos": true, "service_tier": tier, "repetition_penalty": 1,
        });
        let send = || {
            let request = agent().post(format!("{}/completions", cluster.base()));
            request.send_json(&body).unwrap()
        };
        // An engine that is slow to grant counts as busy, and clients retry.
        let mut retries = std::iter::repeat_with(send).take(RETRIES);
        let granted = retries.find(|response| response.status() != 429);
        let mut response = granted.expect("the engine stayed busy");
        let answer: Value = response.body_mut().read_json().unwrap();
        assert_eq!(response.status(), 200, "{answer}");
        let logprobs = &answer["choices"][0]["logprobs"];
        let tokens = logprobs["tokens"].as_array().unwrap();
        Answer {
            tokens: tokens.iter().map(|token| token.as_str().unwrap().to_owned()).collect(),
            likeliest: logprobs["top_logprobs"].as_array().unwrap().clone(),
        }
    };
    std::thread::scope(|scope| {
        let spawn = |golden| scope.spawn(move || ask(golden));
        let clients: Vec<_> = goldens.iter().enumerate().map(spawn).collect();
        clients.into_iter().map(|client| client.join().unwrap()).collect()
    })
}

/// Every token is mlx-lm's, but for ties, which are shown; after one the texts differ rightly.
fn compare(what: &str, goldens: &Value, answers: &[Answer], count: usize, tie: f64) {
    let goldens = goldens.as_array().unwrap();
    assert!(goldens.len() >= 10 && goldens.len() == answers.len());
    let (mut equal, mut ties) = (0, 0);
    for (golden, answer) in goldens.iter().zip(answers) {
        let expected = golden["pieces"].as_array().unwrap();
        assert_eq!(answer.tokens.len(), count, "{}", golden["prompt"]);
        for (i, (got, want)) in answer.tokens.iter().zip(expected).enumerate() {
            let want = want.as_str().unwrap();
            if got == want {
                equal += 1;
                continue;
            }
            let logprob = |token: &str| answer.likeliest[i][token].as_f64().unwrap_or(f64::NEG_INFINITY);
            let gap = logprob(got) - logprob(want);
            assert!(gap.abs() <= tie, "{} at {i}: {got:?} is not {want:?}, by {gap}", golden["prompt"]);
            println!("{} at {i}: {got:?} and {want:?} are a tie ({gap:.1e})", golden["prompt"]);
            ties += 1;
            break;
        }
    }
    println!("{what}: {equal} tokens are equal, {ties} ties");
}

/// What mlx-lm says now, on the stored model in 32-bit floats.
pub(crate) fn live(oracle: &Path, model: &Path, prompts: usize, tokens: usize) -> Value {
    let folder = tempfile::tempdir().unwrap();
    let weights = folder.path().join("f32");
    let python = |script: &str| {
        let mut command = pomona_tests::python(oracle);
        command.arg(root().join(script)).stderr(Stdio::null());
        command
    };
    let status = python("xtask/mlx/dequantize.py").arg(model).arg(&weights).status();
    assert!(status.unwrap().success(), "dequantize.py");
    let output = python("tests/golden/make_greedy.py")
        .arg(&weights)
        .args([prompts, tokens].map(|count| count.to_string()))
        .output()
        .unwrap();
    assert!(output.status.success(), "make_greedy.py");
    serde_json::from_slice(&output.stdout).unwrap()
}
