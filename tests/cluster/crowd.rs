//! A crowd of batch clients arrives within a second at nodes with real engines, while a person and a health check keep
//! asking the first node. Runs with the default queues, then with those of docs/concepts/routing.md that refuse quickly.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use pomona_tests::{Machine, StopOnDrop, eventually, get_from, greedy};
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::task::JoinSet;

use crate::former::{SOON, lead, start_engine, status};
use crate::offload::{ask_for, ask_until, batch};
use crate::{Scale, keep, quantile};

const ARRIVAL: Duration = Duration::from_secs(1);
const HEALTH_INTERVAL: Duration = Duration::from_millis(50);

/// What one client of the crowd saw before it left.
#[derive(Debug, Default)]
struct Response {
    /// The HTTP status and the seconds until it came; `None` while the request is queued.
    status: Option<(u16, f64)>,
    has_retry_after: bool,
    has_error_event: bool,
}

pub(crate) fn run(scale: Scale) -> Value {
    let mut coordinator = Machine::empty();
    lead(&mut coordinator);
    let mut nodes: Vec<Machine> = (0..scale.pick(1, 3)).map(|_| Machine::empty()).collect();
    for (nth, node) in nodes.iter_mut().enumerate() {
        node.set("OPENBLAS_NUM_THREADS", "1");
        start_engine(&coordinator, node, "rack", nth + 1);
        // As in a rack, the person's engine shares its processor with no other engine.
        node.pin_engine(nth.min(1));
    }
    // After their start: the nodes have to raise their own limits, which are 256 on a Mac.
    pomona_probe::allow_open_files(pomona_common::limits::OPEN_FILES);
    let clients = scale.pick(400, 2000);
    let stay = Duration::from_secs(scale.pick(10, 30) as u64);
    let unloaded = ask_for(&nodes[0], stay / 3);
    // The first answer of an engine is slow, which would flatter the comparison.
    let unloaded: Vec<f64> = unloaded.into_iter().skip(1).map(|(_, ttft)| ttft).collect();
    let mut figures = json!({ "clients": clients, "ttft_unloaded_p95_s": quantile(&unloaded, 0.95) });
    if scale == Scale::Full {
        figures["default_queues"] = measure(&nodes, clients, stay..stay);
        wait_until_idle(&coordinator);
    }
    coordinator.json(&["slo", "set", "batch.wait_s=1", "batch.queue=8"]);
    coordinator.json(&["fallback", "set", "batch=rack,rented,laptop,local"]);
    eventually("the nodes have both settings", SOON, || {
        let has_both = |log: String| log.contains("fallbacks=1 slos=1");
        nodes.iter().map(Machine::log).all(has_both)
    });
    // On a slow machine a status takes long; what counts is that each client gets one while the others stay.
    let timeout = if scale == Scale::Short { SOON } else { stay };
    figures["short_queues"] = measure(&nodes, clients, stay..timeout);
    keep("crowd", &figures);
    assert_eq!(figures["short_queues"]["queued"], 0, "{figures}");
    wait_until_idle(&coordinator);
    figures
}

fn wait_until_idle(coordinator: &Machine) {
    eventually("no work is left of clients that are gone", SOON, || {
        let is_idle = |node: &Value| batch(node, "running") + batch(node, "waiting") == 0;
        let status = status(coordinator);
        status["nodes"].as_array().is_some_and(|nodes| nodes.iter().all(is_idle))
    });
}

fn measure(nodes: &[Machine], clients: usize, stay: Range<Duration>) -> Value {
    let done = AtomicBool::new(false);
    let (responses, asked, health) = std::thread::scope(|scope| {
        let stops = StopOnDrop(&done);
        let person = scope.spawn(|| ask_until(&nodes[0], 8, &done));
        let health = scope.spawn(|| check_health(nodes[0].node, &done));
        let responses = crowd(nodes, clients, stay);
        drop(stops);
        (responses, person.join().unwrap(), health.join().unwrap())
    });
    for response in &responses {
        let is_right = match response.status {
            Some((200, _)) => !response.has_error_event,
            Some((429, _)) => response.has_retry_after,
            other => other.is_none(),
        };
        assert!(is_right, "{response:?}");
    }
    let seconds_until = |wanted: u16| -> Vec<f64> {
        let statuses = responses.iter().filter_map(|response| response.status);
        statuses.filter_map(|(status, seconds)| (status == wanted).then_some(seconds)).collect()
    };
    let (answered, refused) = (seconds_until(200), seconds_until(429));
    assert!(!answered.is_empty() && !refused.is_empty());
    let ttft: Vec<f64> = asked.into_iter().map(|(_, ttft)| ttft).collect();
    json!({
        "answered": answered.len(), "refused": refused.len(), "queued": clients - answered.len() - refused.len(),
        "status_within_2_s": answered.iter().chain(&refused).filter(|seconds| **seconds <= 2.0).count(),
        "answered_max_s": quantile(&answered, 1.0), "refused_max_s": quantile(&refused, 1.0),
        "ttft_p95_s": quantile(&ttft, 0.95), "ttft_max_s": quantile(&ttft, 1.0),
        "health_p99_ms": quantile(&health, 0.99), "health_max_ms": quantile(&health, 1.0),
    })
}

/// Milliseconds of health checks, each on a new connection.
fn check_health(port: u16, done: &AtomicBool) -> Vec<f64> {
    let mut samples = Vec::new();
    while !done.load(Ordering::Relaxed) {
        let began = Instant::now();
        assert_eq!(get_from(port, "/healthz").0, 200);
        samples.push(began.elapsed().as_secs_f64() * 1e3);
        std::thread::sleep(HEALTH_INTERVAL);
    }
    samples
}

/// Clients leave at the start of `stay` if all have a status by then, and at its end at the latest.
fn crowd(nodes: &[Machine], clients: usize, stay: Range<Duration>) -> Vec<Response> {
    let (least, most) = (stay.start, stay.end);
    let statuses = Arc::new(AtomicUsize::new(0));
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.unwrap().block_on(async {
        let mut tasks = JoinSet::new();
        for nth in 0..clients {
            let port = nodes[nth % nodes.len()].node;
            let statuses = statuses.clone();
            tasks.spawn(async move {
                tokio::time::sleep(ARRIVAL.mul_f64(nth as f64 / clients as f64)).await;
                let mut response = Response::default();
                let has_stayed = async {
                    tokio::time::sleep(least).await;
                    while statuses.load(Ordering::Relaxed) < clients {
                        tokio::time::sleep(HEALTH_INTERVAL).await;
                    }
                };
                tokio::select! {
                    () = ask(port, nth, &mut response, &statuses) => {}
                    _ = tokio::time::timeout(most, has_stayed) => {}
                }
                response
            });
        }
        tasks.join_all().await
    })
}

async fn ask(port: u16, nth: usize, response: &mut Response, statuses: &AtomicUsize) {
    let mut body = greedy(&format!("Chapter {nth}"), 400);
    body["stream"] = true.into();
    body["ignore_eos"] = true.into();
    let body = body.to_string();
    let head = "POST /batch/v1/chat/completions HTTP/1.1\r\nhost: localhost\r\nconnection: close";
    let request = format!("{head}\r\ncontent-length: {}\r\n\r\n{body}", body.len());
    let began = Instant::now();
    let mut socket = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
    socket.write_all(request.as_bytes()).await.unwrap();
    let mut lines = BufReader::new(socket).lines();
    let first = lines.next_line().await.unwrap().expect("a status line");
    let status = first.split(' ').nth(1).unwrap().parse().unwrap();
    response.status = Some((status, began.elapsed().as_secs_f64()));
    statuses.fetch_add(1, Ordering::Relaxed);
    while let Some(line) = lines.next_line().await.unwrap() {
        response.has_retry_after |= line.starts_with("retry-after:");
        response.has_error_event |= line.starts_with("data: ") && line.contains("\"error\":");
    }
}
