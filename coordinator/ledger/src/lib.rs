//! A coordinator's copy of the cluster's records: usage and its senders by month, names, and the steps of acceptance runs.
//!
//! Each book is a set of lines that only grows. Lines are delivered at least once and stored at most once, so ledgers
//! converge in any order, and need no consensus. At its limit, a ledger replaces its oldest months by their sums.
#![forbid(unsafe_code)]

mod archive;
mod compaction;
mod context;
mod files;
mod key_uses;
mod latest;
mod month;
mod records;
mod requests;
mod room;
mod senders;
mod series;
mod store;
mod summary;
#[cfg(test)]
mod tests;
mod totals;

pub use key_uses::KeyUseIndex;
pub use month::Month;
pub use records::{Fact, Record, TicketSetup};
pub use requests::{FoundRequests, PastRequest, RequestQuery};
pub use series::{Bucket, SeriesIndex, Steps, UsageSeries};
pub use store::{Book, Cursors, Ledger, Origin, Source};
pub use summary::{Machine, NO_KEY, Summary, SummaryBuilder, UNKNOWN};
pub use totals::{Tokens, Totals};
