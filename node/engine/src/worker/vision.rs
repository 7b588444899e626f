//! Encodes the images whose KV is missing, one at a time, in the turns that the scheduler gives.
//!
//! One tower is resident at a time; where it does not fit beside the running rows, its weights are streamed. They, the
//! state of the current image and the cached features are a reserve within the KV budget, which is zero without images.
//! A more urgent class takes the tower from a less urgent one, whose image begins again later. Features are encoded ahead
//! of the prefill as far as their cache holds them.

mod features;
mod job;
mod needs;
#[cfg(test)]
mod tests;

use std::time::Duration;

use anyhow::Context;
use pomona_common::{Class, Failure, ModelName};
use pomona_sched::{Refusal, Scheduler, SequenceId};

use crate::runtime::backend::Backend;
use crate::vision::{TowerCost, TowerSource};
use crate::worker::events::Clock;
use crate::worker::images::ImageKey;
use crate::worker::models::Models;
use crate::worker::sequences::{Sequences, refused};
pub(crate) use features::FeatureCache;
use job::{Job, Memory, Owner, Readers, ResidentTower};
use needs::Needs;

/// Time without an image after which a tower is freed: longer than an agent takes between two screenshots.
const TOWER_IDLE_TIME: Duration = Duration::from_mins(2);
/// Sleep while a file is being read.
const POLL_INTERVAL: Duration = Duration::from_millis(1);

#[derive(Default)]
pub(crate) struct Vision {
    pub(crate) features: FeatureCache,
    tower: Option<ResidentTower>,
    /// It uses the resident tower, which is its model's, or streams the weights if there is none.
    job: Option<Job>,
    readers: Readers,
    #[cfg(test)]
    encoded_images: usize,
}

/// A sequence whose image has no features.
pub(crate) struct FailedImage {
    pub(crate) id: SequenceId,
    pub(crate) failure: Failure,
}

impl Vision {
    /// Bytes that the KV budget has to lend.
    pub(crate) fn bytes(&self) -> u64 {
        let tower = self.tower.as_ref().map_or(0, |tower| tower.bytes);
        tower + self.job.as_ref().map_or(0, |job| job.memory.reserve) + self.features.bytes()
    }

    /// Chooses the next image or frees memory, and tells the scheduler which images are ready. Allocates nothing on the
    /// device. Returns the time until it has more to do.
    pub(crate) fn plan(
        &mut self,
        now: Duration,
        models: &Models,
        sequences: &Sequences,
        scheduler: &mut Scheduler,
    ) -> Result<Duration, Box<FailedImage>> {
        let wait = self.choose(now, models, sequences, scheduler);
        let wait = wait.and_then(|wait| Ok(wait.min(self.read(models, sequences)?)));
        Needs::of(&self.features, sequences, scheduler).report(scheduler);
        let job = self.job.as_ref().filter(|_| self.has_device_work());
        scheduler.set_encoding(job.map(|job| job.owner.id));
        wait
    }

    fn choose(
        &mut self,
        now: Duration,
        models: &Models,
        sequences: &Sequences,
        scheduler: &mut Scheduler,
    ) -> Result<Duration, Box<FailedImage>> {
        let needs = Needs::of(&self.features, sequences, scheduler);
        // A sequence that the reserve keeps out goes before the images of less urgent classes.
        let kept_out = scheduler.class_waiting_for_reserve();
        let limit = kept_out.unwrap_or(Class::Batch);
        let next = needs.next(limit);
        self.job = self.job.take().and_then(|mut job| {
            job.owner = needs.owner_of(&job.key, limit)?;
            let is_overtaken = next.is_some_and(|(other, _)| other.class < job.owner.class);
            (!is_overtaken).then_some(job)
        });
        if self.job.is_some() {
            return Ok(Duration::MAX);
        }
        if let Some((owner, key)) = next {
            let begun = self.begin((owner, key), &needs, now, models, sequences, scheduler);
            let id = owner.id;
            return begun.map_err(|failure| Box::new(FailedImage { id, failure }));
        }
        let bytes = self.bytes();
        if bytes == 0 {
            return Ok(Duration::MAX);
        }
        if kept_out.is_some() || scheduler.is_under_pressure() || !scheduler.can_reserve(bytes) {
            // The tower goes first: it is larger than features, and quicker to get back.
            if self.tower.take().is_none() {
                self.features.keep_only(&needs.held(limit));
            }
        } else {
            self.tower.take_if(|tower| now >= tower.used + TOWER_IDLE_TIME);
            self.features.expire(&needs.held(limit), now);
        }
        Ok(if self.bytes() < bytes { Duration::ZERO } else { Duration::MAX })
    }

    /// Makes an image the current one if its memory fits. Its sequence waits in the queue if other rows have that.
    fn begin(
        &mut self,
        (owner, key): (Owner, &ImageKey),
        needs: &Needs<'_>,
        now: Duration,
        models: &Models,
        sequences: &Sequences,
        scheduler: &mut Scheduler,
    ) -> Result<Duration, Failure> {
        let (source, backend) = tower_of(&key.model, models).ok_or(Failure::EngineLost)?;
        let size = sequences[owner.id].request.images[owner.index].size();
        let slice = slice_bytes(scheduler);
        let cost = TowerCost::of(&source.folder, backend).within(slice);
        let state = cost.state_bytes(size);
        let is_resident = scheduler.can_reserve(cost.weight_bytes + state);
        let (tower_bytes, reserve) =
            if is_resident { (cost.weight_bytes, state) } else { (0, cost.streamed_weight_bytes + state) };
        let least = tower_bytes + reserve;
        if !scheduler.can_reserve(least) {
            let queued = scheduler.wait_for_reserve(owner.id, least);
            queued.map_err(|refusal| does_not_fit(&key.model, least, refusal))?;
            return Ok(Duration::ZERO);
        }
        let capacity = features::capacity(scheduler.knobs().kv_budget_bytes);
        let for_others = capacity.saturating_sub(cost.feature_bytes(source.folder.spec.tokens(size)));
        let fits = |bytes: u64| bytes <= for_others && scheduler.can_reserve(least + bytes);
        // Otherwise the features that are held have to be prefilled first.
        if self.features.evict_until(fits, &needs.held(owner.class)) {
            let tower = self.tower.take().filter(|tower| tower.model == key.model);
            let new = || ResidentTower::new(key.model.clone(), tower_bytes, now);
            self.tower = is_resident.then(|| tower.unwrap_or_else(new));
            self.job = Some(Job::new(key.clone(), owner, Memory { reserve, slice }));
        }
        Ok(Duration::MAX)
    }

    /// Has the file of the current image read. Returns the time until the next look.
    fn read(&mut self, models: &Models, sequences: &Sequences) -> Result<Duration, Box<FailedImage>> {
        let Some(job) = self.job.as_mut().filter(|job| !job.has_pixels()) else {
            return Ok(Duration::MAX);
        };
        let Owner { id, index, .. } = job.owner;
        let result = match tower_of(&job.key.model, models) {
            Some((source, _)) => {
                job.poll(&sequences[id].request.images[index], &source.folder, &mut self.readers)
            }
            None => Err(Failure::EngineLost),
        };
        if let Err(failure) = result {
            self.job = None;
            return Err(Box::new(FailedImage { id, failure }));
        }
        Ok(POLL_INTERVAL)
    }

    fn has_device_work(&self) -> bool {
        let is_loading = self.tower.as_ref().is_some_and(|tower| tower.loaded().is_none());
        self.job.as_ref().is_some_and(|job| job.has_pixels() || is_loading)
    }

    /// Loads the tower or encodes the current image for about `time`, while no step is queued. An error ends the image.
    pub(crate) fn run_slice(&mut self, time: Duration, clock: Clock, models: &Models) -> anyhow::Result<()> {
        let began = clock.now();
        while self.has_device_work() {
            let part_began = clock.now();
            self.run_part(part_began, models).inspect_err(|_| self.job = None)?;
            let now = clock.now();
            // The next part would take about as long as this one.
            if (now - began) + (now - part_began) >= time {
                break;
            }
        }
        Ok(())
    }

    fn run_part(&mut self, now: Duration, models: &Models) -> anyhow::Result<()> {
        let Some(job) = &mut self.job else {
            return Ok(());
        };
        let (source, backend) = tower_of(&job.key.model, models).context("its model is not loaded")?;
        let features = match &mut self.tower {
            Some(resident) => {
                resident.used = now;
                let Some(tower) = resident.loaded() else {
                    return resident.load_part(source, backend);
                };
                job.advance(tower)?
            }
            None => job.stream(source, backend)?,
        };
        if let Some(features) = features {
            self.features.insert(job.key.clone(), features, now);
            self.job = None;
            #[cfg(test)]
            {
                self.encoded_images += 1;
            }
        }
        Ok(())
    }

    /// Frees all that belongs to a model.
    pub(crate) fn forget(&mut self, model: &ModelName) {
        self.job.take_if(|job| job.key.model == *model);
        self.tower.take_if(|tower| tower.model == *model);
        self.features.forget(model);
    }
}

/// Bytes for the temporary arrays of a slice: as many as one layer of a step has, whose turn it takes. The state of an
/// encoding cannot be there, since steps run between two slices.
fn slice_bytes(scheduler: &Scheduler) -> u64 {
    scheduler.scratch() / 2
}

fn tower_of<'a>(model: &ModelName, models: &'a Models) -> Option<(&'a TowerSource, &'a Backend)> {
    let lane = models.lane(model)?;
    Some((lane.vision.as_ref()?, &lane.decoder.backend))
}

/// Failure of a sequence that never fits beside a streamed tower of so many bytes. A shorter prompt may, or another node.
fn does_not_fit(model: &ModelName, bytes: u64, refusal: Refusal) -> Failure {
    match refusal {
        Refusal::ContextExceeded { context: 0, .. } => Failure::StepFailed {
            detail: format!(
                "{model} needs {} MiB of the KV budget for an image, which leaves no room for its prompt: raise \
                 engine.kv_budget_mib, or pull the model with fewer bits",
                bytes.div_ceil(1 << 20)
            ),
        },
        other => refused(other),
    }
}
