//! Runs the trials of a model at once and without a record, for `pomona bench`.

use pomona_common::machine::selftest::FastPath;
use pomona_common::machine::tuning::{Measurement, Verdict};
use pomona_sched::PrefillCost;

use super::candidates;
use super::plan::{Memory, Plan};
use super::trial::Trial;
use crate::models::decoder::Decoder;
use crate::tuning::variants;

/// Checks and times each variant of a model against the back end's defaults, within so many bytes for KV and for
/// temporary arrays. A variant whose trial does not fit is left out.
pub fn measure(decoder: &mut Decoder, kv_budget: u64, scratch: u64, mut each: impl FnMut(Measurement)) {
    let memory = Memory { kv_budget, free_kv: kv_budget, scratch };
    decoder.backend.max_dequantized_bytes = PrefillCost::max_context_bytes(scratch);
    for (variant, is_default) in candidates(decoder) {
        let plan = Plan::new(variant, decoder, memory);
        if plan.kv_bytes(decoder) > kv_budget {
            tracing::warn!(%variant, "too little memory to measure this variant");
            continue;
        }
        let workload = plan.describe();
        let verdict = run(variant, Trial::new(variant, plan, is_default), decoder);
        let _ = mlx_rs::memory::clear_cache();
        each(Measurement { variant, workload, verdict });
    }
}

fn run(variant: FastPath, mut trial: Trial, decoder: &mut Decoder) -> Verdict {
    if let Some(reason) = super::wrong_delta_kernel(decoder).filter(|_| variant == FastPath::DeltaKernel) {
        return Verdict::Wrong { reason };
    }
    if let Err(reason) = variants::check(variant, &decoder.config, &decoder.backend) {
        return Verdict::Wrong { reason };
    }
    loop {
        match trial.advance(decoder) {
            Ok(None) => {}
            Ok(Some(verdict)) => return verdict,
            Err(error) => {
                let reason = error.what().to_owned();
                return Verdict::Wrong { reason };
            }
        }
    }
}
