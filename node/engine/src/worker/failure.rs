//! Recovery from a step that MLX could not compute.

use mlx_rs::error::Exception;
use pomona_common::protocol::generation::GenerationEvent;
use pomona_common::{Failure, ModelName};

use crate::worker::{Disconnected, Worker};

impl Worker {
    /// Fails all sequences of a model over to other targets, and drops its KV cache: its rows share arrays, and a queued
    /// step may have written to cached ones.
    pub(super) fn fail_model(&mut self, model: &ModelName, error: &Exception) -> Result<(), Disconnected> {
        tracing::error!(%model, error = %error.what(), "step failed");
        if is_device_error(error.what()) {
            // The node fails all answers over, and starts a new engine.
            return Err(Disconnected);
        }
        self.close_lane(model, &Failure::EngineLost)?;
        if let Some(lane) = self.lanes.get_mut(model) {
            lane.kv = lane.decoder.new_slabs();
        }
        self.schedule_lane(model);
        Ok(())
    }

    /// Takes a model from the scheduler, and ends its sequences with a failure.
    pub(super) fn close_lane(&mut self, model: &ModelName, failure: &Failure) -> Result<(), Disconnected> {
        self.queued.take_if(|queued| queued.model == *model);
        for id in self.scheduler.remove_model(model) {
            self.sequences.remove(&id);
            self.send_event(id, GenerationEvent::Failed(failure.clone()))?;
        }
        self.drop_ended_passes();
        self.frees = true;
        Ok(())
    }
}

/// Whether the GPU itself reported the error, such as a command buffer that macOS ended. Its state is unknown then.
pub(super) fn is_device_error(message: &str) -> bool {
    ["[METAL]", "cuda", "CUDA"]
        .iter()
        .any(|mark| message.contains(mark))
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::{Receiver, sync_channel};

    use pomona_common::protocol::engine::EngineEvent;
    use pomona_common::{ClassReason, Generation};

    use super::*;
    use crate::backend::Backend;

    /// Runs a sequence, after `before_decode` has had the worker, and returns its tokens and last event.
    fn answer(
        worker: &mut Worker,
        events: &Receiver<EngineEvent>,
        id: u64,
        before_decode: impl Fn(&mut Worker),
    ) -> (Vec<u32>, GenerationEvent) {
        let generation = Generation {
            prompt: (0..50).collect(),
            max_tokens: 8,
            class_reason: ClassReason::Default,
            ..Generation::canary("tiny".parse().unwrap())
        };
        worker.start(id, generation).unwrap();
        worker.work().unwrap();
        before_decode(worker);
        while !worker.sequences.is_empty() {
            worker.work().unwrap();
        }
        let (mut tokens, mut last) = (Vec::new(), None);
        for event in events.try_iter() {
            match event {
                EngineEvent::Sequence {
                    event: GenerationEvent::Chunk(chunk),
                    ..
                } => tokens.extend(chunk.tokens),
                EngineEvent::Sequence { event, .. } => last = Some(event),
                _ => {}
            }
        }
        (tokens, last.unwrap())
    }

    #[test]
    fn a_failed_step_fails_over_and_leaves_no_cache() {
        let (sender, events) = sync_channel(1024);
        let mut worker = Worker::new(Backend::detect(), sender);
        let folder = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/tiny/plain");
        worker.load("tiny".parse().unwrap(), folder.to_owned()).unwrap();
        while !worker.loads.are_done() {
            worker.load_part().unwrap();
        }
        let (expected, _) = answer(&mut worker, &events, 1, |_| {});
        let lose_slabs = |worker: &mut Worker| {
            let lane = worker.lanes.values_mut().next().unwrap();
            lane.kv = lane.decoder.new_slabs();
        };
        let (_, failed) = answer(&mut worker, &events, 2, lose_slabs);
        assert_eq!(failed, GenerationEvent::Failed(Failure::EngineLost));
        assert_eq!(worker.scheduler.kv_allocated(), 0);
        let (tokens, last) = answer(&mut worker, &events, 3, |_| {});
        assert_eq!(tokens, expected);
        assert!(
            matches!(last, GenerationEvent::Finished { accounting, .. } if accounting.cached_tokens == 0)
        );
    }

    #[test]
    fn gpu_errors_terminate_the_engine() {
        assert!(is_device_error(
            "[METAL] Command buffer execution failed: Impacting Interactivity"
        ));
        assert!(!is_device_error(
            "[reshape] Cannot reshape array of size 6 into shape (4)"
        ));
    }
}
