//! Queue of requests for a server's slots. Pure, apart from the times that jobs carry.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use pomona_common::policy::callers::displaced_entry;
use pomona_common::{CallerId, Class, EngineKnobs, ModelName, Request, TextRequest};
use tokio::time::Instant;

use super::room::{Progress, Room};

/// With fewer slots, keeping one free would cost agents too much of a server.
const MIN_SLOTS_FOR_EDITOR: u32 = 4;

pub(super) struct Job {
    pub(super) request: Request,
    pub(super) text: TextRequest,
    pub(super) room: Room,
    pub(super) since: Instant,
    /// For how long it waits.
    pub(super) wait: Duration,
    /// When its first text came.
    pub(super) first: Option<Instant>,
    /// Number of texts received.
    pub(super) texts: u32,
}

/// Parallel requests of a server.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Slots {
    pub(super) all: u32,
    /// Slots that its direct clients need.
    pub(super) others: u32,
    /// Tokens that all slots have together, unless each has its own.
    pub(super) shared_context: Option<u32>,
}

/// A request that a server is answering.
pub(super) struct TakenSlot {
    model: ModelName,
    class: Class,
    caller: CallerId,
    room: Room,
    progress: Progress,
}

impl TakenSlot {
    pub(super) fn of(job: &Job) -> Self {
        let (request, room) = (&job.request, job.room.after(job.texts));
        let progress = Progress::of(&job.text, job.texts);
        Self { model: request.model.clone(), class: request.class, caller: request.caller(), room, progress }
    }
}

/// Keyed by sequence number: the lowest has waited longest.
#[derive(Default)]
pub(super) struct Queue(BTreeMap<u64, Job>);

impl Queue {
    pub(super) fn push(&mut self, sequence: u64, job: Job) {
        self.0.insert(sequence, job);
    }

    pub(super) fn remove(&mut self, sequence: u64) {
        self.0.remove(&sequence);
    }

    /// Removes and returns all matching jobs.
    pub(super) fn remove_all(&mut self, is_it: impl Fn(&Job) -> bool) -> Vec<(u64, Request)> {
        let found = self.0.extract_if(.., |_, job| is_it(job));
        found.map(|(sequence, job)| (sequence, job.request)).collect()
    }

    /// Number of waiting requests for the same model that start before a new one. Less urgent ones do not count.
    pub(super) fn ahead_of(&self, request: &Request) -> u32 {
        self.count(|one| one.model == request.model && one.urgency() <= request.urgency())
    }

    /// Removes the request that a full queue refuses instead of a new one.
    pub(super) fn displace_for(&mut self, new: &Request) -> Option<u64> {
        let is_peer = |job: &Job| job.request.model == new.model && job.request.urgency() == new.urgency();
        let peers = self.0.iter().filter(|(_, job)| is_peer(job));
        let waiting: Vec<_> = peers.map(|(sequence, job)| (*sequence, job.request.queue_claim())).collect();

        displaced_entry(&waiting, new.queue_claim()).inspect(|sequence| self.remove(*sequence))
    }

    pub(super) fn count(&self, is_it: impl Fn(&Request) -> bool) -> u32 {
        self.0.values().filter(|job| is_it(&job.request)).count() as u32
    }

    /// Takes the next request that has a free slot, given the knobs, the `running` requests and the `slots` of each
    /// model's server. A server cannot stop what it has begun, so batch leaves the last of several slots free, and
    /// those that its direct clients need. Only an editor takes the last of [`MIN_SLOTS_FOR_EDITOR`] or more.
    /// A request that waits for room in its server's context is not overtaken, or it would wait for ever.
    pub(super) fn next(
        &mut self,
        knobs: &EngineKnobs,
        running: &[TakenSlot],
        slots: impl Fn(&ModelName) -> Slots,
    ) -> Option<(u64, Job)> {
        let count =
            |is_it: &dyn Fn(&TakenSlot) -> bool| running.iter().filter(|one| is_it(one)).count() as u32;
        if running.len() as u32 >= knobs.total_slots {
            return None;
        }

        let mut full_models = BTreeSet::new();
        for class in Class::ALL {
            let of_class = knobs.class(class);
            let taken = count(&|one| one.class == class);
            if of_class.is_paused() || taken >= of_class.max_slots {
                continue;
            }
            let has_slot = |request: &Request| {
                let Slots { all, others, .. } = slots(&request.model);
                let kept = match class {
                    Class::Batch => others + u32::from(all > 1),
                    _ if request.is_editors() => 0,
                    Class::Interactive | Class::Background => u32::from(all >= MIN_SLOTS_FOR_EDITOR),
                };
                let needs_editors_slot =
                    class == Class::Interactive && taken + knobs.editor_slots() >= of_class.max_slots;
                count(&|one| one.model == request.model) + kept < all
                    && (request.is_editors() || !needs_editors_slot)
            };
            let ready = self.0.iter().filter(|(_, job)| job.request.class == class && has_slot(&job.request));
            let of_caller =
                |request: &Request| count(&|one| one.class == class && one.caller == request.caller());
            let mut ready: Vec<_> = ready.collect();
            ready.sort_by_cached_key(|(_, job)| (job.request.urgency(), of_caller(&job.request)));

            for (&sequence, job) in ready {
                let model = &job.request.model;
                match fit(job, running, slots(model)) {
                    Fit::Starts if !full_models.contains(model) => {
                        return self.0.remove(&sequence).map(|job| (sequence, job));
                    }
                    Fit::Waits => full_models.extend([model.clone()]),
                    Fit::Starts | Fit::StandsAside => {}
                }
            }
        }
        None
    }
}

/// Whether a request that has a slot finds room on its server.
enum Fit {
    Starts,
    Waits,
    /// A line that has to run alone waits until people pause, and its job goes on meanwhile.
    StandsAside,
}

fn fit(job: &Job, running: &[TakenSlot], slots: Slots) -> Fit {
    let beside = running.iter().filter(|one| one.model == job.request.model);
    let has_people = slots.others > 0 || beside.clone().any(|one| one.class != Class::Batch);
    let rooms: Vec<Room> = beside
        .map(|one| if job.request.is_editors() { Room::beside(job.room, one.progress) } else { one.room })
        .collect();

    let fits = match (job.request.class, slots.shared_context) {
        (Class::Batch, _) if job.room == Room::Alone && has_people => return Fit::StandsAside,
        // As with the slots, batch leaves one slot's part of the context to people.
        (Class::Batch, all) => job.room.fits(&rooms, all.map(|all| all - all / slots.all.max(1))),
        (_, None) => true,
        (_, all) => job.room.fits(&rooms, all),
    };
    if fits { Fit::Starts } else { Fit::Waits }
}

#[cfg(test)]
mod tests {
    use pomona_common::{ClassReason, ShedLevel, Shedding, TextPrompt};
    use proptest::prelude::*;

    use super::*;

    fn job(model: &str, class: Class) -> Option<Job> {
        let model: ModelName = model.parse().ok()?;
        let text = TextRequest::new(model.clone(), TextPrompt::Text("a".into()), 1);
        let request = Request { class, ..Request::new(model) };
        Some(Job {
            request,
            room: Room::of(&text, 4096),
            text,
            since: Instant::now(),
            wait: Duration::from_secs(30),
            first: None,
            texts: 0,
        })
    }

    #[test]
    fn an_editor_starts_before_unmarked_requests_and_finds_a_slot_beside_them() {
        let (knobs, mut queue, mut running) = (EngineKnobs::default(), Queue::default(), Vec::new());
        let slots = |_: &ModelName| Slots { all: 4, ..Slots::default() };
        for sequence in 0..10 {
            let mut unmarked = job("a", Class::Interactive).unwrap();
            unmarked.request.class_reason = ClassReason::Default;
            queue.push(sequence, unmarked);
        }
        while let Some((_, job)) = queue.next(&knobs, &running, slots) {
            running.push(TakenSlot::of(&job));
        }
        assert_eq!(running.len(), 3);

        let editor = job("a", Class::Interactive).unwrap();
        assert_eq!(queue.ahead_of(&editor.request), 0);
        queue.push(10, editor);
        assert_eq!(queue.next(&knobs, &running, slots).unwrap().0, 10);

        queue.push(11, job("a", Class::Interactive).unwrap());
        assert_eq!(queue.next(&knobs, &[], slots).unwrap().0, 11);
    }

    #[test]
    fn callers_share_a_servers_slots_and_its_queue() {
        let of_key = |cache_salt| {
            let mut job = job("a", Class::Interactive).unwrap();
            job.request.cache_salt = cache_salt;
            job
        };
        let mut queue = Queue::default();
        (0..5).for_each(|sequence| queue.push(sequence, of_key(1)));

        assert_eq!(queue.displace_for(&of_key(1).request), None);
        assert_eq!(queue.displace_for(&of_key(2).request), Some(4));
        queue.push(5, of_key(2));

        let running = [TakenSlot::of(&of_key(1))];
        let next = queue.next(&EngineKnobs::default(), &running, |_| Slots { all: 2, ..Slots::default() });
        assert_eq!(next.unwrap().0, 5);
    }

    #[test]
    fn a_request_that_waits_for_room_is_overtaken_only_on_other_servers() {
        let sized = |model, class, prompt: u32| {
            let mut job = job(model, class).unwrap();
            (job.room, job.text.prompt_tokens) = (Room::Tokens { prompt, answer: 0 }, prompt * 3 / 4);
            job
        };
        let slots = |_: &ModelName| Slots { all: 4, others: 0, shared_context: Some(1000) };
        let (knobs, mut queue) = (EngineKnobs::default(), Queue::default());
        queue.push(1, sized("a", Class::Interactive, 600));
        queue.push(2, sized("a", Class::Interactive, 10));
        queue.push(3, sized("a", Class::Batch, 10));
        queue.push(4, sized("b", Class::Batch, 10));

        let running = [TakenSlot::of(&sized("a", Class::Interactive, 600))];
        let mut next = |running| queue.next(&knobs, running, slots).map(|(sequence, _)| sequence);
        assert_eq!([next(&running[..]), next(&running[..]), next(&[])], [Some(4), None, Some(1)]);
    }

    #[test]
    fn only_an_editor_counts_what_others_hold_instead_of_their_limits() {
        let sized = |class, class_reason, (prompt_tokens, max_tokens), texts| {
            let mut job = job("a", class).unwrap();
            (job.text.prompt_tokens, job.text.max_tokens) = (prompt_tokens, max_tokens);
            job.request.class_reason = class_reason;
            Job { room: Room::of(&job.text, 8192), texts, ..job }
        };
        let editor = job("a", Class::Interactive).unwrap().request.class_reason;

        for (class, reason, (running, generated), limit, starts) in [
            (Class::Interactive, editor, ((100, 8000), 200), 64, true),
            (Class::Interactive, editor, ((5400, 1024), 300), 64, true),
            (Class::Interactive, editor, ((100, 8000), 7800), 64, false),
            (Class::Interactive, editor, ((100, 8000), 200), 4000, false),
            (Class::Interactive, ClassReason::Default, ((100, 8000), 200), 64, false),
            (Class::Batch, editor, ((100, 8000), 200), 64, false),
        ] {
            let mut queue = Queue([(0, sized(class, reason, (150, limit), 0))].into());
            let running = [TakenSlot::of(&sized(Class::Batch, editor, running, generated))];
            let slots = |_: &ModelName| Slots { all: 4, others: 0, shared_context: Some(8192) };
            assert_eq!(
                queue.next(&EngineKnobs::default(), &running, slots).is_some(),
                starts,
                "{class}, {generated}"
            );
        }
    }

    #[test]
    fn lines_leave_room_for_people_and_a_suspect_one_does_not_hold_up_its_job() {
        let with = |class, room| Job { room, ..job("a", class).unwrap() };
        let (line, editor) =
            (Room::Tokens { prompt: 400, answer: 0 }, Room::Tokens { prompt: 250, answer: 0 });
        let next = |waiting: Vec<Job>, running: Job, shared_context| {
            let mut queue = Queue((0..).zip(waiting).collect());
            let slots = |_: &ModelName| Slots { all: 4, others: 0, shared_context };
            queue
                .next(&EngineKnobs::default(), &[TakenSlot::of(&running)], slots)
                .map(|(sequence, _)| sequence)
        };

        assert_eq!(next(vec![with(Class::Batch, line)], with(Class::Batch, line), Some(1000)), None);
        assert_eq!(next(vec![with(Class::Interactive, line)], with(Class::Batch, line), Some(1000)), Some(0));

        let suspect_first = || vec![with(Class::Batch, Room::Alone), with(Class::Batch, line)];
        assert_eq!(next(suspect_first(), with(Class::Batch, line), None), None);
        assert_eq!(next(suspect_first(), with(Class::Interactive, editor), None), Some(1));
        assert_eq!(
            next(vec![with(Class::Interactive, editor)], with(Class::Batch, Room::Alone), None),
            Some(0)
        );
    }

    proptest! {
        /// For any queue and load: no server exceeds its slots, batch leaves one free, more urgent requests go first,
        /// and no request waits that could start.
        #[test]
        fn slot_limits_hold_and_free_slots_are_used(
            jobs in prop::collection::vec((0..2usize, 0..3usize), 0..30),
            slots in prop::collection::vec((0..5u32, 0..3u32), 2),
            shed_level in 0..4usize,
        ) {
            let names = ["org/a", "org/b"];
            let shed_level = [ShedLevel::Normal, ShedLevel::Hold, ShedLevel::Tighten, ShedLevel::Pause][shed_level];
            let shedding = Shedding { shed_level, ..Shedding::default() };
            let knobs = EngineKnobs::default().shed(shedding);
            let of = |model: &ModelName| {
                let (all, others) = slots[usize::from(model.as_str() == "org/b")];
                Slots { all, others, shared_context: None }
            };
            let (mut queue, mut running) = (Queue::default(), Vec::new());
            for (sequence, (model, class)) in jobs.iter().enumerate() {
                let job = job(names[*model], Class::ALL[*class]);
                queue.push(sequence as u64, job.ok_or_else(|| TestCaseError::fail("a name"))?);
            }
            while let Some((_, job)) = queue.next(&knobs, &running, of) {
                let next = (job.request.model.clone(), job.request.class);
                // No more urgent request could have had that slot.
                let waits = |class: Class| queue.count(|one| one.model == next.0 && one.class == class);
                let is_urgent = |class: &Class| *class < next.1 && !knobs.class(*class).is_paused();
                let ahead: u32 = Class::ALL.into_iter().filter(is_urgent).map(waits).sum();
                prop_assert_eq!(ahead, 0);
                running.push(TakenSlot::of(&job));
                for name in names {
                    let its = running.iter().filter(|slot| slot.model.as_str() == name);
                    let batch = its.clone().filter(|slot| slot.class == Class::Batch).count() as u32;
                    let name: ModelName = name.parse().map_err(|_| TestCaseError::fail("a name"))?;
                    let Slots { all, others, .. } = of(&name);
                    prop_assert!(its.count() as u32 <= all);
                    let kept = others + u32::from(all > 1);
                    prop_assert!(batch <= all.saturating_sub(kept));
                }
            }
            if shed_level == ShedLevel::Pause {
                prop_assert!(running.iter().all(|slot| slot.class != Class::Batch));
            }
            let idle = |name: &str| {
                let (all, _) = slots[usize::from(name == "org/b")];
                all > 0 && running.iter().all(|slot| slot.model.as_str() != name)
            };
            let waits = queue.count(|one| one.class == Class::Interactive && idle(one.model.as_str()));
            prop_assert_eq!(waits, 0);
        }
    }
}
