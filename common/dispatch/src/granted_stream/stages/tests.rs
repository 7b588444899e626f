use std::sync::Arc;

use futures_util::FutureExt;
use parking_lot::Mutex;
use pomona_api::{StopSignal, stop_pair};
use pomona_common::Accounting;
use pomona_common::protocol::generation::Chunk;
use tokio::sync::mpsc;

use super::*;

/// The node's end of a stream.
struct Sender {
    events: mpsc::Sender<GenerationEvent>,
    stop: StopSignal,
}

/// An answer with three stages.
struct Scene {
    stream: GrantedStream,
    answer: Sender,
    stages: Vec<Sender>,
    asked: Arc<Mutex<u32>>,
    seen: Arc<Mutex<Vec<StageEvent>>>,
}

fn node(index: u128) -> NodeId {
    NodeId::from_bits(index)
}

fn stream() -> (Sender, GrantedStream) {
    let ((events, receiver), (handle, stop)) = (mpsc::channel(8), stop_pair());
    (Sender { events, stop }, GrantedStream::here(node(0), receiver, handle))
}

fn token() -> GenerationEvent {
    GenerationEvent::Chunk(Chunk { position: 0, tokens: vec![1], logprobs: Vec::new() })
}

fn energy(joules: f64, source: &str) -> GenerationEvent {
    let source = source.to_owned();
    GenerationEvent::Energy(Energy { joules, source })
}

fn finished(reason: FinishReason, step_share_ms: f64) -> GenerationEvent {
    let accounting = Accounting { step_share_ms, prompt_tokens: 4000, ..Accounting::default() };
    GenerationEvent::Finished { reason, accounting }
}

impl Sender {
    fn send(&self, event: GenerationEvent) {
        self.events.try_send(event).unwrap();
    }

    /// Ends after 100 ms of work for 10 J.
    fn end(&self, reason: FinishReason) {
        self.send(energy(10.0, "rails"));
        self.send(finished(reason, 100.0));
    }

    fn is_stopped(&mut self) -> bool {
        self.stop.stopped().now_or_never().is_some()
    }
}

impl Scene {
    fn new(refuses: Option<u128>) -> Self {
        let (asked, seen) = (Arc::<Mutex<u32>>::default(), Arc::<Mutex<Vec<_>>>::default());
        let (mut stages, mut grants) = (Vec::new(), Vec::new());
        for index in 0..3 {
            let ((sender, granted), asked) = (stream(), asked.clone());
            let grant = async move {
                *asked.lock() += 1;
                (refuses != Some(index)).then_some(granted).ok_or(Failure::EngineLost)
            };
            stages.push(sender);
            grants.push((node(index), grant.boxed()));
        }
        let ((answer, granted), log) = (stream(), seen.clone());
        Self {
            stream: granted.with_stages(Some(Stages::new(grants, move |event| log.lock().push(event)))),
            answer,
            stages,
            asked,
            seen,
        }
    }

    async fn started() -> Self {
        let mut scene = Self::new(None);
        scene.answer.send(GenerationEvent::AwaitsStages);
        assert_eq!(scene.events().await, []);
        assert_eq!(*scene.asked.lock(), 3);
        scene
    }

    /// The events that come without a wait. It cancels a read, as the forwarder does.
    async fn events(&mut self) -> Vec<GenerationEvent> {
        let mut events = Vec::new();
        while let Ok(Some(event)) = tokio::time::timeout(Duration::from_millis(1), self.stream.next()).await {
            events.push(event);
        }
        events
    }
}

#[tokio::test(start_paused = true)]
async fn a_cached_prompt_starts_no_stage() {
    let mut scene = Scene::new(None);
    scene.answer.send(GenerationEvent::Progress);
    scene.answer.send(token());
    // Too late: the answer has begun.
    scene.answer.send(GenerationEvent::AwaitsStages);
    scene.answer.end(FinishReason::Stop);
    let expected =
        [GenerationEvent::Progress, token(), energy(10.0, "rails"), finished(FinishReason::Stop, 100.0)];
    assert_eq!(scene.events().await, expected);
    assert_eq!((*scene.asked.lock(), scene.seen.lock().len()), (0, 0));
}

#[tokio::test(start_paused = true)]
async fn joules_and_engine_time_add_up_and_tokens_count_once() {
    let mut scene = Scene::started().await;
    scene.stages[0].end(FinishReason::Stop);
    scene.stages[1].end(FinishReason::Stop);
    scene.answer.send(token());
    scene.answer.end(FinishReason::Length);
    assert_eq!(scene.events().await, [token()], "one stage has not reported");
    scene.stages[2].end(FinishReason::Cancelled);
    let end = [energy(40.0, "rails"), finished(FinishReason::Length, 400.0)];
    assert_eq!(scene.events().await, end);
    assert_eq!(*scene.seen.lock(), [StageEvent::Started]);
}

#[tokio::test(start_paused = true)]
async fn a_sum_is_no_better_than_its_worst_reading() {
    for (reading, expected) in [(None, None), (Some(energy(5.0, SCRIPTED)), Some(energy(35.0, SCRIPTED)))] {
        let mut scene = Scene::started().await;
        scene.stages[0].end(FinishReason::Stop);
        if let Some(reading) = reading {
            scene.stages[1].send(reading);
        }
        scene.stages[1].send(finished(FinishReason::Stop, 100.0));
        scene.stages[2].end(FinishReason::Stop);
        scene.answer.end(FinishReason::Stop);
        let mut events = scene.events().await;
        assert_eq!(events.pop(), Some(finished(FinishReason::Stop, 400.0)));
        assert_eq!(events.pop(), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn a_lost_stage_stops_the_others_but_not_the_answer() {
    let mut scene = Scene::started().await;
    assert!(!scene.stages.iter_mut().any(Sender::is_stopped));
    scene.stages.remove(1);
    assert_eq!(scene.events().await, []);
    assert!(scene.stages.iter_mut().all(Sender::is_stopped));
    assert!(!scene.answer.is_stopped());
    for stage in &scene.stages {
        stage.end(FinishReason::Cancelled);
    }
    scene.answer.end(FinishReason::Stop);
    let end = [energy(30.0, "rails"), finished(FinishReason::Stop, 300.0)];
    assert_eq!(scene.events().await, end);
    let lost = StageEvent::Failed(node(1), Failure::NodeLost);
    assert_eq!(*scene.seen.lock(), [StageEvent::Started, lost]);
}

#[tokio::test(start_paused = true)]
async fn a_refusal_ends_all_stages_for_good() {
    let mut scene = Scene::new(Some(1));
    scene.answer.send(GenerationEvent::AwaitsStages);
    assert_eq!(scene.events().await, []);
    tokio::time::sleep(ACCOUNTING_WAIT).await;
    // As after a restart of the answer's engine.
    scene.answer.send(GenerationEvent::AwaitsStages);
    assert_eq!(scene.events().await, []);
    assert!(scene.stages.iter().all(|stage| stage.events.is_closed()));
    let refused = StageEvent::Failed(node(1), Failure::EngineLost);
    assert_eq!(*scene.seen.lock(), [StageEvent::Started, refused]);
}

#[tokio::test(start_paused = true)]
async fn a_silent_stage_delays_only_the_accounting_and_briefly() {
    let mut scene = Scene::started().await;
    let began = Instant::now();
    scene.answer.send(token());
    scene.answer.end(FinishReason::Stop);
    assert_eq!(scene.stream.next().await, Some(token()));
    assert_eq!(began.elapsed(), Duration::ZERO);
    assert_eq!(scene.stream.next().await, Some(energy(10.0, "rails")));
    assert!(began.elapsed() < 2 * ACCOUNTING_WAIT);
    assert!(scene.stages.iter().all(|stage| stage.events.is_closed()));
}

#[tokio::test(start_paused = true)]
async fn stages_end_with_their_answer() {
    let mut failed = Scene::started().await;
    failed.answer.send(GenerationEvent::Failed(Failure::EngineLost));
    assert_eq!(failed.events().await.len(), 1);
    let mut lost = Scene::started().await;
    drop(lost.answer);
    assert_eq!(lost.stream.next().await, None);
    let left = Scene::started().await;
    drop(left.stream);
    for stages in [failed.stages, lost.stages, left.stages] {
        assert!(stages.iter().all(|stage| stage.events.is_closed()));
    }
}
