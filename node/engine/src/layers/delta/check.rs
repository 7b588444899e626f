//! The kernel's check at load: steps through a whole layer of the model, with the kernel and with plain operations.
//!
//! The self-test is not enough: an earlier kernel passed it on CUDA, and was wrong in a model for an unknown reason.

use std::rc::Rc;

use mlx_rs::Array;
use mlx_rs::error::Exception;
use mlx_rs::transforms::eval;
use pomona_common::machine::selftest::FastPath;
use pomona_sched::{KvOp, KvSlot, SlabId};
use pomona_store::{DecoderConfig, LayerKind};

use super::{CheckedKernel, GatedDelta};
use crate::kv::KvSlabs;
use crate::kv::state_write::StateInputs;
use crate::layers::states::States;
use crate::pass::{Feed, Pass};
use crate::runtime::backend::Backend;
use crate::runtime::kernel::Launcher;
use crate::runtime::row_error::{require_within, squared_norms, worst_row};
use crate::sampler::draw::{GAMMA, mix};

/// Runs with the kernel, since a fault of the launch may come and go.
pub(super) const ROUNDS: usize = 3;
/// Largest relative error of a token's output or a head's state: a few roundings of bf16.
const TOLERANCE: f32 = 0.02;
const ROWS: u32 = 3;
const CAPACITY: u32 = 64;
const SLAB: SlabId = SlabId::Shared(CAPACITY);
/// Tokens of the first feed that stay after a step with drafts.
const KEPT_TOKENS: i32 = 2;

struct Step {
    /// Row and tokens of each feed.
    feeds: &'static [(u32, usize)],
    has_drafts: bool,
}

/// Chunks beside a decoding row, drafts, a batch, and a lone row. Each starts from the states of the one before.
const STEPS: [Step; 4] = [
    Step { feeds: &[(0, 1), (1, 37), (2, 16)], has_drafts: false },
    Step { feeds: &[(1, 5), (2, 3)], has_drafts: true },
    Step { feeds: &[(0, 1), (1, 1), (2, 1)], has_drafts: false },
    Step { feeds: &[(1, 1)], has_drafts: false },
];
/// Names of the results of [`run_steps`].
const RESULTS: [&str; STEPS.len() + 1] = [
    "the output of prefill",
    "the output of drafts",
    "the output of a batch",
    "the output of a lone row",
    "the last state",
];

/// Gives the verdict on `kernel`, and leaves it in the layer.
pub(super) fn run(
    layer: &mut GatedDelta,
    kernel: Rc<dyn Launcher>,
    model: &DecoderConfig,
    backend: &Backend,
) -> CheckedKernel {
    layer.recurrence.kernel = CheckedKernel::Ready(kernel);
    match reference(layer, model, backend) {
        Ok(expected) => {
            if let Err(error) = (0..ROUNDS).try_for_each(|_| compare(layer, &expected, model, backend)) {
                layer.recurrence.kernel = CheckedKernel::Wrong(error.what().to_owned());
            }
        }
        // Damaged weights are not the kernel's fault.
        Err(error) => {
            tracing::warn!(error = %error.what(), "cannot check the delta kernel, using plain operations");
            layer.recurrence.kernel = CheckedKernel::Absent;
        }
    }
    layer.recurrence.kernel.clone()
}

fn reference(layer: &GatedDelta, model: &DecoderConfig, backend: &Backend) -> Result<Vec<Array>, Exception> {
    let results = run_steps(layer, model, &backend.clone().without([FastPath::DeltaKernel]))?;
    for (name, result) in RESULTS.iter().zip(&results) {
        if !squared_norms(result)?.into_iter().all(f32::is_finite) {
            return Err(Exception::custom(format!("{name} is not finite")));
        }
    }
    Ok(results)
}

fn compare(
    layer: &GatedDelta,
    expected: &[Array],
    model: &DecoderConfig,
    backend: &Backend,
) -> Result<(), Exception> {
    let results = run_steps(layer, model, backend)?;
    for (name, (got, expected)) in RESULTS.iter().zip(results.iter().zip(expected)) {
        let error = worst_row(got, expected)?;
        require_within(error, TOLERANCE, name)?;
    }
    Ok(())
}

/// Each step's output by token, and then the last state by head.
fn run_steps(layer: &GatedDelta, model: &DecoderConfig, backend: &Backend) -> Result<Vec<Array>, Exception> {
    let config = &layer.recurrence.config;
    let one_layer = DecoderConfig {
        num_hidden_layers: 1,
        has_mtp_head: false,
        layer_kinds: vec![LayerKind::Delta(*config)],
        ..model.clone()
    };
    let mut kv = KvSlabs::new(&one_layer, backend.dtype);
    kv.apply(KvOp::Resize { slab: SLAB, rows: ROWS, capacity: CAPACITY })?;
    let mut seed = 0_u64;
    let mut random = || {
        seed = seed.wrapping_add(GAMMA);
        (mix(seed) >> 56) as f32 / 64.0 - 2.0
    };
    let mut results = Vec::new();
    for step in &STEPS {
        let tokens: usize = step.feeds.iter().map(|(_, len)| len).sum();
        let numbers = std::iter::repeat_with(&mut random).take(tokens * model.hidden_size as usize);
        let x = Array::from_iter(numbers, &[tokens as i32, model.hidden_size as i32]);
        results.push(run_step(layer, step, x.as_dtype(backend.dtype)?, &mut kv, backend)?);
    }
    let state = kv.layer(SLAB, 0).last();
    let state = state.ok_or_else(|| Exception::custom("a layer without its state"))?;
    results.push(state.reshape(&[(ROWS * config.value_heads) as i32, -1])?);
    Ok(results)
}

fn run_step(
    layer: &GatedDelta,
    step: &Step,
    x: Array,
    kv: &mut KvSlabs,
    backend: &Backend,
) -> Result<Array, Exception> {
    let slot = |row: u32| KvSlot { slab: SLAB, capacity: CAPACITY, row };
    let feed = |&(row, len): &(u32, usize)| Feed {
        slot: slot(row),
        // A recurrent layer reads no positions.
        start: 0,
        tokens: vec![0; len],
        wants_logits: false,
    };
    let spans = step.feeds.iter().map(feed).map(|feed| feed.span(1)).collect();
    let mut pass = Pass::new(spans, x, &[], None, backend)?;
    let mut deferred = Vec::new();
    let mut states = States::new(kv, 0, &mut deferred, step.has_drafts);
    let output = layer.apply(&pass.x, &pass, &mut states, backend)?;
    pass.deferred = deferred;
    eval(pass.written(kv).chain([&output]))?;
    for write in pass.deferred.iter_mut().filter(|write| write.feed == 0) {
        if let Some(StateInputs::Recurrence { mixed, rates }) = write.inputs.take() {
            let before = write.before(kv, slot(step.feeds[0].0))?;
            write.state = (layer.recurrence).state_after(KEPT_TOKENS, &mixed, &rates, &before, backend)?;
        }
    }
    pass.commit(kv)?;
    eval(pass.written(kv))?;
    Ok(output)
}
