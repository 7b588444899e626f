//! Progress of a sequence that asks for vectors.

use std::ops::Range;

use pomona_common::{EncoderInput, Encoding, Vectors};

/// The inputs of a sequence, and the vectors of the first ones. These are kept when it is preempted.
#[derive(Debug)]
pub(crate) struct Encoded {
    /// Each input with its place in the prompt.
    inputs: Vec<(EncoderInput, Range<u32>)>,
    vectors: Vec<Vec<f32>>,
}

impl Encoded {
    pub(crate) fn new(encoding: &Encoding) -> Self {
        let mut end = 0;
        let place = |input: &EncoderInput| {
            end += input.tokens;
            (*input, end - input.tokens..end)
        };
        Self { inputs: encoding.inputs.iter().map(place).collect(), vectors: Vec::new() }
    }

    /// The inputs without a vector, in order.
    pub(crate) fn pending(&self) -> &[(EncoderInput, Range<u32>)] {
        self.inputs.get(self.vectors.len()..).unwrap_or_default()
    }

    /// Adds the vector of the first pending input.
    pub(crate) fn push(&mut self, vector: Vec<f32>) {
        self.vectors.push(vector);
    }

    pub(crate) fn vectors(&self) -> Vectors {
        Vectors { width: self.vectors.first().map_or(0, Vec::len) as u32, values: self.vectors.concat() }
    }
}
