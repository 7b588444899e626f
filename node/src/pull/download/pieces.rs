//! Downloads the *pieces* of one file over several connections, and writes them in order. A killed pull therefore loses
//! only the pieces that were under way.

use std::collections::VecDeque;
use std::io::Read;
use std::ops::Range;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::time::Instant;

use ureq::Body;
use ureq::http::Response;

use super::local_file::Writer;
use super::{AttemptError, Downloads, READ_BYTES, RemoteFile, is_misplaced, range_header, transient};
use crate::pull::Progress;
use crate::pull::agent::CONNECTIONS;

/// A piece waits in memory for those before it. At this size its request takes a tenth of its time, and a gigabit line
/// makes 1,100 requests in five minutes, of the 3,000 that the hub allows without a token.
const MAX_PIECE_BYTES: u64 = 32 << 20;
/// Shorter rests of a file are not divided.
const MIN_DIVIDED_BYTES: u64 = 16 << 20;
/// Reads of one piece that wait for their turn: a whole piece in reads of 4 KiB.
const QUEUED_READS: usize = 8192;

type Reads = Result<Vec<u8>, AttemptError>;

/// Divides the rest of a file into equal pieces of at most `limit` bytes, so that all connections end together.
pub(super) fn divide(rest: Range<u64>, limit: u64) -> Option<impl Iterator<Item = Range<u64>>> {
    let Range { start, end } = rest;
    let bytes = end.checked_sub(start).filter(|bytes| *bytes >= MIN_DIVIDED_BYTES)?;
    let count = bytes.div_ceil(limit.min(MAX_PIECE_BYTES)).next_multiple_of(CONNECTIONS as u64);
    let size = bytes.div_ceil(count);
    Some((start..end).step_by(size as usize).map(move |from| from..end.min(from + size)))
}

impl Downloads {
    /// Appends `pieces` to a file of `total` bytes. `first` is the response for the first of them. Returns early if a
    /// connection crawls.
    pub(super) fn receive_pieces(
        &self,
        (file, total): (&RemoteFile, u64),
        mut out: Writer<'_>,
        (first, mut pieces): (Response<Body>, impl Iterator<Item = Range<u64>>),
        progress: &mut dyn FnMut(Progress),
    ) -> Result<(), AttemptError> {
        let mut first = Some(first);
        // A thread ends at its next read once its receiver is dropped.
        std::thread::scope(|scope| {
            let mut open: VecDeque<Receiver<Reads>> = VecDeque::new();
            loop {
                for piece in pieces.by_ref().take(CONNECTIONS - open.len()) {
                    let ((sender, receiver), response) = (sync_channel(QUEUED_READS), first.take());
                    scope.spawn(move || self.fetch_piece(file, piece, response, &sender));
                    open.push_back(receiver);
                }
                let Some(piece) = open.pop_front() else {
                    return Ok(());
                };

                let mut began = Instant::now();
                for bytes in piece {
                    let (bytes, waited) = (bytes?, began.elapsed());
                    self.check_cancelled()
                        .and_then(|()| out.append(&bytes))
                        .map_err(AttemptError::Permanent)?;
                    progress(Progress { file: file.name.clone(), done: out.len(), total });
                    if self.crawl.lock().note_read(bytes.len() as u64, waited) {
                        tracing::warn!(
                            file = file.name,
                            "the download has become very slow, trying new connections"
                        );
                        return Ok(());
                    }
                    began = Instant::now();
                }
            }
        })
    }

    /// Sends all bytes of a piece, or its start and then an error.
    fn fetch_piece(
        &self,
        file: &RemoteFile,
        piece: Range<u64>,
        response: Option<Response<Body>>,
        sender: &SyncSender<Reads>,
    ) {
        let send_all = || {
            let response = response.map_or_else(|| self.request_piece(file, &piece), Ok)?;
            let mut body = response.into_body().into_reader();
            let (mut done, mut buffer) = (piece.start, vec![0; READ_BYTES]);
            while done < piece.end {
                let wanted = (piece.end - done).min(READ_BYTES as u64) as usize;
                let n = body.read(&mut buffer[..wanted]).map_err(transient)?;
                if n == 0 {
                    return Err(transient(format!("the body ended at {done} of {} bytes", piece.end)));
                }
                done += n as u64;
                if sender.send(Ok(buffer[..n].to_vec())).is_err() {
                    return Ok(());
                }
            }
            // Only a body that is read to its end gives its connection back.
            let _ = body.read(&mut [0]);
            Ok(())
        };
        if let Err(error) = send_all() {
            let _ = sender.send(Err(error));
        }
    }

    /// Any other answer than the range leaves the server one connection, which then meets that answer itself if it
    /// lasts.
    fn request_piece(&self, file: &RemoteFile, piece: &Range<u64>) -> Result<Response<Body>, AttemptError> {
        let response = self.request(&file.url, &[("range", &range_header(piece.start, Some(piece.end)))])?;
        if response.status() == 206 && !is_misplaced(&response, piece.start) {
            return Ok(response);
        }
        self.allows_pieces.store(false, Ordering::Relaxed);
        Err(transient(format!("status {} for a further connection", response.status().as_u16())))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pieces_cover_the_rest_in_whole_rounds_and_a_short_rest_is_not_divided() {
        assert!(divide(5..4 + MIN_DIVIDED_BYTES, u64::MAX).is_none());
        for (rest, limit) in
            [(5..5 + MIN_DIVIDED_BYTES, u64::MAX), (1 << 20..6_000_000_007, u64::MAX), (0..20 << 20, 1 << 20)]
        {
            let pieces: Vec<_> = divide(rest.clone(), limit).unwrap().collect();

            assert!(pieces.is_sorted_by(|a, b| a.end == b.start) && pieces.len() % CONNECTIONS == 0);
            assert_eq!(pieces[0].start..pieces.last().unwrap().end, rest);
            assert!(pieces.iter().all(|piece| piece.end - piece.start <= limit.min(MAX_PIECE_BYTES)));
        }
    }
}
