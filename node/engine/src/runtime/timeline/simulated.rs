//! A GPU's timing for the tests of one thread. MLX computes at once, and the clock moves as if a 27B model had run on
//! an M4 Pro: only waits and a full command queue take the host's time.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use mlx_rs::Array;
use mlx_rs::error::Exception;
use mlx_rs::transforms::eval;
use pomona_common::machine::selftest::FastPath;

use crate::runtime::device::{data_address, is_computed, synchronize};

/// A decode step of one token, whatever the number of layers.
pub(crate) const STEP: Duration = Duration::from_millis(64);
/// Each further token of a step.
const TOKEN: Duration = Duration::from_millis(8);
/// One token of an MTP head.
const DRAFT: Duration = Duration::from_millis(4);
/// Work that is left when `async_eval` returns: ten layers of 64.
const QUEUE: Duration = Duration::from_millis(10);

#[derive(Debug)]
struct Gpu {
    now: Instant,
    /// End of the submitted work.
    busy_until: Instant,
    /// Work of the graphs that are built, but not submitted.
    built: Duration,
    /// When results are complete, by their address.
    ready: BTreeMap<usize, Instant>,
    /// The arrays of each submission, which MLX holds until its end.
    held: Vec<(Instant, Vec<Array>)>,
    waits: u32,
}

thread_local! {
    static GPU: RefCell<Option<Gpu>> = const { RefCell::new(None) };
    static VARIANT_RUNS: RefCell<BTreeMap<FastPath, u32>> = const { RefCell::new(BTreeMap::new()) };
}

fn with<T>(action: impl FnOnce(&mut Gpu) -> T) -> Option<T> {
    GPU.with_borrow_mut(|gpu| gpu.as_mut().map(action))
}

/// Replaces this thread's clock from now on.
pub(crate) fn start() {
    let now = super::now();
    GPU.set(Some(Gpu {
        now,
        busy_until: now,
        built: Duration::ZERO,
        ready: BTreeMap::new(),
        held: Vec::new(),
        waits: 0,
    }));
}

pub(super) fn now() -> Option<Instant> {
    with(|gpu| gpu.now)
}

/// Returns whether the clock is simulated.
pub(super) fn pass_time(time: Duration) -> bool {
    with(|gpu| gpu.now += time).is_some()
}

/// Number of waits for the device so far.
pub(crate) fn waits() -> u32 {
    with(|gpu| gpu.waits).unwrap()
}

/// The work that the GPU has left.
pub(crate) fn backlog() -> Duration {
    with(|gpu| gpu.busy_until.saturating_duration_since(gpu.now)).unwrap()
}

/// Counts one of a model's `layers`.
pub(crate) fn note_layer(layers: usize, tokens: usize) {
    with(|gpu| gpu.built += (STEP + TOKEN * (tokens as u32 - 1)) / layers as u32);
}

/// Counts a computation that a variant has taken, also on the real clock.
pub(crate) fn note_variant(variant: FastPath) {
    VARIANT_RUNS.with_borrow_mut(|runs| *runs.entry(variant).or_default() += 1);
}

pub(crate) fn variant_runs(variant: FastPath) -> u32 {
    VARIANT_RUNS.with_borrow(|runs| runs.get(&variant).copied().unwrap_or(0))
}

pub(crate) fn note_draft() {
    with(|gpu| gpu.built += DRAFT);
}

pub(super) fn run<'a>(arrays: impl IntoIterator<Item = &'a Array>, waits: bool) -> Result<(), Exception> {
    let (known, new): (Vec<&Array>, Vec<&Array>) = arrays.into_iter().partition(|array| is_computed(array));
    with(|gpu| gpu.held.retain(|(end, _)| *end > gpu.now));
    eval(new.iter().copied())?;
    // The CPU's stream holds the arrays of its last operation until the next one.
    synchronize();

    with(|gpu| {
        if !new.is_empty() {
            gpu.busy_until = gpu.busy_until.max(gpu.now) + std::mem::take(&mut gpu.built);
            let ends = new.iter().map(|array| (data_address(array), gpu.busy_until));
            gpu.ready.extend(ends);
            gpu.held.push((gpu.busy_until, known.iter().chain(&new).copied().cloned().collect()));
            gpu.now = gpu.now.max(gpu.busy_until - QUEUE);
        }
        if waits {
            let arrays = known.iter().chain(&new);
            let ends = arrays.filter_map(|array| gpu.ready.get(&data_address(array)).copied());
            gpu.now = ends.fold(gpu.now, Instant::max);
            gpu.waits += 1;
        }
    });
    Ok(())
}
