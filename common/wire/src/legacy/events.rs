//! The events of an answer as older releases know them.

use pomona_common::protocol_versions::{DEVICE_FAILURES_SINCE, GPU_LIMITS_SINCE, PREFILLS_SINCE};
use pomona_common::{Failure, GenerationEvent, TextPart};

use super::release::Release;

/// The closest event that a peer with this version of the protocol knows. Releases before 0.3.0 count a model's
/// context in bytes of KV cache.
pub fn event_for(event: GenerationEvent, protocol: u16, kv_bytes_per_token: u64) -> GenerationEvent {
    if matches!(event, GenerationEvent::Prefill { .. }) && protocol < PREFILLS_SINCE {
        return GenerationEvent::Progress;
    }

    let event = match event {
        GenerationEvent::Failed(failure) => GenerationEvent::Failed(failure_for(failure, protocol)),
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

fn failure_for(failure: Failure, protocol: u16) -> Failure {
    let knows_device_failures = protocol >= DEVICE_FAILURES_SINCE;
    match failure {
        Failure::GpuLimited(refusal) if protocol < GPU_LIMITS_SINCE => {
            let (tokens, context) = (refusal.tokens, refusal.limit);
            if refusal.has_ended_engine && knows_device_failures {
                Failure::DeviceFailed { detail: refusal.to_string(), too_long: Some((tokens, context)) }
            } else {
                Failure::ContextExceeded { tokens, context }
            }
        }
        Failure::DeviceFailed { .. } if !knows_device_failures => {
            failure_for(failure.for_clients(), protocol)
        }
        Failure::SlowReader if !knows_device_failures => Failure::internal(failure.to_string()),
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use pomona_common::failure::GpuRefusal;
    use pomona_common::protocol::prefill::PrefillProgress;
    use pomona_common::protocol_versions::{OLDEST_PROTOCOL, PROTOCOL};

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
    fn peers_of_0_6_0_get_a_gpus_limit_as_their_own_nodes_send_it() {
        let refusal = |has_ended_engine| GpuRefusal {
            tokens: 9,
            limit: 8,
            retry_after_s: 300,
            is_first: true,
            should_shorten: false,
            has_ended_engine,
        };
        let exceeded = Failure::ContextExceeded { tokens: 9, context: 8 };
        let ended = Failure::DeviceFailed { detail: refusal(true).to_string(), too_long: Some((9, 8)) };

        for (has_ended_engine, of_0_6_0) in [(false, exceeded.clone()), (true, ended)] {
            let failure = Failure::GpuLimited(refusal(has_ended_engine));
            let sent = [30, 29, 28].map(|protocol| failure_for(failure.clone(), protocol));
            assert_eq!(sent, [failure, of_0_6_0, exceeded.clone()]);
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

    /// Released versions recognise these failures by their words.
    #[test]
    fn every_peer_gets_the_released_variant_and_sentence_of_a_marked_failure() {
        let model: pomona_common::ModelName = "m".parse().unwrap();
        let not_loaded = |detail: &str| Failure::ModelNotLoaded { model: "m".into(), detail: detail.into() };
        let spoiled = "the model's weights were found spoiled during this answer, so it may be wrong; send the request again";
        let unnamed = "its nodes or the coordinator are too old for images: `pomona doctor` names the machines to update";
        let named = "Pomona or its engine on mini is too old for images: run `pomona update` there";
        let declined =
            "the owner of mini declined other people's requests (`node.share`); pull it on another machine";

        for (failure, released) in [
            (Failure::spoiled_answer(), Failure::Internal { detail: spoiled.into() }),
            (Failure::too_old_for_images(&model, &[]), not_loaded(unnamed)),
            (Failure::too_old_for_images(&model, &["mini".to_owned()]), not_loaded(named)),
            (Failure::declined(&model, "mini"), not_loaded(declined)),
        ] {
            for protocol in OLDEST_PROTOCOL..=PROTOCOL {
                let sent = event_for(GenerationEvent::Failed(failure.clone()), protocol, 0);
                assert_eq!(sent, GenerationEvent::Failed(released.clone()), "{protocol}");
            }
        }

        assert!(Failure::Internal { detail: spoiled.into() }.is_spoiled_answer());
        assert_eq!(not_loaded(unnamed).update_for_images(), Some(unnamed));
        assert_eq!(not_loaded(named).update_for_images(), Some(named));
        assert_eq!(not_loaded(declined).to_string(), format!("the model `m` is unavailable: {declined}"));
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
