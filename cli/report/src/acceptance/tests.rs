use pomona_common::{Class, NodeId};

use super::*;

/// Twenty answers of 11 tokens, of which two are `slow_ms` later at both ends than the rest.
fn measured(class: Class, slow_ms: f64, seconds: f64) -> Measurement {
    let sample = |late| Sample {
        first_byte_ms: 1.0,
        first_token_ms: 100.0 + late,
        end_ms: 200.0 + 2.0 * late,
        tokens: 11,
        node: NodeId::from_bits(1),
    };
    let samples = [[sample(0.0); 18].as_slice(), &[sample(slow_ms); 2]].concat();
    Measurement::of(Load::alone(class), true, &samples, seconds, Conditions::default())
}

#[test]
fn verdict_uses_tail_latency_and_per_class_budgets() {
    let pair = [measured(Class::Batch, 0.0, 1.0), measured(Class::Batch, 900.0, 2.0)];
    assert_eq!((pair[1].ttft_p50_ms, pair[1].slot_tok_s_p50), (Some(100.0), Some(100.0)));
    for (budget, limit, expected) in [
        ("batch.ttft_ms", 1000, &[Some(true)][..]),
        ("batch.ttft_ms", 999, &[Some(false)]),
        ("batch.tok_s", 10, &[Some(true)]),
        ("batch.tok_s", 11, &[Some(false)]),
        ("batch.loss_percent", 50, &[Some(true)]),
        ("batch.loss_percent", 49, &[Some(false)]),
        ("memory_percent", 1, &[None]),
        ("interactive.ttft_ms", 1, &[]),
    ] {
        let checks = judge(&[(budget.into(), limit)].into(), std::slice::from_ref(&pair));
        assert_eq!(checks.iter().map(|check| check.holds).collect::<Vec<_>>(), expected, "{budget} {limit}");
    }
}

#[test]
fn step_chain_links_in_any_order_until_tampered() {
    let mut run = Run::default();
    let mut stored = [1.0 / 3.0, 0.7, 1e7 / 7.0].map(|slow_ms| {
        let step = run.push(Step::Measured(measured(Class::Interactive, slow_ms, 3.0)), 1);
        step.to_string().parse::<serde_json::Value>().unwrap()
    });
    stored.reverse();
    assert_eq!(Run::all(&stored), [run]);
    stored[1]["step"]["measured"]["ttft_p95_ms"] = 1.0.into();
    assert_eq!(Run::all(&stored)[0].steps.len(), 1);
}
