//! Keeps the lines of a compacted month in gzip files, which count toward no limit and which Pomona does not read.

use std::fs::{self, File};
use std::io::{self, BufWriter};
use std::path::PathBuf;

use flate2::Compression;
use flate2::write::GzEncoder;
use pomona_common::durable;

use crate::month::Month;
use crate::store::{Book, Ledger};

impl Ledger {
    /// Compresses a month's records and their senders, and returns the new files. Names have the size of their lines, so
    /// a repeat after a crash replaces a file only by its equal.
    pub(crate) fn archive(&self, month: Month) -> io::Result<Vec<PathBuf>> {
        let mut archives = Vec::new();
        for (book, name) in [(Book::Usage(month), "requests"), (Book::Senders(month), "senders")] {
            let mut files = self.files(book)?;
            files.sort();
            let bytes: u64 = files.iter().map(|(_, bytes)| bytes).sum();
            if bytes == 0 {
                continue;
            }

            let folder = self.path(Book::Usage(month));
            let (partial, place) =
                (folder.join("archive.partial"), folder.join(format!("{name}-{bytes}.jsonl.gz")));
            let write = || {
                let mut gzip =
                    GzEncoder::new(BufWriter::new(File::create(&partial)?), Compression::default());
                for (file, _) in &files {
                    io::copy(&mut File::open(file)?, &mut gzip)?;
                }
                gzip.finish()?.into_inner()?;
                durable::publish(&partial, &place)
            };
            write().inspect_err(|_| _ = fs::remove_file(&partial))?;
            archives.push(place);
        }
        Ok(archives)
    }
}
