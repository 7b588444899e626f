//! A client's request, whatever protocol it came in.
//!
//! A `body` is read within limits of `size` and memory, and parsed on one of the `lanes`. The protocols read its
//! `fields` into a `completion` request, which has a `conversation` with `images`, `tools`, `reasoning` and a format of `output`.

pub(crate) mod attachments;
mod attribution;
pub(crate) mod body;
pub(crate) mod client;
pub(crate) mod completion;
pub(crate) mod conversation;
pub(crate) mod field_names;
pub mod fields;
pub(crate) mod images;
mod just_sent;
pub(crate) mod lanes;
pub(crate) mod line_limits;
pub(crate) mod output;
pub(crate) mod reasoning;
pub(crate) mod refused;
pub(crate) mod size;
pub(crate) mod tools;
pub(crate) mod unknown_parts;
