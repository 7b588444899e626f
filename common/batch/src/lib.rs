//! The files of a batch job, as streams over blocking readers and writers.
//!
//! Input is JSONL in OpenAI's format: [`validate()`] checks an upload, and [`convert_anthropic`] makes it from
//! Anthropic's body. An [`Index`] orders its requests. Each [`FinishedLine`] goes into a segment, and
//! [`write_results`] joins input and segments into what the client downloads. Only one request is in memory at a time.
#![forbid(unsafe_code)]

mod anthropic;
mod fault;
mod images;
mod index;
mod json;
mod lines;
mod merge;
mod prefix;
mod request;
mod results;
mod segment;
mod validate;

pub use anthropic::convert_anthropic;
pub use fault::Fault;
pub use index::{Entry, Index};
pub use merge::absorbed;
pub use request::{Request, RequestReader, write_request};
pub use results::{Ending, ResultCounts, ResultFiles, write_results};
pub use segment::{FinishedLine, StoredLine, scan};
pub use validate::{Check, Summary, validate};
