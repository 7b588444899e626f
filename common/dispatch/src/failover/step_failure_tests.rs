//! Answers whose steps fail on some nodes.

use std::sync::Arc;

use parking_lot::Mutex;
use pomona_common::{Accounting, Chunk, FinishReason, NodeId, ShedLevel};
use tokio::sync::Semaphore;

use super::*;

const TOKENS: u32 = 5;

#[derive(Clone, Copy)]
enum Node {
    Healthy,
    FailsAt(u32),
    SpoiledAt(u32),
    Full,
}

#[derive(Clone)]
struct Cluster {
    nodes: Vec<Node>,
    granted: Arc<Mutex<Vec<u8>>>,
    migrations: Arc<Semaphore>,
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
            return Err(Failure::ModelNotLoaded { model: "m".into(), detail: "no node".into() });
        };
        let (end, last) = match *node {
            Node::Healthy => (TOKENS, finished()),
            Node::FailsAt(position) => (position, step_failed()),
            Node::SpoiledAt(position) => (position, GenerationEvent::Failed(Failure::spoiled_answer())),
            Node::Full => {
                return Err(Failure::Overloaded { detail: "full".into(), retry_after_s: 1 });
            }
        };
        self.granted.lock().push(target);
        let (sender, events) = mpsc::channel(16);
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

/// The tokens and the last event of an answer, and the nodes that granted it.
async fn answer(nodes: &[Node]) -> (Vec<u32>, GenerationEvent, Vec<u8>) {
    let cluster =
        Cluster { nodes: nodes.to_vec(), granted: Arc::default(), migrations: crate::migration_permits() };
    let request = Request { max_tokens: TOKENS, ..Request::new("m".parse().unwrap()) };
    let mut stream = generate(&cluster, &request).await.unwrap();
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
    let spoiled = GenerationEvent::Failed(Failure::spoiled_answer());
    for position in [2, TOKENS] {
        let answered = answer(&[Node::SpoiledAt(position), Node::Healthy]).await;
        assert_eq!(answered, (Vec::from_iter(0..position), spoiled.clone(), vec![0]));
    }
}
