use std::assert_matches;

use mlx_rs::{Array, Dtype};
use pomona_sched::DraftVocabulary;
use pomona_store::ModelFolder;

use crate::blocks::linear::Weight;
use crate::blocks::{Linear, PagedHead};
use crate::fixtures::tiny_path;
use crate::models::decoder::{Decoder, Mixer, Mlp};
use crate::models::loader::{LoadError, check, load};
use crate::runtime::backend::Backend;
use crate::runtime::emulation::Emulation;

fn like_metal(dtype: Dtype) -> Decoder {
    let backend = Backend { dtype, ..Backend::emulated(Emulation::default()) };
    load(&ModelFolder::open(&tiny_path("bonsai2_q2")).unwrap(), &backend).unwrap()
}

/// In the fixture, values have signs of their own.
#[test]
fn layers_with_equal_signs_share_one_rotation_and_product_in_f16() {
    let model = like_metal(Dtype::Bfloat16);
    assert_eq!(model.backend.dtype, Dtype::Float16);
    let layer = &model.layers[1];
    let (Mixer::Attention(attention), Mlp::Dense { gate_up, .. }) = (&layer.mixer, &layer.mlp) else {
        panic!("{layer:?}");
    };
    assert!(gate_up.single().is_some_and(|both| matches!(both.weight, Weight::Rotated(..))));
    assert_eq!(attention.qkv.arrays().len(), 2 * 4, "two quantised products with signs");
}

#[test]
fn lean_drafts_rotate_as_the_whole_head_does() {
    let model = like_metal(Dtype::Float32);
    let page = DraftVocabulary::PAGE_TOKENS as usize;
    let rows = Array::from_iter((0..3 * page as u32).map(|row| row % 89), &[3 * page as i32]);
    let weight = model.head.as_ref().unwrap().weight.take_rows(&rows).unwrap();
    let head = Linear::new(weight, None);
    let x = Array::from_iter((0..512).map(|nth| (nth as f32 * 0.37).sin()), &[1, 512]);
    let lean = PagedHead::new(&head, &[1]).unwrap().logits(&x, &model.backend);
    let [lean, whole] =
        [lean, head.apply(&x, &model.backend)].map(|logits| logits.unwrap().to_vec_cast::<f32>().unwrap());
    assert_eq!(lean.len(), page);
    for (lean, whole) in lean.iter().zip(&whole[page..]) {
        assert!((lean - whole).abs() < 1e-4, "{lean} and {whole}");
    }
}

#[test]
fn missing_or_damaged_signs_are_named() {
    const SIGNS: &str = "language_model.model.layers.1.mlp.up_proj.signs";
    let (source, backend) = (tiny_path("bonsai2_q2"), Backend::detect());
    let checked = |signs: Option<Array>| {
        let mut tensors = Array::load_safetensors(source.join("model.safetensors")).unwrap();
        tensors.remove(SIGNS).unwrap();
        tensors.extend(signs.map(|signs| (SIGNS.to_owned(), signs)));
        let folder = tempfile::tempdir().unwrap();
        Array::save_safetensors(&tensors, None, folder.path().join("model.safetensors")).unwrap();
        std::fs::copy(source.join("config.json"), folder.path().join("config.json")).unwrap();
        check(&ModelFolder::open(folder.path()).unwrap(), &backend)
    };
    let signs = |count: usize, sign: f32| Some(Array::from_slice(&vec![sign; count], &[count as i32]));
    let is_named = |name: &str| name == "model.layers.1.mlp.up_proj.signs";
    assert!(checked(signs(512, -1.0)).is_ok());
    assert_matches!(checked(None), Err(LoadError::Missing(name)) if is_named(&name));
    assert_matches!(checked(signs(512, 0.0)), Err(LoadError::Signs(name)) if is_named(&name));
    assert_matches!(checked(signs(128, 1.0)), Err(LoadError::Shape { name, .. }) if is_named(&name));
}
