//! Answers whose steps fail on some nodes.

use std::sync::Arc;

use parking_lot::Mutex;
use pomona_common::{Accounting, Chunk, FinishReason, NodeId, ShedLevel};
use tokio::sync::Semaphore;

use super::*;

const TOKENS: u32 = 5;
const FLOOD_TOKENS: u32 = 2 * limits::STREAM_EVENTS as u32;

#[derive(Clone, Copy)]
enum Node {
    Healthy,
    FailsAt(u32),
    SpoiledAt(u32),
    /// The node's GPU cannot finish the prompt.
    Hopeless,
    /// The node is silent for so long from the start.
    StallsFor(Duration),
    /// The node generates more than the client's buffer holds.
    Floods,
    Full,
}

#[derive(Clone)]
struct Cluster {
    nodes: Vec<Node>,
    granted: Arc<Mutex<Vec<u8>>>,
    migrations: Arc<Semaphore>,
    began: Instant,
}

fn step_failed() -> GenerationEvent {
    GenerationEvent::Failed(Failure::StepFailed { detail: "NaN".into() })
}

fn finished() -> GenerationEvent {
    GenerationEvent::Finished { reason: FinishReason::Length, accounting: Accounting::default() }
}

impl Targets for Cluster {
    type Target = u8;

    /// Asks the first node that is not excluded, even one to avoid.
    async fn select(&self, request: &Request, _: &[u8]) -> Result<(u8, GrantedStream), Failure> {
        let id = |target: u8| NodeId::from_bits(target.into());
        let mut nodes = (0u8..).zip(&self.nodes);
        let Some((target, node)) = nodes.find(|(target, _)| !request.hints.excluded.contains(&id(*target)))
        else {
            return Err(Failure::not_loaded(&"m".parse().unwrap(), "no node"));
        };
        let (end, last) = match *node {
            Node::Healthy => (TOKENS, finished()),
            Node::FailsAt(position) => (position, step_failed()),
            Node::SpoiledAt(position) => (position, GenerationEvent::Failed(Failure::SpoiledAnswer)),
            Node::Hopeless => {
                let failure = Failure::DeviceFailed { detail: "Metal".into() };
                (0, GenerationEvent::Failed(failure))
            }
            Node::StallsFor(stall) if self.began.elapsed() < stall => return Err(Failure::NodeLost),
            Node::StallsFor(_) => (TOKENS, finished()),
            Node::Floods => (FLOOD_TOKENS, finished()),
            Node::Full => {
                return Err(Failure::Overloaded { detail: "full".into(), retry_after_s: 1 });
            }
        };
        self.granted.lock().push(target);
        let (sender, events) = mpsc::channel(end as usize + 1);
        for position in request.resume.len() as u32..end {
            let chunk = Chunk { position, tokens: vec![position], logprobs: Vec::new() };
            sender.try_send(GenerationEvent::Chunk(chunk)).unwrap();
        }
        sender.try_send(last).unwrap();
        Ok((target, GrantedStream::here(id(target), events, stop_pair().0)))
    }

    fn tries_others(_: u8) -> bool {
        false
    }

    async fn sheds(&self, _: u8, _: ShedLevel) {
        std::future::pending().await
    }

    fn migrations(&self) -> &Semaphore {
        &self.migrations
    }
}

fn cluster_of(nodes: &[Node]) -> Cluster {
    let migrations = crate::migration_permits();
    Cluster { nodes: nodes.to_vec(), granted: Arc::default(), migrations, began: Instant::now() }
}

fn request(max_tokens: u32) -> Request {
    Request { max_tokens, ..Request::new("m".parse().unwrap()) }
}

/// The tokens and the last event of an answer, and the nodes that granted it.
async fn answer(nodes: &[Node]) -> (Vec<u32>, GenerationEvent, Vec<u8>) {
    let cluster = cluster_of(nodes);
    let mut stream = generate(&cluster, &request(TOKENS)).await.unwrap();
    let (mut tokens, mut last) = (Vec::new(), None);
    while let Some(event) = stream.events.recv().await {
        match event {
            GenerationEvent::Chunk(chunk) => tokens.extend(chunk.tokens),
            other => last = Some(other),
        }
    }
    let granted = cluster.granted.lock().clone();
    (tokens, last.unwrap(), granted)
}

#[tokio::test(start_paused = true)]
async fn a_failed_step_fails_over_before_and_after_the_first_token() {
    for position in [0, 3] {
        let answered = answer(&[Node::FailsAt(position), Node::Healthy]).await;
        assert_eq!(answered, (vec![0, 1, 2, 3, 4], finished(), vec![0, 1]));
    }
}

#[tokio::test(start_paused = true)]
async fn each_node_fails_once_and_the_client_gets_the_cause_at_once() {
    let began = Instant::now();
    let answered = answer(&[Node::FailsAt(0), Node::FailsAt(2)]).await;
    assert_eq!(answered, (vec![0, 1], step_failed(), vec![0, 1]));
    assert_eq!(began.elapsed(), Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn a_full_node_is_waited_for_and_does_not_hide_the_cause() {
    let began = Instant::now();
    let answered = answer(&[Node::FailsAt(1), Node::Full]).await;
    assert_eq!(answered, (vec![0], step_failed(), vec![0]));
    assert_eq!(began.elapsed(), FAILOVER_TIMEOUT);
}

#[tokio::test(start_paused = true)]
async fn a_spoiled_answer_is_neither_continued_nor_taken_for_complete() {
    let spoiled = GenerationEvent::Failed(Failure::SpoiledAnswer);
    for position in [2, TOKENS] {
        let answered = answer(&[Node::SpoiledAt(position), Node::Healthy]).await;
        assert_eq!(answered, ((0..position).collect::<Vec<_>>(), spoiled.clone(), vec![0]));
    }
}

#[tokio::test(start_paused = true)]
async fn a_hopeless_prompt_ends_engines_on_two_nodes_at_most_and_gets_the_error_at_which_agents_compact() {
    let (tokens, failed, asked) = answer(&[Node::Hopeless]).await;
    assert_eq!((tokens, asked), (vec![], vec![0]));
    assert_eq!(failed, GenerationEvent::Failed(Failure::StepFailed { detail: "Metal".into() }));

    assert_eq!(answer(&[Node::Hopeless; 4]).await, (vec![], failed, vec![0, 1]));
    assert_eq!(answer(&[Node::Hopeless, Node::Healthy]).await.1, finished());
}

#[tokio::test(start_paused = true)]
async fn a_request_waits_through_a_stall_before_its_grant_for_as_long_as_after_it() {
    let short = Node::StallsFor(FAILOVER_TIMEOUT - Duration::from_secs(1));
    assert_eq!(answer(&[short]).await.1, finished());

    let gone = cluster_of(&[Node::StallsFor(Duration::MAX)]);
    assert_eq!(generate(&gone, &request(TOKENS)).await.err(), Some(Failure::NodeLost));
    assert_eq!(gone.began.elapsed(), FAILOVER_TIMEOUT);
}

#[tokio::test(start_paused = true)]
async fn a_client_that_falls_behind_is_told_so() {
    let mut stream = generate(&cluster_of(&[Node::Floods]), &request(FLOOD_TOKENS)).await.unwrap();
    tokio::time::sleep(Duration::from_secs(1)).await;

    let mut last = None;
    while let Some(event) = stream.events.recv().await {
        last = Some(event);
    }
    assert_eq!(last, Some(GenerationEvent::Failed(Failure::SlowReader)));
}
