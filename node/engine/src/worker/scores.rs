//! Log-probabilities of prompt tokens, by which evaluations compare texts.

use mlx_rs::error::Exception;
use mlx_rs::ops::argpartition_axis;
use mlx_rs::transforms::eval;
use mlx_rs::{Array, Dtype};
use pomona_common::protocol::generation::{Chunk, TokenLogprob};
use pomona_sched::Step;

use super::lane::Lane;
use crate::checks::finite::NotFinite;
use crate::runtime::ops;
use crate::worker::failure::StepError;
use crate::worker::running::Running;
use crate::worker::sequence::Sequence;
use crate::worker::sequences::Sequences;

/// Number of tokens that are scored and reported together: with large vocabularies their logits take 600 kB each.
const SCORE_BATCH_TOKENS: usize = 128;

/// Scores the prompt tokens of this step, for requests that ask for it.
pub(crate) fn score_prompts(
    step: &Step,
    running: &Running,
    lane: &Lane,
    sequences: &mut Sequences,
) -> Result<(), StepError> {
    if !running.ids.iter().any(|id| sequences.get(*id).is_some_and(Sequence::is_scored)) {
        return Ok(());
    }
    let Some(pass) = &running.pass else {
        return Ok(());
    };
    for (id, kv_slot) in running.ids.iter().zip(pass.places()) {
        let row = step.rows.iter().find(|row| row.id == *id);
        let (Some(row), Some(sequence)) = (row, sequences.get_mut(*id)) else {
            continue;
        };
        if !sequence.is_scored() {
            continue;
        }
        // The logits after a token say how likely the next one is.
        let prompt = &sequence.request.prompt;
        let next = prompt.get(row.start as usize + 1..).unwrap_or_default();
        let next = &next[..next.len().min(row.len as usize)];
        let after: Vec<i32> = kv_slot.take(next.len()).collect();
        let top = sequence.request.sampling.top_logprobs.unwrap_or_default();
        let mut position = row.start + 1;
        for (after, next) in after.chunks(SCORE_BATCH_TOKENS).zip(next.chunks(SCORE_BATCH_TOKENS)) {
            let logits = lane.decoder.logits_after(pass, after)?;
            let logprobs = logprobs(&logits, next, top as i32)?;
            if logprobs.iter().any(|token| !token.logprob.is_finite()) {
                return Err(NotFinite::Sequences([*id].into()).into());
            }
            sequence.scores.push(Chunk { position, tokens: next.to_vec(), logprobs });
            position += next.len() as u32;
        }
        sequence.scored = sequence.scored.max(position);
    }
    Ok(())
}

/// Log-probabilities of these tokens and of the `top` likeliest ones, from `[tokens, vocab]` logits.
fn logprobs(logits: &Array, tokens: &[u32], top: i32) -> Result<Vec<TokenLogprob>, Exception> {
    let (count, vocab) = (logits.dim(0), logits.dim(1));
    let sum = logits.logsumexp_axis(-1, true)?;
    let own = logits.take_along_axis(Array::from_slice(tokens, &[count, 1]), -1)?;
    let own = own.subtract(&sum)?;
    // Empty arrays cannot be read: one rival is looked up anyway.
    let rivals = top.clamp(1, vocab - 1);
    let order = argpartition_axis(logits, vocab - rivals - 1, -1)?;
    let likeliest = ops::slice(&order, &[0, vocab - rivals], &[count, vocab])?.as_dtype(Dtype::Uint32)?;
    let of_likeliest = logits.take_along_axis(&likeliest, -1)?.subtract(&sum)?;
    // The numbers of a part of an array can only be read from a copy.
    let (own, likeliest, of_likeliest) =
        (own.contiguous()?, likeliest.contiguous()?, of_likeliest.contiguous()?);
    eval([&own, &likeliest, &of_likeliest])?;
    let pairs = likeliest.as_slice::<u32>().iter().copied();
    let mut pairs = pairs.zip(of_likeliest.as_slice::<f32>().iter().copied());
    let of_token = |logprob: &f32| {
        let mut likeliest: Vec<(u32, f32)> = pairs.by_ref().take(rivals as usize).collect();
        likeliest.sort_by(|a, b| b.1.total_cmp(&a.1).then(a.0.cmp(&b.0)));
        likeliest.truncate(top as usize);
        TokenLogprob { logprob: *logprob, top: likeliest }
    };
    Ok(own.as_slice::<f32>().iter().map(of_token).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn top_logprobs_returns_any_requested_count() {
        let logits = Array::from_slice(&[0.0f32, 3.0, 1.0, 2.0, 5.0, 4.0, 0.0, 1.0], &[2, 4]);
        for top in 0..4 {
            let scored = logprobs(&logits, &[2, 0], top).unwrap();
            let rivals = |at: usize| scored[at].top.iter().map(|(token, _)| *token);
            assert!(rivals(0).eq([1, 3, 2].into_iter().take(top as usize)), "{scored:?}");
            assert!(rivals(1).eq([0, 1, 3].into_iter().take(top as usize)), "{scored:?}");
            assert!((scored[0].logprob + 2.4402).abs() < 1e-3 && (scored[1].logprob + 0.3314).abs() < 1e-3);
        }
    }
}
