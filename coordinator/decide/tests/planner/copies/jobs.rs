//! Replicas for long batch jobs. Model 0 is the team's chat model, and model 1 is the job's.

mod claims;
mod first_replicas;
mod fitness;
mod histories;
mod policies;
mod sharing;

use std::collections::BTreeMap;

use pomona_common::policy::key::KeyRecord;
use pomona_common::protocol::model_use::ModelUse;
use pomona_common::{BatchDialect, BatchEndpoint, BatchId, BatchOwner, Class, KeyId, Pools};
use pomona_decide::planner::speed_limit;
use pomona_decide::{JobRecord, JobSpec, JobStatus, JobTimes, JobTotals};
use pomona_keys::KeySecret;

use super::*;

const CHAT: usize = 0;
const JOB: usize = 1;
const JOB_ID: BatchId = BatchId::from_bits(1);
const KEY: KeyId = KeyId::from_bits(1);
const QUARTER_HOUR_S: u64 = 15 * 60;

/// Two rack minis, two rented ones and a laptop, which all have the chat model. The first mini has the job's too.
fn team(gib: u64) -> World {
    let mut world = cluster(
        &[18, 18],
        &[
            (Rack, 128, 500, &[CHAT, JOB]),
            (Rack, gib, 500, &[CHAT]),
            (Rented, gib, 500, &[CHAT]),
            (Rented, gib, 500, &[CHAT]),
            (Laptop, 128, 500, &[CHAT]),
        ],
    );
    world.state.keys.keys.insert(KEY, KeyRecord::new("night", KeySecret::new(KEY, 7).hash(), 0));
    world.used(CHAT, 0);
    world.settle_with_copies();
    world
}

fn roomy_team() -> World {
    team(64)
}

/// Only the first mini holds both models. The chat model has been unused on the others for a quarter of an hour.
fn tight_team() -> World {
    let mut world = team(32);
    (1..4).for_each(|i| world.set_idle(i, CHAT, QUARTER_HOUR_S));
    world
}

fn line(model: usize) -> Request {
    let mut line = Request { class: Class::Batch, ..Request::new(name(model)) };
    line.hints.is_job_line = true;
    line
}

impl World {
    /// A job that has finished 100 lines in 10 minutes.
    fn start_job(&mut self, lines: u32) {
        self.start_job_of(JOB_ID, Some(JOB), lines);
        self.node(0).queued.insert(name(JOB));
    }

    /// `model` is `None` for a job with several.
    fn start_job_of(&mut self, id: BatchId, model: Option<usize>, lines: u32) {
        let spec = JobSpec {
            owner: BatchOwner::Key(KEY),
            dialect: BatchDialect::OpenAi,
            endpoint: BatchEndpoint::Chat,
            input_file: None,
            lines,
            model: model.map(name),
            metadata: BTreeMap::new(),
            created_s: self.now_s - 600,
            expires_s: u64::MAX,
            output_expires_after_s: None,
        };
        let job = JobRecord {
            number: 1,
            spec,
            status: JobStatus::InProgress,
            times: JobTimes::default(),
            input: None,
            segments: Vec::new(),
            sealed: 0,
            totals: JobTotals { succeeded: 100, ..JobTotals::default() },
            output_file: None,
            error_file: None,
            errors: Vec::new(),
        };
        self.state.batches.jobs.insert(id, job);
        self.inventory.values_mut().for_each(|node| node.batch_slots = 32);
    }

    /// Commits the switch for a request at a coordinator's endpoint without a node. Returns whether there was one.
    fn ask(&mut self, request: &Request) -> bool {
        let Some(Switch::Step(step)) = self.switch(request, None) else {
            return false;
        };
        if !request.hints.is_job_line {
            apply(
                &mut self.state,
                &Command::UseModels { models: vec![request.model.clone()], now_s: self.now_s },
            );
        }
        assert_eq!(apply(&mut self.state, &Command::Replan { step, now_s: self.now_s }), Reply::Done);
        true
    }

    /// Lets the nodes that hold a model report lines for it.
    fn run_lines(&mut self, model: usize) {
        let used = ModelUse { class: Some(Class::Batch), has_only_jobs: true, ..ModelUse::default() };
        for i in self.holders(model) {
            self.node(i).uses = [(name(model), used)].into();
            self.node(i).busy = [name(model)].into();
            self.node(i).queued = [name(model)].into();
        }
    }

    fn end_job(&mut self) {
        let job = self.state.batches.jobs.get_mut(&JOB_ID).unwrap();
        job.status = JobStatus::Completed;
        job.times.ended_s = Some(self.now_s);
        self.node(0).queued.clear();
    }

    /// Only jobs have used the jobs' models, and a node names the class of a use for two minutes.
    fn set_idle(&mut self, i: usize, model: usize, idle_s: u64) {
        let has_only_jobs = model != CHAT;
        let class = (has_only_jobs && idle_s < 120).then_some(Class::Batch);
        let used = ModelUse { class, idle_s, has_only_jobs, ..ModelUse::default() };

        self.node(i).uses.insert(name(model), used);
        self.node(i).busy.remove(&name(model));
    }

    fn set_user(&mut self, i: usize, model: usize, class: Class) {
        self.node(i).uses.insert(name(model), ModelUse { class: Some(class), ..ModelUse::default() });
    }

    fn speed_limit(&self) -> String {
        speed_limit(&self.state, &self.inventory, &self.state.batches.jobs[&JOB_ID], self.now_s).unwrap()
    }

    fn key_terms(&mut self) -> &mut pomona_common::policy::key::KeyTerms {
        &mut self.state.keys.keys.get_mut(&KEY).unwrap().terms
    }

    fn cordon(&mut self, i: usize) {
        let availability = Availability::Cordoned;
        apply(&mut self.state, &Command::SetAvailability { node: node(i), availability });
    }
}

/// A name, a change after the start of a long job, the holders of its model, and a part of what its owner is told.
type Case = (&'static str, fn(&mut World), &'static [usize], &'static str);

fn check(base: fn() -> World, cases: &[Case]) {
    for (case, change, holders, limit) in cases {
        let mut world = base();
        world.start_job(50_000);
        change(&mut world);

        world.settle_with_copies();

        assert_eq!(world.holders(JOB), *holders, "{case}");
        assert!(world.speed_limit().contains(limit), "{case}: {}", world.speed_limit());
    }
}

#[test]
fn a_long_job_gets_every_rack_and_rented_mac_with_room_that_may_take_it() {
    let cases: &[Case] = &[
        ("long", |_| {}, &[0, 1, 2, 3], "it has every rack and rented Mac (4)"),
        (
            "private",
            |world| world.make_private(JOB),
            &[0, 1],
            "2 of 4 rack and rented Macs (n2: the model is private",
        ),
        ("cordoned", |world| world.cordon(3), &[0, 1, 2], "n3: cordoned"),
        ("the key's pools", |world| world.key_terms().pools = Pools::only([Rack]), &[0, 1], "key's pools"),
        (
            "the model's pools",
            |world| world.policy(JOB, ModelPolicy { pools: [Rack].into(), ..ModelPolicy::default() }),
            &[0, 1],
            "policy excludes rented",
        ),
        (
            "a number of replicas",
            |world| world.policy(JOB, ModelPolicy { replicas: Replicas::Count(1), ..ModelPolicy::default() }),
            &[0],
            "fixed number of replicas",
        ),
        (
            "no copies on demand",
            |world| world.inventory.values_mut().for_each(|node| node.copy_on_demand = false),
            &[0],
            "`placement.copy_on_demand` is off",
        ),
        ("it ends before a copy", |world| world.start_job(250), &[0], "would end before"),
        (
            "people use its model too",
            |world| {
                world.start_job(250);
                world.set_user(0, JOB, Class::Interactive);
                world.used(JOB, 0);
            },
            &[0, 1],
            "would end before",
        ),
        (
            "its key limits it",
            |world| {
                world.key_terms().limits.concurrency = Some(9);
                world.node(0).queued.clear();
            },
            &[0, 1],
            "lets it use 8 of 64 batch slots",
        ),
    ];
    check(roomy_team, cases);
}

/// The 18 GiB take 8 minutes on a LAN or from the hub, and over two hours at 20 Mbit/s.
#[test]
fn a_job_of_an_hour_gets_a_far_mac_only_if_the_hub_has_its_model() {
    const TOO_SHORT: &str = "would end before";
    const ALL: &str = "every rack and rented Mac";
    fn far_team() -> World {
        let mut world = roomy_team();
        (2..4).for_each(|i| (world.node(i).is_far, world.node(i).uses_hub) = (true, true));
        world
    }
    fn with_hub(world: &mut World) {
        world.node(0).hub_models.insert(name(JOB));
        world.start_job(1600);
    }

    let cases: &[Case] = &[
        ("from the office", |world| world.start_job(1600), &[0, 1], TOO_SHORT),
        ("from the hub", with_hub, &[0, 1, 2, 3], ALL),
        (
            "the hub has failed one",
            |world| {
                with_hub(world);
                world.node(3).uses_hub = false;
            },
            &[0, 1, 2],
            TOO_SHORT,
        ),
        (
            "from a far holder",
            |world| {
                world.start_job(800);
                world.node(0).is_far = true;
            },
            &[0],
            TOO_SHORT,
        ),
        ("a job of a day", |world| world.start_job(20_000), &[0, 1, 2, 3], ALL),
    ];
    check(far_team, cases);
}

#[test]
fn a_long_job_replaces_only_unused_models_that_keep_two_replicas() {
    const STAY: &str = "its memory holds models that";
    let cases: &[Case] = &[
        ("unused", |_| {}, &[0, 1, 2], STAY),
        ("used lately", |world| world.set_idle(1, CHAT, QUARTER_HOUR_S - 1), &[0, 2, 3], STAY),
        ("busy", |world| world.node(2).busy = [name(CHAT)].into(), &[0, 1, 3], STAY),
        (
            "pinned",
            |world| {
                world.policy(CHAT, ModelPolicy { pins: [node(1), node(2)].into(), ..ModelPolicy::default() })
            },
            &[0, 3],
            STAY,
        ),
        (
            "always kept",
            |world| world.policy(CHAT, ModelPolicy { keep: Keep::Always, ..ModelPolicy::default() }),
            &[0],
            STAY,
        ),
        (
            "a number of replicas",
            |world| {
                world.policy(CHAT, ModelPolicy { replicas: Replicas::Count(5), ..ModelPolicy::default() })
            },
            &[0],
            STAY,
        ),
    ];
    check(tight_team, cases);
}

#[test]
fn the_replaced_model_returns_after_the_job_and_stays() {
    let mut world = tight_team();
    world.start_job(50_000);
    world.settle_with_copies();
    assert_eq!(world.holders(CHAT), [0, 3, 4]);

    for i in [1, 2] {
        world.set_idle(i, JOB, 60);
    }
    assert!(!world.step(), "a pause within the job");

    world.end_job();
    world.set_idle(2, JOB, 5);
    world.settle_with_copies();
    assert_eq!(world.holders(JOB), [0, 2], "the next job may follow");

    world.set_idle(2, JOB, 60);
    world.settle_with_copies();
    assert_eq!([world.holders(CHAT), world.holders(JOB)], [vec![0, 1, 2, 3, 4], vec![0]]);

    (1..4).for_each(|i| world.set_idle(i, CHAT, 0));
    world.start_job(50_000);
    assert!(!world.step(), "a model that has just returned makes way for no further job");
}

#[test]
fn a_replaced_model_returns_during_the_job_if_it_loses_another_replica() {
    let mut world = tight_team();
    world.start_job(50_000);
    world.settle_with_copies();

    world.inventory.remove(&node(3));
    world.settle();

    assert_eq!(world.holders(JOB), [0, 2]);
    assert!(world.holders(CHAT).contains(&1));
}

#[test]
fn a_copy_ends_with_its_job() {
    let mut world = roomy_team();
    world.used(JOB, 0);
    world.settle_with_copies();
    world.start_job(50_000);
    world.step();
    assert_eq!(world.planned_copies().len(), 2);

    world.end_job();
    world.step();

    assert_eq!(world.planned_copies().len(), 0);
}

/// Two minis with the job's model, and three with a chat model that was trained for so many tokens.
fn team_with_context(trained: u32, job_gib: u64) -> World {
    const KV_BYTES_PER_TOKEN: u64 = 100_000;
    let mut world = cluster(&[18, job_gib], &[(Rack, 64, 500, &[JOB]), (Rack, 64, 500, &[JOB])]);
    let chat = world.state.catalogue.get_mut(&name(CHAT)).unwrap();
    chat.kv_bytes_per_token = KV_BYTES_PER_TOKEN;
    chat.context = trained;

    for i in 2..5 {
        world.join(i, (Rack, 64, 500, &[CHAT]));
        world.node(i).apply_capacity(&automatic(None, 0));
        let budget = MemoryBudget::for_machine(64 * GIB, None, 18 * GIB).kv;
        world.node(i).contexts = [(name(CHAT), trained.min((budget / KV_BYTES_PER_TOKEN) as u32))].into();
    }
    world.settle();
    world
}

#[test]
fn one_mac_keeps_the_context_that_clients_were_told() {
    let holders_with = |trained: u32| {
        let mut world = team_with_context(trained, 4);
        world.used(CHAT, 0);
        world.start_job(50_000);

        world.settle_with_copies();
        world.holders(JOB).len()
    };

    assert_eq!([holders_with(1_000_000), holders_with(131_072)], [4, 5]);
}

#[test]
fn each_nights_job_gives_back_the_context_that_agents_need() {
    let mut world = team_with_context(131_072, 32);

    for night in ["with copies", "with stored weights"] {
        world.now_s += 24 * 3600;
        world.start_job(500_000);
        world.settle_with_copies();
        assert_eq!(world.holders(JOB), [0, 1, 2, 3], "{night}");

        world.end_job();
        (2..4).for_each(|i| world.set_idle(i, JOB, 60));
        world.settle_with_copies();
        assert_eq!(world.holders(JOB), [0, 1], "{night}");
        (2..4).for_each(|i| world.node(i).uses.clear());
    }
}

#[test]
fn a_short_job_leaves_no_demand_behind_but_a_later_request_does() {
    let mut world = roomy_team();
    world.start_job(250);
    world.end_job();

    world.now_s += 600;
    assert!(!world.step());

    world.used(JOB, 0);
    world.settle_with_copies();
    assert_eq!(world.holders(JOB), [0, 1]);
}
