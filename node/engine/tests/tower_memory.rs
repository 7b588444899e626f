//! A vision tower's memory as MLX counts it. MLX has one counter for the process, so this is a program of its own.
#![allow(clippy::unwrap_used, reason = "a test")]

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

use mlx_rs::Array;
use mlx_rs::memory::{active_memory, peak_memory, reset_peak_memory};
use pomona_common::vision::ImageSize;
use pomona_engine::runtime::backend::Backend;
use pomona_engine::runtime::emulation::Emulation;
use pomona_engine::vision::{StreamedEncoding, Tower, TowerCost, TowerSource};
use pomona_image::Pixels;
use pomona_store::VisionFolder;
use serde_json::{Value, json};

/// Held by the test that reads MLX's counter.
static COUNTER: Mutex<()> = Mutex::new(());

/// A CPU's own attention keeps its scores outside MLX.
fn backend() -> Backend {
    match Backend::detect() {
        detected if detected.is_gpu() => detected,
        _ => Backend::emulated(Emulation::default()),
    }
}

fn fixture() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/vision/qwen3_5")
}

/// The fixture with so many copies of its tower's first layer.
fn deepened(depth: u32) -> tempfile::TempDir {
    let config = fs::read(fixture().join("config.json")).unwrap();
    let mut config: Value = serde_json::from_slice(&config).unwrap();
    config["vision_config"]["depth"] = json!(depth);
    let mut tensors =
        BTreeMap::from_iter(Array::load_safetensors(fixture().join("model.safetensors")).unwrap());
    for (name, tensor) in tensors.clone() {
        if let Some((tower, rest)) = name.split_once(".blocks.0.") {
            tensors.extend((1..depth).map(|nth| (format!("{tower}.blocks.{nth}.{rest}"), tensor.clone())));
        }
    }
    let folder = tempfile::tempdir().unwrap();
    fs::write(folder.path().join("config.json"), config.to_string()).unwrap();
    Array::save_safetensors(&tensors, None, folder.path().join("model.safetensors")).unwrap();
    folder
}

#[test]
fn a_streamed_tower_never_holds_half_of_its_weights() {
    const SLICE_BYTES: u64 = 1 << 20;
    let _counter = COUNTER.lock().unwrap_or_else(PoisonError::into_inner);
    let (backend, deep) = (backend(), deepened(128));
    let folder = VisionFolder::open(deep.path()).unwrap().unwrap();
    let source = TowerSource::open(folder.clone()).unwrap();
    let size = ImageSize { width: 256, height: 256 };
    let rgb = (0..3 * size.pixels()).map(|at| (at % 251) as u8).collect();
    let before = active_memory().unwrap();
    reset_peak_memory().unwrap();
    let mut encoding =
        StreamedEncoding::begin(&source, &backend, vec![Pixels { size, rgb }], SLICE_BYTES).unwrap();
    let features = (0..100_000).find_map(|_| encoding.advance().unwrap()).unwrap();
    let added = peak_memory().unwrap().saturating_sub(before) as u64;
    let cost = TowerCost::of(&folder, &backend).within(SLICE_BYTES);
    let counted = cost.streamed_weight_bytes + cost.state_bytes(size) + SLICE_BYTES;
    assert_eq!(features.rows.dim(0), 64);
    assert!(
        added <= counted && counted < cost.weight_bytes / 2,
        "{added} bytes, counted as {counted}: {cost:?}"
    );
}

#[test]
fn a_screenshot_of_2048_tokens_stays_within_its_scratch_memory() {
    let _counter = COUNTER.lock().unwrap_or_else(PoisonError::into_inner);
    let (backend, folder) = (backend(), VisionFolder::open(&fixture()).unwrap().unwrap());
    let tower = Tower::load(&folder, &backend).unwrap();
    let size = ImageSize { width: 2048, height: 1024 };
    let rgb = (0..3 * size.pixels()).map(|at| (at % 251) as u8).collect();
    let before = active_memory().unwrap();
    reset_peak_memory().unwrap();
    let features = tower.encode(vec![Pixels { size, rgb }]).unwrap();
    let added = (peak_memory().unwrap() - before) as u64;
    let scratch = TowerCost::of(&folder, &backend).scratch_bytes(size);
    assert_eq!(features.rows.dim(0), 2048);
    // The scores of 8,192 patches in two heads would alone take 256 MiB in bf16.
    assert!(added <= scratch && scratch < 256 << 20, "{added} bytes, counted as {scratch}");
}
