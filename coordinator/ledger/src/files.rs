//! Lists and measures the files of the books.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::PathBuf;

use crate::month::Month;
use crate::room::Sizes;
use crate::store::{Book, Ledger};

impl Ledger {
    pub(crate) fn months(&self) -> io::Result<Vec<Month>> {
        fs::create_dir_all(&self.folder)?;
        let entries = fs::read_dir(&self.folder)?;
        Ok(entries.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok()).collect())
    }

    pub(crate) fn books(&self) -> io::Result<BTreeSet<Book>> {
        let of_month = |month| [Book::Senders(month), Book::Usage(month), Book::Sums(month)];
        Ok(self.months()?.into_iter().flat_map(of_month).chain([Book::Facts, Book::Steps]).collect())
    }

    /// Measures the ledger, also for [`Ledger::full_folder`].
    pub(crate) fn sizes(&self) -> io::Result<Sizes> {
        let mut sizes = Sizes::default();
        for book in self.books()? {
            // An unreadable old month must not keep today's records out.
            let bytes = self.bytes(book).unwrap_or(0);
            match book {
                _ if bytes == 0 => {}
                Book::Senders(month) | Book::Usage(month) => *sizes.months.entry(month).or_default() += bytes,
                Book::Sums(_) => sizes.sums += bytes,
                Book::Facts | Book::Steps => sizes.others += bytes,
            }
        }

        *self.is_full.lock() = !sizes.takes(self.today(), self.today(), self.max_bytes);
        Ok(sizes)
    }

    pub(crate) fn is_compacted(&self, month: Month) -> io::Result<bool> {
        Ok(self.bytes(Book::Usage(month))? == 0 && self.bytes(Book::Sums(month))? > 0)
    }

    pub(crate) fn bytes_of_records(&self, month: Month) -> io::Result<u64> {
        Ok(self.bytes(Book::Usage(month))? + self.bytes(Book::Senders(month))?)
    }

    fn bytes(&self, book: Book) -> io::Result<u64> {
        Ok(self.files(book)?.into_iter().map(|(_, bytes)| bytes).sum())
    }

    /// A book's files with their sizes. Whatever else a user keeps in its folder is neither counted nor deleted.
    pub(crate) fn files(&self, book: Book) -> io::Result<Vec<(PathBuf, u64)>> {
        let entries = match fs::read_dir(self.path(book)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            entries => entries?,
        };
        let file = |entry: fs::DirEntry| {
            let _number: u64 = entry.file_name().to_str()?.strip_suffix(".jsonl")?.parse().ok()?;
            Some((entry.path(), entry.metadata().ok()?.len()))
        };
        Ok(entries.flatten().filter_map(file).collect())
    }
}
