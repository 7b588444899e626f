//! The memory of KV and weights as MLX counts it. MLX has one counter for the process, so this is one test in a program of its own.
#![allow(clippy::unwrap_used, clippy::panic, reason = "a test")]

#[path = "../src/fixtures.rs"]
mod fixtures;

use std::sync::LazyLock;
use std::time::Duration;

use mlx_rs::Dtype;
use mlx_rs::memory::{active_memory, peak_memory, reset_peak_memory};
use mlx_rs::transforms::eval;
use pomona_engine::kv::KvSlabs;
use pomona_engine::models::decoder::Decoder;
use pomona_engine::models::loader;
use pomona_engine::pass::Feed;
use pomona_engine::runtime::backend::Backend;
use pomona_sched::{KvOp, KvSlot, SlabId};
use pomona_store::ModelFolder;

use fixtures::tiny_path;

const CAPACITY: u32 = 32_768;
/// Metal's allocator rounds larger buffers up to a multiple of this.
const PAGE_BYTES: usize = 1 << 14;
/// What that allocator may add to an array: it also reuses buffers that are two pages larger.
const PAGED_ARRAY_SLACK: u64 = 3 * PAGE_BYTES as u64;

/// Active memory once MLX's threads have dropped the arrays of finished work.
fn settled_memory() -> usize {
    // The stream holds the arrays of its last operation until the next one.
    mlx_rs::Array::from_f32(1.0).square().unwrap().eval().unwrap();
    let mut last = usize::MAX;
    for _ in 0..100 {
        let now = active_memory().unwrap();
        if std::mem::replace(&mut last, now) == now {
            break;
        }
        std::thread::sleep(Duration::from_millis(50));
    }
    last
}

/// Whether buffers may be larger than their arrays. The device does not tell: a Mac has Metal's allocator for its CPU too.
static ROUNDS_BUFFERS: LazyLock<bool> = LazyLock::new(|| {
    let empty = settled_memory();
    let array = mlx_rs::Array::from_slice(&[0_u8; PAGE_BYTES + 1], &[PAGE_BYTES as i32 + 1]);
    settled_memory() - empty > array.nbytes() || Backend::detect().is_on_gpu()
});

fn resize(kv: &mut KvSlabs, slab: SlabId, rows: u32, capacity: u32) {
    kv.apply(KvOp::Resize { slab, rows, capacity }).unwrap();
    eval(kv.arrays_of(slab)).unwrap();
}

/// Rows 0 and 2 decode while row 1 feeds `fed` tokens, as a prompt or long drafts do. All three groups write to one slab
/// and read from it.
fn a_step_copies_no_kv(model: &Decoder, kv: &mut KvSlabs, rows: u32, fed: usize) {
    let slab = SlabId::Shared(CAPACITY);
    resize(kv, slab, rows, CAPACITY);
    let smallest = kv.arrays_of(slab).map(mlx_rs::Array::nbytes).min().unwrap();
    let before = settled_memory();
    reset_peak_memory().unwrap();
    let feeds = [1, fed, 1].into_iter().zip(0..).map(|(len, row)| Feed {
        slot: KvSlot::shared(CAPACITY, row),
        start: 100,
        tokens: vec![5; len],
        wants_logits: true,
    });
    let logits = model.step(feeds.collect(), kv).unwrap();
    eval(kv.arrays_of(slab).chain(&logits)).unwrap();
    let added = peak_memory().unwrap() - before;
    assert!(added < smallest / 2, "{added} bytes beside arrays of {smallest}");
    resize(kv, slab, 0, 0);
}

/// A view that is kept in place of a copy would hold its whole source.
fn rows_take_what_the_scheduler_counts(kv: &mut KvSlabs) {
    let (cost, empty) = (kv.cost(), settled_memory());
    let own = |id, capacity| KvSlot { slab: SlabId::Own(id), capacity, row: 0 };
    let (long, short) = (own(1, CAPACITY), own(2, 3000));
    resize(kv, long.slab, 1, long.capacity);
    resize(kv, short.slab, 1, short.capacity);
    kv.apply(KvOp::Copy { from: long, to: short, tokens: 3000 }).unwrap();
    kv.apply(KvOp::SaveCheckpoint { id: 1, from: long, position: 9000 }).unwrap();
    resize(kv, long.slab, 1, 4096);
    let (counted, taken) = (cost.of(3000) + cost.of(4096) + cost.checkpoint(9000), settled_memory() - empty);
    // Two rows and a checkpoint.
    let arrays = 3 * kv.arrays_of(long.slab).count() as u64;
    let slack = counted / 50 + u64::from(*ROUNDS_BUFFERS) * arrays * PAGED_ARRAY_SLACK;
    // Whole rings and states are shared until one of their rows changes them.
    assert!((counted / 2..=counted + slack).contains(&(taken as u64)), "{taken} bytes, counted as {counted}");
}

fn tiny_folder(tiny: &str) -> ModelFolder {
    ModelFolder::open(&tiny_path(tiny)).unwrap()
}

fn backend(dtype: Dtype, quantizes_kv: bool) -> Backend {
    Backend { dtype, quantizes_kv, ..Backend::detect() }
}

/// A byte for each number, and a scale and a bias for 64 of them.
fn rows_in_8_bits_take_less(folder: &ModelFolder) {
    for (dtype, expected) in [(Dtype::Bfloat16, 0.531), (Dtype::Float32, 0.281)] {
        let [plain, quantized] = [false, true].map(|quantizes_kv| {
            let mut kv = KvSlabs::of(&folder.config, &backend(dtype, quantizes_kv));
            let empty = settled_memory();
            resize(&mut kv, SlabId::Own(1), 1, CAPACITY);
            (settled_memory() - empty) as f64
        });
        assert!((quantized / plain - expected).abs() < 0.01, "{dtype:?}: {quantized} of {plain} bytes");
    }
}

fn kv_in_8_bits_keeps_to_its_memory() {
    let folder = tiny_folder("wide128_llama");
    rows_in_8_bits_take_less(&folder);
    let model = loader::load(&folder, &backend(Backend::detect().dtype, true)).unwrap();
    // More rows, so that even the scales are larger than a step's temporary arrays.
    a_step_copies_no_kv(&model, &mut model.new_slabs(), 8, 9);
    rows_take_what_the_scheduler_counts(&mut model.new_slabs());
}

/// The count sets the KV budget, and so the usable context.
fn weights_take_what_the_loader_counts() {
    // A reused buffer may be larger than its array.
    mlx_rs::memory::set_cache_limit(0).unwrap();
    mlx_rs::memory::clear_cache().unwrap();
    for entry in std::fs::read_dir(tiny_path("")).unwrap() {
        let folder = ModelFolder::open(&entry.unwrap().path()).unwrap();
        let empty = settled_memory();
        let mut loading = loader::Loading::open(&folder, &Backend::detect()).unwrap();
        let model = std::iter::repeat_with(|| loading.advance().unwrap()).find_map(|model| model);
        let counted = loading.bytes() as f64;
        drop(loading);
        let share = counted / (settled_memory() - empty) as f64;
        // Rounding can add much to these tiny arrays.
        let least = if *ROUNDS_BUFFERS { 0.0 } else { 0.98 };
        // Products that share a rotation each count its signs.
        assert!((least..=1.01).contains(&share), "{share} of {}", folder.path.display());
        drop(model);
    }
}

/// Linux has a Mac's pages while `xtask/src/test/metal_pages.c` is preloaded.
fn only_a_macs_pages_and_gpus_loosen_the_bounds() {
    let libraries = std::fs::read_to_string("/proc/self/maps").unwrap_or_default();
    let has_pages = cfg!(target_os = "macos") || libraries.contains("metal_pages.so");

    assert!(!*ROUNDS_BUFFERS || has_pages || Backend::detect().is_on_gpu());
}

#[test]
fn kv_is_updated_in_place_and_memory_is_accounted_exactly() {
    // First, so that the probe gets no larger buffer from MLX's cache.
    only_a_macs_pages_and_gpus_loosen_the_bounds();

    for tiny in ["plain", "qwen3_5", "gemma3"] {
        let model = loader::load(&tiny_folder(tiny), &Backend::detect()).unwrap();
        if tiny == "plain" {
            a_step_copies_no_kv(&model, &mut model.new_slabs(), 3, 32);
        }
        rows_take_what_the_scheduler_counts(&mut model.new_slabs());
    }
    kv_in_8_bits_keeps_to_its_memory();
    weights_take_what_the_loader_counts();
}
