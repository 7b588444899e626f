//! Macs that go back to people during a job, and jobs that share Macs.

use super::*;

pub(super) const OTHER_JOB: usize = 2;
const THIRD_JOB: usize = 3;

/// Minis with room for one model, which all have the chat model loaded and store the jobs' models.
pub(super) fn minis(count: usize) -> World {
    let mut world = World::new(&[18; 4]);
    (0..count).for_each(|i| world.join(i, (Rack, 32, 500, &[CHAT, JOB, OTHER_JOB, THIRD_JOB])));
    world.used(CHAT, QUARTER_HOUR_S);
    world.settle();
    (0..count).for_each(|i| world.set_idle(i, CHAT, QUARTER_HOUR_S));
    world
}

impl World {
    /// Starts a long job, and lets all running jobs send lines until the plan rests.
    pub(super) fn run_job(&mut self, model: usize) {
        self.start_job_of(BatchId::from_bits(model as u128), Some(model), 50_000);

        for _ in 0..20 {
            let running =
                self.state.batches.jobs.iter().filter(|(_, job)| job.status == JobStatus::InProgress);
            let models: Vec<_> = running.map(|(id, _)| id.bits() as usize).collect();
            let mut has_changed = self.step();
            for model in models {
                has_changed |= self.ask(&line(model));
                self.obey();
                self.run_lines(model);
            }
            if !has_changed {
                return;
            }
        }
        panic!("the jobs do not settle");
    }

    pub(super) fn keep_busy(&mut self, nodes: &[usize], busy_s: u64) {
        let used = ModelUse { class: Some(Class::Interactive), busy_s, ..ModelUse::default() };
        for i in nodes {
            self.node(*i).uses = [(name(CHAT), used)].into();
            self.node(*i).busy = [name(CHAT)].into();
        }
        self.used(CHAT, 0);
    }
}

#[test]
fn a_replaced_model_returns_to_one_mac_at_a_time_while_people_keep_it_busy() {
    let mut world = minis(5);
    world.run_job(JOB);
    assert_eq!(world.holders(JOB).len(), 3);

    for macs in [3, 4, 4] {
        world.keep_busy(&world.holders(CHAT), 10);
        world.settle();
        assert_eq!([world.holders(CHAT).len(), world.holders(JOB).len()], [macs, 5 - macs]);
    }
}

#[test]
fn a_lone_request_or_client_brings_no_model_back() {
    let mut world = minis(4);
    world.run_job(JOB);
    let replicas = world.holders(CHAT);

    world.keep_busy(&replicas[..1], 600);
    assert!(!world.step());

    world.keep_busy(&replicas[1..], 1);
    assert!(!world.step(), "its next request has begun on the other Mac, and the first one's report is old");
}

#[test]
fn a_job_keeps_the_last_replica_that_its_key_may_use() {
    let mut world = minis(4);
    world.run_job(JOB);
    let rented = world.holders(JOB)[1];
    world.state.nodes.get_mut(&node(rented)).unwrap().role = Rented;
    let rack = world.holders(JOB)[0];
    world.state.keys.keys.insert(KEY, KeyRecord::new("night", KeySecret::new(KEY, 7).hash(), 0));
    world.key_terms().pools = Pools::only([Rack]);

    world.keep_busy(&world.holders(CHAT), 10);
    world.settle();

    assert_eq!(world.holders(JOB), [rack]);
}

#[test]
fn long_jobs_settle_with_a_mac_each() {
    for macs in [2, 3] {
        let mut world = World::new(&[18; 4]);
        (0..macs).for_each(|i| world.join(i, (Rack, 32, 500, &[JOB, OTHER_JOB, THIRD_JOB])));
        world.settle();
        assert_eq!(world.holders(JOB).len(), macs);

        (1..=macs).for_each(|model| world.run_job(model));

        assert!((1..=macs).all(|model| world.holders(model).len() == 1), "{:?}", world.state.plan);
    }
}

#[test]
fn a_second_job_takes_a_mac_of_the_first_and_not_of_people() {
    let mut world = minis(4);
    world.run_job(JOB);
    let of_people = world.holders(CHAT);
    world.keep_busy(&of_people, 0);

    world.run_job(OTHER_JOB);

    assert_eq!(world.holders(CHAT), of_people);
    assert_eq!([world.holders(JOB).len(), world.holders(OTHER_JOB).len()], [1, 1]);
}

#[test]
fn peoples_model_returns_after_two_jobs_have_taken_turns_on_one_mac() {
    let mut world = minis(1);
    for model in [JOB, OTHER_JOB] {
        world.start_job_of(BatchId::from_bits(model as u128), Some(model), 50_000);
    }

    for model in [JOB, OTHER_JOB, JOB, OTHER_JOB] {
        assert!(world.ask(&line(model)));
        assert!(!world.ask(&line(JOB + OTHER_JOB - model)), "the new model has had no turn yet");
        world.settle();
        assert_eq!(world.holders(model), [0]);
        world.run_lines(model);
    }

    world.state.batches.jobs.clear();
    world.set_idle(0, OTHER_JOB, 30);
    world.settle();
    assert_eq!(world.holders(CHAT), [0]);
}

#[test]
fn a_model_returns_while_people_queue_beside_a_rented_replica_that_they_do_not_use() {
    let mut world = minis(4);
    world.run_job(JOB);
    let replicas = world.holders(CHAT);
    world.state.nodes.get_mut(&node(replicas[1])).unwrap().role = Rented;
    world.keep_busy(&replicas[..1], 10);
    assert!(!world.step());

    world.node(replicas[0]).queued = [name(CHAT)].into();
    world.settle();

    assert_eq!(world.holders(CHAT).iter().filter(|i| **i != replicas[1]).count(), 2, "on the rack");
}

#[test]
fn a_jobs_coming_replica_gives_way_to_peoples_requests_but_not_to_their_recorded_demand() {
    let mut world = minis(1);
    world.start_job(50_000);
    assert!(world.ask(&line(JOB)));
    world.obey();

    world.used(CHAT, 0);
    assert!(!world.step());

    assert!(world.ask(&Request { class: Class::Background, ..Request::new(name(CHAT)) }));
}
