//! LiteLLM's real proxy: in front of a cluster, as the cloud of another, and with its configuration imported.

use std::fmt::Write as _;

use pomona_rig::servers::Server;
use pomona_tests::{Cluster, MODEL, agent, greedy, installed};
use serde_json::Value;

/// API key of the proxy.
const MASTER_KEY: &str = "sk-litellm-test";

/// A proxy that ends with the test.
struct Proxy {
    server: Server,
    folder: tempfile::TempDir,
}

/// Starts one for this endpoint.
fn proxy(behind: u16) -> Proxy {
    let packages = installed("POMONA_TEST_LITELLM");
    let folder = tempfile::tempdir().unwrap();
    let mut config = String::new();
    write!(
        config,
        "model_list:\n  - model_name: {MODEL}\n    litellm_params:\n      model: openai/{MODEL}\n      \
         api_base: http://127.0.0.1:{behind}/v1\n      api_key: none\n      rpm: 600\n      max_parallel_requests: 4\n    \
         model_info: {{ input_cost_per_token: 0.000001, output_cost_per_token: 0.000002 }}\n\
         general_settings:\n  master_key: {MASTER_KEY}\nlitellm_settings:\n  num_retries: 0\n  drop_params: true\n"
    )
    .unwrap();
    std::fs::write(folder.path().join("config.yaml"), config).unwrap();
    let mut command = pomona_tests::python(&packages);
    command
        .arg(packages.join("bin/litellm"))
        .arg("--config")
        .arg(folder.path().join("config.yaml"))
        .args(["--telemetry", "False"])
        // Nothing is fetched.
        .env("LITELLM_LOCAL_MODEL_COST_MAP", "True")
        .env("NO_PROXY", "*")
        .current_dir(folder.path());
    let server = Server::start(&mut command, &folder.path().join("log"), "/health/liveliness").unwrap();
    Proxy { server, folder }
}

fn chat(port: u16, body: &Value, class: &str) -> (u16, Option<String>, Value) {
    let mut response = agent()
        .post(format!("http://127.0.0.1:{port}/v1/chat/completions"))
        .header("authorization", &format!("Bearer {MASTER_KEY}"))
        .header("x-pomona-class", class)
        .send_json(body)
        .unwrap();
    let cloud = response.headers().get("x-pomona-cloud");
    let cloud = cloud.map(|name| name.to_str().unwrap().to_owned());
    let status = response.status().as_u16();
    let text = response.body_mut().read_to_string().unwrap();
    (status, cloud, serde_json::from_str(&text).unwrap_or(Value::String(text)))
}

fn content(answer: &Value) -> &str {
    let content = answer["choices"][0]["message"]["content"].as_str();
    content.unwrap_or_else(|| panic!("{answer}"))
}

#[test]
#[ignore = "large: `cargo xtask test servers`"]
fn litellm_works_as_client_and_upstream() {
    let away = Cluster::start("echo:1");
    let proxy = proxy(away.coordinator);
    // In front: whole and streamed answers are the same as the cluster's own.
    let (_, _, own) = chat(away.coordinator, &greedy("Hi", 6), "batch");
    let (status, _, through) = chat(proxy.server.port, &greedy("Hi", 6), "batch");
    assert_eq!((status, content(&through)), (200, content(&own)), "{through}");
    let mut streamed = greedy("Hi", 6);
    streamed["stream"] = true.into();
    let (status, _, events) = chat(proxy.server.port, &streamed, "batch");
    let events = events.as_str().unwrap_or_default();
    assert!(status == 200 && events.trim_end().ends_with("data: [DONE]"), "{events}");

    // Behind: the cloud of another cluster, with its key in a file.
    let key = proxy.folder.path().join("key");
    std::fs::write(&key, MASTER_KEY).unwrap();
    let models = format!("models.{MODEL} = {{ name = \"{MODEL}\", input = 1, output = 2 }}\n");
    let port = proxy.server.port;
    let cloud =
        format!("[cloud.litellm]\nurl = \"http://127.0.0.1:{port}/v1\"\nkey_file = {key:?}\n{models}");
    // Its configuration, imported: the cluster behind it is the cloud.
    let file = proxy.folder.path().join("config.yaml");
    let (ok, imported, errors) = away.pomona(&["import", "litellm", file.to_str().unwrap()]);
    assert!(ok, "{errors}");
    assert!(
        imported.contains("[cloud.127]") && imported.contains("general_settings.master_key"),
        "{imported}"
    );
    let home = Cluster::laptop("echo:1", &format!("{cloud}{imported}"));
    for name in ["litellm", "127"] {
        let approve = ["cloud", "approve", name, "--days", "1", "--money", "1", "--tokens", "1M"];
        assert!(home.pomona(&approve).0);
        let list = format!("batch=rack,cloud:{name}");
        assert!(home.pomona(&["fallback", "set", &list]).0);
        for body in [&greedy("Hi", 6), &greedy("Hello there", 9)] {
            let (status, cloud, answer) = chat(home.coordinator, body, "batch");
            assert_eq!((status, cloud.as_deref()), (200, Some(name)), "{answer}");
            assert_eq!(content(&answer), content(&chat(away.coordinator, body, "batch").2));
            let tokens = &answer["usage"]["completion_tokens"];
            assert_eq!(*tokens, body["max_tokens"], "{answer}");
        }
    }
}
