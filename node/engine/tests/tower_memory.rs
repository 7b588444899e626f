//! A vision tower's memory as MLX counts it. MLX has one counter for the process, so this is a program of its own.
#![allow(clippy::unwrap_used, reason = "a test")]

use std::path::Path;

use mlx_rs::memory::{active_memory, peak_memory, reset_peak_memory};
use pomona_common::vision::ImageSize;
use pomona_engine::backend::Backend;
use pomona_engine::emulation::Emulation;
use pomona_engine::vision::{Tower, TowerCost};
use pomona_image::Pixels;
use pomona_store::VisionFolder;

#[test]
fn a_screenshot_of_2048_tokens_stays_within_its_scratch_memory() {
    // A CPU's own attention keeps its scores outside MLX.
    let backend = match Backend::detect() {
        detected if detected.is_gpu() => detected,
        _ => Backend::emulated(Emulation::default()),
    };
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/vision/qwen3_5");
    let folder = VisionFolder::open(&path).unwrap().unwrap();
    let tower = Tower::load(&folder, &backend).unwrap();
    let size = ImageSize {
        width: 2048,
        height: 1024,
    };
    let rgb = (0..3 * size.pixels()).map(|at| (at % 251) as u8).collect();
    let before = active_memory().unwrap();
    reset_peak_memory().unwrap();
    let features = tower.encode(vec![Pixels { size, rgb }]).unwrap();
    let added = (peak_memory().unwrap() - before) as u64;
    let scratch = TowerCost::of(&folder, &backend).scratch_bytes(size);
    assert_eq!(features.rows.dim(0), 2048);
    // The scores of 8,192 patches in two heads would alone take 256 MiB in bf16.
    assert!(
        added <= scratch && scratch < 256 << 20,
        "{added} bytes, counted as {scratch}"
    );
}
