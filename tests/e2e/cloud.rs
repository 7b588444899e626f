//! Requests that no machine answers go to a cloud when that is approved, within its ceilings, and each is written
//! down. The cloud is another cluster: a server of the same API that is really there.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use pomona_rig::events;
use pomona_tests::{Cluster, MODEL, SOON, agent, eventually, greedy};
use serde_json::{Value, json};

struct Reply {
    status: u16,
    cloud: Option<String>,
    node: Option<String>,
    body: String,
}

impl Reply {
    fn text(&self) -> String {
        let body: Value = serde_json::from_str(&self.body).unwrap();
        body["choices"][0]["message"]["content"].as_str().unwrap().to_owned()
    }
}

fn post(port: u16, body: &Value, headers: &[(&str, &str)]) -> Reply {
    let mut request = agent().post(format!("http://127.0.0.1:{port}/v1/chat/completions"));
    for (name, value) in headers {
        request = request.header(*name, *value);
    }
    let mut response = request.send_json(body).unwrap();
    let header = |name: &str| {
        let value = response.headers().get(name)?;
        Some(value.to_str().unwrap().to_owned())
    };
    Reply {
        status: response.status().as_u16(),
        cloud: header("x-pomona-cloud"),
        node: header("x-pomona-node"),
        body: response.body_mut().read_to_string().unwrap(),
    }
}

fn batch(port: u16) -> Reply {
    post(port, &greedy("Hi", 6), &[("x-pomona-class", "batch")])
}

#[track_caller]
fn refused(reply: &Reply, why: &str) {
    assert!(reply.status == 503 && reply.body.contains(why), "{why}: {} {}", reply.status, reply.body);
    assert_eq!(reply.cloud, None);
}

#[track_caller]
fn ok(cluster: &Cluster, arguments: &[&str]) {
    let (ok, _, errors) = cluster.pomona(arguments);
    assert!(ok, "{arguments:?}: {errors}");
}

/// A server that redirects every request: following it would pass on the key.
fn redirecting() -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    std::thread::spawn(move || {
        for socket in listener.incoming() {
            let Ok(mut socket) = socket else { return };
            whole_request(&mut socket);
            let _ = socket.write_all(
                b"HTTP/1.1 307 Elsewhere\r\nlocation: http://127.0.0.1:1/\r\nconnection: close\r\ncontent-length: 0\r\n\r\n",
            );
        }
    });
    port
}

/// A server that begins every answer, and ends none: it breaks off, or waits until the client leaves. Counts the
/// clients that left.
fn beginning(breaks_off: bool) -> (u16, Arc<AtomicUsize>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    let left = Arc::new(AtomicUsize::new(0));
    let count = left.clone();
    std::thread::spawn(move || {
        for socket in listener.incoming() {
            let Ok(mut socket) = socket else { return };
            let left = count.clone();
            std::thread::spawn(move || {
                whole_request(&mut socket);
                let _ = socket.write_all(
                    b"HTTP/1.1 200 OK\r\ncontent-type: text/event-stream\r\n\r\n\
                      data: {\"choices\":[{\"delta\":{\"content\":\"Apples\"}}]}\n\n",
                );
                if !breaks_off {
                    while socket.read(&mut [0; 64]).is_ok_and(|count| count > 0) {}
                    left.fetch_add(1, Ordering::SeqCst);
                }
            });
        }
    });
    (port, left)
}

/// Closing before its end would send a reset instead of an answer.
fn whole_request(socket: &mut TcpStream) {
    let (mut read, mut buffer) = (Vec::new(), [0; 4096]);
    while !read.ends_with(b"}") {
        match socket.read(&mut buffer) {
            Ok(count) if count > 0 => read.extend_from_slice(&buffer[..count]),
            _ => return,
        }
    }
}

/// Configuration of a cloud at this port.
fn cloud(name: &str, port: u16) -> String {
    format!(
        "[cloud.{name}]\nurl = \"http://127.0.0.1:{port}/v1\"\n\
         models.{MODEL} = {{ name = \"{MODEL}\", input = 1000, output = 1000 }}\n"
    )
}

/// Two clusters: one at home, whose batch work goes to machines in a rack that it does not have, and the cloud.
pub(crate) fn home_and_away() -> (Cluster, Cluster) {
    let away = Cluster::start("echo:1");
    let keyless = format!(
        "{}key_env = \"POMONA_TEST_NO_SUCH_KEY\"\n",
        cloud("keyless", 1).replace("models", "parallel = 1\nmodels")
    );
    let clouds = [cloud("away", away.coordinator), cloud("lost", redirecting()), keyless];
    // The test goes on without a key at the team's port after it has made some.
    let home =
        Cluster::laptop("echo:1", &format!("[security]\nproxies_need_keys = false\n{}", clouds.concat()));
    ok(&home, &["fallback", "set", "batch=rack,cloud:keyless,cloud:lost,cloud:away"]);
    (home, away)
}

#[test]
fn only_unserved_requests_spill_to_an_approved_cloud() {
    let (home, away) = home_and_away();
    for port in [home.coordinator, home.node] {
        eventually("the list is known", SOON, || batch(port).status == 503);
        refused(&batch(port), "cloud:away: it is not approved: `pomona cloud approve away`");
    }
    assert_eq!(post(home.node, &greedy("Hi", 6), &[]).status, 200, "interactive stays");
    for name in ["away", "lost", "keyless"] {
        ok(&home, &["cloud", "approve", name, "--days", "1", "--money", "5", "--tokens", "3k"]);
    }

    answers_are_passed_on(&home, &away);
    usage_is_settled(&home, &away);
    log_of_what_went_out(&home);
    kept_at_home(&home);
    ceilings(&home);

    ok(&home, &["cloud", "revoke", "away"]);
    refused(&batch(home.coordinator), "cloud:away: it is not approved");
    let (_, changes, _) = home.pomona(&["audit"]);
    for action in ["cloud.approve", "cloud.revoke", "model.private", "key.budget"] {
        assert!(changes.contains(action), "{changes}");
    }
}

/// The cloud's answer arrives unchanged at both kinds of endpoint, streamed or not.
fn answers_are_passed_on(home: &Cluster, away: &Cluster) {
    let there = post(away.coordinator, &greedy("Hi", 6), &[]).text();
    for port in [home.coordinator, home.node] {
        let reply = batch(port);
        assert_eq!(
            (reply.status, reply.cloud.as_deref(), reply.node.as_deref()),
            (200, Some("away"), None),
            "{}",
            reply.body
        );
        assert_eq!(reply.text(), there);
        let mut streamed = greedy("Hi", 6);
        streamed["stream"] = true.into();
        streamed["stream_options"] = json!({ "include_usage": true });
        let reply = post(port, &streamed, &[("x-pomona-class", "batch")]);
        let events = events::parse(&reply.body).unwrap();
        let parts = events.iter().filter_map(events::content);
        assert_eq!(parts.collect::<String>(), there, "{}", reply.body);
        let usage = &events.last().unwrap()["usage"];
        assert_eq!(usage["completion_tokens"], 6, "{}", reply.body);
        assert!(reply.body.ends_with("data: [DONE]\n\n"));
    }
}

/// Exactly the four answers of [`answers_are_passed_on`] are charged.
fn usage_is_settled(home: &Cluster, away: &Cluster) {
    let of = |name: &str| {
        let list = home.json(&["cloud", "list"]);
        let clouds = list["clouds"].as_array().unwrap();
        clouds.iter().find(|cloud| cloud["name"] == name).unwrap().clone()
    };
    let prompt = post(away.coordinator, &greedy("Hi", 6), &[]);
    let prompt: Value = serde_json::from_str(&prompt.body).unwrap();
    let tokens = 4 * prompt["usage"]["total_tokens"].as_u64().unwrap();
    eventually("the answers are settled", SOON, || of("away")["month"]["tokens"] == tokens);
    // A thousandth of the currency each.
    let money: f64 = of("away")["month"]["money"].as_str().unwrap().parse().unwrap();
    assert!((money - tokens as f64 / 1e3).abs() < 1e-9, "{money}");
    let by = of("away")["approval"]["by"].as_str().unwrap().to_owned();
    assert!(!by.is_empty(), "somebody answers for it");
    // This one was asked three times, then left alone; no redirect was followed, and nothing charged.
    let lost = of("lost");
    assert!(lost["left_alone_s"].is_u64(), "{lost}");
    eventually("nothing is counted", SOON, || of("lost")["month"]["money"] == "0.00");
    let keyless = of("keyless");
    assert!(keyless["problem"].as_str().unwrap().contains("POMONA_TEST_NO_SUCH_KEY is not set"));
    assert_eq!(keyless["month"]["requests"], 0);
}

fn log_of_what_went_out(home: &Cluster) {
    let log = home.json(&["cloud", "spills", "--last", "99"]);
    let entries = log.as_array().unwrap();
    let to = |cloud: &str| {
        let is_there = |entry: &&Value| entry["deed"]["subject"].as_str().unwrap().starts_with(cloud);
        entries.iter().filter(is_there).count()
    };
    assert_eq!(to("away http://127.0.0.1:"), 4, "{log}");
    assert!(to("lost http://127.0.0.1:") >= 3 && to("keyless ") == 0, "{log}");
    let last = &entries.last().unwrap()["deed"];
    assert!(last["detail"].as_str().unwrap().contains("\"class\":\"batch\""), "{last}");
    assert!(!log.to_string().contains("Hi"), "no prompts");
}

/// Private keys and models, and what would mean something else elsewhere.
fn kept_at_home(home: &Cluster) {
    let at = home.coordinator;
    let key = |arguments: &[&str]| {
        let made = home.json(&[&["key", "create"], arguments].concat());
        format!("Bearer {}", made["key"].as_str().unwrap())
    };
    let asked =
        |key: &str| post(at, &greedy("Hi", 6), &[("x-pomona-class", "batch"), ("authorization", key)]);
    let open = key(&["open"]);
    let works = |key: &str| eventually("the key is known", SOON, || asked(key).status != 401);
    works(&open);
    assert_eq!(asked(&open).cloud.as_deref(), Some("away"));
    for (name, more) in [("secret", "--private"), ("racks", "--pool=rack")] {
        let key = key(&[name, more]);
        works(&key);
        refused(&asked(&key), "API key is limited to the team's own machines");
    }
    // A key's own ceiling.
    ok(home, &["cloud", "budget", "open", "0.01"]);
    refused(&asked(&open), "the API key's monthly cloud budget");
    ok(home, &["cloud", "budget", "open", "none"]);

    ok(home, &["cloud", "private", MODEL]);
    refused(&batch(at), &format!("`{MODEL}` is private"));
    let (placed, _, why) = home.pomona(&["model", "place", MODEL, "--pool", "rented"]);
    assert!(!placed && why.contains("cannot be private"), "{why}");
    ok(home, &["cloud", "private", MODEL, "--no"]);
    let mut special = greedy("Hi", 6);
    special["top_k"] = 5.into();
    refused(
        &post(at, &special, &[("x-pomona-class", "batch")]),
        "`top_k` is not a standard OpenAI parameter",
    );
    let confined = [("x-pomona-class", "batch"), ("x-pomona-pools", "laptop, rack")];
    refused(&post(at, &greedy("Hi", 6), &confined), "the team's own machines");
    let spilled = [("x-pomona-class", "batch"), ("x-pomona-spilled", "1")];
    refused(&post(at, &greedy("Hi", 6), &spilled), "spilled over from another cluster");
    assert_eq!(batch(at).cloud.as_deref(), Some("away"));
}

fn ceilings(home: &Cluster) {
    let at = home.coordinator;
    for (money, tokens, why) in
        [("5", "1", "this month's token limit"), ("0.001", "5M", "this month's spending limit")]
    {
        ok(home, &["cloud", "approve", "away", "--days", "1", "--money", money, "--tokens", tokens]);
        refused(&batch(at), why);
    }
    let days = ["--days", "1"];
    for (arguments, why) in [
        (["nobody", "--money", "5", "--tokens", "5"], "not configured on this coordinator"),
        (["away", "--money", "-5", "--tokens", "5"], "not an amount of money"),
        (["away", "--money", "5", "--tokens", "lots"], "not a number of tokens"),
    ] {
        let arguments = [&arguments[..], &days[..]].concat();
        let (done, _, errors) = home.pomona(&[&["cloud", "approve"], &arguments[..]].concat());
        assert!(!done && errors.contains(why), "{arguments:?}: {errors}");
    }
}

/// At both kinds of endpoint: what is cut off is said so and booked in full, and a client that leaves ends the answer.
#[test]
fn incomplete_cloud_response_is_charged_in_full() {
    let (breaking, _) = beginning(true);
    let (endless, left) = beginning(false);
    let clouds = [cloud("breaking", breaking), cloud("endless", endless)];
    let home = Cluster::laptop("echo:1", &clouds.concat());
    for name in ["breaking", "endless"] {
        ok(&home, &["cloud", "approve", name, "--days", "1", "--money", "100", "--tokens", "1M"]);
    }
    let tokens = |name: &str| {
        let list = home.json(&["cloud", "list"]);
        let clouds = list["clouds"].as_array().unwrap();
        let cloud = clouds.iter().find(|cloud| cloud["name"] == name).unwrap();
        cloud["month"]["tokens"].as_u64().unwrap()
    };
    let mut streamed = greedy("Hi", 600);
    streamed["stream"] = true.into();
    for (nth, port) in [(1, home.coordinator), (2, home.node)] {
        ok(&home, &["fallback", "set", "batch=rack,cloud:breaking"]);
        eventually("it is asked", SOON, || {
            batch(port).body.contains("cloud:breaking failed mid-response: the connection closed")
        });
        ok(&home, &["fallback", "set", "batch=rack,cloud:endless"]);
        let body = streamed.to_string();
        eventually("a client has left in the middle", SOON, || {
            let mut client = TcpStream::connect(("127.0.0.1", port)).unwrap();
            client.set_read_timeout(Some(Duration::from_secs(5))).unwrap();
            write!(
                client,
                "POST /v1/chat/completions HTTP/1.1\r\nhost: 127.0.0.1\r\nx-pomona-class: batch\r\n\
                 content-length: {}\r\n\r\n{body}",
                body.len()
            )
            .unwrap();
            let (mut read, mut buffer) = (Vec::new(), [0; 4096]);
            while let Ok(count) = client.read(&mut buffer) {
                read.extend_from_slice(&buffer[..count]);
                if count == 0 || String::from_utf8_lossy(&read).contains("Apples") {
                    break;
                }
            }
            String::from_utf8_lossy(&read).contains("Apples")
        });
        eventually("the cloud is left", SOON, || left.load(Ordering::SeqCst) >= nth);
    }
    // Without a count the reservation is booked.
    assert!(tokens("endless") >= 2 * 600 && tokens("breaking") >= 2 * 6);
}

#[test]
fn unpriced_cloud_serves_within_its_token_ceiling() {
    let away = Cluster::start("echo:1");
    let unpriced = cloud("unpriced", away.coordinator).replace(", input = 1000, output = 1000", "");
    let home = Cluster::laptop("echo:1", &(unpriced + &cloud("priced", away.coordinator)));
    let approve = |name, tokens| home.pomona(&["cloud", "approve", name, "--days", "1", "--tokens", tokens]);
    let (is_approved, _, errors) = approve("priced", "1M");
    assert!(!is_approved && errors.contains("--money"), "{errors}");
    let (is_approved, said, errors) = approve("unpriced", "1M");
    assert!(is_approved && said.contains("has no prices"), "{said}{errors}");
    ok(&home, &["fallback", "set", "batch=rack,cloud:unpriced"]);
    eventually("the cloud answers", SOON, || batch(home.coordinator).cloud.as_deref() == Some("unpriced"));
    assert!(approve("unpriced", "10").0);
    refused(&batch(home.coordinator), "this month's token limit");

    assert!(approve("unpriced", "1M").0);
    let key = home.json(&["key", "create", "ci"]);
    ok(&home, &["cloud", "budget", "ci", "5"]);
    let bearer = format!("Bearer {}", key["key"].as_str().unwrap());
    let headers = [("x-pomona-class", "batch"), ("authorization", bearer.as_str())];
    eventually("a budget of money is not bypassed", SOON, || {
        let reply = post(home.coordinator, &greedy("Hi", 6), &headers);
        reply.status == 503 && reply.body.contains("no prices")
    });
}
