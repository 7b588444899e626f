//! The books on disk, and how far each source was read. Every call may block.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::fs;
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use pomona_common::policy::spending::IngressId;
use pomona_common::{CloudName, ModelName, NodeId, Prices};
use pomona_journal::{Bounds, Journal, Page, for_each_line};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::latest::Latest;
use crate::month::Month;
use crate::records::{Fact, Record, TicketSetup};
use crate::room::MAX_BYTES;
use crate::senders::{Attribution, SenderIndex};
use crate::summary::{Summary, SummaryBuilder};

const DAY_S: u64 = 24 * 3600;
const ONE_FILE: Bounds = Bounds { file_bytes: u64::MAX, files: 1 };
/// Each open book has a hash of every line in memory.
const MAX_OPEN_BOOKS: usize = 6;
/// The name of an endpoint's only cursor.
const USAGE: &str = "usage";
/// Cursors that are part of every request of stored version 23, without which a peer may leave out these books.
const ALWAYS_WANTED: [&str; 2] = ["senders", "sums"];
/// An endpoint has a cursor of this name until its journal has been read to the end once.
const FIRST_READ: &str = "first_read";

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Book {
    Facts,
    Steps,
    /// Written and sent before the month's usage, so that a record does not appear without its sender.
    Senders(Month),
    Usage(Month),
    /// What stays of the month's usage after its compaction.
    Sums(Month),
}

impl Book {
    fn name(self) -> String {
        match self {
            Book::Facts => "facts".into(),
            Book::Steps => "steps".into(),
            Book::Senders(month) => format!("{month}/senders"),
            Book::Usage(month) => month.to_string(),
            Book::Sums(month) => format!("{month}/sums"),
        }
    }

    /// The month of a book that a compaction deletes.
    fn month_of_records(self) -> Option<Month> {
        match self {
            Book::Senders(month) | Book::Usage(month) => Some(month),
            Book::Facts | Book::Steps | Book::Sums(_) => None,
        }
    }
}

/// A cursor of this name declines a month's records.
fn declining(month: Month) -> String {
    format!("{month}/compacted")
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Origin {
    Own,
    Coordinator(u64),
    Node(NodeId),
}

#[derive(Debug, Clone)]
pub struct Source {
    pub origin: Origin,
    pub name: String,
    /// Rented machines have no API keys, so they cannot have used one.
    pub knows_keys: bool,
}

/// Journal cursors by the name of their book.
pub type Cursors = BTreeMap<String, String>;

/// A handle on the books; clones share them.
#[derive(Debug, Clone)]
pub struct Ledger {
    pub(crate) number: u64,
    pub(crate) max_bytes: u64,
    own_usage: PathBuf,
    pub(crate) folder: PathBuf,
    /// The most recently used one first.
    pub(crate) open: Arc<Mutex<Vec<OpenBook>>>,
    latest: Arc<Mutex<Latest>>,
    /// As of the last [`Ledger::check_room`].
    pub(crate) is_full: Arc<Mutex<bool>>,
    /// As of the last [`Ledger::set_clock`].
    now_s: Arc<AtomicU64>,
    late_count: Arc<AtomicU64>,
}

#[derive(Debug)]
pub(crate) struct OpenBook {
    book: Book,
    journal: Journal,
    hasher: RandomState,
    hashes: HashSet<u64>,
}

impl OpenBook {
    fn open(book: Book, folder: &Path) -> io::Result<Self> {
        let journal = Journal::open(folder, ONE_FILE)?;
        let (hasher, mut hashes) = (RandomState::new(), HashSet::new());
        for_each_line(folder, |line| {
            hashes.insert(hasher.hash_one(line));
        })?;
        Ok(Self { book, journal, hasher, hashes })
    }
}

/// A line that is a valid record.
struct RecordLine {
    /// In seconds since 1970.
    at_s: u64,
    has_key: bool,
    text: String,
}

fn valid_records(lines: Vec<String>, knows_keys: bool) -> Vec<RecordLine> {
    let records = lines.into_iter().filter_map(|line| {
        let record = serde_json::from_str::<Record>(&line).ok()?;
        let is_valid = (knows_keys || record.key.is_none()) && !line.contains('\n');
        is_valid.then_some(RecordLine {
            at_s: record.at_ms / 1000,
            has_key: record.key.is_some(),
            text: line,
        })
    });
    records.collect()
}

impl Ledger {
    /// The ledger of the coordinator with this number. `own_usage` is the journal of its endpoint.
    pub fn new(number: u64, folder: PathBuf, own_usage: PathBuf) -> Self {
        Self {
            number,
            max_bytes: MAX_BYTES,
            own_usage,
            folder,
            open: Arc::default(),
            latest: Arc::default(),
            is_full: Arc::default(),
            now_s: Arc::default(),
            late_count: Arc::default(),
        }
    }

    /// Tells the ledger the time, by which it tells today's records from old ones. Deletions do not go by it.
    pub fn set_clock(&self, now_s: u64) {
        self.now_s.store(now_s, Ordering::Relaxed);
    }

    pub(crate) fn today(&self) -> Month {
        Month::of(self.now_s.load(Ordering::Relaxed))
    }

    /// Adds the lines that the book lacks, durably, and returns their number. A compacted month takes none.
    pub fn add(&self, book: Book, lines: &[String]) -> io::Result<usize> {
        let mut books = self.open.lock();
        if let Some(month) = book.month_of_records() {
            if self.is_compacted(month)? {
                return Ok(0);
            }
            if !self.takes(month)? {
                let folder = self.folder.display();
                return Err(io::Error::other(format!("it is full; move the newest months out of {folder}")));
            }
        }
        self.append(&mut books, book, lines)
    }

    pub(crate) fn append(
        &self,
        books: &mut Vec<OpenBook>,
        book: Book,
        lines: &[String],
    ) -> io::Result<usize> {
        // A failed write leaves the book closed, so that its hashes are read from the disk again.
        let mut open = match books.iter().position(|open| open.book == book).map(|at| books.remove(at)) {
            Some(open) if self.path(book).exists() => open,
            _ => OpenBook::open(book, &self.path(book))?,
        };
        let new: Vec<&String> =
            lines.iter().filter(|line| open.hashes.insert(open.hasher.hash_one(line))).collect();
        for (nth, line) in new.iter().enumerate() {
            open.journal.add(line, nth + 1 == new.len())?;
        }
        books.insert(0, open);
        books.truncate(MAX_OPEN_BOOKS);
        self.note_latest(&new, None);
        Ok(new.len())
    }

    /// Measures the ledger, and returns whether it takes today's usage.
    pub fn check_room(&self) -> io::Result<bool> {
        self.takes(self.today())
    }

    fn takes(&self, month: Month) -> io::Result<bool> {
        Ok(self.sizes()?.takes(month, self.today(), self.max_bytes))
    }

    /// The ledger's folder, if it refused today's usage when it was last measured. Reads no file.
    pub fn full_folder(&self) -> Option<&Path> {
        self.is_full.lock().then_some(&self.folder)
    }

    /// The number of records that were refused for good since the last call, most of them too late for their compacted
    /// months. Reads no file.
    pub fn take_late_count(&self) -> u64 {
        self.late_count.swap(0, Ordering::Relaxed)
    }

    pub fn add_facts(&self, facts: &[Fact]) -> io::Result<()> {
        let lines: Result<Vec<_>, _> = facts.iter().map(serde_json::to_string).collect();
        self.add(Book::Facts, &lines?).map(drop)
    }

    /// Files a page of an endpoint's journal by month. Lines that a crash has cut are no records, and are skipped.
    pub fn add_usage(&self, source: &Source, page: Page) -> io::Result<()> {
        // Facts have no size limit, so rented machines may not add any at will.
        if source.knows_keys && !page.losses.is_empty() {
            self.add_facts(&Fact::of_losses(&source.name, &page.losses))?;
        }

        let cursors = self.stored_cursors(source.origin);
        let is_first_read = cursors.contains_key(FIRST_READ) || !cursors.contains_key(USAGE);
        let stays_first_read = is_first_read && page.is_full();
        if page.lines.is_empty() {
            if is_first_read {
                // An idle endpoint is read in full, even if the disk has no room to note that.
                let _ = self.advance_endpoint(source.origin, page.cursor, false);
            }
            return Ok(());
        }

        // The endpoint is deleting records that this ledger refuses. Their number is unknown.
        if page.follows_gap && !is_first_read && !self.check_room()? {
            self.late_count.fetch_add(1, Ordering::Relaxed);
        }

        let records = valid_records(page.lines, source.knows_keys);
        // A first reading, as after a restore, repeats records that the sums have.
        let is_news = !is_first_read && cursors.get(USAGE) != Some(&page.cursor);
        let late = if is_news { self.note_late(&source.name, &records)? } else { 0 };
        let sender = match source.origin {
            Origin::Own => IngressId::Coordinator(self.number),
            Origin::Coordinator(number) => IngressId::Coordinator(number),
            Origin::Node(node) => IngressId::Node(node),
        };
        self.add_senders(&records, sender)?;
        // A record that a peer has brought shows that the peer read on in time.
        if let Some(RecordLine { at_s, text, .. }) = records.first().filter(|_| page.follows_gap)
            && self.add(Book::Usage(Month::of(*at_s)), std::slice::from_ref(text))? > 0
        {
            self.add_facts(&[Fact::Gap { name: source.name.clone(), at_s: *at_s }])?;
        }
        self.add_by_month(Book::Usage, records.into_iter().map(|record| (record.at_s, record.text)))?;
        self.advance_endpoint(source.origin, page.cursor, stays_first_read)?;
        self.late_count.fetch_add(late, Ordering::Relaxed);
        Ok(())
    }

    /// Notes for reports that compacted months miss some of these records, and returns their number.
    fn note_late(&self, name: &str, records: &[RecordLine]) -> io::Result<u64> {
        let mut counts: BTreeMap<Month, u64> = BTreeMap::new();
        for record in records {
            *counts.entry(Month::of(record.at_s)).or_default() += 1;
        }

        let mut late = 0;
        for (month, count) in counts {
            if self.is_compacted(month)? {
                self.add_facts(&[Fact::Late { name: name.to_owned(), month }])?;
                late += count;
            }
        }
        Ok(late)
    }

    /// Files usage records that are in no endpoint's journal, such as those of batch jobs.
    pub fn add_records(&self, lines: Vec<String>, sender: Option<IngressId>) -> io::Result<()> {
        let records = valid_records(lines, true);
        // No journal keeps them for a later attempt.
        if !self.check_room()? {
            let days: BTreeSet<_> = records.iter().map(|record| record.at_s - record.at_s % DAY_S).collect();
            self.add_facts(&days.into_iter().map(|day_s| Fact::Full { day_s }).collect::<Vec<_>>())?;
        }
        self.late_count.fetch_add(self.note_late("a batch job", &records)?, Ordering::Relaxed);

        if let Some(sender) = sender {
            self.add_senders(&records, sender)?;
        }
        self.add_by_month(Book::Usage, records.into_iter().map(|record| (record.at_s, record.text)))
    }

    fn add_senders(&self, records: &[RecordLine], sender: IngressId) -> io::Result<()> {
        let mut lines = Vec::new();
        for record in records.iter().filter(|record| !record.has_key) {
            lines.push((record.at_s, Attribution::line(&record.text, sender)?));
        }
        self.add_by_month(Book::Senders, lines)?;

        // Otherwise only the next summary would name the sender of the latest records.
        let keyless: Vec<_> =
            records.iter().filter(|record| !record.has_key).map(|record| &record.text).collect();
        self.note_latest(&keyless, Some(sender));
        Ok(())
    }

    fn add_by_month(
        &self,
        book: fn(Month) -> Book,
        lines: impl IntoIterator<Item = (u64, String)>,
    ) -> io::Result<()> {
        let mut months: BTreeMap<Month, Vec<String>> = BTreeMap::new();
        for (at_s, line) in lines {
            months.entry(Month::of(at_s)).or_default().push(line);
        }
        for (month, lines) in months {
            self.add(book(month), &lines)?;
        }
        Ok(())
    }

    /// Files all new records of this coordinator's own endpoint.
    pub fn add_own_usage(&self) -> io::Result<()> {
        let source = Source { origin: Origin::Own, name: "a coordinator".into(), knows_keys: true };
        loop {
            let page = pomona_journal::read_after(&self.own_usage, &self.usage_cursor(Origin::Own))?;
            let is_last = !page.is_full();
            self.add_usage(&source, page)?;
            if is_last {
                return Ok(());
            }
        }
    }

    /// Adds pages of another ledger.
    pub fn add_pages(&self, origin: Origin, pages: Vec<(Book, Page)>) -> io::Result<()> {
        for (book, page) in pages {
            self.add(book, &page.lines)?;
            self.advance(origin, book.name(), page.cursor)?;
        }
        Ok(())
    }

    /// A page of each book that another ledger with these cursors has not read, up to the first full page.
    pub fn read_after(&self, cursors: &Cursors) -> io::Result<Vec<(Book, Page)>> {
        let mut pages: Vec<(Book, Page)> = Vec::new();
        // A ledger that cannot be written still serves what it has, and says that this is not all.
        if self.add_own_usage().is_err() {
            let notice = Page {
                cursor: cursors.get(&Book::Facts.name()).cloned().unwrap_or_default(),
                is_behind: true,
                ..Page::default()
            };
            pages.push((Book::Facts, notice));
        }
        let is_wanted = |book: &Book| match *book {
            Book::Facts | Book::Steps | Book::Sums(_) => true,
            Book::Senders(month) | Book::Usage(month) => !cursors.contains_key(&declining(month)),
        };
        for book in self.books()?.into_iter().filter(is_wanted) {
            if pages.last().is_some_and(|(_, page)| page.is_full()) {
                break;
            }
            let cursor = cursors.get(&book.name()).map_or("", String::as_str);
            let page = pomona_journal::read_after(&self.path(book), cursor)?;
            pages.extend((!page.lines.is_empty()).then_some((book, page)));
        }
        Ok(pages)
    }

    /// The cursors to send to another ledger. The requests among them are not stored, or a downgrade would repeat them.
    pub fn cursors(&self, origin: Origin) -> Cursors {
        let mut cursors = self.stored_cursors(origin);
        // Records that are not declined are only dropped later.
        let months = self.months().unwrap_or_default().into_iter();
        let declined = months.filter(|month| self.is_compacted(*month).unwrap_or(false)).map(declining);

        let requests = ALWAYS_WANTED.map(String::from).into_iter().chain(declined);
        cursors.extend(requests.map(|name| (name, String::new())));
        cursors
    }

    /// A file that is lost or damaged only has the source read again.
    pub(crate) fn stored_cursors(&self, origin: Origin) -> Cursors {
        serde_json::from_slice(&fs::read(self.cursor_file(origin)).unwrap_or_default()).unwrap_or_default()
    }

    pub fn usage_cursor(&self, origin: Origin) -> String {
        self.stored_cursors(origin).remove(USAGE).unwrap_or_default()
    }

    /// Sums up the records of a month, and counts them. `facts` include the stored ones.
    pub(crate) fn sum_up(
        &self,
        month: Month,
        facts: Vec<Fact>,
        cloud_prices: BTreeMap<(CloudName, ModelName), Prices>,
        now_s: u64,
    ) -> io::Result<(Summary, u64)> {
        let mut builder = SummaryBuilder::new(month, facts, cloud_prices);
        let (mut records, mut damaged) = (0_u64, 0_u64);
        let mut senders = SenderIndex::new(self.path(Book::Senders(month)));
        let folder = self.path(Book::Usage(month));
        let mut page = pomona_journal::read_after(&folder, "")?;
        while !page.lines.is_empty() {
            // Both books may grow meanwhile.
            senders.catch_up(&builder.context)?;
            for line in page.lines {
                match serde_json::from_str::<Record>(&line) {
                    Ok(record) => {
                        let record = Record { sender: senders.sender_of(&line), ..record };
                        builder.add(&record);
                        records += 1;
                        self.latest.lock().add(&record, line);
                    }
                    // The record of a torn write is fetched and stored again.
                    Err(error) => damaged += u64::from(!error.is_eof()),
                }
            }
            page = pomona_journal::read_after(&folder, &page.cursor)?;
        }
        let mut summary = builder.finish(now_s);
        if damaged > 0 {
            summary.incomplete.push(format!("the ledger has corrupt lines ({damaged})"));
        }
        Ok((summary, records))
    }

    pub fn facts(&self) -> io::Result<Vec<Fact>> {
        self.parsed(Book::Facts)
    }

    /// Returns the setups of all tickets, after adding those of `present` whose tickets have none.
    pub fn complete_ticket_setups(&self, mut present: Vec<TicketSetup>) -> io::Result<Vec<TicketSetup>> {
        let stored: Vec<_> = self
            .facts()?
            .into_iter()
            .filter_map(|fact| match fact {
                Fact::Ticket(setup) => Some(*setup),
                _ => None,
            })
            .collect();

        present
            .retain(|new| stored.iter().all(|old| (old.number, old.opened_s) != (new.number, new.opened_s)));
        if !present.is_empty() {
            self.add_facts(&present.iter().cloned().map(Box::new).map(Fact::Ticket).collect::<Vec<_>>())?;
        }
        Ok([stored, present].concat())
    }

    pub fn steps(&self) -> io::Result<Vec<Value>> {
        self.parsed(Book::Steps)
    }

    /// The newest usage records of each class, among those added or summed up since the start. One without a
    /// key has the name of its `sender`, if that is known.
    pub fn latest(&self, name_of: impl Fn(IngressId) -> Option<String>) -> Vec<Value> {
        self.latest.lock().records(name_of)
    }

    fn note_latest(&self, lines: &[&String], sender: Option<IngressId>) {
        for &line in lines {
            if let Ok(record) = serde_json::from_str::<Record>(line) {
                self.latest.lock().add(&Record { sender, ..record }, line.clone());
            }
        }
    }

    pub(crate) fn parsed<T: DeserializeOwned>(&self, book: Book) -> io::Result<Vec<T>> {
        let lines = pomona_journal::lines(&self.path(book))?;
        Ok(lines.iter().filter_map(|line| serde_json::from_str(line).ok()).collect())
    }

    fn advance(&self, origin: Origin, name: String, cursor: String) -> io::Result<()> {
        let mut cursors = self.stored_cursors(origin);
        cursors.insert(name, cursor);
        self.store_cursors(origin, &cursors)
    }

    fn advance_endpoint(&self, origin: Origin, cursor: String, is_first_read: bool) -> io::Result<()> {
        let mut cursors = Cursors::from([(USAGE.to_owned(), cursor)]);
        cursors.extend(is_first_read.then(|| (FIRST_READ.to_owned(), String::new())));
        self.store_cursors(origin, &cursors)
    }

    fn store_cursors(&self, origin: Origin, cursors: &Cursors) -> io::Result<()> {
        fs::create_dir_all(self.folder.join("cursors"))?;
        fs::write(self.cursor_file(origin), serde_json::to_vec(cursors)?)
    }

    fn cursor_file(&self, origin: Origin) -> PathBuf {
        self.folder.join(match origin {
            Origin::Own => "cursors/own.json".to_owned(),
            Origin::Coordinator(number) => format!("cursors/coordinator-{number}.json"),
            Origin::Node(id) => format!("cursors/node-{id}.json"),
        })
    }

    pub(crate) fn path(&self, book: Book) -> PathBuf {
        self.folder.join(book.name())
    }
}
