//! A team's fine-tune on the real engine: its way to a second Mac, and what its answers say of their making.

use std::fs;
use std::path::PathBuf;

use pomona_tests::file_server::Hub;
use pomona_tests::{Machine, SOON, eventually, post_to, root};
use serde_json::{Value, json};

use crate::tiny;

const CHAT: &str = "/v1/chat/completions";

fn adapter() -> PathBuf {
    root().join("node/engine/tests/adapters/q4")
}

fn question(model: &str) -> Value {
    json!({ "model": model, "messages": [{ "role": "user", "content": "Hi" }], "max_tokens": 24, "ignore_eos": true })
}

/// The body of an answer, and the headers with its fingerprint and its Mac.
fn ask(port: u16, path: &str, body: &Value, header: (&str, &str)) -> Option<(Value, [String; 2])> {
    let request =
        pomona_rig::http::agent().post(format!("http://127.0.0.1:{port}{path}")).header(header.0, header.1);
    let mut response = request.send(body.to_string()).ok().filter(|response| response.status() == 200)?;
    let headers = ["x-pomona-fingerprint", "x-pomona-node"]
        .map(|name| response.headers().get(name).map_or_default(|value| value.to_str().unwrap().to_owned()));
    Some((serde_json::from_str(&response.body_mut().read_to_string().unwrap()).unwrap(), headers))
}

/// Waits for an answer of the team's endpoint that is made on this Mac.
fn answer_on(team: &Machine, mac: &Machine, body: &Value) -> Value {
    let mut answer = None;
    eventually("the Mac answers", SOON, || {
        answer = ask(team.coordinator, CHAT, body, ("x-pomona-nodes", &mac.node_id()));
        answer.is_some()
    });
    let (answer, [fingerprint, node]) = answer.unwrap();
    assert_eq!((json!(fingerprint), node), (answer["system_fingerprint"].clone(), mac.node_id()));
    answer
}

fn report(team: &Machine, answer: &Value) -> Value {
    let arguments = ["report", "--request", answer["id"].as_str().unwrap()];
    eventually("the ledger has the request", SOON, || team.pomona(&arguments).0);
    team.json(&arguments)
}

fn text(answer: &Value) -> &Value {
    &answer["choices"][0]["message"]["content"]
}

#[test]
fn a_fine_tune_is_copied_and_an_unseeded_answer_is_repeated_from_its_report() {
    let mut team = tiny::machine("base", "q4", "cpu", |folder| {
        fs::write(folder.join("generation_config.json"), r#"{"temperature":0.7,"top_k":40}"#).unwrap();
    });
    team.json(&["pull", "base", "--adapter", adapter().to_str().unwrap(), "--name", "tuned"]);
    team.start_up("mlx");
    let mut mini = Machine::empty();
    mini.set("POMONA_ENGINE_DEVICE", "cpu");
    mini.join(&team, &["token", "create", "--role", "rack", "--name", "mini"]);
    mini.start_node("mlx");

    let golden: Value = serde_json::from_slice(&fs::read(adapter().join("golden.json")).unwrap()).unwrap();
    let logits: Vec<f64> = serde_json::from_value(golden["logits"].clone()).unwrap();
    let likeliest = logits.iter().copied().fold(f64::MIN, f64::max);
    let expected = likeliest - logits.iter().map(|logit| logit.exp()).sum::<f64>().ln();
    let first = answer_on(&team, &team, &question("tuned"));
    let scored = json!({ "model": "tuned", "prompt": golden["prompt"], "max_tokens": 1, "temperature": 0, "logprobs": 1, "ignore_eos": true });
    let (_, scored) = post_to(team.coordinator, "/v1/completions", &scored);
    let logprob = scored["choices"][0]["logprobs"]["token_logprobs"][0].as_f64().unwrap();
    assert!((logprob - expected).abs() < 1e-3, "{logprob} is not mlx-lm's {expected}");

    let reported = report(&team, &first);
    let (row, sampling) = (&reported["requests"][0], &reported["sampling"][0]);
    assert_eq!(
        (&row["fingerprint"], &row["finish_reason"]),
        (&first["system_fingerprint"], &json!("length"))
    );
    assert_eq!(
        [&sampling["temperature"], &sampling["top_k"], &sampling["top_p"]],
        [&json!(0.7), &json!(40), &json!(1)]
    );

    // What has changed since must not change the repetition.
    team.json(&["model", "sampling", "tuned", "temperature=1.9", "top_p=0.2"]);
    eventually("the mini gets its copy", SOON, || team.pomona(&["pull", "tuned", "--node", "mini"]).0);
    let mut again = question("tuned");
    again.as_object_mut().unwrap().extend(sampling.as_object().unwrap().clone());
    let repeated = answer_on(&team, &mini, &again);
    assert_eq!(
        (text(&repeated), &repeated["system_fingerprint"]),
        (text(&first), &first["system_fingerprint"])
    );
    again["seed"] = (sampling["seed"].as_u64().unwrap() + 1).into();
    assert_ne!(text(&answer_on(&team, &mini, &again)), text(&first));

    let of_base = answer_on(&team, &team, &question("base"));
    assert_ne!(of_base["system_fingerprint"], first["system_fingerprint"]);
    for machine in [&team, &mini] {
        assert_eq!(machine.json(&["model", "show", "tuned"])["fingerprint"], first["system_fingerprint"]);
    }
}

#[test]
fn each_file_that_changes_answers_changes_the_fingerprint() {
    let machine = Machine::empty();
    let changes = [
        ("README.md", "the same model"),
        ("NOTICE", "the same model"),
        ("chat_template.jinja", "{% for message in messages %}{{ message.content }}{% endfor %}"),
        ("generation_config.json", r#"{"temperature":0.3}"#),
        ("generation_config.json", r#"{"eos_token_id":7}"#),
    ];
    let fingerprints = changes.map(|(file, content)| {
        tiny::pull(&machine, "m", "q4", |folder| fs::write(folder.join(file), content).unwrap());
        machine.json(&["model", "show", "m"])["fingerprint"].as_str().unwrap().to_owned()
    });
    assert_eq!(fingerprints[0], fingerprints[1]);
    assert_eq!(std::collections::BTreeSet::from(fingerprints).len(), changes.len() - 1);
}

#[test]
fn a_caller_sees_its_rendered_prompt_and_nothing_runs() {
    let mut team = tiny::machine("m", "q4", "cpu", |_| {});
    team.start_up("echo");
    let answer = answer_on(&team, &team, &question("m"));

    let mut of_responses = question("m");
    of_responses["input"] = of_responses.as_object_mut().unwrap().remove("messages").unwrap();
    for (path, body) in [
        (CHAT, question("m")),
        ("/v1/messages", question("m")),
        ("/v1/messages/count_tokens", question("m")),
        ("/api/chat", question("m")),
        ("/v1/responses", of_responses),
    ] {
        let (shown, _) = ask(team.node, path, &body, ("x-pomona-show-prompt", "true")).unwrap();
        let prompt = json!([{ "text": "(user)Hi(assistant)", "tokens": answer["usage"]["prompt_tokens"] }]);
        assert_eq!(
            (&shown["prompts"], &shown["system_fingerprint"]),
            (&prompt, &answer["system_fingerprint"]),
            "{path}"
        );
    }

    let list = json!({ "model": "m", "prompt": ["a", "bbbb"], "max_tokens": 1 });
    let (list, _) = ask(team.node, "/v1/completions", &list, ("x-pomona-show-prompt", "false")).unwrap();
    assert_eq!(report(&team, &list)["requests"][0]["prompt_tokens"], list["usage"]["prompt_tokens"]);
    report(&team, &answer);
    let all = team.json(&["report", "--since", "yesterday"]);
    let answered = all["requests"].as_array().unwrap().iter().filter(|row| row["output_tokens"] != 0);
    assert_eq!(answered.count(), 2, "{all}");
}

#[test]
fn an_adapter_of_the_hub_is_public_only_with_its_base_and_repository() {
    for (is_base_at_hub, is_private, is_unpublished) in
        [(true, false, false), (true, true, true), (false, false, true)]
    {
        let mut machine = Machine::empty();
        let (base, copy) = (machine.path("base"), machine.path("adapter"));
        tiny::write(&base, "q4");
        fs::create_dir(&copy).unwrap();
        for file in ["adapter_config.json", "adapters.safetensors"] {
            fs::copy(adapter().join(file), copy.join(file)).unwrap();
        }
        let (base, adapter) = (base.to_str().unwrap(), adapter());
        let local = machine.json(&["pull", base, "--adapter", adapter.to_str().unwrap(), "--name", "local"]);

        let hub = Hub::with_commit("team/adapter", &copy, json!({ "private": is_private }));
        if is_base_at_hub {
            hub.add_folder("org/base", base.as_ref());
        }
        machine.set("HF_ENDPOINT", &hub.url);
        machine.set("no_proxy", "127.0.0.1");
        let source = if is_base_at_hub { "org/base" } else { base };
        let pulled = machine.json(&["pull", source, "--adapter", "team/adapter", "--name", "tuned"]);
        assert_eq!(pulled["digests"], local["digests"]);
        let origin = fs::read_to_string(machine.path("node/models/tuned/pomona.hub")).unwrap_or_default();
        assert_eq!(origin.contains("is_unpublished"), is_unpublished, "{origin}");

        let (is_stored, _, why) = machine.pomona(&["pull", "team/adapter"]);
        assert!(!is_stored && why.contains("--adapter"), "{why}");
        assert_eq!(machine.json(&["model", "list", "--partial"]), json!([]));
    }
}

#[test]
fn each_answer_of_a_list_has_its_own_seed_unless_the_client_names_one() {
    let mut team = tiny::machine("m", "q4", "cpu", |_| {});
    team.start_up("mlx");
    answer_on(&team, &team, &question("m"));
    let sample = |prompt: Value, seed: Value| {
        let body = json!({ "model": "m", "prompt": prompt, "seed": seed, "temperature": 2, "max_tokens": 24, "ignore_eos": true });
        post_to(team.node, "/v1/completions", &body).1
    };
    let texts = |answer: &Value| {
        Vec::from_iter(answer["choices"].as_array().unwrap().iter().map(|one| one["text"].to_string()))
    };
    let list = json!(["Hi", "Hi", "Hi", "Hi"]);

    let unseeded = sample(list.clone(), Value::Null);
    assert_eq!(std::collections::BTreeSet::from_iter(texts(&unseeded)).len(), 4, "{unseeded}");
    let seed = report(&team, &unseeded)["sampling"][0]["seed"].as_u64().unwrap();
    assert_eq!(texts(&sample("Hi".into(), (seed + 3).into())), texts(&unseeded)[3..]);

    let seeded = sample(list, 5.into());
    assert_eq!(texts(&seeded), vec![texts(&sample("Hi".into(), 5.into())).remove(0); 4]);
    report(&team, &seeded);
    let says_how = |answer: &Value| {
        team.pomona(&["report", "--request", answer["id"].as_str().unwrap()]).1.contains("had no seed")
    };
    assert!(says_how(&unseeded) && !says_how(&seeded));
}

#[test]
fn a_fine_tune_is_private_with_its_base_and_loses_its_adapter_only_with_a_warning() {
    let mut team = tiny::machine("base", "q4", "cpu", |_| {});
    let adapter = adapter();
    let tune = |team: &Machine, name| {
        team.json(&["pull", "base", "--adapter", adapter.to_str().unwrap(), "--name", name])
    };
    tune(&team, "early");
    team.start_up("echo");
    answer_on(&team, &team, &question("early"));
    let private = |team: &Machine| {
        team.admin("GET", "/admin/v1/clouds", &Value::Null).unwrap().1["private_models"].clone()
    };
    assert_eq!(private(&team), json!([]));

    // Without its node, the coordinator knows of no base.
    team.stop();
    team.start_coordinator();
    eventually("the base is marked", SOON, || team.pomona(&["cloud", "private", "base"]).0);
    assert_eq!(private(&team), json!(["base", "early"]));
    team.stop();
    tune(&team, "offline");
    team.start_up("echo");
    eventually("both fine-tunes are private", SOON, || private(&team) == json!(["base", "early", "offline"]));
    answer_on(&team, &team, &question("early"));
    let (is_done, _, why) = team.pomona(&["cloud", "private", "early", "--no"]);
    assert!(!is_done && why.contains("weights of `base`"), "{why}");
    for model in ["base", "early"] {
        team.json(&["cloud", "private", model, "--no"]);
    }
    assert_eq!(private(&team), json!(["offline"]));
    assert!(team.pomona(&["cloud", "private", "base"]).1.contains("now private too: early."));

    let plain = team.path("plain");
    tiny::write(&plain, "q4");
    let warnings = |name| team.pomona(&["pull", plain.to_str().unwrap(), "--name", name]).2;
    assert!(warnings("early").contains("early loses its adapter") && !warnings("base").contains("adapter"));
}
