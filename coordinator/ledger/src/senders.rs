//! The senders of records without a key.
//!
//! A coordinator notes which endpoint it read a record from, so nothing that a node writes decides the sender. The
//! notes have their own book: ledgers tell records apart by their text, so a changed record would count twice.

use std::collections::BTreeMap;
use std::hash::Hasher;
use std::io;
use std::path::PathBuf;

use pomona_common::policy::spending::IngressId;
use serde::{Deserialize, Serialize};

use crate::context::Context;

/// A line of a book of senders.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Attribution {
    /// Hash of the whole line, since a node could reuse the id of another's request.
    record: u64,
    sender: IngressId,
}

impl Attribution {
    pub(crate) fn line(record: &str, sender: IngressId) -> serde_json::Result<String> {
        serde_json::to_string(&Self { record: hash(record), sender })
    }
}

#[expect(deprecated, reason = "hashes are stored, and `DefaultHasher` may change with Rust's version")]
fn hash(line: &str) -> u64 {
    let mut hasher = std::hash::SipHasher::new();
    hasher.write(line.as_bytes());
    hasher.finish()
}

/// A book of senders, as far as it is read.
#[derive(Debug)]
pub(crate) struct SenderIndex {
    folder: PathBuf,
    cursor: String,
    senders: BTreeMap<u64, IngressId>,
}

impl SenderIndex {
    pub(crate) fn new(folder: PathBuf) -> Self {
        Self { folder, cursor: String::new(), senders: BTreeMap::new() }
    }

    /// Reads the book's new lines. A damaged one only leaves a sender unknown.
    pub(crate) fn catch_up(&mut self, context: &Context) -> io::Result<()> {
        loop {
            let page = pomona_journal::read_after(&self.folder, &self.cursor)?;
            let is_last = !page.is_full();
            for attribution in page.lines.iter().flat_map(|line| serde_json::from_str::<Attribution>(line)) {
                self.add(&attribution, context);
            }
            self.cursor = page.cursor;
            if is_last {
                return Ok(());
            }
        }
    }

    /// A record that two machines deliver, as after a copy of a state folder, stays with the one that joined first.
    fn add(&mut self, attribution: &Attribution, context: &Context) {
        let rank = |sender: IngressId| (context.joined_s(sender), sender);
        let sender = context.machine_of(attribution.sender);
        let known = self.senders.entry(attribution.record).or_insert(sender);
        if rank(sender) < rank(*known) {
            *known = sender;
        }
    }

    pub(crate) fn sender_of(&self, record: &str) -> Option<IngressId> {
        self.senders.get(&hash(record)).copied()
    }
}
