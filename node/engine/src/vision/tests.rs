use std::collections::{BTreeMap, VecDeque};
use std::fs;
use std::path::{Path, PathBuf};

use mlx_rs::ops::quantize;
use pomona_common::machine::selftest::FastPath;
use pomona_store::Packing;
use pomona_store::quantization::Mode;
use pomona_store::vision::{Inventory, parse};
use serde_json::{Value, json};

use super::cost::SLICE_MULTIPLICATIONS;
use super::*;
use crate::blocks::pooling::read;
use crate::blocks::quantized::Quantized;
use crate::runtime::emulation::Emulation;

/// A layer norm over a patch of one colour magnifies rounding errors to 6e-4.
const F32_TOLERANCE: f32 = 1e-3;
/// Largest error of a row as a share of its length, as in the self-test.
const BF16_TOLERANCE: f32 = 16.0 / 256.0;

type Tensors = BTreeMap<String, Array>;

fn fixture(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/vision").join(name)
}

fn all_fixtures() -> Vec<PathBuf> {
    let entries = fs::read_dir(fixture("")).unwrap().map(|entry| entry.unwrap().path());
    let folders: Vec<PathBuf> = entries.filter(|path| path.join("golden.tensors").exists()).collect();
    assert!(folders.len() >= 15, "{folders:?}");
    folders
}

/// The back end itself on a GPU, else Metal's paths on the CPU.
fn gpu_code(dtype: Dtype) -> Backend {
    let detected = Backend::detect();
    let backend = if detected.is_gpu() { detected } else { Backend::emulated(Emulation::default()) };
    Backend { dtype, ..backend }
}

fn in_f32() -> Backend {
    Backend { dtype: Dtype::Float32, ..Backend::detect() }
}

fn load(folder: &Path, backend: &Backend) -> Tower {
    Tower::load(&VisionFolder::open(folder).unwrap().unwrap(), backend).unwrap()
}

/// The pixels that transformers gave to the tower.
fn tiles(folder: &Path, image: &str, tower: &Tower) -> Vec<Pixels> {
    let prepare = |kind: &str| {
        let file = fs::read(folder.join(format!("{image}.{kind}.png"))).ok()?;
        let size = pomona_image::inspect(&file).unwrap();
        Some(pomona_image::prepare(&file, &tower.spec, size).unwrap())
    };
    let mut tiles = prepare("resized").unwrap();
    if let Some(global) = prepare("global") {
        tiles.pop();
        tiles.extend(global);
    }
    tiles
}

fn golden(folder: &Path, image: &str) -> Features {
    // mlx-rs goes by a file's extension.
    let copy = tempfile::Builder::new().suffix(".safetensors").tempfile().unwrap();
    fs::copy(folder.join("golden.tensors"), copy.path()).unwrap();
    let mut tensors = Array::load_safetensors(copy.path()).unwrap();
    Features {
        rows: tensors.remove(&format!("{image}.features")).unwrap(),
        deepstack: (0..).map_while(|nth: u32| tensors.remove(&format!("{image}.deepstack.{nth}"))).collect(),
    }
}

/// Compares each number in f32, and each row in 16 bits.
fn assert_close(got: &Features, want: &Features, case: &str) {
    assert_eq!(got.deepstack.len(), want.deepstack.len(), "{case}");
    let deepstack = got.deepstack.iter().zip(&want.deepstack);
    for (got, want) in deepstack.chain([(&got.rows, &want.rows)]) {
        assert_eq!(got.shape(), want.shape(), "{case}");
        let (width, is_f32) = (got.dim(1) as usize, got.dtype() == Dtype::Float32);
        let (got, want) = (read(got).unwrap(), read(want).unwrap());
        for (token, (got, want)) in got.chunks(width).zip(want.chunks(width)).enumerate() {
            let errors: Vec<f32> = got.iter().zip(want).map(|(a, b)| (a - b).abs()).collect();
            let length = |row: &[f32]| row.iter().map(|x| x * x).sum::<f32>().sqrt();
            let is_close = if is_f32 {
                errors.iter().all(|error| *error < F32_TOLERANCE)
            } else {
                length(&errors) < BF16_TOLERANCE * length(want)
            };
            assert!(is_close, "{case}, token {token}: {errors:?}");
        }
    }
}

fn assert_all_match_transformers(backend: &Backend) {
    for folder in all_fixtures() {
        let tower = load(&folder, backend);
        assert!(tower.bytes() <= tower.cost.weight_bytes, "{folder:?}");
        for image in ["a", "b"] {
            let features = tower.encode(tiles(&folder, image, &tower)).unwrap();
            assert_close(&features, &golden(&folder, image), &format!("{folder:?}, {image}"));
            assert_eq!(features.rows.dtype(), backend.dtype);
            assert_eq!(features.bytes(), tower.cost.feature_bytes(features.rows.dim(0) as u32));
        }
    }
}

/// A folder with a fixture's configuration and tensors after a change.
fn changed(name: &str, change: impl FnOnce(&mut Value, &mut Tensors)) -> tempfile::TempDir {
    crate::runtime::device::select_for_test();
    let mut config: Value =
        serde_json::from_slice(&fs::read(fixture(name).join("config.json")).unwrap()).unwrap();
    let stored = Array::load_safetensors(fixture(name).join("model.safetensors")).unwrap();
    let mut tensors: Tensors = stored.into_iter().collect();
    change(&mut config, &mut tensors);
    let folder = tempfile::tempdir().unwrap();
    fs::write(folder.path().join("config.json"), config.to_string()).unwrap();
    // The tower has a file of its own, as it has after the pull of an OptiQ conversion.
    for (file, is_tower) in [("model.safetensors", false), ("model-tower.safetensors", true)] {
        let own =
            tensors.iter().filter(|(name, _)| pomona_store::vision::tensor_name(name).is_some() == is_tower);
        Array::save_safetensors(own, None, folder.path().join(file)).unwrap();
    }
    folder
}

fn with_positions_times(factor: f32) -> tempfile::TempDir {
    changed("gemma3", |_, tensors| {
        let table =
            tensors.get_mut("vision_tower.vision_model.embeddings.position_embedding.weight").unwrap();
        *table = table.multiply(Array::from_f32(factor)).unwrap();
    })
}

fn encode_a(folder: &Path, pictures: &str, backend: &Backend) -> Result<Features, Exception> {
    let tower = load(folder, backend);
    tower.encode(tiles(&fixture(pictures), "a", &tower))
}

#[test]
fn features_match_transformers_in_f32() {
    assert_all_match_transformers(&in_f32());
}

#[test]
fn features_match_transformers_on_metals_paths() {
    assert_all_match_transformers(&gpu_code(Dtype::Float32));
    assert_all_match_transformers(&gpu_code(Dtype::Bfloat16));
    assert_all_match_transformers(&gpu_code(Dtype::Bfloat16).without(FastPath::ALL));
}

#[test]
fn two_images_in_alternating_slices_equal_whole_ones() {
    for backend in [in_f32(), gpu_code(Dtype::Float32)] {
        for folder in all_fixtures() {
            let tower = load(&folder, &backend);
            let mut running = VecDeque::new();
            for (image, block_cells) in [("a", 7), ("b", 5)] {
                let tiles = tiles(&folder, image, &tower);
                let blocks = tower.patching.cells(tiles[0].size).div_ceil(block_cells) as usize;
                let slices = tiles.len() * blocks * (tower.layers.len() + 1);
                let whole = tower.encode(tiles.clone()).unwrap();
                running.push_back((Encoding::new(tiles, block_cells), slices, whole));
            }
            while let Some((mut encoding, slices, whole)) = running.pop_front() {
                let features = tower.advance(&mut encoding).unwrap();
                assert_eq!(features.is_some(), slices == 1, "{folder:?}");
                match features {
                    Some(features) => assert_close(&features, &whole, &format!("{folder:?}")),
                    None => running.push_back((encoding, slices - 1, whole)),
                }
            }
        }
    }
}

#[test]
fn a_streamed_tower_gives_the_features_of_a_resident_one() {
    let numbers = |features: &Features| -> Vec<Vec<f32>> {
        let arrays = features.deepstack.iter().chain([&features.rows]);
        arrays.map(|array| read(array).unwrap()).collect()
    };
    for backend in [in_f32(), gpu_code(Dtype::Bfloat16)] {
        for path in all_fixtures() {
            let tower = load(&path, &backend);
            let (source, tiles) = (
                TowerSource::open(VisionFolder::open(&path).unwrap().unwrap()).unwrap(),
                tiles(&path, "a", &tower),
            );
            let mut encoding = StreamedEncoding::begin(&source, &backend, tiles.clone(), u64::MAX).unwrap();
            let streamed = (0..10_000).find_map(|_| encoding.advance().unwrap()).unwrap();
            assert_eq!(numbers(&streamed), numbers(&tower.encode(tiles).unwrap()), "{path:?}");
        }
    }
}

/// Qwen's tiny tower with widths that can be quantised, and all matrices in 4 bits or as those stand for.
fn quantised_qwen(is_packed: bool) -> tempfile::TempDir {
    changed("qwen3_5", |config, tensors| {
        for (field, size) in
            [("hidden_size", 64), ("intermediate_size", 96), ("num_position_embeddings", 192)]
        {
            config["vision_config"][field] = json!(size);
        }
        let widths = BTreeMap::from([(48, 64), (80, 96), (144, 192), (192, 256)]);
        for (name, old) in tensors.clone().into_iter().filter(|(name, _)| name.contains("visual")) {
            let shape: Vec<i32> = old.shape().iter().map(|dim| *widths.get(dim).unwrap_or(dim)).collect();
            let numbers = read(&old).unwrap().into_iter().cycle();
            let wide = Array::from_iter(numbers.take(shape.iter().product::<i32>() as usize), &shape);
            if shape.len() != 2 {
                tensors.insert(name, wide);
                continue;
            }
            let (weight, scales, biases) = quantize(wide, 32, 4).unwrap();
            if is_packed {
                tensors.insert(name.replace(".weight", ".scales"), scales);
                tensors.insert(name.replace(".weight", ".biases"), biases);
                tensors.insert(name, weight);
            } else {
                let packing = Packing { mode: Mode::Affine, group_size: 32, bits: 4 };
                let quantized = Quantized { weight, scales, biases: Some(biases), packing };
                tensors.insert(name, quantized.dense(Dtype::Float32).unwrap());
            }
        }
    })
}

#[test]
fn a_quantised_tower_equals_its_dequantised_weights() {
    let (packed, dense) = (quantised_qwen(true), quantised_qwen(false));
    let want = encode_a(dense.path(), "qwen3_5", &in_f32()).unwrap();
    for backend in [in_f32(), gpu_code(Dtype::Float32), gpu_code(Dtype::Bfloat16)] {
        let got = encode_a(packed.path(), "qwen3_5", &backend).unwrap();
        assert_close(&got, &want, backend.name);
    }
}

#[test]
fn activations_beyond_f16_reach_a_decoder_in_f16() {
    let folder = with_positions_times(1e6);
    let got = encode_a(folder.path(), "gemma3", &gpu_code(Dtype::Float16)).unwrap();
    assert_eq!(got.rows.dtype(), Dtype::Float16);
    assert_close(&got, &encode_a(folder.path(), "gemma3", &in_f32()).unwrap(), "f16");
}

#[test]
fn features_that_are_not_finite_are_an_error() {
    let folder = with_positions_times(f32::NAN);
    for backend in [in_f32(), gpu_code(Dtype::Bfloat16)] {
        let error = encode_a(folder.path(), "gemma3", &backend).unwrap_err();
        assert!(error.what().contains("not finite"), "{error}");
    }
}

#[test]
fn pixels_that_the_tower_does_not_take_are_refused() {
    let black = |width: u32, height: u32, missing: u32| Pixels {
        size: ImageSize { width, height },
        rgb: vec![0; (3 * width * height - missing) as usize],
    };
    for (name, tiles, is_taken) in [
        ("gemma4", vec![black(85 * 48, 48, 0)], true),
        ("gemma4", vec![black(86 * 48, 48, 0)], false),
        ("gemma4", vec![black(500, 48, 0)], false),
        ("gemma4", vec![black(480, 48, 1)], false),
        ("gemma4", vec![black(480, 48, 0); 2], false),
        ("gemma3", vec![black(336, 168, 0)], false),
        ("gemma3", Vec::new(), false),
    ] {
        let sizes: Vec<ImageSize> = tiles.iter().map(|tile| tile.size).collect();
        let encoded = load(&fixture(name), &in_f32()).encode(tiles);
        assert_eq!(encoded.is_ok(), is_taken, "{name}, {sizes:?}");
    }
}

#[test]
fn slices_and_scratch_of_a_screenshot_are_bounded_at_the_published_size() {
    let mut config: Value =
        serde_json::from_slice(&fs::read(fixture("qwen3_5/config.json")).unwrap()).unwrap();
    config["vision_config"] = json!({});
    config["text_config"]["hidden_size"] = json!(4096);
    let (spec, tower) = parse(config.to_string().as_bytes()).unwrap().unwrap();
    let cpu = Backend { dtype: Dtype::Float32, ..Backend::gpu("cpu") };
    let unfused = Backend::metal().without([FastPath::FusedAttention]);
    let size = ImageSize { width: 2048, height: 1024 };
    let cells = spec.tokens(size);
    // Unfused, all scores of a layer would take 2,048 MiB.
    for (backend, scratch_mib) in [(cpu, 500), (Backend::metal(), 350), (unfused, 500)] {
        let cost = TowerCost::new(&tower, &Inventory::default(), &backend);
        let slice = u64::from(cost.block_cells(cells)) * cost.multiplications(cells);
        let most = SLICE_MULTIPLICATIONS[usize::from(backend.is_gpu())];
        assert!((most / 4..=most).contains(&slice), "{}: {slice}", backend.name);
        assert!(cost.scratch_bytes(size) >> 20 < scratch_mib, "{cost:?}");
    }
    // Its 456 million weights, and half of the least scratch memory.
    let inventory = Inventory { dense_numbers: 456_000_000, ..Inventory::default() };
    let cost = TowerCost::new(&tower, &inventory, &Backend::metal()).within(64 << 20);
    assert!(cost.scratch_bytes(size) - cost.state_bytes(size) > 32 << 20, "{cost:?}");
    let mib = [cost.streamed_weight_bytes, cost.state_bytes(size)].map(|bytes| bytes >> 20);
    assert_eq!(mib, [105, 182]);
}
