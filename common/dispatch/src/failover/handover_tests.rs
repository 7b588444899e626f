//! Moves of long answers between fake nodes, in paused time.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use pomona_common::{Accounting, Chunk, FinishReason, NodeId, Reuse, ShedLevel};
use tokio::sync::{Semaphore, watch};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::sleep;

use super::*;

const PROMPT: u32 = 8000;
/// Time for one token of an answer.
const STEP: Duration = Duration::from_millis(20);
/// Time to fetch or prefill one token.
const PREFILL: Duration = Duration::from_millis(1);
/// Time for a grant, in which a source generates several tokens.
const GRANT: Duration = Duration::from_millis(70);
const SECOND: Duration = Duration::from_secs(1);

fn node(target: u8) -> NodeId {
    NodeId::from_bits(target.into())
}

#[derive(Default)]
struct Engines {
    /// Granted requests, in order.
    requests: Vec<(u8, Request)>,
    running: Vec<(u8, AbortHandle)>,
    dead: Vec<u8>,
    /// Tokens in each node's cache.
    cached: BTreeMap<u8, u32>,
    tasks: JoinSet<()>,
}

/// Nodes 0, 1 and 2, asked in this order. Node 0 has the prompt cached, and can be drained.
#[derive(Clone)]
struct Cluster {
    engines: Arc<Mutex<Engines>>,
    is_draining: watch::Sender<bool>,
    migrations: Arc<Semaphore>,
}

impl Cluster {
    fn new() -> Self {
        let engines = Engines { cached: [(0, PROMPT)].into(), ..Engines::default() };
        Self {
            engines: Arc::new(Mutex::new(engines)),
            is_draining: watch::Sender::new(false),
            migrations: crate::migration_permits(),
        }
    }

    fn kill(&self, target: u8) {
        let mut engines = self.engines.lock();
        engines.dead.push(target);
        for (_, task) in engines.running.iter().filter(|(at, _)| *at == target) {
            task.abort();
        }
    }

    fn running(&self) -> Vec<u8> {
        let engines = self.engines.lock();
        let running = engines.running.iter().filter(|(_, task)| !task.is_finished());
        running.map(|(target, _)| *target).collect()
    }

    /// The node of each granted request, and whether it was a warm-up.
    fn requests(&self) -> Vec<(u8, bool)> {
        let engines = self.engines.lock();
        let requests = engines.requests.iter();
        requests.map(|(target, request)| (*target, request.task.is_warm_up())).collect()
    }

    /// Generates an answer whose tokens are their positions.
    async fn answer(self, target: u8, request: Request, events: mpsc::Sender<GenerationEvent>) {
        let resumed = request.resume.len() as u32;
        let known = request.prompt.len() as u32 + resumed;
        let cached = self.engines.lock().cached.get(&target).copied().unwrap_or(0);
        let missing = known.saturating_sub(cached);
        tokio::select! {
            () = sleep(PREFILL * missing) => {}
            () = events.closed() => return,
        }
        self.engines.lock().cached.insert(target, known);
        for position in resumed..request.max_tokens {
            sleep(STEP).await;
            let chunk = Chunk { position, tokens: vec![position], logprobs: Vec::new() };
            if events.try_send(GenerationEvent::Chunk(chunk)).is_err() {
                return;
            }
        }
        let is_fetched = request.hints.kv_source == Some(node(0)) && missing >= PROMPT;
        let _ = events.try_send(GenerationEvent::Reuse(Reuse {
            peer_tokens: if is_fetched { PROMPT } else { 0 },
            ..Reuse::default()
        }));
        let accounting =
            Accounting { cached_tokens: cached, node: Some(node(target)), ..Accounting::default() };
        let reason = FinishReason::Length;
        let _ = events.try_send(GenerationEvent::Finished { reason, accounting });
    }
}

impl Targets for Cluster {
    type Target = u8;

    async fn select(&self, request: &Request, avoid: &[u8]) -> Result<(u8, GrantedStream), Failure> {
        sleep(GRANT).await;
        let mut engines = self.engines.lock();
        let is_free = |target: &u8| !avoid.contains(target) && !engines.dead.contains(target);
        let is_sought = |target: &u8| request.seek.node().is_none_or(|only| only == node(*target));
        let target = (0..3).filter(is_free).find(is_sought).ok_or(Failure::NodeLost)?;
        let (events, receiver) = mpsc::channel(limits::STREAM_EVENTS);
        let task = engines.tasks.spawn(self.clone().answer(target, request.clone(), events));
        engines.running.push((target, task));
        engines.requests.push((target, request.clone()));
        Ok((target, GrantedStream::here(node(target), receiver, stop_pair().0)))
    }

    fn tries_others(_: u8) -> bool {
        false
    }

    async fn sheds(&self, _: u8, _: ShedLevel) {
        std::future::pending().await
    }

    async fn drains(&self, target: u8) {
        let mut is_draining = self.is_draining.subscribe();
        let _ = is_draining.wait_for(|is_draining| *is_draining && target == 0).await;
    }

    fn migrations(&self) -> &Semaphore {
        &self.migrations
    }
}

fn request(prompt: u32, max_tokens: u32) -> Request {
    Request { prompt: (0..prompt).collect(), max_tokens, ..Request::new("m".parse().unwrap()) }
}

/// An answer as its client saw it.
#[derive(Debug, Default)]
struct Received {
    longest_pause: Duration,
    peer_tokens: u32,
    last_node: Option<NodeId>,
}

/// Reads an answer whose node is drained after a second; `script` starts then. Checks that each token comes once, and
/// that nothing runs afterwards.
async fn drained(cluster: &Cluster, request: &Request, script: impl Future<Output = ()>) -> Received {
    let mut stream = generate(cluster, request).await.unwrap();
    let read = async {
        let (mut received, mut tokens, mut last) = (Received::default(), Vec::new(), Instant::now());
        while let Some(event) = stream.events.recv().await {
            match event {
                GenerationEvent::Chunk(chunk) => {
                    received.longest_pause = received.longest_pause.max(last.elapsed());
                    last = Instant::now();
                    tokens.extend(chunk.tokens);
                }
                GenerationEvent::Reuse(reuse) => received.peer_tokens = reuse.peer_tokens,
                GenerationEvent::Finished { accounting, .. } => received.last_node = accounting.node,
                GenerationEvent::Failed(failure) => panic!("{failure}"),
                _ => {}
            }
        }
        assert_eq!(tokens, (0..request.max_tokens).collect::<Vec<_>>());
        received
    };
    let drain = async {
        sleep(SECOND).await;
        cluster.is_draining.send_replace(true);
        script.await;
    };
    let (received, ()) = tokio::join!(read, drain);
    sleep(2 * STEP).await;
    assert!(cluster.running().is_empty(), "{:?}", cluster.running());
    received
}

#[tokio::test(start_paused = true)]
async fn tokens_flow_while_the_target_warms_up() {
    for class in Class::ALL {
        let cluster = Cluster::new();
        let request = Request { class, ..request(PROMPT, 1000) };
        let received = drained(&cluster, &request, async {}).await;
        assert_eq!(cluster.requests(), [(0, false), (1, true), (1, true), (1, false)]);
        assert!(received.longest_pause < PREFILL * PROMPT / 20, "{received:?}");
        assert_eq!((received.peer_tokens, received.last_node), (PROMPT, Some(node(1))));
    }
}

#[tokio::test(start_paused = true)]
async fn the_target_continues_exactly_what_the_client_has() {
    let cluster = Cluster::new();
    let mut stream = generate(&cluster, &request(PROMPT, 1000)).await.unwrap();
    let mut from_source = 0;
    while let Some(GenerationEvent::Chunk(chunk)) = stream.events.recv().await {
        from_source += chunk.tokens.len();
        cluster.is_draining.send_replace(true);
    }
    let (_, switch) = cluster.engines.lock().requests.pop().unwrap();
    assert_eq!((switch.seek, switch.resume.len()), (Seek::At(node(1)), from_source));
}

#[tokio::test(start_paused = true)]
async fn a_short_context_finishes_on_a_drained_node() {
    let cluster = Cluster::new();
    drained(&cluster, &request(100, 500), async {}).await;
    assert_eq!(cluster.requests(), [(0, false)]);
}

#[tokio::test(start_paused = true)]
async fn a_prompt_in_prefill_leaves_a_drained_node_only_after_its_first_token() {
    let cluster = Cluster::new();
    cluster.engines.lock().cached.clear();
    drained(&cluster, &request(PROMPT, 1000), async {}).await;
    assert_eq!(cluster.requests(), [(0, false), (1, true), (1, true), (1, false)]);
}

#[tokio::test(start_paused = true)]
async fn a_target_that_dies_in_its_warm_up_causes_no_pause() {
    let cluster = Cluster::new();
    let script = async {
        sleep(3 * SECOND).await;
        cluster.kill(1);
    };
    let received = drained(&cluster, &request(PROMPT, 1000), script).await;
    assert_eq!(cluster.requests(), [(0, false), (1, true), (2, true), (2, true), (2, false)]);
    assert!(received.longest_pause < PREFILL * PROMPT / 20, "{received:?}");
}

#[tokio::test(start_paused = true)]
async fn a_source_that_dies_in_a_warm_up_fails_over() {
    let cluster = Cluster::new();
    let script = async {
        sleep(3 * SECOND).await;
        cluster.kill(0);
        sleep(SECOND).await;
        assert_eq!(cluster.running(), [1], "the warm-up is cancelled");
    };
    drained(&cluster, &request(PROMPT, 1000), script).await;
    assert_eq!(cluster.requests(), [(0, false), (1, true), (1, false)]);
}

#[tokio::test(start_paused = true)]
async fn the_end_of_the_answer_cancels_its_warm_up() {
    let cluster = Cluster::new();
    let received = drained(&cluster, &request(PROMPT, 200), async {}).await;
    assert_eq!(cluster.requests(), [(0, false), (1, true)]);
    assert_eq!((received.peer_tokens, received.last_node), (0, Some(node(0))));
}

#[tokio::test(start_paused = true)]
async fn the_end_of_the_drain_cancels_a_warm_up() {
    let cluster = Cluster::new();
    let script = async {
        sleep(SECOND).await;
        assert_eq!(cluster.running(), [0, 1]);
        cluster.is_draining.send_replace(false);
        sleep(3 * SECOND).await;
        assert_eq!(cluster.running(), [0]);
    };
    let received = drained(&cluster, &request(PROMPT, 1000), script).await;
    assert_eq!(received.last_node, Some(node(0)));
}

#[tokio::test(start_paused = true)]
async fn a_client_that_leaves_cancels_the_warm_up() {
    let cluster = Cluster::new();
    let stream = generate(&cluster, &request(PROMPT, 1000)).await.unwrap();
    sleep(SECOND).await;
    cluster.is_draining.send_replace(true);
    sleep(SECOND).await;
    assert_eq!(cluster.running(), [0, 1]);
    drop(stream);
    sleep(2 * STEP).await;
    assert!(cluster.running().is_empty());
}
