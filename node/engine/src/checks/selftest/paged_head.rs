//! Pages of an output layer, as lean drafts read them.

use mlx_rs::Array;
use mlx_rs::error::Exception;
use pomona_common::machine::selftest::FastPath;
use pomona_sched::DraftVocabulary;

use super::numbers::{Random, dot, worst_row};
use super::weights::{self, Format, MXFP4, affine, matrix};
use super::{Case, Size};
use crate::blocks::{Linear, PagedHead};
use crate::runtime::backend::Backend;

/// Rows and inputs. On Metal they reach `gather_qmv_fast`.
const SHAPE: [usize; 2] = [128, 512];
const PAGES: [u32; 5] = [1, 4, 5, 11, 15];

pub(super) fn cases() -> Vec<Case> {
    let case = |format: Format| {
        let name = format!("lean drafts/{}", weights::name(format));
        let size = Size::short_if(format == affine(4, 64));
        let measure = move |backend: &Backend| logits(format, backend);
        Case::new(name, size, &[FastPath::LeanDrafts], measure)
    };
    [None, affine(4, 64), affine(6, 32), affine(8, 64), MXFP4].map(case).into()
}

fn logits(format: Format, backend: &Backend) -> Result<f64, Exception> {
    let mut random = Random::default();
    let (weight, values) = matrix(&mut random, format, SHAPE, backend)?;
    let (layer, x) = (Linear::new(weight, None), random.tensor(&[1, SHAPE[1]]));
    let input = x.array(backend.dtype)?;
    let is_kept = |token: &u32| PAGES.contains(&(token / DraftVocabulary::PAGE_TOKENS));
    let tokens: Vec<u32> = (0..SHAPE[0] as u32).filter(is_kept).collect();

    let logits = if backend.uses(FastPath::LeanDrafts) {
        PagedHead::new(&layer, &PAGES)?.logits(&input, backend)?
    } else {
        layer.apply(&input, backend)?.take_axis(Array::from_slice(&tokens, &[tokens.len() as i32]), 1)?
    };

    let logit = |token: &u32| dot(x.row(0), values.row(*token as usize));
    let expected: Vec<f64> = tokens.iter().map(logit).collect();
    worst_row(&logits, &[1, tokens.len()], &expected)
}
