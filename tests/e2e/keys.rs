//! API keys at the coordinator's endpoint: real processes, the admin socket, and `pomona key`.

use std::net::TcpListener;

use pomona_tests::batches::{Client, create_key, input};
use pomona_tests::lan::Lan;
use pomona_tests::{Cluster, MODEL, Machine, SOON, agent, eventually, greedy};
use serde_json::{Value, json};

struct Reply {
    status: u16,
    headers: Vec<(String, String)>,
    body: Value,
}

impl Reply {
    fn header(&self, name: &str) -> &str {
        let found = self.headers.iter().find(|(own, _)| own == name);
        found.map_or("", |(_, value)| value)
    }

    fn code(&self) -> &str {
        self.body["error"]["code"].as_str().unwrap_or_default()
    }
}

fn answered(mut response: ureq::http::Response<ureq::Body>) -> Reply {
    let headers = response.headers().iter();
    let text = |value: &ureq::http::HeaderValue| value.to_str().unwrap_or_default().to_owned();
    let headers = headers.map(|(name, value)| (name.to_string(), text(value))).collect();
    let body = response.body_mut().read_to_string().unwrap();
    Reply {
        status: response.status().as_u16(),
        headers,
        body: serde_json::from_str(&body).unwrap_or(Value::Null),
    }
}

fn ask(port: u16, key: &str, body: &Value) -> Reply {
    let url = format!("http://127.0.0.1:{port}/v1/chat/completions");
    let request = agent().post(url).header("authorization", &format!("Bearer {key}"));
    answered(request.send_json(body).unwrap())
}

fn get(port: u16, key: &str, path: &str) -> Reply {
    let url = format!("http://127.0.0.1:{port}{path}");
    answered(agent().get(url).header("x-api-key", key).call().unwrap())
}

fn make(cluster: &Cluster, name: &str, terms: &[&str]) -> String {
    let made = cluster.json(&[&["key", "create", name], terms].concat());
    made["key"].as_str().unwrap().to_owned()
}

fn say(max_tokens: u32) -> Value {
    greedy("Hello", max_tokens)
}

/// What a key took today, as the cluster has counted it.
fn today(cluster: &Cluster, name: &str) -> Value {
    let keys = cluster.json(&["key", "list"]);
    let keys = keys.as_array().unwrap();
    let key = keys.iter().find(|key| key["name"] == name).unwrap();
    key["spent"]["day"].clone()
}

/// Asks until the key is known: an endpoint hears of it with the next change of the state.
fn known(cluster: &Cluster, key: &str, opens: bool) {
    eventually("the endpoint knows the key", SOON, || {
        (get(cluster.coordinator, key, "/v1/models").status == 200) == opens
    });
}

#[test]
fn keys_enforce_class_scope_limits_and_revocation() {
    // The daily limit is sized for the real vocabulary.
    let mut cluster = Cluster::with_real_weights("echo", &pomona_tests::with_battery(""));
    let port = cluster.coordinator;
    assert_eq!(ask(port, "none", &say(4)).status, 200, "no key is needed on loopback");
    let plain = make(&cluster, "plain", &[]);
    known(&cluster, &plain, true);
    let wrong = format!("{}AAAA", &plain[..plain.len() - 4]);
    let refused = ask(port, &wrong, &say(4));
    assert_eq!((refused.status, refused.code()), (401, "invalid_api_key"));
    assert_eq!(refused.header("www-authenticate"), "Bearer");

    let listed = cluster.pomona(&["--json", "key", "list"]).1;
    assert!(!listed.contains(&plain) && !listed.contains("secret"), "{listed}");
    let table = cluster.pomona(&["key", "list"]).1;
    assert!(table.contains("plain") && table.lines().all(|line| line.chars().count() <= 140), "{table}");

    is_nowhere_at_rest(&cluster, &plain);
    classes_and_scopes(&cluster);
    limits(&mut cluster);
    what_was_changed_is_written_down(&mut cluster);

    let rotated = cluster.json(&["key", "rotate", "plain", "--grace-hours", "1"]);
    let rotated = rotated["key"].as_str().unwrap();
    for key in [rotated, &plain] {
        known(&cluster, key, true);
    }
    let again = cluster.json(&["key", "rotate", "plain", "--grace-hours", "0"]);
    for (key, opens) in [(again["key"].as_str().unwrap(), true), (rotated, false), (&plain, false)] {
        known(&cluster, key, opens);
    }
    assert!(cluster.pomona(&["key", "revoke", "plain"]).0);
    known(&cluster, again["key"].as_str().unwrap(), false);
    let (ok, _, errors) = cluster.pomona(&["key", "revoke", "plain"]);
    assert!(!ok && errors.contains("pomona key list"), "{errors}");
}

#[test]
fn a_proxys_requests_need_a_key_also_after_the_last_is_revoked() {
    let mut desk = Machine::empty();
    desk.pull_model();
    desk.start_up("echo");
    let ports = [desk.node, desk.coordinator];
    let statuses = |key: &str| {
        ports.map(|port| {
            let request = agent().get(format!("http://127.0.0.1:{port}/v1/models"));
            let request = request.header("x-forwarded-for", "192.0.2.7").header("x-api-key", key);
            request.call().map_or(0, |response| response.status().as_u16())
        })
    };
    eventually("a cluster without keys asks for none", SOON, || statuses("none") == [200; 2]);

    let created = desk.json(&["key", "create", "cursor"]);
    eventually("the key opens both ports", SOON, || statuses(created["key"].as_str().unwrap()) == [200; 2]);
    assert_eq!(statuses("none"), [401; 2]);
    eventually("the owner needs no key", SOON, || ask(desk.node, "none", &say(2)).status == 200);

    assert!(desk.pomona(&["key", "revoke", "cursor"]).0);
    eventually("the key is gone", SOON, || statuses(created["key"].as_str().unwrap()) == [401; 2]);
    desk.stop();
    desk.start_up("echo");
    assert_eq!(statuses("none"), [401; 2]);

    desk.stop();
    desk.set("POMONA_PROXIES_NEED_KEYS", "false");
    desk.start_up("echo");
    eventually("the setting admits them", SOON, || statuses("none") == [200; 2]);
}

/// No file of the cluster has the secret, whole or without its prefix, and other users cannot use the admin socket.
fn is_nowhere_at_rest(cluster: &Cluster, key: &str) {
    use std::os::unix::fs::PermissionsExt;
    let (mut folders, mut files) = (vec![cluster.state.path().to_owned()], 0);
    let secret = key.trim_start_matches("sk-pomona-").as_bytes();
    let mut sockets = 0;
    while let Some(folder) = folders.pop() {
        for entry in std::fs::read_dir(folder).unwrap().map(Result::unwrap) {
            let (path, kind) = (entry.path(), entry.file_type().unwrap());
            if kind.is_dir() {
                folders.push(path);
            } else if kind.is_file() {
                let bytes = std::fs::read(&path).unwrap_or_default();
                files += 1;
                let mut windows = bytes.windows(secret.len());
                assert!(!windows.any(|window| window == secret), "{}", path.display());
            } else if !kind.is_symlink() {
                sockets += 1;
                let mode = entry.metadata().unwrap().permissions().mode();
                assert_eq!(mode & 0o777, 0o600, "{}", path.display());
            }
        }
    }
    assert!(files > 5 && sockets > 0, "{files} files, {sockets} sockets");
}

fn what_was_changed_is_written_down(cluster: &mut Cluster) {
    let log = cluster.json(&["audit", "--last", "1000"]);
    let entries = log.as_array().unwrap();
    let of = |action: &str| entries.iter().find(|entry| entry["deed"]["action"] == action);
    let made = &of("key.create").unwrap()["deed"];
    assert!(made["subject"].as_str().unwrap().starts_with("plain "), "{made}");
    assert!(!made["by"].as_str().unwrap().is_empty(), "{made}");
    let changed = &of("key.change").unwrap()["deed"];
    assert!(changed["subject"].as_str().unwrap().starts_with("narrow "), "{changed}");
    let last = &entries[entries.len() - 1];
    let noted = format!("{}:{}", last["number"], last["hash"].as_str().unwrap());
    // A folder a cluster.
    let folder = cluster.state.path().join("coordinator/audit");
    let mut folders = std::fs::read_dir(&folder).unwrap();
    let folder = folders.next().unwrap().unwrap().path();
    let on_disk = || pomona_journal::lines(&folder).unwrap();
    eventually("it is on disk", SOON, || on_disk().len() == entries.len());
    cluster.kill_and_restart();
    let (ok, table, errors) = cluster.pomona(&["audit", "--noted", &noted]);
    assert!(ok && table.contains("key.create") && table.contains(&noted), "{table}{errors}");
    let wrong = format!("{}:{}", last["number"], "0".repeat(64));
    let (ok, _, errors) = cluster.pomona(&["audit", "--noted", &wrong]);
    assert!(!ok && errors.contains("altered"), "{errors}");

    // Changes to the file on disk are detected.
    let file = std::fs::read_dir(&folder).unwrap().next().unwrap().unwrap().path();
    let text = std::fs::read_to_string(&file).unwrap();
    std::fs::write(&file, text.replacen("narrow", "wide", 1)).unwrap();
    let (ok, _, errors) = cluster.pomona(&["audit"]);
    assert!(!ok && errors.contains("broken at entry"), "{errors}");
    std::fs::write(&file, text).unwrap();
    assert!(cluster.pomona(&["audit"]).0);
}

fn classes_and_scopes(cluster: &Cluster) {
    let port = cluster.coordinator;
    let batch = make(cluster, "nightly", &["--class", "batch", "--pool", "laptop"]);
    known(cluster, &batch, true);
    let answer = ask(port, &batch, &say(4));
    assert_eq!(answer.status, 200);
    let class = (answer.header("x-pomona-class"), answer.header("x-pomona-class-reason"));
    assert_eq!(class, ("batch", "key"));
    what_it_took_is_written_down(cluster, &answer);

    let narrow = make(cluster, "narrow", &["--allow-class", "interactive", "--model", "org/other"]);
    known(cluster, &narrow, true);
    let refused = ask(port, &narrow, &say(4));
    assert_eq!((refused.status, refused.code()), (403, "model_not_allowed"));
    let refused = get(port, &narrow, "/metrics");
    assert_eq!((refused.status, refused.code()), (403, "metrics_not_allowed"));
    assert_eq!(get(port, &narrow, "/v1/models").body["data"], json!([]));
    assert_eq!(get(port, &narrow, &format!("/v1/models/{MODEL}")).status, 403);
    for path in ["/v1/ready", "/v1/batch/stats"] {
        let names_model = |key| get(port, key, path).body.to_string().contains(MODEL);
        assert!(names_model(&batch) && !names_model(&narrow), "{path}");
    }
    assert!(cluster.pomona(&["key", "change", "narrow", "--model", "any"]).0);
    eventually("the change is known", SOON, || ask(port, &narrow, &say(4)).status == 200);
    let mut flex = say(4);
    flex["service_tier"] = "flex".into();
    let refused = ask(port, &narrow, &flex);
    assert_eq!((refused.status, refused.code()), (403, "class_not_allowed"));
    let class = ["x-pomona-class", "x-pomona-class-reason"].map(|name| refused.header(name));
    assert_eq!(class, ["batch", "service_tier"], "it says why it was taken for one");
    misspelt_names_are_refused(cluster);

    let elsewhere = make(cluster, "elsewhere", &["--pool", "rack"]);
    known(cluster, &elsewhere, true);
    let refused = ask(port, &elsewhere, &say(4));
    assert_eq!((refused.status, refused.code()), (503, "model_not_loaded"));
    let message = refused.body["error"]["message"].as_str().unwrap();
    assert!(message.contains("in the pools of") && message.contains("rack"), "{message}");

    let (ok, _, errors) =
        cluster.pomona(&["key", "create", "odd", "--class", "batch", "--allow-class", "interactive"]);
    assert!(!ok && errors.contains("batch is not among"), "{errors}");
}

fn misspelt_names_are_refused(cluster: &Cluster) {
    let (made, _, errors) = cluster.pomona(&["key", "create", "nowhere", "--pool", "rak"]);
    assert!(!made && errors.contains("did you mean `rack`?"), "{errors}");
    let misspelt = format!("{MODEL}t");
    let (made, _, errors) = cluster.pomona(&["key", "create", "ahead", "--model", &misspelt]);
    assert!(!made && errors.contains(&format!("did you mean `{MODEL}`?")), "{errors}");
    // The refusal left the name free.
    let (made, _, errors) =
        cluster.pomona(&["key", "create", "ahead", "--model", &misspelt, "--allow-missing-model"]);
    assert!(made && errors.contains("has no model"), "{errors}");
    assert!(cluster.pomona(&["key", "revoke", "ahead"]).0);
}

fn what_it_took_is_written_down(cluster: &Cluster, answer: &Reply) {
    let folder = cluster.state.path().join("coordinator/usage");
    let request = answer.header("x-pomona-request-id");
    let record = || {
        let lines = pomona_journal::lines(&folder).unwrap();
        let line = lines.iter().find(|line| line.contains(request));
        line.map(|line| serde_json::from_str::<Value>(line).unwrap())
    };
    eventually("a record is written", SOON, || record().is_some());
    let record = record().unwrap();
    let of_class = (&record["outcome"], &record["class"], &record["class_reason"]);
    assert_eq!(of_class, (&json!("finished"), &json!("batch"), &json!("key")));
    assert!(record["key"].is_string() && record["took_ms"].as_f64() > Some(0.0), "{record}");
    let (recorded, returned) = (&record["answers"][0], &answer.body["pomona"][0]);
    for field in ["prompt_tokens", "completion_tokens", "node", "knob_version", "decode_ms"] {
        assert!(recorded[field] == returned[field] && !recorded[field].is_null(), "{field}: {record}");
    }
    assert!(!record.to_string().contains("Hello"), "no prompt is written down");
}

fn limits(cluster: &mut Cluster) {
    let port = cluster.coordinator;
    let daily = make(cluster, "daily", &["--limit", "tokens_per_day=100"]);
    let hasty = make(cluster, "hasty", &["--limit", "rpm=2"]);
    known(cluster, &hasty, true);
    let refused = ask(port, &daily, &say(200));
    assert_eq!((refused.status, refused.code()), (400, "key_limit_exceeded"));
    let answer = ask(port, &daily, &say(4));
    assert_eq!(answer.status, 200);
    let used = answer.body["usage"]["total_tokens"].as_u64().unwrap();
    eventually("the cluster has counted it", SOON, || {
        today(cluster, "daily") == json!({ "requests": 2, "tokens": used })
    });
    // The count survives the process that accepted the request.
    cluster.kill_and_restart();
    known(cluster, &daily, true);
    let mut streamed = say(4);
    streamed["stream"] = true.into();
    assert_eq!(ask(port, &daily, &streamed).status, 200);
    eventually("a streamed answer counts the same", SOON, || today(cluster, "daily")["tokens"] == 2 * used);
    let rest = u32::try_from(100 - 2 * used).unwrap();
    let refused = ask(port, &daily, &say(rest));
    assert_eq!((refused.status, refused.code()), (429, "rate_limit_exceeded"));
    assert!(waits(&refused, 86_400));

    // The minute slides, so that some more may come in.
    let asked: Vec<Reply> = (0..8).map(|_| ask(port, &hasty, &say(4))).collect();
    let refused: Vec<&Reply> = asked.iter().filter(|one| one.status == 429).collect();
    assert!((4..=6).contains(&refused.len()), "{}", refused.len());
    assert!(refused.iter().all(|one| waits(one, 120)));
    eventually("what is over the limit counts nothing", SOON, || {
        today(cluster, "hasty")["requests"] == 8 - refused.len()
    });
}

/// Whether a refusal says when to come back, and that is within so many seconds.
#[test]
fn a_small_token_limit_shortens_answers_without_max_tokens() {
    let cluster = Cluster::start("echo");
    let messages = json!([{ "role": "user", "content": "hi" }]);
    for (name, path, body) in [
        ("chat", "chat/completions", json!({ "model": MODEL, "messages": messages })),
        ("plain", "completions", json!({ "model": MODEL, "prompt": "hi" })),
    ] {
        let key = make(&cluster, name, &["--limit", "tokens_per_minute=200"]);
        known(&cluster, &key, true);
        let request = agent().post(format!("http://127.0.0.1:{}/v1/{path}", cluster.coordinator));
        let reply = answered(request.header("x-api-key", &key).send_json(&body).unwrap());
        let tokens = reply.body["usage"]["completion_tokens"].as_u64();
        assert!(tokens.is_some_and(|tokens| tokens <= 100), "{}", reply.body);
    }
}

#[test]
fn key_create_without_a_running_coordinator_says_how_to_start_it() {
    let machine = Machine::empty();
    assert!(machine.pomona(&["init"]).0);
    let (made, _, errors) = machine.pomona(&["key", "create", "team"]);
    assert!(!made && errors.contains("Start it with `pomona up`"), "{errors}");
}

fn waits(refused: &Reply, at_most_s: u64) -> bool {
    let wait_s = refused.header("retry-after").parse::<u64>();
    wait_s.is_ok_and(|wait_s| (1..=at_most_s).contains(&wait_s))
}

/// A model that only the rented machine has.
const OTHER_MODEL: &str = "other-model";

/// A machine that has joined and runs its node.
fn joined(cluster: &Cluster, role: &str, model: &str) -> Machine {
    let mut machine = Machine::empty();
    machine.pull_model_as(model);
    let token = super::join::token(cluster, &["--role", role]);
    let (ok, _, errors) = machine.pomona(&["join", &token, "--coordinator", &cluster.quic()]);
    assert!(ok, "{errors}");
    machine.start_node("echo");
    machine
}

fn is_known_at(port: u16, key: &str) -> bool {
    get(port, key, "/v1/models").status == 200
}

#[test]
fn key_limits_span_nodes_and_rented_machines_hold_no_keys() {
    // A rack machine would get a copy of the rented machine's model.
    let cluster = Cluster::laptop("echo", "");
    let key = make(&cluster, "shared", &["--limit", "rpm=4", "--class", "batch"]);
    let private = make(&cluster, "private", &["--private"]);
    let open = make(&cluster, "open", &[]);
    let mut laptop = joined(&cluster, "laptop", MODEL);
    let rented = joined(&cluster, "rented", OTHER_MODEL);
    eventually("the laptop knows the keys", SOON, || {
        [&key, &private].iter().all(|key| is_known_at(laptop.node, key))
    });
    for port in [laptop.node, cluster.node, cluster.coordinator] {
        let answer = ask(port, &key, &say(4));
        assert_eq!((answer.status, answer.header("x-pomona-class-reason")), (200, "key"));
    }
    eventually("all are counted once", SOON, || today(&cluster, "shared")["requests"] == 3);
    assert_eq!(ask(laptop.node, &key, &say(4)).status, 200);
    for port in [laptop.node, cluster.node, cluster.coordinator] {
        eventually("no entry lets more in", SOON, || {
            ask(port, &key, &say(4)).code() == "rate_limit_exceeded"
        });
    }
    private_work_stays(&cluster, &private, &open);
    assert_eq!(ask(rented.node, &key, &say(4)).code(), "invalid_api_key");
    let kept = || std::fs::read_to_string(rented.state.path().join("node/keys")).unwrap_or_default();
    eventually("it knows only that it is rented", SOON, || {
        let kept: Value = serde_json::from_str(&kept()).unwrap_or_default();
        let learned = &kept["learned"];
        learned["keys"] == json!({}) && learned["role"] == "rented"
    });

    // Without any coordinator, and after a start, the laptop's own endpoint opens as before.
    let file = laptop.state.path().join("node/keys");
    eventually("they are on disk", SOON, || file.exists());
    let mode = std::os::unix::fs::PermissionsExt::mode(&std::fs::metadata(&file).unwrap().permissions());
    assert_eq!(mode & 0o777, 0o600);
    assert!(!std::fs::read_to_string(&file).unwrap().contains(&key));
    drop(cluster);
    assert_eq!(ask(laptop.node, &private, &say(4)).status, 200);
    laptop.stop();
    laptop.start_node("echo");
    assert!(is_known_at(laptop.node, &private));
    let wrong = format!("{}AAAA", &private[..private.len() - 4]);
    assert_eq!(ask(laptop.node, &wrong, &say(4)).code(), "invalid_api_key");
}

/// Whichever entry is asked, a private key's request is not answered by a rented machine.
fn private_work_stays(cluster: &Cluster, private: &str, open: &str) {
    let mut body = say(4);
    body["model"] = OTHER_MODEL.into();
    for port in [cluster.coordinator, cluster.node] {
        eventually("the rented machine answers", SOON, || ask(port, open, &body).status == 200);
        let refused = ask(port, private, &body);
        assert_eq!((refused.status, refused.code()), (503, "model_not_loaded"));
        let message = refused.body["error"]["message"].as_str().unwrap();
        assert!(message.contains("in the pools of"), "{message}");
    }
}

#[test]
#[ignore = "needs network namespaces"]
fn public_endpoint_requires_a_key() {
    let mut lan = Lan::new();
    let names = ["10.77.0.10", "10.77.0.11"].map(|address| lan.host(address));
    let [mut server, mut client] = names.map(|name| Machine::on_lan(&name));
    server.set("POMONA_COORDINATOR_HTTP", "0.0.0.0:7711");
    server.set("POMONA_NODE_HTTP", "0.0.0.0:7710");
    server.json(&["listen", "--http", "--off", "--no-tls"]);
    // The second start follows the revocation of the only key.
    for name in ["first", "second"] {
        server.start_up("echo");
        let mut expect = |key: &str, reply: &str| {
            client.set("POMONA_API_KEY", key);
            for address in ["10.77.0.10:7711", "10.77.0.10:7710"] {
                client.set("POMONA_COORDINATOR_HTTP", address);
                eventually(&format!("{address} says {reply}"), SOON, || {
                    client.pomona(&["chat", "Hello"]).2.contains(reply)
                });
            }
        };
        expect("unknown", "API key");
        let made = server.json(&["key", "create", name]);
        expect(made["key"].as_str().unwrap(), "no model is stored");
        let (ok, _, said) = server.pomona(&["key", "revoke", name]);
        assert!(ok && said.contains("pomona key create"), "{said}");
        expect(made["key"].as_str().unwrap(), "API key");
        server.stop();
    }
}

#[test]
fn ordinary_key_cannot_read_metrics() {
    for (configuration, statuses) in
        [("", [403, 200]), ("[security]\nmetrics_keys = [\"limited\"]", [200, 403])]
    {
        let cluster = Cluster::configured("echo", configuration);
        let keys = [make(&cluster, "limited", &["--limit", "rpm=3"]), make(&cluster, "plain", &[])];
        known(&cluster, &keys[1], true);
        assert_eq!(keys.map(|key| get(cluster.coordinator, &key, "/metrics").status), statuses);
    }
}

/// The problems and remedies of keys and approvals, as the status of a machine has them.
fn expiries(at: &Machine) -> Vec<(String, String)> {
    let status = at.json(&["status"]);
    let items = status["attention"].as_array().into_iter().flatten();
    let text = |item: &Value, field: &str| item[field].as_str().unwrap().to_owned();
    let of_expiry = items.filter(|item| item["topic"] == "expiry");
    of_expiry.map(|item| (text(item, "problem"), text(item, "remedy"))).collect()
}

fn refusal(at: &Machine, arguments: &[&str]) -> String {
    let (ok, out, errors) = at.pomona(arguments);
    assert!(!ok, "{arguments:?}: {out}");
    errors
}

#[test]
fn a_scrapers_key_is_named_before_its_end() {
    let mut office = Machine::with_clocks();
    office.configure("[security]\nmetrics_keys = [\"scraper\"]");
    office.start_coordinator();
    eventually("it leads", SOON, || crate::coordinators::leads(&office));
    for name in ["scraper", "unused"] {
        create_key(&office, name, &["--days", "10"]);
    }

    office.sleep(4 * 86_400);

    eventually("one key is named", SOON, || expiries(&office).len() == 1);
    assert!(expiries(&office)[0].0.contains("key scraper"));
}

#[test]
fn keys_and_approvals_in_use_are_named_until_they_are_prolonged() {
    const DAY_S: u64 = 86_400;
    let cloud = TcpListener::bind("127.0.0.1:0").unwrap();
    let mut office = Machine::with_clocks();
    // `doctor` then looks for no other servers.
    office.set("POMONA_ENGINE", "echo");
    office.configure(&format!(
        "[cloud.away]\nurl = \"http://{}/v1\"\nmodels.{MODEL} = {{ name = \"{MODEL}\", input = 1, output = 1 }}\n",
        cloud.local_addr().unwrap()
    ));
    office.pull_model();
    office.start_up("echo");
    let port = office.coordinator;
    let [nightly, weekly, _, brief] = [("nightly", "10"), ("weekly", "10"), ("unused", "10"), ("brief", "7")]
        .map(|(name, days)| create_key(&office, name, &["--days", days]));
    for key in [&nightly, &weekly, &brief] {
        eventually("the key is served", SOON, || ask(port, key, &say(2)).status == 200);
    }
    let client = Client { port, key: &nightly };
    let job = client.submit(&input([say(2)]));
    let results = client.complete_output(&job, 1);
    office.json(&["cloud", "approve", "away", "--days", "9", "--money", "5", "--tokens", "3k"]);
    office.json(&["fallback", "set", "background=local,cloud:away"]);
    assert!(expiries(&office).is_empty());

    let mut laptop = Machine::with_clocks();
    laptop.join(&office, &["token", "create", "--role", "laptop", "--name", "laptop"]);
    [&office, &laptop].into_iter().for_each(|machine| machine.sleep(4 * DAY_S + 3600));
    // Only the ledger still knows of the request with the key `weekly`. Any summary gathers the records at once.
    office.admin("GET", "/admin/v1/usage/2026-01", &Value::Null).unwrap();
    eventually("all three are named", SOON, || expiries(&office).len() == 3);
    for command in ["status", "doctor"] {
        let (_, out, _) = office.pomona(&[command]);
        let named = ["key nightly", "key weekly", "cloud:away", "key unused", "key brief"];
        assert_eq!(named.map(|name| out.contains(name)), [true, true, true, false, false], "{out}");
    }
    assert!(office.pomona(&["key", "rotate", "weekly"]).1.contains("The key expires in 5 days"));

    laptop.start_node("echo");
    eventually("the laptop sees the cluster", SOON, || laptop.pomona(&["--json", "status"]).0);
    assert!(expiries(&laptop).is_empty(), "only operators see keys");
    laptop.stop();

    office.sleep(11 * DAY_S);
    assert_eq!(client.call("GET", "/v1/batches", &Value::Null).0, 401);
    for command in ["rotate", "create"] {
        let advice = refusal(&office, &["key", command, "nightly"]);
        assert!(advice.contains("`pomona key change nightly --days 90`"), "{advice}");
    }
    for (problem, remedy) in expiries(&office) {
        assert!(problem.contains("expired"), "{problem}");
        let words: Vec<_> = remedy.split('`').nth(1).unwrap().split(' ').skip(1).collect();
        office.json(&words);
    }
    assert!(expiries(&office).is_empty());
    assert_eq!(client.complete_output(&job, 1), results);

    office.json(&["key", "revoke", "nightly", "--yes"]);
    assert!(refusal(&office, &["key", "change", "nightly", "--days", "90"]).contains("pomona key list"));
    assert_eq!(client.call("GET", "/v1/batches", &Value::Null).0, 401);
}
