//! Measures variants on this machine while the engine is idle, and keeps the winners for each model shape.
//!
//! A trial checks a variant against plain operations layer by layer, and then times most in whole steps of the model. It
//! runs in slices of one layer or one decode step. Its record names it meanwhile, so the next engine knows of a crash.
//! Winners that are on probation stay watched in the steps of requests (`watch.rs`).

mod comparison;
mod measure;
mod plan;
mod trial;
mod watch;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use mlx_rs::error::Exception;
use pomona_common::machine::device_failure::is_lost_compiler;
use pomona_common::machine::selftest::FastPath;
use pomona_common::machine::tuning::{TuningKey, TuningRecord, Verdict};
use pomona_common::{ModelName, durable};
use pomona_sched::{StallWatch, Tuning, TuningPace};

use crate::blocks::experts::GateUp;
use crate::layers::delta::CheckedKernel;
use crate::models::decoder::{Decoder, Mixer, Mlp};
use crate::runtime::backend::{Backend, head_widths};
use crate::runtime::device;
use crate::tuning::variants;
pub use measure::measure;
pub(crate) use plan::Memory;
use plan::Plan;
use trial::Trial;
use watch::StepFile;

#[derive(Debug, Default)]
pub(crate) struct Tuner {
    pub(crate) folder: Option<PathBuf>,
    pub(crate) pace: TuningPace,
    pub(crate) is_short_of_memory: bool,
    /// By shape.
    tunings: BTreeMap<String, Tuning>,
    /// The shape of each model that was loaded.
    shapes: BTreeMap<ModelName, String>,
    trial: Option<(ModelName, Trial)>,
    /// The variant whose trial or check has run since the last canaries.
    pub(crate) unverified: Option<(ModelName, FastPath)>,
    watches: BTreeMap<ModelName, StallWatch>,
    step_file: StepFile,
    /// Whether a step has run since the engine was idle.
    is_warm: bool,
}

impl Tuner {
    /// Opens the record of a model that was just loaded.
    ///
    /// # Errors
    /// MLX's message, if a kernel could not be checked for lack of Metal's compiler. That kernel gets no verdict.
    pub(crate) fn add(&mut self, model: &ModelName, decoder: &Decoder, now: Duration) -> Result<(), String> {
        let key = key(decoder);
        let shape = key.shape.clone();
        let mut tuning = Tuning::open(self.read(&shape), key, candidates(decoder));
        tuning.add_model(model.as_str());
        tuning.force(&decoder.backend.forced);
        if let Some(reason) = wrong_delta_kernel(decoder) {
            if is_lost_compiler(&reason) {
                return Err(reason);
            }
            tuning.conclude(FastPath::DeltaKernel, Verdict::Wrong { reason });
        }
        self.tunings.insert(shape.clone(), tuning);
        self.shapes.insert(model.clone(), shape);
        self.trial = None;
        self.watches.remove(model);
        self.pace.note_load(now);
        self.write(model);
        FastPath::KERNELS.into_iter().try_for_each(|kernel| self.check_kernel(model, kernel, decoder))
    }

    /// Checks a kernel that the model may come to use. The record names it meanwhile, as in a trial.
    fn check_kernel(&mut self, model: &ModelName, kernel: FastPath, decoder: &Decoder) -> Result<(), String> {
        let record = self.tuning(model).map(Tuning::record);
        if !record.is_some_and(|record| record.in_use.contains(&kernel) || record.pending.contains(&kernel)) {
            return Ok(());
        }
        self.change(model, |tuning| tuning.set_running(Some(kernel)));
        self.unverified = Some((model.clone(), kernel));
        match variants::check(kernel, &decoder.config, &decoder.backend) {
            Ok(()) => self.change(model, |tuning| tuning.set_running(None)),
            Err(reason) if is_lost_compiler(&reason) => {
                self.change(model, |tuning| tuning.set_running(None));
                return Err(reason);
            }
            Err(reason) => {
                tracing::warn!(%model, %kernel, reason, "a kernel failed its check: MLX's path is used instead");
                self.change(model, |tuning| {
                    tuning.conclude(kernel, Verdict::Wrong { reason });
                    true
                });
            }
        }
        Ok(())
    }

    pub(crate) fn tuning(&self, model: &ModelName) -> Option<&Tuning> {
        self.tunings.get(self.shapes.get(model)?)
    }

    /// The variants that a model does not compute with.
    pub(crate) fn unused(&self, model: &ModelName) -> BTreeSet<FastPath> {
        let in_use = self.tuning(model).map(|tuning| &tuning.record().in_use);
        let is_unused = |variant: &FastPath| in_use.is_none_or(|in_use| !in_use.contains(variant));
        let unused = FastPath::VARIANTS.into_iter().filter(is_unused);
        unused.chain(self.suspended(model)).collect()
    }

    /// The winners that are left out until a step has shown whether they stall.
    fn suspended(&self, model: &ModelName) -> Vec<FastPath> {
        let watch = self.watches.get(model);
        watch.into_iter().flat_map(StallWatch::suspended).collect()
    }

    /// The first variant of a model that is not measured and whose trial fits the memory, with its bytes of KV.
    pub(crate) fn next_variant(
        &self,
        model: &ModelName,
        decoder: &Decoder,
        memory: Memory,
    ) -> Option<(FastPath, u64)> {
        let due = self.tuning(model).filter(|_| self.folder.is_some())?.due();
        due.map(|variant| (variant, Plan::new(variant, decoder, memory).kv_bytes(decoder)))
            .find(|(_, bytes)| *bytes <= memory.free_kv)
    }

    /// Runs a slice of a variant's trial. Returns whether the variant has its verdict now.
    pub(crate) fn advance(
        &mut self,
        model: &ModelName,
        variant: FastPath,
        decoder: &mut Decoder,
        memory: Memory,
    ) -> Result<bool, Exception> {
        let is_current = |(its, trial): &(ModelName, Trial)| its == model && trial.variant == variant;
        if !self.trial.as_ref().is_some_and(is_current) {
            self.pause();
            self.trial = None;
        }
        self.change(model, |tuning| tuning.set_running(Some(variant)));
        self.unverified = Some((model.clone(), variant));
        let is_default = self.tuning(model).is_some_and(|tuning| tuning.is_default(variant));
        let (_, trial) = self.trial.get_or_insert_with(|| {
            let plan = Plan::new(variant, decoder, memory);
            (model.clone(), Trial::new(variant, plan, is_default))
        });
        let Some(verdict) = trial.advance(decoder)? else {
            return Ok(false);
        };
        let is_watched = verdict.is_win() && FastPath::ON_PROBATION.contains(&variant);
        if let Some(time) = trial.step_time().filter(|_| is_watched) {
            self.change(model, |tuning| {
                tuning.set_step_time(variant, time);
                false
            });
        }
        self.conclude(model, variant, verdict);
        Ok(true)
    }

    pub(crate) fn conclude(&mut self, model: &ModelName, variant: FastPath, verdict: Verdict) {
        tracing::info!(%model, %variant, %verdict, "variant measured");
        self.trial = None;
        self.change(model, |tuning| {
            tuning.conclude(variant, verdict);
            true
        });
    }

    /// Records that MLX has refused a trial.
    pub(crate) fn note_error(&mut self, model: &ModelName, variant: FastPath, error: &Exception) {
        tracing::warn!(%model, %variant, error = %error.what(), "trial failed");
        let reason = error.what().to_owned();
        self.trial = None;
        self.change(model, |tuning| {
            tuning.note_failure(variant, Verdict::Wrong { reason });
            true
        });
    }

    /// Records that no trial runs, so that a crash is not blamed on one. Returns whether that has freed memory.
    pub(crate) fn pause(&mut self) -> bool {
        let Some((model, trial)) = &mut self.trial else {
            return false;
        };
        let (model, has_freed) = (model.clone(), trial.drop_row());
        self.change(&model, |tuning| tuning.set_running(None));
        has_freed
    }

    /// Frees all of the trial's memory. Its finished steps still count.
    pub(crate) fn release(&mut self) -> bool {
        self.pause() | self.trial.as_mut().is_some_and(|(_, trial)| trial.release())
    }

    /// Writes the record of a model if `change` says that it has changed.
    fn change(&mut self, model: &ModelName, change: impl FnOnce(&mut Tuning) -> bool) {
        let tuning = self.shapes.get(model).and_then(|shape| self.tunings.get_mut(shape));
        if tuning.is_some_and(change) {
            self.write(model);
        }
    }

    fn read(&self, shape: &str) -> Option<TuningRecord> {
        let file = self.folder.as_ref()?.join(format!("{shape}.json"));
        serde_json::from_slice(&fs::read(file).ok()?).ok()
    }

    fn write(&mut self, model: &ModelName) {
        let (Some(folder), Some(record)) = (&self.folder, self.tuning(model).map(Tuning::record)) else {
            return;
        };
        if record.pending.is_empty() && record.verdicts.is_empty() && record.in_use.is_empty() {
            return;
        }
        let file = folder.join(format!("{}.json", record.key.shape));
        // Between two steps there is no time for a sync. A damaged record is measured again.
        let written = fs::create_dir_all(folder)
            .and_then(|()| durable::write_unsynced(&file, serde_json::to_vec_pretty(record)?));
        if let Err(error) = written {
            // A variant that crashes could not be remembered, and would end every engine.
            tracing::warn!(%error, file = %file.display(), "tuning is off: its record cannot be written");
            self.folder = None;
        }
    }
}

fn key(decoder: &Decoder) -> TuningKey {
    let Backend { dtype, quantizes_kv, .. } = decoder.backend;
    let shape = format!("{:?}|{dtype:?}|{quantizes_kv}", decoder.config.with_mtp_head(false));
    let (build, mlx) = (decoder.backend.build().build, device::mlx_version().unwrap_or_default());
    TuningKey {
        chip: decoder.backend.device_name(),
        build: format!("{build}, MLX {mlx}, kernel {}", device::system_release()),
        shape: pomona_store::digest::of_bytes(shape.as_bytes())[..16].to_owned(),
    }
}

fn delta_kernel(decoder: &Decoder) -> CheckedKernel {
    let kernel = decoder.layers.iter().find_map(|layer| match &layer.mixer {
        Mixer::Delta(delta) => Some(delta.kernel().clone()),
        Mixer::Attention(_) | Mixer::Latent(_) | Mixer::Linear(_) | Mixer::Conv(_) | Mixer::Absent => None,
    });
    kernel.unwrap_or(CheckedKernel::Absent)
}

fn wrong_delta_kernel(decoder: &Decoder) -> Option<String> {
    match delta_kernel(decoder) {
        CheckedKernel::Wrong(reason) => Some(reason),
        _ => None,
    }
}

/// The variants that change how a model computes, and whether its back end uses each by default.
fn candidates(decoder: &Decoder) -> BTreeMap<FastPath, bool> {
    let (config, backend) = (&decoder.config, &decoder.backend);
    let has_joined_experts = decoder.layers.iter().any(|layer| match &layer.mlp {
        Mlp::Experts(experts) | Mlp::Both { experts, .. } => matches!(experts.gate_up, GateUp::Joined(_)),
        Mlp::Dense { .. } | Mlp::Ungated { .. } | Mlp::Absent => false,
    });
    let has_wide_heads = head_widths(config).any(Backend::can_force_attention);
    let established = [
        (FastPath::DeltaKernel, !matches!(delta_kernel(decoder), CheckedKernel::Absent)),
        (FastPath::ForcedAttention, has_wide_heads),
        (FastPath::JoinedExperts, has_joined_experts),
        (FastPath::F16Products, config.quantization.is_some()),
    ];
    let on_probation =
        FastPath::ON_PROBATION.map(|variant| (variant, variants::applies(variant, config, backend)));
    let offered = established
        .into_iter()
        .chain(on_probation)
        .filter(|(variant, applies)| *applies && backend.offers(*variant));
    offered.map(|(variant, _)| (variant, backend.uses(variant))).collect()
}
