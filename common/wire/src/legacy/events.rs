//! The events of an answer as older releases know them.

use pomona_common::protocol_versions::{DEVICE_FAILURES_SINCE, PREFILLS_SINCE};
use pomona_common::{Failure, GenerationEvent, TextPart};

use super::release::Release;

/// The closest event that a peer with this version of the protocol knows. Releases before 0.3.0 count a model's
/// context in bytes of KV cache.
pub fn event_for(event: GenerationEvent, protocol: u16, kv_bytes_per_token: u64) -> GenerationEvent {
    if matches!(event, GenerationEvent::Prefill { .. }) && protocol < PREFILLS_SINCE {
        return GenerationEvent::Progress;
    }

    let event = match event {
        GenerationEvent::Failed(failure) if protocol < DEVICE_FAILURES_SINCE => {
            GenerationEvent::Failed(match failure {
                Failure::SlowReader => Failure::internal(failure.to_string()),
                other => other.for_clients(),
            })
        }
        event => event,
    };

    let Some(release) = Release::of(protocol) else {
        return event;
    };
    match event {
        // Not `Invalid`, on which they would ask no other node.
        GenerationEvent::Failed(Failure::ContextExceeded { tokens, context }) if release < Release::V0_3 => {
            GenerationEvent::Failed(Failure::TooLarge {
                needed: kv_bytes_per_token.saturating_mul(u64::from(tokens) + 1),
                budget: kv_bytes_per_token.saturating_mul(u64::from(context)),
            })
        }
        // Older peers would repeat any retryable failure on the same node, in a batch until it expires.
        GenerationEvent::Failed(Failure::StepFailed { detail }) => {
            GenerationEvent::Failed(Failure::Internal { detail })
        }
        // Signals progress.
        GenerationEvent::Part(TextPart::Reasoning(_)) if release < Release::V0_2 => {
            GenerationEvent::Text(String::new())
        }
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use pomona_common::protocol::prefill::PrefillProgress;

    use super::*;

    #[test]
    fn peers_of_0_5_0_get_a_prefill_as_plain_progress() {
        let progress = PrefillProgress { done: 1, tokens: 9, left_ms: None };
        let prefill = GenerationEvent::Prefill { progress, best_ms: None };
        assert_eq!(event_for(prefill.clone(), 28, 0), prefill);
        for protocol in [21, 27] {
            assert_eq!(event_for(prefill.clone(), protocol, 0), GenerationEvent::Progress);
        }
    }

    #[test]
    fn peers_of_0_5_1_get_a_failure_of_the_gpu_or_a_slow_reader_as_one_that_they_know() {
        let of_gpu = |too_long| Failure::DeviceFailed { detail: "Metal".into(), too_long };
        for (failure, older) in [
            (of_gpu(Some((9, 8))), Failure::ContextExceeded { tokens: 9, context: 8 }),
            (of_gpu(None), Failure::StepFailed { detail: "Metal".into() }),
            (Failure::SlowReader, Failure::internal(Failure::SlowReader.to_string())),
        ] {
            let event = GenerationEvent::Failed(failure);
            assert_eq!(event_for(event.clone(), 29, 0), event);
            assert_eq!(event_for(event, 28, 0), GenerationEvent::Failed(older));
        }
    }

    #[test]
    fn no_peer_may_continue_a_spoiled_answer() {
        let failure = Failure::spoiled_answer();
        assert!(!failure.is_retryable() && !failure.may_spill());

        let spoiled = GenerationEvent::Failed(failure);
        assert_eq!(spoiled.since(), None);
        for protocol in [17, 21, 27] {
            assert_eq!(event_for(spoiled.clone(), protocol, 0), spoiled);
        }
    }

    #[test]
    fn peers_of_0_2_0_get_byte_context_errors_and_no_progress() {
        let exceeded = GenerationEvent::Failed(Failure::ContextExceeded { tokens: 9, context: 8 });
        assert_eq!(event_for(exceeded.clone(), 21, 100), exceeded);
        let translated = event_for(exceeded, 17, 100);
        assert_eq!(translated, GenerationEvent::Failed(Failure::TooLarge { needed: 1000, budget: 800 }));
        assert_eq!(translated.since(), None);
        assert_eq!(event_for(GenerationEvent::Progress, 17, 100).since(), Some(18));
    }

    #[test]
    fn peers_of_0_3_0_get_the_cause_of_a_failed_step_and_no_loop() {
        let failed = GenerationEvent::Failed(Failure::StepFailed { detail: "NaN".into() });
        assert_eq!(event_for(failed.clone(), 24, 0), failed);
        let internal = GenerationEvent::Failed(Failure::Internal { detail: "NaN".into() });
        assert_eq!(event_for(failed, 21, 0), internal);
        assert_eq!(GenerationEvent::Looped { cycle_tokens: 1 }.since(), Some(22));
    }
}
