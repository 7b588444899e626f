//! Generated histories of requests, jobs, policies, absences, faults and time. The rules are stated here in the nodes' own
//! facts, without the planner's claims.

use pomona_common::protocol::illness::Symptom;

use super::*;

const MODELS: usize = 4;
const MAX_MACS: usize = 5;
const IN_USE_S: u64 = 120;
const SYMPTOMS: [Symptom; 3] =
    [Symptom::Failing, Symptom::Silent { kill_in_s: 30 }, Symptom::Slow { percent: 20 }];

#[derive(Debug, Clone)]
enum Event {
    Request(usize),
    /// People keep every replica of the model busy until time passes.
    Crowd(usize),
    StartJob(usize, u32),
    EndJob(usize),
    Policy(usize, ModelPolicy),
    LeaveOrReturn(usize),
    /// `None` is a recovery.
    Ail(usize, Option<Symptom>),
    /// The loads of a model on a Mac begin or cease to fail.
    FailOrRecover(usize, usize),
    /// A laptop's models without work become dormant.
    Doze(usize),
    Wait(u64),
}

/// A node's memory of one model since its load began.
#[derive(Debug, Default)]
struct Replica {
    ready_s: u64,
    request_s: Option<u64>,
    line_s: Option<u64>,
    is_crowded: bool,
    is_dormant: bool,
}

struct History {
    world: World,
    load_s: Vec<u64>,
    absent: Inventory,
    replicas: BTreeMap<(usize, usize), Replica>,
    failing_loads: BTreeSet<(usize, usize)>,
}

impl History {
    fn play(&mut self, event: &Event) {
        match *event {
            Event::Request(model) | Event::Crowd(model) => {
                self.world.ask(&Request::new(name(model)));
                self.world.used(model, 0);
                self.follow_plan();
                self.request(model, matches!(event, Event::Crowd(_)));
            }
            Event::StartJob(model, lines) => {
                self.world.start_job_of(BatchId::from_bits(model as u128), Some(model), lines);
            }
            Event::EndJob(model) => {
                drop(self.world.state.batches.jobs.remove(&BatchId::from_bits(model as u128)))
            }
            Event::Policy(model, ref policy) => self.world.policy(model, policy.clone()),
            Event::LeaveOrReturn(i) => match self.absent.remove(&node(i)) {
                Some(returned) => drop(self.world.inventory.insert(node(i), returned)),
                None => self.absent.extend(self.world.inventory.remove_entry(&node(i))),
            },
            Event::Ail(i, symptom) if self.present().any(|present| present == i) => {
                self.world.ail(i, symptom)
            }
            Event::Ail(..) => {}
            Event::FailOrRecover(i, model) => {
                if !self.failing_loads.remove(&(i, model)) {
                    self.failing_loads.insert((i, model));
                }
            }
            Event::Doze(i) => {
                let is_laptop =
                    self.world.state.nodes.get(&node(i)).is_some_and(|record| record.role == Laptop);
                for (_, replica) in self.replicas.range_mut((i, 0)..(i + 1, 0)) {
                    replica.is_dormant = is_laptop && !replica.is_crowded;
                }
            }
            Event::Wait(seconds) => {
                self.world.now_s += seconds;
                self.replicas.values_mut().for_each(|replica| replica.is_crowded = false);
                self.finish_copies();
            }
        }
        self.follow_plan();
    }

    fn request(&mut self, model: usize, is_crowd: bool) {
        let holders = self.present_holders(model);
        for i in holders.into_iter().take(if is_crowd { MAX_MACS } else { 1 }) {
            if let Some(replica) = self.replicas.get_mut(&(i, model)) {
                (replica.request_s, replica.is_crowded) = (Some(self.world.now_s), is_crowd);
                replica.is_dormant = false;
            }
        }
    }

    fn finish_copies(&mut self) {
        for model in 0..MODELS {
            if self.present().any(|i| self.stores(i, model)) {
                let lacking: Vec<_> = self.present_holders(model);
                for i in lacking.into_iter().filter(|i| !self.stores(*i, model)).collect::<Vec<_>>() {
                    self.world.stores_also(i, model);
                }
            }
        }
    }

    /// Lets the nodes unload and begin to load, run the jobs' lines, and report.
    fn follow_plan(&mut self) {
        let now_s = self.world.now_s;
        for i in self.present().collect::<Vec<_>>() {
            for model in 0..MODELS {
                if !self.holds(i, model) || !self.stores(i, model) {
                    self.replicas.remove(&(i, model));
                    continue;
                }
                if self.failing_loads.contains(&(i, model)) {
                    self.replicas.remove(&(i, model));
                    self.world.node(i).failed_loads.insert(name(model));
                    continue;
                }

                let (ready_s, has_job) = (now_s + self.load_s[i], self.has_job(model));
                let replica =
                    self.replicas.entry((i, model)).or_insert(Replica { ready_s, ..Replica::default() });
                if has_job && replica.ready_s <= now_s {
                    (replica.line_s, replica.is_dormant) = (Some(now_s), false);
                }
            }
            self.report(i);
        }
    }

    fn report(&mut self, i: usize) {
        let now_s = self.world.now_s;
        let (mut loaded, mut busy, mut uses, mut bytes) =
            (BTreeSet::new(), BTreeSet::new(), BTreeMap::new(), 0);
        let mut dormant = BTreeSet::new();
        for model in (0..MODELS).filter(|model| self.is_loaded(i, *model)) {
            let replica = &self.replicas[&(i, model)];
            let is_recent = |at_s: Option<u64>| at_s.is_some_and(|at_s| now_s < at_s + IN_USE_S);
            let of_people = is_recent(replica.request_s).then_some(Class::Interactive);
            let used = ModelUse {
                class: of_people.or(is_recent(replica.line_s).then_some(Class::Batch)),
                idle_s: self.idle_s(i, model),
                has_only_jobs: replica.line_s.is_some() && of_people.is_none(),
                busy_s: if replica.is_crowded { 10 } else { 0 },
            };

            uses.insert(name(model), used);
            loaded.insert(name(model));
            busy.extend((replica.is_crowded || self.has_job(model)).then(|| name(model)));
            if replica.is_dormant {
                dormant.insert(name(model));
            } else {
                bytes += self.bytes(model);
            }
        }
        let failed = (0..MODELS).filter(|model| self.has_failed(i, *model)).map(name).collect();

        let node = self.world.node(i);
        (node.loaded, node.queued, node.busy, node.uses) = (loaded, busy.clone(), busy, uses);
        (node.dormant, node.failed) = (dormant, failed);
        node.memory_available = node.memory_total.map(|total| total - bytes);
    }

    /// Plans until nothing changes, and returns the number of plans. Several jobs take turns for as long as they run,
    /// so only a lone job's lines ask in every round.
    fn rest(&mut self) -> Result<usize, TestCaseError> {
        let jobs: Vec<_> = (0..MODELS).filter(|model| self.has_job(*model)).collect();
        for round in 0..50 {
            let mut has_changed = self.world.step();
            self.follow_plan();
            for model in jobs.iter().filter(|_| round == 0 || jobs.len() == 1) {
                has_changed |= self.world.ask(&line(*model));
                self.follow_plan();
            }
            if !has_changed {
                return Ok(round);
            }
        }
        Err(TestCaseError::fail(format!("no rest: {:?}", self.world.state.placement.history.back())))
    }

    /// Dormant models count, so that each can wake.
    fn check_memory(&self) -> Result<(), TestCaseError> {
        for i in self.present() {
            let planned: u64 =
                (0..MODELS).filter(|model| self.holds(i, *model)).map(|model| self.bytes(model)).sum();
            prop_assert!(
                planned + RESERVE_BYTES + GIB <= self.world.inventory[&node(i)].memory_total.unwrap()
            );
        }
        Ok(())
    }

    fn check_claims(&self) -> Result<(), TestCaseError> {
        for (i, model) in self.shared().flat_map(|i| (0..MODELS).map(move |model| (i, model))) {
            if self.holds(i, model) || !self.stores(i, model) || self.may_be_broken(model) {
                continue;
            }

            let staying = |is_weaker: &dyn Fn(usize) -> bool| -> u64 {
                let held = (0..MODELS).filter(|held| self.holds(i, *held) && !is_weaker(*held));
                held.map(|held| self.bytes(held)).sum()
            };
            let room = self.world.inventory[&node(i)].memory_total.unwrap() - RESERVE_BYTES - GIB;
            let fits_beside = |bytes: u64| bytes + self.bytes(model) <= room;

            let is_needed = self.is_needed(i, model);
            prop_assert!(
                !(is_needed && fits_beside(staying(&|held| self.is_spare(i, held)))),
                "n{i} needs m{model}"
            );

            let is_idle_mac = (0..MODELS).all(|held| !self.holds(i, held) || !self.is_in_demand(held));
            let is_wanted = is_idle_mac && self.is_in_demand(model) && !self.has_count(model);
            let is_unwanted =
                |held| self.is_spare(i, held) && !self.has_job(held) && self.idle_s(i, held) >= 30;
            prop_assert!(!(is_wanted && fits_beside(staying(&is_unwanted))), "n{i} idles without m{model}");
        }
        Ok(())
    }

    fn is_needed(&self, i: usize, model: usize) -> bool {
        let policy = self.world.state.placement.policy(&name(model));
        let shared: Vec<_> =
            self.shared().filter(|other| self.holds(*other, model) && !self.is_failing(*other)).collect();
        let is_crowded =
            |other: &usize| self.is_loaded(*other, model) && self.replicas[&(*other, model)].is_crowded;

        policy.pins.contains(&node(i))
            || match policy.replicas {
                Replicas::Count(count) => {
                    self.present()
                        .filter(|i| self.holds(*i, model) && !self.is_owners_copy(*i, model))
                        .count()
                        < count as usize
                }
                Replicas::Everywhere => {
                    (self.is_in_demand(model) && (shared.len() < 2 || shared.iter().all(is_crowded)))
                        || (self.has_job(model) && shared.is_empty())
                }
            }
    }

    /// Whether a policy, people and jobs can all do without a loaded replica.
    fn is_spare(&self, i: usize, model: usize) -> bool {
        if !self.is_loaded(i, model) || self.has_count(model) {
            return false;
        }

        let replica = &self.replicas[&(i, model)];
        let others: Vec<_> = self
            .shared()
            .filter(|other| *other != i && self.is_loaded(*other, model) && !self.is_failing(*other))
            .collect();
        let is_in_use = replica.request_s.is_some_and(|at_s| self.world.now_s < at_s + IN_USE_S);
        let is_left_by_people = replica.line_s.is_some() || self.idle_s(i, model) >= QUARTER_HOUR_S;
        // A queue beside an idle rented Mac shows that people do not use that Mac.
        let (crowded, free): (Vec<usize>, Vec<usize>) =
            others.iter().partition(|other| self.replicas[&(**other, model)].is_crowded);
        let has_free_other =
            crowded.is_empty() || free.iter().any(|other| self.world.state.nodes[&node(*other)].role == Rack);

        !self.world.state.placement.policy(&name(model)).keeps_on(node(i))
            && !is_in_use
            && (!self.is_in_demand(model) || (is_left_by_people && others.len() >= 2 && has_free_other))
            && (!self.has_job(model) || !others.is_empty())
    }

    /// Whether a model has failed to load, or two of its Macs keep failing. Nothing need be evicted for it then.
    fn may_be_broken(&self, model: usize) -> bool {
        self.world.inventory.values().any(|node| node.failed_loads.contains(&name(model)))
            || self.present_holders(model).into_iter().filter(|i| self.is_failing(*i)).count() >= 2
    }

    fn is_failing(&self, i: usize) -> bool {
        self.world.inventory[&node(i)].illness.is_some_and(|illness| illness.symptom == Symptom::Failing)
    }

    fn has_failed(&self, i: usize, model: usize) -> bool {
        self.failing_loads.contains(&(i, model)) && self.holds(i, model) && self.stores(i, model)
    }

    fn is_owners_copy(&self, i: usize, model: usize) -> bool {
        self.world.state.nodes[&node(i)].role == Laptop && self.stores(i, model)
    }

    fn present(&self) -> impl Iterator<Item = usize> {
        self.world.inventory.keys().map(|id| id.bits() as usize)
    }

    fn shared(&self) -> impl Iterator<Item = usize> {
        self.present().filter(|i| self.world.state.nodes[&node(*i)].role != Laptop)
    }

    fn present_holders(&self, model: usize) -> Vec<usize> {
        self.present().filter(|i| self.holds(*i, model)).collect()
    }

    fn holds(&self, i: usize, model: usize) -> bool {
        self.world.state.is_planned_on(&name(model), node(i))
    }

    fn stores(&self, i: usize, model: usize) -> bool {
        self.world.stores(node(i), &name(model))
    }

    fn is_loaded(&self, i: usize, model: usize) -> bool {
        self.replicas.get(&(i, model)).is_some_and(|replica| replica.ready_s <= self.world.now_s)
    }

    fn idle_s(&self, i: usize, model: usize) -> u64 {
        let replica = &self.replicas[&(i, model)];
        self.world.now_s - replica.request_s.max(replica.line_s).unwrap_or(0).max(replica.ready_s)
    }

    fn bytes(&self, model: usize) -> u64 {
        self.world.state.catalogue[&name(model)].weight_bytes
    }

    fn has_job(&self, model: usize) -> bool {
        self.world.state.batches.jobs.contains_key(&BatchId::from_bits(model as u128))
    }

    fn has_count(&self, model: usize) -> bool {
        self.world.state.placement.policy(&name(model)).replicas != Replicas::Everywhere
    }

    fn is_in_demand(&self, model: usize) -> bool {
        self.world.state.placement.is_in_demand(&name(model), self.world.now_s)
    }
}

fn events() -> impl Strategy<Value = Event> {
    let models = || 0..MODELS;
    let policies = prop_oneof![
        Just(ModelPolicy::default()),
        Just(ModelPolicy { keep: Keep::Always, ..ModelPolicy::default() }),
        (0..4u32)
            .prop_map(|count| ModelPolicy { replicas: Replicas::Count(count), ..ModelPolicy::default() }),
        (0..MAX_MACS).prop_map(|i| ModelPolicy { pins: [node(i)].into(), ..ModelPolicy::default() }),
    ];

    prop_oneof![
        3 => models().prop_map(Event::Request),
        2 => models().prop_map(Event::Crowd),
        2 => (models(), prop::sample::select(vec![103, 50_000])).prop_map(|(model, lines)| Event::StartJob(model, lines)),
        2 => models().prop_map(Event::EndJob),
        2 => (models(), policies).prop_map(|(model, policy)| Event::Policy(model, policy)),
        1 => (0..MAX_MACS).prop_map(Event::LeaveOrReturn),
        2 => (0..MAX_MACS, prop::option::of(prop::sample::select(SYMPTOMS.to_vec()))).prop_map(|(i, symptom)| Event::Ail(i, symptom)),
        1 => (0..MAX_MACS, models()).prop_map(|(i, model)| Event::FailOrRecover(i, model)),
        1 => (0..MAX_MACS).prop_map(Event::Doze),
        6 => prop::sample::select(vec![5, 40, 130, 1000, 4000]).prop_map(Event::Wait),
    ]
}

/// A Mac's role, memory in GiB, seconds for a load, and the models that it lacks.
fn macs() -> impl Strategy<Value = (MachineRole, u64, u64, BTreeSet<usize>)> {
    (
        prop::sample::select(vec![Rack, Rack, Rented, Laptop]),
        prop::sample::select(vec![16, 24, 32, 48]),
        prop::sample::select(vec![0, 0, 20, 300]),
        prop::collection::btree_set(0..MODELS, 0..3),
    )
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 500, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn the_plan_rests_and_no_claim_stays_unmet_beside_a_weaker_one(
        sizes in prop::collection::vec(prop::sample::select(vec![5, 12, 18, 18]), MODELS),
        macs in prop::collection::vec(macs(), 1..=MAX_MACS),
        events in prop::collection::vec(events(), 0..30),
    ) {
        let mut world = World::new(&sizes);
        for (model, record) in world.state.catalogue.iter_mut() {
            record.digests.weights = model.to_string();
        }
        for (i, (role, gib, _, lacked)) in macs.iter().enumerate() {
            let stored: Vec<_> = (0..MODELS).filter(|model| !lacked.contains(model)).collect();
            world.join(i, (*role, *gib, 500, &stored));
        }
        let load_s = macs.iter().map(|(_, _, load_s, _)| *load_s).collect();
        let mut history = History { world, load_s, absent: Inventory::new(), replicas: BTreeMap::new(), failing_loads: BTreeSet::new() };
        history.rest()?;

        for event in &events {
            let is_passing = match *event {
                Event::Ail(i, symptom) => {
                    symptom != Some(Symptom::Failing) && history.present().all(|other| other != i || !history.is_failing(i))
                }
                _ => false,
            };
            history.play(event);
            prop_assert!(!is_passing || history.world.plan().step.is_none(), "a passing state moves a model");
            history.rest()?;
            history.check_memory()?;
            history.check_claims()?;
        }

        // Once all demand has lapsed and every copy has arrived, time alone changes nothing.
        (0..MODELS).for_each(|model| history.play(&Event::EndJob(model)));
        for hour in 0..8 {
            history.play(&Event::Wait(3600));
            let plans = history.rest()?;
            prop_assert!(hour < 5 || plans == 0, "{:?}", history.world.state.placement.history.back());
        }
    }
}
