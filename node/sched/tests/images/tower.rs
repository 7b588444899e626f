//! The vision tower as the engine's `worker/vision.rs` drives it, with counts in place of arrays. It never idles out, so
//! no timeout hides a sequence that is stuck.

use std::collections::{BTreeMap, BTreeSet};

use pomona_common::Class;
use pomona_sched::{ImageSpan, Scheduler, SequenceId};

const FEATURE_BYTES: u64 = 100;
const SLICES_PER_IMAGE: u32 = 4;

/// A sequence and the index of one of its images.
type Key = (SequenceId, usize);

/// The images of a prompt.
pub(crate) struct Images {
    pub(crate) spans: Vec<ImageSpan>,
    /// Bytes to encode one of them, with its features.
    pub(crate) scratch: u64,
}

/// The first image of a sequence that lacks features. The most urgent one is the least.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Missing {
    class: Class,
    distance: u32,
    key: Key,
}

#[derive(Default)]
struct Needs {
    missing: Vec<Missing>,
    /// Features that are about to be prefilled.
    ready: Vec<(Class, Key)>,
    first_missing: Vec<Key>,
}

impl Needs {
    fn held(&self, limit: Class) -> BTreeSet<Key> {
        let held = self.ready.iter().filter(|(class, _)| *class <= limit);
        held.map(|(_, key)| *key).collect()
    }
}

struct Job {
    image: Missing,
    /// Its scratch, and its weights if they are streamed.
    reserve: u64,
    slices_left: u32,
}

#[derive(Default)]
pub(crate) struct Tower {
    weights: u64,
    pub(crate) prompts: BTreeMap<SequenceId, Images>,
    pub(crate) features: BTreeSet<Key>,
    is_resident: bool,
    job: Option<Job>,
}

impl Tower {
    pub(crate) fn new(weights: u64) -> Self {
        Self { weights, ..Self::default() }
    }

    pub(crate) fn bytes(&self) -> u64 {
        let weights = if self.is_resident { self.weights } else { 0 };
        let of_job = self.job.as_ref().map_or(0, |job| job.reserve);
        weights + of_job + self.features.len() as u64 * FEATURE_BYTES
    }

    /// Bytes to encode an image of a sequence with streamed weights.
    pub(crate) fn streamed_bytes(&self, id: SequenceId) -> u64 {
        self.weights / 2 + self.prompts[&id].scratch
    }

    /// Prepares the next decision. Returns a sequence that was refused.
    pub(crate) fn plan(&mut self, scheduler: &mut Scheduler) -> Option<SequenceId> {
        let refused = self.choose(scheduler);
        for (id, index) in self.needs(scheduler).first_missing {
            scheduler.set_ready_images(id, index);
        }
        scheduler.set_encoding(self.job.as_ref().map(|job| job.image.key.0));
        if scheduler.reserve() != self.bytes() {
            scheduler.set_reserve(self.bytes());
        }
        refused
    }

    pub(crate) fn run_slice(&mut self, id: SequenceId) {
        let job = self.job.as_mut().unwrap();
        assert_eq!(job.image.key.0, id);
        job.slices_left -= 1;
        if job.slices_left == 0 {
            self.features.insert(job.image.key);
            self.job = None;
        }
    }

    fn needs(&self, scheduler: &Scheduler) -> Needs {
        let mut needs = Needs::default();
        for pending in scheduler.pending_images() {
            let (id, class) = (pending.id, pending.class);
            let spans = &self.prompts[&id].spans;
            let is_missing = |index: &usize| !self.features.contains(&(id, *index));
            let index = pending.images.clone().find(is_missing).unwrap_or(spans.len());
            let ready = pending.images.start..index;
            needs.ready.extend(ready.map(|index| (class, (id, index))));
            needs.missing.extend(spans.get(index).map(|span| Missing {
                class,
                distance: span.start.saturating_sub(pending.prefilled),
                key: (id, index),
            }));
            needs.first_missing.push((id, index));
        }
        needs
    }

    fn choose(&mut self, scheduler: &mut Scheduler) -> Option<SequenceId> {
        let needs = self.needs(scheduler);
        let kept_out = scheduler.class_waiting_for_reserve();
        let limit = kept_out.unwrap_or(Class::Batch);
        let allowed = || needs.missing.iter().filter(|image| image.class <= limit);
        let next = allowed().min().copied();
        self.job = self.job.take().filter(|job| {
            let is_overtaken = next.is_some_and(|other| other.class < job.image.class);
            !is_overtaken && allowed().any(|image| image.key == job.image.key)
        });
        if self.job.is_some() {
            return None;
        }
        if let Some(image) = next {
            return self.begin(image, &needs.held(image.class), scheduler);
        }
        if kept_out.is_some() || !scheduler.can_reserve(self.bytes()) {
            if self.is_resident {
                self.is_resident = false;
            } else {
                self.features = needs.held(limit);
            }
        }
        None
    }

    fn begin(
        &mut self,
        image: Missing,
        held: &BTreeSet<Key>,
        scheduler: &mut Scheduler,
    ) -> Option<SequenceId> {
        let id = image.key.0;
        let scratch = self.prompts[&id].scratch;
        let is_resident = scheduler.can_reserve(self.weights + scratch);
        let (weights, reserve) =
            if is_resident { (self.weights, scratch) } else { (0, self.streamed_bytes(id)) };
        let least = weights + reserve;
        if !scheduler.can_reserve(least) {
            return scheduler.wait_for_reserve(id, least).is_err().then_some(id);
        }
        let for_others = (scheduler.knobs().kv_budget_bytes / 8).saturating_sub(FEATURE_BYTES);
        let fits = |features: &BTreeSet<Key>| {
            let bytes = features.len() as u64 * FEATURE_BYTES;
            bytes <= for_others && scheduler.can_reserve(least + bytes)
        };
        if fits(held) {
            while !fits(&self.features) {
                let victim = *self.features.difference(held).next().unwrap();
                self.features.remove(&victim);
            }
            self.is_resident = is_resident;
            self.job = Some(Job { image, reserve, slices_left: SLICES_PER_IMAGE });
        }
        None
    }
}
