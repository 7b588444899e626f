//! Splits a list of inputs into parts of similar lengths, each of which becomes one request.

use std::cmp::Reverse;
use std::sync::Arc;

use pomona_common::{Class, EncoderInput, Encoding, limits};
use pomona_text::InputTokens;

/// A machine idles for up to one part at the end of a list. An engine fills its passes from several parts.
const MIN_PART_TOKENS: usize = 128;

#[derive(Debug)]
pub(super) struct Part {
    /// Position of each input in the request.
    pub(super) indices: Vec<usize>,
    pub(super) prompt: Arc<[u32]>,
    pub(super) encoding: Arc<Encoding>,
}

impl Part {
    pub(super) fn tokens(&self) -> u32 {
        self.prompt.len() as u32
    }
}

pub(super) fn split(inputs: &[InputTokens], class: Class) -> Vec<Part> {
    let lengths: Vec<usize> = inputs.iter().map(|input| input.ids.len()).collect();
    let part = |indices: Vec<usize>| {
        let members = || indices.iter().map(|index| &inputs[*index]);
        let described = members()
            .map(|input| EncoderInput { tokens: input.ids.len() as u32, first_segment: input.first_segment });
        let encoding = Arc::new(Encoding { inputs: described.collect() });
        let prompt = members().flat_map(|input| input.ids.iter().copied()).collect();
        Part { indices, prompt, encoding }
    };
    let groups = group(&lengths, class);
    groups.into_iter().map(part).collect()
}

/// A batch list ends with its slowest machine, so its parts shrink with the tokens that are left.
fn part_tokens(left: usize, class: Class) -> usize {
    match class {
        Class::Batch => {
            (left / limits::BATCH_PARTS_IN_FLIGHT).clamp(MIN_PART_TOKENS, limits::ENCODING_PART_TOKENS)
        }
        Class::Interactive | Class::Background => limits::ENCODING_PART_TOKENS,
    }
}

/// Indices of each part, longest inputs first. A part is bounded as if its inputs were padded to the longest one.
fn group(lengths: &[usize], class: Class) -> Vec<Vec<usize>> {
    let mut order: Vec<usize> = (0..lengths.len()).collect();
    order.sort_by_key(|index| Reverse(lengths[*index]));
    let (mut groups, mut rest) = (Vec::new(), order.as_slice());
    let mut left: usize = lengths.iter().sum();
    while let Some(longest) = rest.first() {
        let fitting = part_tokens(left, class) / lengths[*longest].max(1);
        let (group, after) = rest.split_at(fitting.clamp(1, limits::ENCODING_INPUTS).min(rest.len()));
        left -= group.iter().map(|index| lengths[*index]).sum::<usize>();
        groups.push(group.to_vec());
        rest = after;
    }
    groups
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_input_is_in_one_bounded_part_with_its_neighbours_by_length() {
        for (count, longest) in [(1, 1), (2048, 3), (2048, 512), (300, 9000), (97, 1)] {
            let lengths: Vec<usize> = (0..count).map(|index| 1 + index * 7919 % longest).collect();
            let groups = group(&lengths, Class::Batch);
            for group in &groups {
                let padded = group.len() * lengths[group[0]];
                assert!(group.len() == 1 || padded <= limits::ENCODING_PART_TOKENS);
                assert!(group.len() <= limits::ENCODING_INPUTS);
            }
            let mut order = groups.concat();
            assert!(order.is_sorted_by_key(|index| Reverse(lengths[*index])));
            order.sort_unstable();
            assert_eq!(order, (0..count).collect::<Vec<_>>());
        }
    }

    #[test]
    fn batch_parts_shrink_towards_the_end_of_a_list() {
        let sizes: Vec<_> = group(&[64; 2048], Class::Batch).iter().map(Vec::len).collect();
        assert!(sizes.is_sorted_by_key(|size| Reverse(*size)), "{sizes:?}");
        assert_eq!(sizes[0] * 64, limits::ENCODING_PART_TOKENS);
        assert_eq!(sizes[sizes.len() - 2] * 64, MIN_PART_TOKENS);
    }

    #[test]
    fn parts_are_full() {
        let sizes =
            |lengths: &[usize]| group(lengths, Class::Interactive).iter().map(Vec::len).collect::<Vec<_>>();
        assert_eq!(sizes(&[256; 40]), [16, 16, 8]);
        assert_eq!(sizes(&[5, 5000, 5]), [1, 2]);
    }
}
