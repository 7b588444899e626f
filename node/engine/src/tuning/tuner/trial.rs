//! The trial of one variant: its check, and then steps with and without it in turns.

use std::time::Duration;

use mlx_rs::error::Exception;
use pomona_common::machine::selftest::FastPath;
use pomona_common::machine::tuning::{StepTime, Verdict};
use pomona_sched::judge;

use super::comparison::Comparison;
use super::plan::Plan;
use crate::checks::probe::Probe;
use crate::kv::KvSlabs;
use crate::models::decoder::Decoder;
use crate::pass::Pass;
use crate::runtime::timeline;

#[derive(Debug)]
pub(super) struct Trial {
    pub(super) variant: FastPath,
    plan: Plan,
    /// Whether the variant is used until it is measured.
    is_default: bool,
    is_checked: bool,
    comparison: Option<Comparison>,
    /// The row of the timed steps. Its context is zeros, which take as long as other numbers.
    row: Option<KvSlabs>,
    /// The step that is running, and its time so far.
    step: Option<(Pass, Duration)>,
}

impl Trial {
    pub(super) fn new(variant: FastPath, plan: Plan, is_default: bool) -> Self {
        Self { variant, plan, is_default, is_checked: false, comparison: None, row: None, step: None }
    }

    /// Drops the largest array, and returns whether there was one. A step goes on in a new row.
    pub(super) fn drop_row(&mut self) -> bool {
        self.row.take().is_some()
    }

    /// Drops all arrays, and returns whether there were any.
    pub(super) fn release(&mut self) -> bool {
        self.step = None;
        self.comparison.take().is_some() | self.drop_row()
    }

    /// The time of its last kind of step with the variant, once it has been timed.
    pub(super) fn step_time(&self) -> Option<StepTime> {
        let workload = self.plan.workloads.last()?;
        let tokens = workload.tokens[1];
        Some(StepTime {
            tokens,
            context: self.plan.context,
            seconds: workload.samples.median_with()? * f64::from(tokens),
        })
    }

    /// Runs one layer, or one decode step. Returns the verdict once there is one.
    pub(super) fn advance(&mut self, decoder: &mut Decoder) -> Result<Option<Verdict>, Exception> {
        if !self.is_checked {
            let comparison = match &mut self.comparison {
                Some(comparison) => comparison,
                none => none.insert(Comparison::new(decoder, &self.plan)?),
            };
            match comparison.advance(decoder, &self.plan)? {
                Some(Ok(())) => (self.is_checked, self.comparison) = (true, None),
                Some(Err(reason)) => return Ok(Some(Verdict::Wrong { reason })),
                None => {}
            }
            return Ok(None);
        }
        if self.plan.workloads.is_empty() {
            return Ok(Some(Verdict::Right));
        }
        let mut kinds = self.plan.workloads.iter().enumerate();
        let Some((kind, side)) = kinds.find_map(|(kind, workload)| Some((kind, workload.next_side()?)))
        else {
            let samples = self.plan.workloads.iter().map(|kind| kind.samples.clone());
            return Ok(Some(judge(&samples.collect::<Vec<_>>(), self.is_default)));
        };
        self.time_slice(decoder, kind, side)?;
        Ok(None)
    }

    fn time_slice(&mut self, decoder: &mut Decoder, kind: usize, side: usize) -> Result<(), Exception> {
        let capacity = self.plan.timed_capacity();
        let Some(row) = &mut self.row else {
            self.row = Some(Probe::new_row(decoder, capacity)?);
            return Ok(());
        };
        let workload = &mut self.plan.workloads[kind];
        let (tokens, decodes) = (workload.tokens[side], workload.decodes);
        let (probe, began) = (Probe::new(decoder, &self.plan.backends[side]), timeline::now());
        let (mut pass, spent) = match self.step.take() {
            Some(step) => step,
            None => (probe.begin(capacity, self.plan.context, tokens, decodes)?, Duration::ZERO),
        };
        pass.attention_part = workload.attention_parts[side];
        let is_done = probe.run(&mut pass, row, if decodes { usize::MAX } else { 1 })?;
        let spent = spent + (timeline::now() - began);
        let seconds = spent.as_secs_f64() / f64::from(tokens);
        match (is_done, side) {
            (false, _) => self.step = Some((pass, spent)),
            (true, 0) => workload.samples.without.push(seconds),
            (true, _) => workload.samples.with.push(seconds),
        }
        Ok(())
    }
}
