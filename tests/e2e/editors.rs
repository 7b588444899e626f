//! The class that each editor's requests get with the manual's settings. A hot laptop moves unmarked requests, which
//! are interactive by `default`.

use std::fs;

use pomona_tests::{Cluster, MODEL, agent, greedy, root};
use serde_json::{Value, json};

/// `packages/openai-adapters` of continuedev/continue keeps the user agent of OpenAI's SDK.
const CONTINUE: &str = "OpenAI/JS 5.23.2";
/// llama.vim a1c8e6e and minuet 479487c run curl, and name no user agent.
const CURL: &str = "curl/8.7.1";
const ZED: &str = "Zed/0.198.3 (macos; aarch64)";
/// From `baseFetchFetcher.ts` of microsoft/vscode.
const VS_CODE: &str = "GitHubCopilotChat/0.31.2";
/// From a capture of Xcode 27 in macMLX's design notes.
const XCODE: &str = "Xcode/25183.107.5 CFNetwork/3896.100.1.1.1 Darwin/27.0.0";
/// llama.vscode sends its requests with this library.
const LLAMA_VSCODE: &str = "axios/1.8.2";
/// From published captures of requests by Cursor's servers.
const CURSOR: &str = "Cursor/1.0";

const CHAT: &str = "/chat/completions";

#[test]
fn editors_that_follow_the_manual_are_marked() {
    let cluster = Cluster::start("echo");
    let chat = greedy("Hi", 1);
    let marks =
        json!({ "model": MODEL, "max_tokens": 1, "prompt": "<|fim_prefix|>a<|fim_suffix|>b<|fim_middle|>" });
    // At the end of a file, minuet's suffix is a line break.
    let suffix = json!({ "model": MODEL, "max_tokens": 1, "prompt": "a", "suffix": "\n" });
    let infill = json!({ "model": MODEL, "n_predict": 1, "input_prefix": "a", "input_suffix": "\n" });
    for (path, user_agent, body, reason) in [
        (path_in("Continue", "apiBase") + CHAT, CONTINUE, &chat, "endpoint"),
        (path_in("Continue's completion", "apiBase") + "/completions", CONTINUE, &marks, "client"),
        (path_in("Zed", "language_models") + CHAT, ZED, &chat, "client"),
        (path_in("Zed", "edit_predictions"), ZED, &marks, "client"),
        (path_in("Neovim with llama.vim", "endpoint_fim"), CURL, &infill, "client"),
        (path_in("Neovim with llama.vim", "endpoint_inst"), CURL, &chat, "endpoint"),
        (path_in("Neovim with minuet", "end_point"), CURL, &suffix, "client"),
        (path_in("VS Code", "\"url\""), VS_CODE, &chat, "client"),
        (path_in("VS Code with llama.vscode", "endpoint") + "/infill", LLAMA_VSCODE, &infill, "client"),
        (path_in("Cursor", "Base URL") + CHAT, CURSOR, &chat, "client"),
        // Its settings have only a port.
        (format!("/v1{CHAT}"), XCODE, &chat, "client"),
    ] {
        assert_eq!(
            class_of(&cluster, &path, user_agent, body),
            ["interactive", reason],
            "{user_agent} at {path}"
        );
    }
}

#[test]
fn continue_searches_on_the_laptop_and_indexes_as_batch() {
    let cluster = Cluster::start("echo");
    let path = path_in("Continue's completion", "apiBase") + "/embeddings";
    for (inputs, expected) in [(1, ["interactive", "client"]), (128, ["batch", "default"])] {
        let body = json!({ "model": MODEL, "input": vec!["a"; inputs] });
        assert_eq!(class_of(&cluster, &path, CONTINUE, &body), expected, "{inputs} inputs");
    }
}

/// Path of the first URL after `setting` in an editor's recipe.
fn path_in(title: &str, setting: &str) -> String {
    let manual = fs::read_to_string(root().join("docs/guides/clients.md")).unwrap();
    let (_, section) = manual.split_once(&format!("\n## {title}\n")).unwrap();
    let recipe = section.split("```").nth(1).unwrap();
    let (_, rest) = recipe.split_once(setting).unwrap();
    let (_, url) = rest.split_once("://").unwrap();
    let url = url.split(['"', '\n']).next().unwrap();
    url.find('/').map_or("", |at| &url[at..]).to_owned()
}

/// The class of a request and its reason. The test model neither fills in nor embeds, but refusals name both too.
fn class_of(cluster: &Cluster, path: &str, user_agent: &str, body: &Value) -> [String; 2] {
    let request = agent().post(format!("http://127.0.0.1:{}{path}", cluster.coordinator));
    let response = request.header("user-agent", user_agent).send_json(body).unwrap();
    ["x-pomona-class", "x-pomona-class-reason"].map(|name| {
        let value = response.headers().get(name);
        let value = value.unwrap_or_else(|| panic!("{path}: status {} without {name}", response.status()));
        value.to_str().unwrap().to_owned()
    })
}
