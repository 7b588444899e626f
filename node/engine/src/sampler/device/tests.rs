use mlx_rs::Dtype;
use mlx_rs::ops::{argsort_axis, minimum};
use pomona_common::machine::selftest::FastPath;

use super::*;
use crate::sampler::draw::{GAMMA, MIX_ROUNDS, MIX_SHIFT, mix};

/// Temperatures, `top_p`, `top_k` and `min_p`.
const SETTINGS: [(f32, f32, u32, f32); 10] = [
    (0.0, 1.0, 0, 0.0),
    (1.0, 1.0, 0, 0.0),
    (0.6, 0.95, 20, 0.0),
    (5.0, 1.0, 20, 0.0),
    (5.0, 1.0, 2, 0.0),
    (5.0, 0.99, 64, 0.01),
    (5.0, 1.0, 127, 0.0),
    (1.0, 1.0, 1, 0.0),
    (1.5, 0.9, 0, 0.0),
    (5.0, 1.0, 100_000, 0.0),
];

fn plain() -> Backend {
    crate::runtime::device::select_for_test();
    Backend::metal().without([FastPath::CompiledActivations])
}

/// A seeded source of numbers below a bound.
fn random(seed: u64) -> impl FnMut(usize) -> usize {
    let mut state = mix(seed);
    move |bound| {
        state = state.wrapping_add(GAMMA);
        (mix(state) % bound as u64) as usize
    }
}

/// Few levels give ties. Masks leave from a single token to all, and the best may crowd into the row's end.
fn random_logits(width: usize, below: &mut impl FnMut(usize) -> usize) -> Vec<f32> {
    let (levels, one_in) = ([1, 3, 40, 100_000][below(4)], [1, 1, 2, 300, width][below(5)]);
    let raised_from = width - [0, 0, 3, 200][below(4)];
    let mut logit = |token: usize| match below(one_in) {
        0 => 4.0 * below(levels) as f32 / levels as f32 + f32::from(token >= raised_from) * 4.0,
        _ => f32::NEG_INFINITY,
    };

    let mut logits: Vec<_> = (0..width).map(&mut logit).collect();
    logits[below(width)] = 0.0;
    logits
}

fn random_draw(below: &mut impl FnMut(usize) -> usize) -> Draw {
    let (temperature, top_p, top_k, min_p) = SETTINGS[below(SETTINGS.len())];
    let seed = below(1000) as u64;
    let sampling = Sampling { seed, temperature, top_p, top_k, min_p, ..Sampling::default() };
    Draw::new(&sampling, below(1000) as u32)
}

/// The draw of version 0.5.1, whose nodes continue the seeded answers of this one: one sort for the whole batch.
fn released_draw(logits: &Array, draws: &[Draw]) -> Result<Array, Exception> {
    let (rows, vocab) = (logits.dim(0), logits.dim(1));
    let column = |of: fn(&Draw) -> f32| Array::from_iter(draws.iter().map(of), &[rows, 1]);
    let most = draws.iter().map(|draw| draw.top_k).fold(1, u32::max).min(vocab as u32) as i32;
    let tokens = ops::slice(&argsort_axis(logits.negative()?, -1)?, &[0, 0], &[rows, most])?;
    let sorted = logits.take_along_axis(&tokens, -1)?;
    let sorted = sorted.subtract(ops::slice(&sorted, &[0, 0], &[rows, 1])?)?;

    let weights = sorted.exp()?;
    let top_k = Array::from_iter(draws.iter().map(|draw| draw.top_k), &[rows, 1]);
    let is_in_top_k = Array::arange::<_, u32>(0, most, None)?.lt(top_k)?;
    let is_candidate = is_in_top_k.logical_and(weights.ge(column(|draw| draw.min_p))?)?;
    let weights = weights.multiply(&is_candidate)?;
    let top_p = column(|draw| if draw.top_p < 1.0 { draw.top_p } else { 2.0 });
    let needed = top_p.multiply(weights.sum_axis(-1, true)?)?;
    let is_kept = is_candidate.logical_and(running_sum(&weights, -1, Terms::Earlier)?.lt(needed)?)?;

    let keys = Array::from_iter(draws.iter().map(|draw| draw.key.wrapping_add(GAMMA)), &[rows, 1]);
    let scores = sorted.divide(column(|draw| draw.temperature))?.add(released_noise(&keys, &tokens)?)?;
    let scores = select(is_kept, scores, Array::from_f32(f32::NEG_INFINITY))?;
    tokens.take_along_axis(argmax_axis(scores, -1, true)?, -1)?.reshape(&[rows])
}

fn released_noise(keys: &Array, tokens: &Array) -> Result<Array, Exception> {
    let number = |number: u64| Array::from_slice(&[number], &[1]);
    let fold =
        |bits: &Array, shift: u32| ops::bitwise_xor(bits, &ops::right_shift(bits, &number(shift.into()))?);
    let mut bits = tokens.as_dtype(Dtype::Uint64)?.multiply(number(GAMMA))?.add(keys)?;
    for (shift, factor) in MIX_ROUNDS {
        bits = fold(&bits, shift)?.multiply(number(factor))?;
    }

    let inverted = ops::bitwise_xor(&fold(&bits, MIX_SHIFT)?, &number(u64::MAX))?;
    let rest = inverted.as_dtype(Dtype::Float32)?.multiply(Array::from_f32(0.5f32.powi(64)))?;
    let rest = minimum(rest, Array::from_f32(1.0 - f32::EPSILON))?;
    rest.negative()?.log1p()?.negative()?.log()?.negative()
}

#[test]
fn draws_equal_those_of_a_sort_of_the_whole_vocabulary() -> Result<(), Exception> {
    let backend = plain();
    let mut by_blocks = 0;
    for seed in 0..300 {
        let mut below = random(seed);
        let width = if seed < 3 { 248_320 } else { [700, 2049, 4096, 4097 + below(3000)][below(4)] };
        let draws: Vec<_> = (0..=below(4)).map(|_| random_draw(&mut below)).collect();
        let logits: Vec<_> = draws.iter().flat_map(|_| random_logits(width, &mut below)).collect();
        let logits = Array::from_slice(&logits, &[draws.len() as i32, width as i32]);

        let (got, want) = (sample(&logits, &draws, &backend)?, released_draw(&logits, &draws)?);
        assert_eq!(got.as_slice::<u32>(), want.as_slice::<u32>(), "seed {seed}: {draws:?}");
        by_blocks += draws.iter().filter(|draw| draw.method(width as u32) == Method::BestBlocks).count();
    }

    assert!(by_blocks > 200, "{by_blocks}");
    Ok(())
}

#[test]
fn the_best_blocks_give_every_rank_of_a_whole_sort() -> Result<(), Exception> {
    crate::runtime::device::select_for_test();
    for seed in 0..200 {
        let mut below = random(seed);
        let (width, k) = (2049 + below(6000), 1 + below(120) as i32);
        let logits = [(); 2].map(|()| random_logits(width, &mut below)).concat();
        let logits = Array::from_slice(&logits, &[2, width as i32]);

        let (got, want) = (top_k::likeliest_columns(&logits, k)?, top_k::by_whole_sort(&logits, k)?);
        assert!(got.eq(want)?.all(None)?.item_exact::<bool>(), "seed {seed}: {k} of {width}");
    }
    Ok(())
}

#[test]
fn a_draw_among_some_tokens_equals_one_with_the_others_masked() -> Result<(), Exception> {
    let backend = plain();
    for seed in 0..100 {
        let mut below = random(seed);
        let ids: Vec<_> = (0..9000).filter(|_| below(3) == 0).collect();
        let (kept, draws) = (random_logits(ids.len(), &mut below), [random_draw(&mut below)]);
        let mut all = vec![f32::NEG_INFINITY; 9000];
        for (id, logit) in ids.iter().zip(&kept) {
            all[*id as usize] = *logit;
        }

        let (kept, ids) = (
            Array::from_slice(&kept, &[1, ids.len() as i32]),
            Array::from_slice::<u32>(&ids, &[ids.len() as i32]),
        );
        let got = sample_among(&kept, Some(&ids), &draws, &backend)?;
        let want = released_draw(&Array::from_slice(&all, &[1, 9000]), &draws)?;
        assert_eq!(got.as_slice::<u32>(), want.as_slice::<u32>(), "seed {seed}: {draws:?}");
    }
    Ok(())
}

/// The next step is queued with the drawn token before the check of the logits is read.
#[test]
fn logits_that_are_not_finite_give_a_token_of_the_vocabulary() -> Result<(), Exception> {
    let (backend, width) = (plain(), 5003);
    for seed in 0..60 {
        let mut below = random(seed);
        let mut logits = random_logits(width, &mut below);
        let first = [0, below(width), width - 1][below(3)];
        logits[first..].fill([f32::NAN, f32::INFINITY][below(2)]);

        let token =
            sample(&Array::from_slice(&logits, &[1, width as i32]), &[random_draw(&mut below)], &backend)?;
        assert!((token.item_exact::<u32>() as usize) < width, "seed {seed}");
    }
    Ok(())
}

#[test]
fn device_sampling_matches_host() {
    let settings = [
        (0.0, 1.0, 0, 0.0),
        (1.0, 1.0, 0, 0.0),
        (0.7, 0.8, 20, 0.0),
        (1.5, 0.95, 0, 0.0),
        (3.0, 1.0, 5000, 0.05),
        (1.0, 0.0, 0, 0.0),
        (1e-30, 1.0, 0, 0.0),
    ];
    let mut drawn = std::collections::BTreeSet::new();
    for position in 0..210u32 {
        // Alone, and beside a row with other settings. Logits repeat, as they do in bf16.
        let rows = [position % 7, position / 7 % 7];
        let rows = &rows[..1 + position as usize % 2];
        let (mut all, mut draws, mut expected) = (Vec::new(), Vec::new(), Vec::new());
        for row in rows {
            let (temperature, top_p, top_k, min_p) = settings[*row as usize];
            let sampling =
                Sampling { seed: (*row).into(), temperature, top_p, top_k, min_p, ..Sampling::default() };
            let logit = |token: u32| ((token * token + 31 * position + row) % 499) as f32 / 60.0;
            let mut logits: Vec<f32> = (0..700).map(logit).collect();
            if temperature < 1e-6 {
                logits[position as usize] = 9.0;
            }
            expected.push(crate::sampler::sample(&logits, &sampling, position).0);
            draws.push(Draw::new(&sampling, position));
            all.extend(logits);
        }
        let tokens = sample(&Array::from_slice(&all, &[rows.len() as i32, 700]), &draws, &plain()).unwrap();
        assert_eq!(tokens.as_slice::<u32>(), expected, "{rows:?} at {position}");
        drawn.extend(expected);
    }
    assert!(drawn.len() > 100, "{}", drawn.len());
}
