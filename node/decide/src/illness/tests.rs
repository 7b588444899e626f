use pomona_common::machine::speed::{ModelSpeed, ModelSpeeds};

use super::*;

fn at(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

fn after_crashes(have_hit_requests: &[bool]) -> Failures {
    let mut failures = Failures::default();
    for has_hit_request in have_hit_requests {
        failures.on_crash("by signal 11".into(), *has_hit_request);
    }
    failures
}

#[test]
fn the_third_crash_in_a_row_is_reported() {
    let twice = after_crashes(&[false; 2]);
    assert!(twice.exist() && !twice.are_lasting());
    assert_eq!(twice.lasting_crashes(), None);

    let thrice = after_crashes(&[false; 3]);
    assert_eq!(thrice.lasting_crashes(), Some((3, "by signal 11")));
    assert_eq!(symptom(None, &thrice, &Slowness::default()), Some(Symptom::Failing));
    assert_eq!(symptom(Some(at(9)), &thrice, &Slowness::default()), Some(Symptom::Silent { kill_in_s: 9 }));
}

#[test]
fn only_an_answer_clears_crashes_during_answers() {
    let mut at_start = after_crashes(&[false; 3]);
    at_start.on_stable();
    assert!(!at_start.exist());

    let mut in_answers = after_crashes(&[true, false, false]);
    in_answers.on_stable();
    assert!(in_answers.are_lasting());
    in_answers.on_answer();
    assert!(!in_answers.exist());
}

#[test]
fn three_failed_steps_make_an_engine_unwell_and_one_step_of_many_rows_does_not() {
    let mut failures = Failures::default();
    for step in 1..=3 {
        (0..8).for_each(|_| failures.on_attempt());
        (0..8).for_each(|_| failures.on_failed_step());
        failures.on_stable();
        assert_eq!(failures.are_lasting(), step == 3);
    }
    assert_eq!(failures.lasting_crashes(), None);
}

#[test]
fn an_engine_is_slow_from_under_half_its_speed_until_it_has_clearly_recovered() {
    let mut slowness = Slowness::default();
    for (percent, expected) in [(50, None), (49, Some(49)), (55, Some(55)), (60, None), (55, None)] {
        slowness.note_steps(Some(percent), at(1));
        assert_eq!(slowness.percent(), expected, "{percent}");
    }
}

#[test]
fn an_idle_engine_stays_slow_until_a_quick_answer_or_for_ten_minutes() {
    let idle_since_slow_answer = || {
        let mut slowness = Slowness::default();
        slowness.on_answer();
        slowness.note_steps(Some(10), at(0));
        slowness.note_steps(None, at(599));
        assert_eq!(slowness.percent(), Some(10));
        slowness
    };

    let mut forgotten = idle_since_slow_answer();
    forgotten.note_steps(None, at(600));
    assert_eq!(forgotten.percent(), None);

    let mut tried = idle_since_slow_answer();
    tried.on_answer();
    tried.note_steps(None, at(599));
    assert_eq!(tried.percent(), None);
}

#[test]
fn an_excused_slowdown_is_no_illness() {
    let mut slowness = Slowness::default();
    slowness.excuse(at(10));
    for (seconds, expected) in [(10, None), (54, None), (55, Some(30))] {
        slowness.note_steps(Some(30), at(seconds));
        assert_eq!(slowness.percent(), expected, "{seconds}");
    }
}

#[test]
fn a_busy_engine_reports_its_slowdown_once() {
    let mut slowness = Slowness::default();
    let mut reported = |percent, measured| {
        slowness.note_steps(percent, at(1));
        let speed = ModelSpeed { decode_ns_per_token: Some(measured), ..ModelSpeed::default() };
        let speeds = slowness.correct(ModelSpeeds::from([("m".parse().unwrap(), speed)]));
        let speed = speeds.into_values().next().unwrap();
        assert_eq!(speed.prefill_ns_per_token, None);
        speed.decode_ns_per_token.unwrap()
    };

    assert_eq!(reported(None, 25), 25);
    assert_eq!(reported(Some(100), 60), 60, "a long context");
    assert_eq!(reported(Some(10), 26), 250, "its answers overlap");
    assert_eq!(reported(Some(10), 260), 260, "a lone answer has measured it");
    assert_eq!(reported(None, 26), 250, "it is idle");
    assert_eq!(reported(Some(100), 26), 26);
}

#[test]
fn trials_come_after_idle_time_and_more_rarely_as_the_illness_lasts() {
    let (mut trials, mut began) = (Trials::default(), Vec::new());
    for now in (0..4000).map(at) {
        // The engine restarts during its first ten seconds.
        trials.observe(true, now > at(10), now);
        if trials.illness(Symptom::Failing, now).wants_trial {
            assert!(!trials.illness(Symptom::Silent { kill_in_s: 1 }, now).wants_trial);
            trials.note_request(now);
            began.push(now.as_secs());
        }
    }

    assert_eq!(began[..3], [40, 70, 100]);
    assert_eq!(began[began.len() - 1] - began[began.len() - 2], 240);
}
