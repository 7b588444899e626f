//! Watches the steps of requests for variants that stall or hang after they have won.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::Duration;

use pomona_common::machine::selftest::FastPath;
use pomona_common::machine::tuning::{RunningStep, STEP_FILE, Verdict};
use pomona_sched::{RowWork, Step, slow_from};

use super::Tuner;
use crate::models::decoder::Decoder;
use crate::runtime::backend::Backend;
use crate::tuning::variants;

/// Every content is padded to this length, so that one write replaces the last.
const STEP_FILE_BYTES: usize = 256;

impl Tuner {
    /// Records the variants of a step that begins or resumes, in case it never ends.
    pub(crate) fn begin_step(&mut self, step: &Step, backend: &Backend) {
        let mut variants = self.serving(step);
        variants.retain(|variant| backend.uses(*variant));
        let shape = self.shapes.get(&step.model).filter(|_| !variants.is_empty());
        let running = shape.cloned().map(|shape| RunningStep { shape, variants });
        self.write_step(running);
    }

    /// Records that the engine does other work than steps, so that a hang there is not blamed on a variant.
    pub(crate) fn leave_steps(&mut self) {
        self.write_step(None);
    }

    /// Records that there is no work. The next step may have to page weights in, so it is not judged.
    pub(crate) fn note_idle(&mut self) {
        self.leave_steps();
        self.is_warm = false;
    }

    /// Judges the time of a step. Returns whether the variants of its model's shape have changed.
    pub(crate) fn end_step(&mut self, step: &Step, took: Duration, now: Duration, decoder: &Decoder) -> bool {
        let is_warm = std::mem::replace(&mut self.is_warm, true);
        let Some((variants, limit)) = self.watched(step, decoder).filter(|_| is_warm) else {
            return false;
        };
        let model = &step.model;
        let watch = self.watches.entry(model.clone()).or_default();
        let before = watch.suspended().count();
        let dropped = watch.note(&variants, took.div_duration_f64(limit), self.is_short_of_memory, now);
        let after = watch.suspended().count();
        if after > before {
            let suspended = FastPath::list(watch.suspended());
            tracing::info!(%model, ?took, suspended, "slow step: the next one runs without these variants");
        }
        if let Some(variant) = dropped {
            tracing::warn!(%model, %variant, "a variant stalls: it is off for good");
            let reason =
                "its steps were repeatedly far slower than in its trial, and others were not".to_owned();
            self.conclude(model, variant, Verdict::Stalled { reason });
        }
        after != before
    }

    /// The winners that serve a step or are suspended from it, and the time from which it is slow.
    fn watched(&self, step: &Step, decoder: &Decoder) -> Option<(Vec<FastPath>, Duration)> {
        let backend = &decoder.backend;
        let times = &self.tuning(&step.model)?.record().step_times;
        let suspended = self.suspended(&step.model);
        let mut variants = self.serving(step);
        variants.retain(|variant| {
            times.contains_key(variant) && (backend.uses(*variant) || suspended.contains(variant))
        });
        let measured = variants.iter().filter_map(|variant| times.get(variant));
        let unit = || backend.prefill_cost(&decoder.config).context_unit;
        let limit = measured.map(|time| slow_from(time, &step.rows, unit())).max()?;
        Some((variants, limit))
    }

    fn serving(&self, step: &Step) -> Vec<FastPath> {
        let Some(tuning) = self.tuning(&step.model) else {
            return Vec::new();
        };
        let rows: Vec<u32> = step.rows.iter().map(RowWork::fed).collect();
        let mut variants = variants::serving(&rows);
        variants.retain(|variant| tuning.record().in_use.contains(variant));
        variants
    }

    fn write_step(&mut self, step: Option<RunningStep>) {
        if let Some(folder) = &self.folder
            && let Err(error) = self.step_file.write(folder, step)
        {
            tracing::debug!(%error, "the running step's variants cannot be recorded");
        }
    }
}

/// Tells the node which variants the running step uses. An engine that hangs can no longer say so.
#[derive(Debug, Default)]
pub(super) struct StepFile {
    file: Option<File>,
    written: Option<RunningStep>,
}

impl StepFile {
    /// Writes only changes, and never waits for the disk: the file has to outlive the process, but not the system.
    fn write(&mut self, folder: &Path, step: Option<RunningStep>) -> io::Result<()> {
        if step == self.written {
            return Ok(());
        }
        let text = format!("{:STEP_FILE_BYTES$}", serde_json::to_string(&step)?);
        self.written = step;
        let file = match &mut self.file {
            Some(file) => file,
            none => none.insert(File::create(folder.join(STEP_FILE))?),
        };
        file.write_all_at(text.as_bytes(), 0)
    }
}
