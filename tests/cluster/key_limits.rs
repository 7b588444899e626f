//! A key with a limit of tokens a day is used at every coordinator and at a node while leaders are suspended and others
//! elected: its use is neither lost nor counted twice.

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use pomona_tests::{Machine, StopOnDrop, agent, eventually, greedy};
use serde_json::{Value, json};

use crate::former::{SOON, found, is_whole, join, status};
use crate::{Scale, keep};

/// Tokens that the key may use in a day: more than a minute of the thousand a second or so that the clients request.
/// Endpoints share their counts once a second, and may exceed the limit by as much.
const DAILY_TOKEN_LIMIT: u64 = 90_000;
/// Share of the limit during which leaders change.
const DISTURBED_SHARE: f64 = 0.7;
const TOKENS: u32 = 60;
/// Pause between requests to an endpoint.
const REQUEST_INTERVAL: Duration = Duration::from_millis(250);
/// Time for which a leader is suspended, and the time between two of them.
const SUSPEND_DURATION: Duration = Duration::from_secs(3);
const SUSPEND_INTERVAL: Duration = Duration::from_secs(4);
/// The limit is reached within this time.
const LIMIT_TIMEOUT: Duration = Duration::from_mins(5);
/// Tolerated error of the count.
const COUNT_TOLERANCE: f64 = 0.05;

pub(crate) fn run(_: Scale) -> Value {
    let mut coordinators = [(); 3].map(|()| Machine::empty());
    found(&mut coordinators, |first| vec!["--coordinator".into(), first.quic()]);
    let mut node = Machine::empty();
    node.pull_model();
    join(&coordinators[0], &node, "rack", Some(&coordinators[0].quic()));
    node.start_node("echo:1");
    let limit = format!("tokens_per_day={DAILY_TOKEN_LIMIT}");
    let made = coordinators[0].json(&["key", "create", "team", "--limit", &limit]);
    let key = made["key"].as_str().expect("a key").to_owned();
    let entries: Vec<u16> = coordinators.iter().map(|one| one.coordinator).chain([node.node]).collect();
    let (done, taken, full) = (AtomicBool::new(false), AtomicU64::new(0), Mutex::new(0));
    for entry in &entries {
        eventually("the key opens the endpoint", SOON, || ask(*entry, &key, &taken) == Ok(200));
    }
    let changes = std::thread::scope(|scope| {
        let _stops = StopOnDrop(&done);
        for entry in &entries {
            let (key, done, taken, full) = (&key, &done, &taken, &full);
            scope.spawn(move || use_up(*entry, key, done, taken, full));
        }
        let changes = disturb(&coordinators, &taken);
        eventually("all endpoints say that the day's tokens are gone", LIMIT_TIMEOUT, || {
            *full.lock().expect("nobody panicked") == entries.len()
        });
        changes
    });
    let taken = taken.load(Ordering::Relaxed);
    let mut counted = 0;
    eventually("all of it is counted", SOON, || {
        let before = std::mem::replace(&mut counted, today(&coordinators[0]));
        std::thread::sleep(Duration::from_secs(2));
        before == counted
    });
    let over = taken as f64 / DAILY_TOKEN_LIMIT as f64;
    let figures = json!({
        "limit": DAILY_TOKEN_LIMIT, "taken": taken, "counted": counted, "leaders": changes,
        "taken_of_limit": over, "counted_of_taken": counted as f64 / taken as f64,
    });
    keep("key_limits", &json!({ "figures": figures }));
    assert!(changes >= 5, "{figures}");
    assert!((1.0 - COUNT_TOLERANCE..=1.0 + COUNT_TOLERANCE).contains(&over), "{figures}");
    assert!(counted.abs_diff(taken) as f64 <= COUNT_TOLERANCE * taken as f64, "{figures}");
    figures
}

fn today(coordinator: &Machine) -> u64 {
    let keys = coordinator.json(&["key", "list"]);
    let key = keys.as_array().and_then(|keys| keys.iter().find(|key| key["name"] == "team"));
    key.and_then(|key| key["spent"]["day"]["tokens"].as_u64()).unwrap_or(0)
}

/// Suspends one leader after the other until another leads; gives the number of changes.
fn disturb(coordinators: &[Machine], taken: &AtomicU64) -> u32 {
    let mut changes = 0;
    while (taken.load(Ordering::Relaxed) as f64) < DISTURBED_SHARE * DAILY_TOKEN_LIMIT as f64 {
        let leads = |machine: &&Machine| status(machine)["raft"]["leads"] == true;
        let Some(leader) = coordinators.iter().find(leads) else {
            std::thread::sleep(Duration::from_millis(100));
            continue;
        };
        leader.signal("STOP");
        let others = coordinators.iter().filter(|one| one.pid() != leader.pid());
        let began = Instant::now();
        eventually("another one leads", SOON, || others.clone().any(|one| leads(&one)));
        std::thread::sleep(SUSPEND_DURATION.saturating_sub(began.elapsed()));
        leader.signal("CONT");
        changes += 1;
        eventually("all are there again", SOON, || is_whole(leader, 3));
        std::thread::sleep(SUSPEND_INTERVAL);
    }
    changes
}

/// Asks one endpoint again and again, until the end; it counts as full once it says that nothing is left today.
fn use_up(entry: u16, key: &str, done: &AtomicBool, taken: &AtomicU64, full: &Mutex<usize>) {
    let mut is_full = false;
    while !done.load(Ordering::Relaxed) {
        let is_refused = ask(entry, key, taken) == Ok(429);
        if is_refused && !std::mem::replace(&mut is_full, true) {
            *full.lock().expect("nobody panicked") += 1;
        }
        std::thread::sleep(REQUEST_INTERVAL);
    }
}

/// The status of one answer; what it took is added.
fn ask(entry: u16, key: &str, taken: &AtomicU64) -> Result<u16, String> {
    let mut body = greedy("Use it up", TOKENS);
    body["ignore_eos"] = true.into();
    let mut response = agent()
        .post(format!("http://127.0.0.1:{entry}/v1/chat/completions"))
        .header("authorization", format!("Bearer {key}"))
        .send_json(&body)
        // Its coordinator is suspended.
        .map_err(|error| error.to_string())?;
    let status = response.status().as_u16();
    let answer: Value = response.body_mut().read_json().map_err(|error| error.to_string())?;
    match status {
        200 => {
            let tokens = answer["usage"]["total_tokens"].as_u64().expect("usage");
            taken.fetch_add(tokens, Ordering::Relaxed);
        }
        429 => assert!(answer.to_string().contains("tokens a day"), "{answer}"),
        // Key or model are not known yet, or no leader is there.
        401 | 404 | 503 => {}
        _ => panic!("{status}: {answer}"),
    }
    Ok(status)
}
