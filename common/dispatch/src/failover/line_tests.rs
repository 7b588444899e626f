//! A job's line on a fake node that never answers, beside one that answers at once.

use std::sync::Arc;

use parking_lot::Mutex;
use pomona_common::{Accounting, FinishReason, NodeId, ShedLevel};
use tokio::sync::Semaphore;

use super::*;

const SLOW: NodeId = NodeId::from_bits(1);
const FAST: NodeId = NodeId::from_bits(2);

#[derive(Clone)]
struct Nodes {
    is_faster: bool,
    parks: bool,
    /// Keeps the slow node's streams open.
    held: Arc<Mutex<Vec<mpsc::Sender<GenerationEvent>>>>,
    migrations: Arc<Semaphore>,
}

impl Nodes {
    fn new() -> Self {
        Self { is_faster: false, parks: false, held: Arc::default(), migrations: crate::migration_permits() }
    }

    /// Whether a long request has ended on the fast node within a minute.
    async fn moves(&self, is_job_line: bool) -> bool {
        let mut request = Request { class: Class::Batch, ..Request::new("m".parse().unwrap()) };
        (request.prompt, request.resume, request.max_tokens) = ((0..8000).collect(), vec![7; 9], 100);
        request.hints.is_job_line = is_job_line;
        let mut stream = generate(self, &request).await.unwrap();

        let end = async {
            while !matches!(stream.events.recv().await.unwrap(), GenerationEvent::Finished { .. }) {}
        };
        tokio::time::timeout(Duration::from_mins(1), end).await.is_ok()
    }
}

impl Targets for Nodes {
    type Target = NodeId;

    async fn select(&self, request: &Request, avoid: &[NodeId]) -> Result<(NodeId, GrantedStream), Failure> {
        assert!(!request.task.is_warm_up());
        let node = if avoid.contains(&SLOW) { FAST } else { SLOW };
        let (events, receiver) = mpsc::channel(limits::STREAM_EVENTS);

        if node == FAST {
            let end =
                GenerationEvent::Finished { reason: FinishReason::Stop, accounting: Accounting::default() };
            events.try_send(end).unwrap();
        } else if self.parks {
            events.try_send(GenerationEvent::Parked { behind: Some("other".parse().unwrap()) }).unwrap();
        }
        self.held.lock().push(events);
        Ok((node, GrantedStream::here(node, receiver, stop_pair().0)))
    }

    fn faster_node(&self, target: NodeId, _: &Request) -> Option<NodeId> {
        (self.is_faster && target == SLOW).then_some(FAST)
    }

    async fn finds_place(&self, _: NodeId, _: &Request, _: bool) {
        tokio::time::sleep(5 * REBALANCE_INTERVAL).await;
    }

    fn tries_others(_: NodeId) -> bool {
        false
    }

    async fn sheds(&self, _: NodeId, _: ShedLevel) {
        std::future::pending().await
    }

    fn migrations(&self) -> &Semaphore {
        &self.migrations
    }
}

#[tokio::test(start_paused = true)]
async fn only_a_line_moves_to_a_faster_node_and_without_a_warm_up() {
    let unequal = Nodes { is_faster: true, ..Nodes::new() };

    assert!(unequal.moves(true).await);
    assert!(!unequal.moves(false).await);
    assert!(!Nodes::new().moves(true).await);
}

#[tokio::test(start_paused = true)]
async fn a_parked_line_still_finds_another_place() {
    assert!(Nodes { parks: true, ..Nodes::new() }.moves(true).await);
}
