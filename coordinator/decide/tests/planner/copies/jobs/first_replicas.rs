//! Requests and lines without a replica that they may use.

use std::assert_matches;

use super::*;

/// Machines that store both models, and hold the job's back for the chat model's context.
fn held_back(roles: &[MachineRole]) -> World {
    let mut world = World::new(&[18, 32]);
    let chat = world.state.catalogue.get_mut(&name(CHAT)).unwrap();
    (chat.kv_bytes_per_token, chat.context) = (100_000, 131_072);

    for (i, role) in roles.iter().enumerate() {
        world.join(i, (*role, 64, 500, &[CHAT, JOB]));
        world.node(i).apply_capacity(&automatic(None, 0));
    }
    world.settle();
    assert_eq!(world.holders(JOB), [0usize; 0]);
    world
}

/// The job's model is loaded only on a rented Mac, and node 0 holds it back.
fn only_on_rented(role: MachineRole) -> World {
    let mut world = held_back(&[role]);
    world.join(1, (Rented, 64, 500, &[JOB]));
    world.settle();
    assert_eq!(world.holders(JOB), [1]);
    world
}

fn private_request() -> Request {
    Request { pools: Pools::only([Rack, Laptop]), ..Request::new(name(JOB)) }
}

#[test]
fn a_jobs_first_replica_goes_to_one_mac_and_leaves_after_the_job() {
    for model in [Some(JOB), None] {
        let mut world = held_back(&[Rack, Rack]);

        for night in 0..2 {
            world.start_job_of(JOB_ID, model, 103);
            assert!(world.ask(&line(JOB)) && !world.ask(&line(JOB)), "{model:?}, night {night}");
            world.obey();
            world.settle();
            world.set_idle(0, JOB, 60);
            world.settle();
            assert_eq!(world.holders(JOB), [0], "a pause within the job");

            world.end_job();
            world.set_idle(0, JOB, 29);
            assert!(!world.step(), "the next job may follow");
            world.set_idle(0, JOB, 30);
            world.settle();
            assert_eq!([world.holders(CHAT), world.holders(JOB)], [vec![0, 1], vec![]]);
            world.node(0).uses.clear();
        }
    }
}

#[test]
fn a_jobs_first_replica_stays_if_people_use_it_or_a_policy_asks_for_it() {
    let changes: [fn(&mut World); 3] = [
        |world| world.used(JOB, 0),
        |world| world.policy(JOB, ModelPolicy { pins: [node(0)].into(), ..ModelPolicy::default() }),
        |world| world.policy(JOB, ModelPolicy { replicas: Replicas::Count(1), ..ModelPolicy::default() }),
    ];
    for change in changes {
        let mut world = held_back(&[Rack]);
        world.start_job(103);
        assert!(world.ask(&line(JOB)));
        world.obey();

        change(&mut world);
        world.end_job();
        world.set_idle(0, JOB, 60);

        assert!(!world.step());
    }
}

#[test]
fn a_time_to_live_counts_from_a_jobs_last_line() {
    let mut world = cluster(&[18, 18], &[(Rack, 64, 500, &[JOB])]);
    world.policy(JOB, ModelPolicy { keep: Keep::Ttl(600), ..ModelPolicy::default() });
    world.start_job(103);
    world.settle();
    world.end_job();

    for (idle_s, holders) in [(600, vec![0]), (601, vec![])] {
        let used = ModelUse { idle_s, has_only_jobs: true, ..ModelUse::default() };
        world.node(0).uses = [(name(JOB), used)].into();
        world.settle();
        assert_eq!(world.holders(JOB), holders);
    }
}

#[test]
fn a_job_whose_model_only_a_laptop_holds_back_gets_one_copy_or_else_the_laptop() {
    let mut world = held_back(&[Laptop]);
    (1..3).for_each(|i| world.join(i, (Rack, 64, 500, &[])));
    world.start_job(103);
    assert!(world.ask(&line(JOB)) && !world.ask(&line(JOB)));
    world.settle_with_copies();
    assert_eq!(world.holders(JOB), [1]);

    let mut world = held_back(&[Laptop]);
    world.start_job(103);
    assert!(world.ask(&line(JOB)));
    assert_eq!(world.holders(JOB), [0]);
}

#[test]
fn a_private_key_gets_a_replica_beside_a_rented_one_also_during_a_job() {
    for has_job in [false, true] {
        let mut world = only_on_rented(Rack);
        if has_job {
            world.start_job_of(JOB_ID, Some(JOB), 103);
            world.run_lines(JOB);
        }
        assert!(!world.ask(&Request::new(name(JOB))), "this request may use the rented Mac");

        assert!(world.ask(&private_request()) && !world.ask(&private_request()));

        world.settle();
        assert_eq!([world.holders(JOB), world.holders(CHAT)], [vec![0, 1], vec![0]]);
    }
}

#[test]
fn a_private_key_gets_a_copy_if_no_permitted_mac_stores_the_model() {
    let mut world = cluster(&[18, 18], &[(Rack, 64, 500, &[CHAT]), (Rented, 64, 500, &[JOB])]);
    world.settle();

    assert!(world.ask(&private_request()) && !world.ask(&private_request()));

    world.settle_with_copies();
    assert_eq!(world.holders(JOB), [0, 1]);
}

#[test]
fn a_request_gets_no_replica_against_a_policy_or_on_a_colleagues_laptop() {
    let changes: [fn(&mut World); 4] = [
        |world| world.policy(JOB, ModelPolicy { pools: [Rented].into(), ..ModelPolicy::default() }),
        |world| world.policy(JOB, ModelPolicy { replicas: Replicas::Count(1), ..ModelPolicy::default() }),
        |world| world.cordon(0),
        |world| world.node(0).failed_loads = [name(JOB)].into(),
    ];
    for (case, change) in changes.into_iter().enumerate() {
        let mut world = only_on_rented(Rack);
        change(&mut world);
        assert!(!world.ask(&private_request()), "case {case}");
    }

    let mut world = only_on_rented(Laptop);
    assert!(!world.ask(&private_request()));
    assert_matches!(world.switch(&private_request(), Some(0)), Some(Switch::Step(_)), "its owner's request");
}

#[test]
fn a_short_job_on_a_laptop_gets_one_rack_mac_that_holds_its_model_back() {
    let mut world = held_back(&[Rack, Rack]);
    world.join(2, (Laptop, 64, 500, &[JOB]));
    world.settle();

    world.start_job(103);
    world.settle();
    assert_eq!(world.holders(JOB), [0, 2]);

    world.set_idle(0, JOB, QUARTER_HOUR_S);
    assert!(!world.step(), "a job that waits keeps its only replica");
}

#[test]
fn a_request_evicts_nothing_for_a_model_that_its_demand_would_load_on_a_laptop() {
    let mut world = held_back(&[Laptop]);
    world.join(1, (Rack, 48, 500, &[CHAT, JOB]));
    world.settle();

    assert!(world.ask(&Request::new(name(JOB))));

    assert_eq!([world.holders(CHAT), world.holders(JOB)], [vec![0, 1], vec![0]]);
}

#[test]
fn a_coordinator_that_does_not_reach_a_holder_adds_no_replica_beyond_the_policys_count() {
    let mut world = only_on_rented(Rack);
    world.policy(JOB, ModelPolicy { replicas: Replicas::Count(1), ..ModelPolicy::default() });

    world.inventory.remove(&node(1));

    assert!(!world.ask(&Request::new(name(JOB))) && !world.ask(&line(JOB)));
}
