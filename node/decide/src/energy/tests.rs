use proptest::prelude::*;

use super::*;

/// A sequence's slot in milliseconds, and the time between its tokens.
#[derive(Debug, Clone, Copy)]
struct Slot {
    from_ms: u64,
    to_ms: u64,
    token_ms: u64,
}

fn slot(from_ms: u64, to_ms: u64, token_ms: u64) -> Slot {
    Slot { from_ms, to_ms, token_ms }
}

/// The joules of each slot, with a reading at every full second. The sensor gets that second.
fn booked(slots: &[Slot], sensor: impl Fn(u64) -> Option<f64>) -> Vec<Option<f64>> {
    let mut meter = EnergyMeter::default();
    let mut joules = vec![None; slots.len()];
    let end_ms = slots.iter().map(|slot| slot.to_ms).max().unwrap();
    for ms in 0..=end_ms {
        let now = Duration::from_millis(ms);
        if ms.is_multiple_of(1000) {
            meter.note_reading(sensor(ms / 1000), now);
        }
        for (nth, slot) in slots.iter().enumerate() {
            if ms == slot.to_ms {
                joules[nth] = meter.close(nth as u64, now);
            } else if (slot.from_ms..slot.to_ms).contains(&ms)
                && (ms - slot.from_ms).is_multiple_of(slot.token_ms)
            {
                meter.note_work(nth as u64, now);
            }
        }
    }
    joules
}

#[track_caller]
fn assert_joules(booked: &[Option<f64>], expected: &[f64]) {
    let rounded: Vec<_> =
        booked.iter().map(|joules| joules.map(|joules| (joules * 1e3).round() / 1e3)).collect();
    assert_eq!(rounded, expected.iter().copied().map(Some).collect::<Vec<_>>());
}

#[test]
fn an_agent_that_is_paced_at_its_end_gets_what_the_machine_drew() {
    let sensor = |second| Some(if second <= 15 { 40.0 } else { 50.0 });
    assert_joules(&booked(&[slot(0, 22_000, 100)], sensor), &[15.0 * 40.0 + 7.0 * 50.0]);
}

#[test]
fn paced_batch_work_gets_its_rests() {
    // One step in five seconds: 100 W for it, and 5 W in between.
    let sensor = |second: u64| Some(if second % 5 == 1 { 100.0 } else { 5.0 });
    let lines = [slot(0, 20_000, 5000); 2];
    assert_joules(&booked(&lines, sensor), &[240.0, 240.0]);
}

#[test]
fn a_paced_agent_and_paced_batch_work_share_the_time_that_they_have_in_common() {
    let (agent, line) = (slot(0, 10_000, 100), slot(4000, 16_000, 500));
    assert_joules(&booked(&[agent, line], |_| Some(30.0)), &[30.0 * (4.0 + 3.0), 30.0 * (3.0 + 6.0)]);
}

#[test]
fn paused_batch_work_does_not_pay_for_an_editors_answer() {
    let (paused, editor) = (slot(0, 20_000, u64::MAX), slot(10_000, 12_000, 20));
    let sensor = |second| Some(if (11..=12).contains(&second) { 60.0 } else { 5.0 });
    assert_joules(&booked(&[paused, editor], sensor), &[18.0 * 5.0, 2.0 * 60.0]);
}

#[test]
fn answers_that_are_shorter_than_a_reading_get_their_share() {
    let answers = [slot(1100, 1300, 20), slot(1200, 1400, 20), slot(1900, 1950, 20)];
    assert_joules(&booked(&answers, |_| Some(40.0)), &[6.0, 6.0, 2.0]);
}

#[test]
fn an_answer_between_readings_pays_for_no_idle_time_before_or_after_it() {
    let sensor = |second| Some(if second == 0 { 5.0 } else { 80.0 });
    assert_joules(&booked(&[slot(500, 2250, 20), slot(2750, 4000, 20)], sensor), &[140.0, 100.0]);
}

#[test]
fn an_unavailable_sensor_gives_no_energy_unless_it_fails_only_briefly() {
    let answer = [slot(0, 10_000, 20)];
    assert_eq!(booked(&answer, |_| None), [None]);
    assert_eq!(booked(&answer, |second| (second > 5).then_some(20.0)), [None]);
    assert_eq!(booked(&answer, |second| (second < 5).then_some(20.0)), [None]);
    assert_joules(&booked(&answer, |second| (second != 5).then_some(20.0)), &[200.0]);
}

#[test]
fn a_sleep_that_the_clock_counts_is_not_booked() {
    let hour = Duration::from_hours(1);
    for is_read_after_waking in [false, true] {
        let mut meter = EnergyMeter::default();
        meter.note_reading(Some(50.0), Duration::ZERO);
        meter.note_work(1, Duration::ZERO);
        if is_read_after_waking {
            meter.note_reading(Some(50.0), hour);
        }
        assert_eq!(meter.close(1, hour), None);
    }
}

proptest! {
    #[test]
    fn bookings_add_up_to_the_energy_while_any_sequence_holds_a_slot(
        drawn in prop::collection::vec((0u64..6000, 1u64..6000, 1u64..6000), 1..5),
    ) {
        let slots: Vec<_> = drawn.iter().map(|&(from, length, token)| slot(from, from + length, token)).collect();
        let is_held = |ms: &u64| slots.iter().any(|slot| (slot.from_ms..slot.to_ms).contains(ms));
        let held_s = (0..12_000).filter(is_held).count() as f64 / 1e3;

        let joules: f64 = booked(&slots, |_| Some(40.0)).into_iter().flatten().sum();
        prop_assert!((joules - 40.0 * held_s).abs() < 1e-6, "{joules} J in {held_s} s");
    }
}
