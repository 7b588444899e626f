use std::sync::Arc;
use std::time::Duration;

use pomona_common::machine::report::{ClassReport, EngineReport, NodeReport};
use pomona_common::protocol::stall_cause::StallCause;
use pomona_common::{Class, EngineKnobs, Histogram, MachineRole, NodeId, ShedLevel};

use super::*;
use crate::telemetry::health::Member;

/// A ready node's endpoint with one report.
fn rendered(reported: Reported, usage_lost: u64) -> String {
    let ingress = IngressStats::default();
    render(Scrape { reports: &[reported], ingress: &ingress, usage_lost, is_ready: true, health: None })
}

#[test]
fn the_manual_lists_exactly_the_metrics() {
    let manual = include_str!("../../../../../docs/reference/metrics.md");
    let documented: Vec<&str> = manual.lines().filter(|line| line.starts_with("| `pomona_")).collect();
    let declared = families::ALL.iter().map(|family| {
        let kind = format!("{:?}", family.kind).to_lowercase();
        let labels = family.labels.join(", ");
        format!("| `{}` | {kind} | {labels} | {} |", family.name, family.help)
    });
    assert_eq!(documented, declared.collect::<Vec<_>>());
}

#[test]
fn samples_have_help_and_escaped_labels() {
    let node = NodeId::from_bits(7);
    let reported = Reported {
        node,
        name: "Zoë's \"Mac\"\\\n".to_owned(),
        age: Duration::from_millis(1500),
        report: Arc::new(NodeReport { engine_kills: 2, ..NodeReport::default() }),
        capacity: None,
        shed_level: ShedLevel::Pause,
        stalled_for: None,
        stall_cause: None,
        gates: None,
        request_outcomes: Some([((Some(Class::Batch), RequestOutcome::Failed), 5)].into()),
    };
    let text = rendered(reported, 4);
    let labels = format!(r#"{{node="{node}",name="Zoë's \"Mac\"\\\n"}}"#);
    for line in [
        "# HELP pomona_node_report_age_seconds Age of the node's last report.".to_owned(),
        "# TYPE pomona_engine_kills_total counter".to_owned(),
        format!("pomona_engine_kills_total{labels} 2"),
        format!("pomona_node_relief_rung{labels} 3"),
        format!("pomona_node_report_age_seconds{labels} 1.5"),
        "pomona_usage_records_lost_total 4".to_owned(),
        "pomona_ready 1".to_owned(),
        r#"pomona_request_outcomes_total{class="batch",outcome="failed"} 0"#.to_owned(),
        format!(
            "pomona_node_request_outcomes_total{} 5",
            labels.replace('}', r#",class="batch",outcome="failed"}"#)
        ),
    ] {
        assert!(text.lines().any(|other| other == line), "{line} in\n{text}");
    }
    assert!(!text.contains("pomona_node_power_watts") && !text.contains("pomona_has_leader"), "{text}");
}

#[test]
fn a_lost_member_is_listed_without_a_report() {
    let node = NodeId::from_bits(7);
    let (name, state) = ("mini".to_owned(), "lost".to_owned());
    let member =
        Member { node, name, role: MachineRole::Rack, state, is_up: false, is_expected: true, illness: None };
    let unavailable = vec!["large".parse().unwrap()];
    let health = Some(ClusterHealth { members: vec![member], unavailable, has_leader: true, term: 4 });

    let ingress = IngressStats::default();
    let text = render(Scrape { reports: &[], ingress: &ingress, usage_lost: 0, is_ready: true, health });

    let labels = format!(r#"node="{node}",name="mini",role="rack""#);
    for line in [
        format!(r#"pomona_node_state{{{labels},state="lost"}} 1"#),
        format!("pomona_node_up{{{labels}}} 0"),
        format!("pomona_node_expected{{{labels}}} 1"),
        r#"pomona_model_unavailable{model="large"} 1"#.to_owned(),
        format!("pomona_node_unwell{{{labels}}} 0"),
        "pomona_has_leader 1".to_owned(),
        "pomona_raft_term 4".to_owned(),
        "pomona_ready 0".to_owned(),
    ] {
        assert!(text.lines().any(|other| other == line), "{line} in\n{text}");
    }
}

#[test]
fn a_stall_is_labelled_with_the_cause_that_its_node_names() {
    let engine = EngineReport {
        knobs: EngineKnobs::default().paced(0),
        classes: [(Class::Batch, ClassReport { waiting: 1, ..ClassReport::default() })].into(),
        ..EngineReport::default()
    };
    let report = Arc::new(NodeReport { engine: Some(engine), ..NodeReport::default() });

    for (stall_cause, label) in [
        (Some(StallCause::MemoryPressure), "memory"),
        (Some(StallCause::Shedding), "shedding"),
        (None, "unknown"),
    ] {
        let reported = Reported {
            node: NodeId::from_bits(7),
            name: "laptop".to_owned(),
            age: Duration::ZERO,
            report: report.clone(),
            capacity: None,
            shed_level: ShedLevel::Normal,
            stalled_for: Some(Duration::from_secs(4)),
            stall_cause,
            gates: None,
            request_outcomes: None,
        };
        let text = rendered(reported, 0);
        assert!(text.contains(&format!(r#"reason="{label}"}} 4"#)), "{text}");
    }
}

#[test]
fn histograms_are_cumulative_and_scaled() {
    let mut histogram = Histogram::new(1.0, 3);
    for millis in [0.5, 1.5, 998.0] {
        histogram.record(millis);
    }
    let mut samples = Samples::default();
    samples.histogram(&families::FIRST_BYTE_SECONDS, &["batch".to_owned()], &histogram, 1e-3);
    let text = samples.finish();
    assert_eq!(
        text.lines().skip(2).collect::<Vec<_>>(),
        [
            r#"pomona_first_byte_seconds_bucket{class="batch",le="0.001"} 1"#,
            r#"pomona_first_byte_seconds_bucket{class="batch",le="0.002"} 2"#,
            r#"pomona_first_byte_seconds_bucket{class="batch",le="+Inf"} 3"#,
            r#"pomona_first_byte_seconds_sum{class="batch"} 1"#,
            r#"pomona_first_byte_seconds_count{class="batch"} 3"#,
        ]
    );
}
