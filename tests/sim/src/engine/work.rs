//! What an engine's steps take, and what it learns from that.

use std::time::Duration;

use pomona_sched::{Step, Tier};

use super::Engine;
use super::stages::layer_share;
use crate::mac::{Mac, Work};
use crate::models::{row_cost, shape, sparsity};

impl Engine {
    /// Microseconds and watts of a step, with so many bytes of KV moved beside it.
    pub(super) fn cost_of(&self, mac: &Mac, step: &Step, moved: u64) -> (u64, f64) {
        let record = &self.models[&step.model];
        let (cost, shape) = (row_cost(record), shape(&step.model));
        let share = self.share_of(step);
        let mut work = Work {
            weight_bytes: record.weight_bytes,
            sparsity: sparsity(record),
            read_overhead: shape.map_or(0.0, |shape| shape.read_overhead),
            moved: (moved as f64 / share) as u64,
            ..Work::default()
        };
        for row in &step.rows {
            work.kv_bytes += cost.of((row.start + row.len).into());
            if row.len == 1 && row.emits {
                work.rows += 1;
                continue;
            }
            work.prefill += row.len;
            let pairs = f64::from(row.len) * f64::from(row.start + row.len / 2);
            work.attention += shape.map_or(0.0, |shape| pairs / f64::from(shape.context_unit));
        }
        let (takes, watts) = mac.step(&work);
        ((takes as f64 * share) as u64, watts)
    }

    /// Tells the scheduler how long a whole step took.
    pub(super) fn learn(&mut self, step: &Step, took: Duration) {
        let now = Duration::from_micros(self.now);
        if let Some(shape) = shape(&step.model) {
            let layers = f64::from(shape.layers) * self.share_of(step);
            self.scheduler.note_layer(step, took.div_f64(layers));
        }
        if step.tier != Tier::Stage {
            self.scheduler.note_speed(step, took, 0, now);
            self.steadiness.note(step, took, now);
            self.prompts.extend(step.prompt(took));
        }
    }

    fn share_of(&self, step: &Step) -> f64 {
        let sequence = step.rows.first().and_then(|row| self.sequences.get(&row.id));
        sequence.map_or(1.0, |sequence| layer_share(&sequence.request))
    }

    /// Random factor on a step's duration, in permille; one step in fifty is disturbed by other work.
    pub(super) fn noise(&mut self) -> u64 {
        if self.noise.one_in(50) { self.noise.between(1300, 1800) } else { self.noise.between(960, 1040) }
    }
}
