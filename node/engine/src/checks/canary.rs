//! Finds weights that have changed in memory since their load. They may give finite, wrong numbers.
//!
//! A fixed pass on plain operations has to give the logits that it gave at the load. It reads few experts and few rows of
//! the embeddings, so those are compared by the sums of their bits.
//!
//! Encoders, vision towers and drafters have no canary. One that cannot run logs a warning, and counts as passed.

use mlx_rs::error::Exception;
use mlx_rs::{Array, Dtype};
use pomona_common::machine::selftest::FastPath;
use pomona_sched::CanaryTimer;

use crate::checks::probe::Probe;
use crate::kv::KvSlabs;
use crate::models::decoder::{Decoder, Mlp};
use crate::pass::Pass;
use crate::runtime::backend::Backend;
use crate::runtime::device::is_device_error;
use crate::runtime::timeline;

/// So few cost a dense model about two decode steps.
const TOKENS: u32 = 8;
const ROW_CAPACITY: u32 = 256;
/// Largest relative change of the logits. The same kernels on the same numbers should give none.
const TOLERANCE: f32 = 0.02;

/// The check of one model.
#[derive(Debug, Default)]
pub(crate) struct Canary {
    /// `None` until a run has given one.
    at_load: Option<Reading>,
    run: Option<Run>,
    /// Steps of the model so far.
    steps: u64,
    /// Those of them that preceded the last run that passed.
    verified_steps: u64,
    pub(crate) timer: CanaryTimer,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Weights {
    /// No change was found.
    Unchanged,
    Spoiled,
}

#[derive(Debug)]
struct Reading {
    /// `None` if they are not finite.
    logits: Option<Vec<f32>>,
    sums: Vec<u32>,
}

#[derive(Debug)]
struct Run {
    pass: Pass,
    row: KvSlabs,
    sums: Vec<u32>,
    /// Steps of the model before it.
    steps: u64,
}

impl Canary {
    pub(crate) fn note_step(&mut self) {
        self.steps += 1;
    }

    /// Names the KV that the model has computed so far, for [`Canary::has_verified`].
    pub(crate) fn steps(&self) -> u64 {
        self.steps
    }

    /// Whether the weights were still unchanged after so many steps.
    pub(crate) fn has_verified(&self, steps: u64) -> bool {
        self.verified_steps >= steps
    }

    pub(crate) fn had_nan_at_load(&self) -> bool {
        self.at_load.as_ref().is_some_and(|reading| reading.logits.is_none())
    }

    /// Drops a run that has begun, since its first layers may have changed since.
    pub(crate) fn restart(&mut self) {
        self.run = None;
    }

    /// Runs one layer, while no step is queued. Returns the result after the last one.
    ///
    /// # Errors
    /// The GPU itself has failed.
    pub(crate) fn advance(&mut self, decoder: &mut Decoder) -> Result<Option<Weights>, Exception> {
        let steps = self.run.as_ref().map_or(self.steps, |run| run.steps);
        match (self.read_layer(decoder), &self.at_load) {
            (Ok(None), _) => return Ok(None),
            (Ok(Some(reading)), None) => self.at_load = Some(reading),
            (Ok(Some(reading)), Some(at_load)) if reading.matches(at_load) => {}
            (Ok(Some(_)), Some(_)) => return Ok(Some(Weights::Spoiled)),
            (Err(error), _) if is_device_error(error.what()) => return Err(error),
            // Memory may be short for a moment, which says nothing of the weights.
            (Err(error), _) => tracing::warn!(error = %error.what(), "the canary could not be computed"),
        }
        self.verified_steps = steps;
        Ok(Some(Weights::Unchanged))
    }

    fn read_layer(&mut self, decoder: &mut Decoder) -> Result<Option<Reading>, Exception> {
        // The fast paths of a model change while it is loaded.
        let plain = Backend { unused: FastPath::ALL.into(), prompt_padding: 1, ..decoder.backend.clone() };
        let probe = Probe::new(decoder, &plain);
        let mut run = match self.run.take() {
            Some(run) => run,
            None => Run {
                pass: probe.begin(ROW_CAPACITY, 0, TOKENS, false)?,
                row: Probe::new_row(probe.decoder(), ROW_CAPACITY)?,
                sums: Vec::new(),
                steps: self.steps,
            },
        };
        let decoder = probe.decoder();
        run.sums.extend(sums_of_bits(sparsely_read(decoder, run.pass.layer))?);
        if !probe.run(&mut run.pass, &mut run.row, 1)? {
            self.run = Some(run);
            return Ok(None);
        }
        let logits = decoder.logits_after(&run.pass, &(0..TOKENS as i32).collect::<Vec<_>>())?;
        timeline::wait([&logits])?;
        let logits = logits.as_slice::<f32>();
        Ok(Some(Reading {
            logits: logits.iter().all(|logit| logit.is_finite()).then(|| logits.to_vec()),
            sums: run.sums,
        }))
    }
}

impl Reading {
    fn matches(&self, at_load: &Self) -> bool {
        let has_same_logits = match (&self.logits, &at_load.logits) {
            (Some(now), Some(then)) => {
                let change: f32 = now.iter().zip(then).map(|(now, then)| (now - then).powi(2)).sum();
                let size: f32 = then.iter().map(|logit| logit.powi(2)).sum();
                change.sqrt() <= TOLERANCE * size.sqrt()
            }
            (now, then) => now.is_none() && then.is_none(),
        };
        has_same_logits && self.sums == at_load.sums
    }
}

/// The weights of a layer of which a short pass reads only some rows. The embeddings count as the first layer's.
fn sparsely_read(decoder: &Decoder, layer: usize) -> Vec<&Array> {
    let mut arrays = match &decoder.layers[layer].mlp {
        Mlp::Experts(experts) | Mlp::Both { experts, .. } => experts.arrays(),
        Mlp::Dense { .. } | Mlp::Ungated { .. } | Mlp::Absent => Vec::new(),
    };
    if layer == 0 {
        arrays.extend(decoder.embedding.weight.arrays());
        let per_layer = decoder.per_layer_embeddings.iter();
        arrays.extend(per_layer.flat_map(|own| own.embedding.weight.arrays()));
    }
    arrays
}

/// Sums of integers wrap around, so they do not depend on the order in which a GPU adds.
fn sums_of_bits(arrays: Vec<&Array>) -> Result<Vec<u32>, Exception> {
    let sum = |array: &Array| {
        let bits = match array.item_size() {
            1 => Dtype::Uint8,
            2 => Dtype::Uint16,
            _ => Dtype::Uint32,
        };
        array.view_dtype(bits)?.sum(None)?.as_dtype(Dtype::Uint32)
    };
    let sums: Vec<Array> = arrays.into_iter().map(sum).collect::<Result<_, _>>()?;
    timeline::wait(&sums)?;
    Ok(sums.iter().map(Array::item_exact::<u32>).collect())
}
