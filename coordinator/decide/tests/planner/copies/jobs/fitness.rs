//! Macs whose engines are unwell or slow.

use pomona_common::protocol::illness::{Illness, Symptom};

use super::*;

const CODER: usize = 1;
const SILENT: Symptom = Symptom::Silent { kill_in_s: 30 };
const SLOW: Symptom = Symptom::Slow { percent: 20 };

impl World {
    pub(super) fn ail(&mut self, i: usize, symptom: Option<Symptom>) {
        self.node(i).illness = symptom.map(|symptom| Illness { symptom, wants_trial: false });
    }

    fn set_busy(&mut self, i: usize) {
        self.set_user(i, CHAT, Class::Interactive);
        self.node(i).busy = [name(CHAT)].into();
    }
}

/// Minis that each have room for one model, and hold the chat model.
fn minis(count: usize) -> World {
    let mut world = cluster(&[18, 18], &vec![(Rack, 32, 500, &[CHAT, CODER][..]); count]);
    world.used(CHAT, 0);
    world.settle_with_copies();
    (0..count).for_each(|i| world.set_idle(i, CHAT, 200));
    world
}

#[test]
fn a_requested_model_goes_to_a_busy_mac_before_an_idle_unwell_one_and_stays_there() {
    for symptom in [Symptom::Failing, SILENT] {
        let mut world = minis(3);
        world.ail(0, Some(symptom));
        (1..3).for_each(|i| world.set_busy(i));

        assert!(world.ask(&Request::new(name(CODER))));
        assert!(!world.ask(&Request::new(name(CODER))), "the parked request looks for an idle Mac");
        assert_eq!(world.holders(CODER), [1], "{symptom:?}");
    }
}

#[test]
fn last_is_not_never() {
    let mut lone = minis(1);
    lone.ail(0, Some(Symptom::Failing));
    assert!(lone.ask(&Request::new(name(CODER))));

    let mut pinned = cluster(&[18], &[(Rack, 32, 500, &[0]), (Rack, 32, 500, &[])]);
    pinned.ail(1, Some(Symptom::Failing));
    pinned.policy(0, ModelPolicy { pins: [node(1)].into(), ..ModelPolicy::default() });
    pinned.settle_with_copies();
    assert_eq!(pinned.holders(0), [0, 1]);
}

#[test]
fn an_ill_mac_gets_a_counted_replica_last_and_loses_an_excess_one_first() {
    for symptom in [Symptom::Failing, SILENT, SLOW] {
        for has_all in [false, true] {
            let mut world = cluster(&[18], &[(Rack, 128, 500, &[0]), (Rented, 32, 500, &[0])]);
            if has_all {
                world.settle_with_copies();
            }
            world.ail(0, Some(symptom));
            world.policy(0, ModelPolicy { replicas: Replicas::Count(1), ..ModelPolicy::default() });
            world.settle_with_copies();
            assert_eq!(world.holders(0), [1], "{symptom:?}");
        }
    }
}

#[test]
fn only_a_failing_replica_is_replaced_and_none_is_unloaded_for_an_illness() {
    for (symptom, holders) in [(SILENT, &[0, 1][..]), (SLOW, &[0, 1]), (Symptom::Failing, &[0, 1, 2])] {
        let (chat, coder) = ((Rack, 32, 500, &[CHAT][..]), (Rack, 32, 500, &[CODER][..]));
        let mut world = cluster(&[18, 18], &[chat, chat, coder, coder, coder]);
        world.settle_with_copies();
        (2..5).for_each(|i| world.set_idle(i, CODER, QUARTER_HOUR_S));
        [CHAT, CODER].into_iter().for_each(|model| world.used(model, 0));

        world.ail(0, Some(symptom));
        world.settle_with_copies();
        assert_eq!(world.holders(CHAT), holders, "{symptom:?}");
    }
}

#[test]
fn a_request_leaves_its_failing_replica_but_an_illness_follows_it_to_one_mac_only() {
    for replicas in [Replicas::Everywhere, Replicas::Count(1)] {
        let mut world = minis(3);
        world.policy(CHAT, ModelPolicy { replicas: Replicas::Count(3), ..ModelPolicy::default() });
        assert!(world.ask(&Request::new(name(CODER))));
        world.policy(CODER, ModelPolicy { replicas, ..ModelPolicy::default() });
        world.obey();

        for (symptom, ill, holders) in
            [(SILENT, 0, &[0][..]), (Symptom::Failing, 0, &[0, 1]), (Symptom::Failing, 1, &[0, 1])]
        {
            world.ail(ill, Some(symptom));
            world.ask(&Request::new(name(CODER)));
            world.obey();
            assert_eq!(world.holders(CODER), holders, "{replicas}: n{ill} is {symptom:?}");
        }
    }
}

#[test]
fn a_prompt_that_has_lost_an_engine_gets_no_further_mac() {
    let mut world = minis(3);
    let mut request = Request::new(name(CODER));
    assert!(world.ask(&request));
    world.obey();
    world.ail(0, Some(Symptom::Failing));

    request.hints.lost_on = vec![node(0)];
    assert!(!world.ask(&request));
}

#[test]
fn a_job_does_not_claim_a_mac_that_takes_no_lines() {
    check(
        roomy_team,
        &[
            (
                "failing",
                |world| world.ail(1, Some(Symptom::Failing)),
                &[0, 1, 2, 3],
                "(n1: it has an engine that keeps failing)",
            ),
            ("slow", |world| world.ail(1, Some(SLOW)), &[0, 1, 2, 3], "it has every rack and rented Mac"),
        ],
    );
}
