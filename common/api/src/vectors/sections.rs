//! Streams the response to a list whose vectors would not fit in memory together.
//!
//! The list runs in consecutive sections, and each is written before the next begins. The first one decides the status.
//! A later failure breaks the connection, so no client takes a part of the list for the whole.

use std::collections::VecDeque;
use std::sync::Arc;

use axum::body::Body;
use pomona_common::{EncoderSpec, Failure, limits};
use tracing::{Instrument, Span};

use super::answer::finish;
use super::form::VectorForm;
use super::options::Options;
use super::parts::Part;
use super::spread::{PartTemplate, Spread};
use super::summary::Summary;
use crate::backend::Backend;
use crate::request::body::Lease;
use crate::request::fields::out_of_range;
use crate::request::lanes::LANES;
use crate::telemetry::caller_semaphore::CallerPermit;
use crate::telemetry::usage::Tally;

/// Inputs of each section; all of them if the response fits in memory. Sections are equal, so none is a lone part.
pub(super) fn section_inputs(inputs: usize, width: u32, is_batch_line: bool) -> Result<usize, Failure> {
    let most = limits::EMBEDDED_TEXTS.max(limits::BUFFERED_VECTOR_VALUES / width.max(1) as usize);
    if inputs <= most {
        return Ok(inputs.max(1));
    }
    if is_batch_line {
        let expected =
            format!("a list of at most {most} in a line of a batch job, not {inputs}: use several lines");
        return Err(out_of_range("input", &expected));
    }
    Ok(inputs.div_ceil(inputs.div_ceil(limits::EMBEDDED_TEXTS)))
}

/// The sections after the first, and what they need to run.
pub(super) struct Remainder<B> {
    pub(super) backend: Arc<B>,
    pub(super) template: PartTemplate,
    pub(super) spec: EncoderSpec,
    pub(super) options: Options,
    pub(super) sections: VecDeque<Vec<Part>>,
    pub(super) tally: Tally,
    pub(super) _permit: CallerPermit,
}

impl<B: Backend> Remainder<B> {
    /// The whole response. `rows` are those of the first section.
    pub(super) fn into_body(
        self,
        form: VectorForm,
        rows: Vec<Vec<f32>>,
        summary: Summary,
        lease: Lease,
    ) -> Body {
        let response = StreamedResponse {
            remainder: self,
            form,
            summary,
            first_rows: Some(rows),
            written_rows: 0,
            span: Span::current(),
            _lease: lease,
        };
        Body::from_stream(futures_util::stream::try_unfold(response, StreamedResponse::next_piece))
    }

    async fn run(&self, parts: &[Part]) -> Result<Vec<Vec<f32>>, Failure> {
        let spread = Spread::new(&*self.backend, self.template.clone(), parts, self.spec.width);
        let (first, _) = spread.start(0).await?;
        let mut rows = spread.run(first, &self.tally).await?;
        finish(&mut rows, &self.spec, self.options);
        Ok(rows)
    }
}

struct StreamedResponse<B> {
    remainder: Remainder<B>,
    form: VectorForm,
    summary: Summary,
    first_rows: Option<Vec<Vec<f32>>>,
    written_rows: usize,
    /// The response's body is polled outside the request's span.
    span: Span,
    /// Stands for the tokens of the remaining sections.
    _lease: Lease,
}

impl<B: Backend> StreamedResponse<B> {
    async fn next_piece(mut self) -> Result<Option<(Vec<u8>, Self)>, Failure> {
        let span = self.span.clone();
        let written = Box::pin(self.write_section()).instrument(span.clone()).await;
        match written {
            Ok(piece) => Ok(piece.map(|piece| (piece, self))),
            Err(failure) => {
                self.remainder.tally.failed(&failure);
                span.in_scope(|| tracing::warn!(%failure, "a long list failed after its response began"));
                Err(failure)
            }
        }
    }

    async fn write_section(&mut self) -> Result<Option<Vec<u8>>, Failure> {
        let rows = match self.first_rows.take() {
            Some(rows) => rows,
            None => {
                let Some(parts) = self.remainder.sections.pop_front() else {
                    return Ok(None);
                };
                self.remainder.run(&parts).await?
            }
        };
        let first = self.written_rows;
        self.written_rows += rows.len();
        let form = self.form.clone();
        let summary = self.remainder.sections.is_empty().then(|| self.summary.clone());
        let bytes = rows.len() * self.remainder.spec.width as usize * size_of::<f32>();
        let write = move || form.write(first, &rows, summary.as_ref());
        let piece = LANES.run((self.remainder.template.request.class, bytes), write).await??;
        Ok(Some(piece))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_large_responses_have_sections_and_a_batch_line_has_none() {
        assert_eq!(section_inputs(2048, 8192, true), Ok(2048));
        assert_eq!(section_inputs(10_000, 384, true), Ok(10_000));
        assert_eq!(section_inputs(limits::JSON_VALUES, 1, false), Ok(limits::JSON_VALUES));
        assert_eq!(section_inputs(2049, 4096, false), Ok(1025));
        assert!(section_inputs(2049, 4096, true).is_err());
    }
}
