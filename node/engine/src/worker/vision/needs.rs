//! The images that running sequences have features for, and the next one that each lacks.

use pomona_common::Class;
use pomona_sched::Scheduler;

use super::features::{FeatureCache, Held};
use super::job::Owner;
use crate::worker::images::ImageKey;
use crate::worker::sequences::Sequences;

pub(super) struct Needs<'a>(Vec<Need<'a>>);

struct Need<'a> {
    /// With the index of its first image without features.
    owner: Owner,
    /// The images that it has not prefilled, before that one.
    ready: &'a [ImageKey],
    /// That image, and the tokens that the sequence can read before it.
    missing: Option<(&'a ImageKey, u32)>,
}

impl<'a> Needs<'a> {
    pub(super) fn of(features: &FeatureCache, sequences: &'a Sequences, scheduler: &Scheduler) -> Self {
        let mut needs = Vec::new();
        for pending in scheduler.pending_images() {
            let Some(sequence) = sequences.get(pending.id) else {
                continue;
            };
            let keys = &sequence.images.keys;
            let is_missing = |index: &usize| features.get(&keys[*index]).is_none();
            let index = pending.images.clone().find(is_missing).unwrap_or(keys.len());
            let image = sequence.request.images.get(index);
            let distance = image.map(|image| image.start.saturating_sub(pending.prefilled));
            needs.push(Need {
                owner: Owner { id: pending.id, class: pending.class, index },
                ready: &keys[pending.images.start..index],
                missing: keys.get(index).zip(distance),
            });
        }
        Self(needs)
    }

    /// The most urgent missing image of the classes up to `limit`. Within a class it is the one that is reached first,
    /// so a long history does not keep the tower from others.
    pub(super) fn next(&self, limit: Class) -> Option<(Owner, &'a ImageKey)> {
        self.most_urgent(limit, |_| true)
    }

    /// The most urgent sequence of those classes that waits for this image.
    pub(super) fn owner_of(&self, key: &ImageKey, limit: Class) -> Option<Owner> {
        self.most_urgent(limit, |other| other == key).map(|(owner, _)| owner)
    }

    fn most_urgent(&self, limit: Class, counts: impl Fn(&ImageKey) -> bool) -> Option<(Owner, &'a ImageKey)> {
        let missing = self.0.iter().filter_map(|need| Some((need.owner, need.missing?)));
        missing
            .filter(|(owner, (key, _))| owner.class <= limit && counts(key))
            .min_by_key(|(owner, (_, distance))| (owner.class, *distance, owner.id))
            .map(|(owner, (key, _))| (owner, key))
    }

    /// The features that sequences of the classes up to `limit` are about to prefill.
    pub(super) fn held(&self, limit: Class) -> Held<'a> {
        let holders = self.0.iter().filter(|need| need.owner.class <= limit);
        holders.flat_map(|need| need.ready).collect()
    }

    /// Tells the scheduler how far each sequence can prefill.
    pub(super) fn report(&self, scheduler: &mut Scheduler) {
        for Need { owner, .. } in &self.0 {
            scheduler.set_ready_images(owner.id, owner.index);
        }
    }
}
