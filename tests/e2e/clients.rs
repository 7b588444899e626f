//! Clients that people use: the `openai` package, and curl.

use std::process::Command;

use pomona_tests::{Cluster, MODEL, installed, root};

#[test]
#[ignore = "needs the openai package"]
fn the_openai_package_and_curl_are_served() {
    // The script uses the team's port both with and without a key.
    let cluster = Cluster::with_real_weights("mlx", "[security]\nproxies_need_keys = false");
    let make = |arguments: &[&str]| {
        let made = cluster.json(&[&["key", "create"], arguments].concat());
        made["key"].as_str().unwrap().to_owned()
    };
    let key = make(&["helpers", "--class", "background"]);
    let hasty = make(&["hasty", "--limit", "rpm=1"]);
    let output = pomona_tests::python(&installed("POMONA_TEST_CLIENTS"))
        .arg(root().join("tests/e2e/openai_client.py"))
        .args([cluster.base(), MODEL.to_owned(), key, hasty])
        .output()
        .expect("python3");
    let text = String::from_utf8_lossy(&output.stdout);
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success() && text.contains("all good"), "{text}{errors}");
    let body = format!(
        r#"{{"model":"{MODEL}","messages":[{{"role":"user","content":"What is the capital of France?"}}],"temperature":0,"stream":true}}"#
    );
    let output = Command::new("curl")
        .args(["-sN", "--noproxy", "*", &format!("{}/chat/completions", cluster.base()), "-d", &body])
        .output()
        .expect("curl");
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(text.contains("Paris") && text.ends_with("data: [DONE]\n\n"), "{text}");
}
