//! Takes a model's missing chunks from the hub, which spares the office's uplink. The hub is not trusted: only chunks
//! that match a holder's manifest are kept, and whatever else happens leaves the rest to the cluster. A hub that
//! was busy or absent is asked again meanwhile.

use std::io::{self, Read};
use std::sync::Arc;
use std::time::Duration;

use pomona_common::protocol::hub_origin::HubOrigin;
use pomona_common::protocol::weights::{CHUNK_BYTES, ManifestFile};
use pomona_link::TransferThrottle;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use super::assembly::Assembly;
use super::work::Piece;
use crate::pull::{Hub, Opened, PullError};

/// Time for each chunk. A hub that is slower, at about 2 Mbit/s, is no better than an office's uplink.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(15);
/// Wait before the hub is asked again, unless it names one.
const RETRY_DELAY: Duration = Duration::from_secs(30);
const MIN_RETRY_DELAY: Duration = Duration::from_secs(1);
/// Wrong chunks after which a file counts as another one, such as a file that the pull has rewritten.
const MAX_WRONG_CHUNKS: u32 = 3;
/// Bytes between checks whether the download is still wanted.
const READ_BYTES: usize = 64 * 1024;

/// The number and bytes of a chunk, or why the hub sends no more.
type Delivery = Result<(u32, Vec<u8>), Pause>;

/// A trouble of the hub that may pass.
pub(super) struct Pause {
    pub(super) why: String,
    pub(super) delay: Duration,
}

impl Pause {
    fn after(trouble: impl ToString) -> Self {
        Self { why: trouble.to_string(), delay: RETRY_DELAY }
    }

    /// A proxy that has refused its password does not get it again during this attempt.
    fn after_request(error: &PullError) -> Self {
        let delay = if error.is_refused_login() { Duration::MAX } else { RETRY_DELAY };
        Self { why: error.to_string(), delay }
    }
}

pub(super) struct HubDownload<'a> {
    hub: &'a Arc<Hub>,
    origin: &'a HubOrigin,
    assembly: &'a Arc<Assembly>,
    pace: &'a TransferThrottle,
    /// The hub has sent, refused or failed the files before this one, and is not asked for them again.
    next_file: u16,
    /// Chunks of that file that did not match.
    wrong_chunks: u32,
}

impl<'a> HubDownload<'a> {
    pub(super) fn new(
        hub: &'a Arc<Hub>,
        origin: &'a HubOrigin,
        assembly: &'a Arc<Assembly>,
        pace: &'a TransferThrottle,
    ) -> Self {
        Self { hub, origin, assembly, pace, next_file: 0, wrong_chunks: 0 }
    }

    /// Takes what the hub has, or stops at a trouble after which it may run again.
    ///
    /// # Errors
    /// The disk does not take a chunk.
    pub(super) async fn run(&mut self) -> io::Result<Option<Pause>> {
        while let Some(file) = self.assembly.partial.manifest().files.get(usize::from(self.next_file)) {
            match self.take_file(file).await? {
                // A broken connection must not send the remaining gigabytes over the uplink.
                (Some(_), 1..) => {}
                (Some(pause), 0) if self.wrong_chunks == 0 => return Ok(Some(pause)),
                _ => (self.next_file, self.wrong_chunks) = (self.next_file + 1, 0),
            }
        }
        Ok(None)
    }

    /// Reads a file from its first missing chunk to its last. Returns why the connection has failed, if it has, and the
    /// number of sound chunks.
    async fn take_file(&mut self, file: &ManifestFile) -> io::Result<(Option<Pause>, u32)> {
        let index = self.next_file;
        let mut missing = self.assembly.missing();
        missing.retain(|piece| piece.file == index);
        let (Some(first), Some(last), Some(segments)) =
            (missing.first().copied(), missing.last().copied(), self.origin.url_segments(&file.name))
        else {
            return Ok((None, 0));
        };

        let cancel = CancellationToken::new();
        let _cancels_on_drop = cancel.clone().drop_guard();
        let (sender, mut deliveries) = mpsc::channel(1);
        let reader = FileReader { hub: self.hub.clone(), segments, file: file.clone(), cancel, sender };
        // Not on the runtime's pool, for which the node's shutdown would wait while the hub stalls.
        std::thread::Builder::new().name("hub".to_owned()).spawn(move || reader.run(first.chunk))?;

        let mut sound_chunks = 0;
        while self.wrong_chunks < MAX_WRONG_CHUNKS {
            let stalled = || Pause::after(format!("no chunk arrived within {} s", CHUNK_TIMEOUT.as_secs()));
            let (chunk, bytes) = match tokio::time::timeout(CHUNK_TIMEOUT, deliveries.recv()).await {
                Ok(Some(Ok(delivery))) => delivery,
                Ok(Some(Err(pause))) => return Ok((Some(pause), sound_chunks)),
                Ok(None) => break,
                Err(_) => return Ok((Some(stalled()), sound_chunks)),
            };

            let piece = Piece { file: index, chunk };
            if self.assembly.lacks(piece) {
                self.pace.admit(bytes.len()).await;
                let (is_sound, _) = self.assembly.keep(piece, bytes).await?;
                sound_chunks += u32::from(is_sound);
                self.wrong_chunks += u32::from(!is_sound);
            }
            if piece == last {
                break;
            }
        }
        Ok((None, sound_chunks))
    }
}

/// Cuts a file of the hub into the manifest's chunks. It blocks.
struct FileReader {
    hub: Arc<Hub>,
    segments: Vec<String>,
    file: ManifestFile,
    cancel: CancellationToken,
    sender: mpsc::Sender<Delivery>,
}

impl FileReader {
    fn run(self, first_chunk: u32) {
        if let Err(pause) = self.deliver(first_chunk) {
            let _ = self.sender.blocking_send(Err(pause));
        }
    }

    fn deliver(&self, first_chunk: u32) -> Result<(), Pause> {
        let from = u64::from(first_chunk) * CHUNK_BYTES;
        let opened = self.hub.open_file(&self.segments, from, self.cancel.clone());
        let (start, mut body) = match opened.map_err(|error| Pause::after_request(&error))? {
            Opened::Body { start, body } => (start, body),
            Opened::Busy(delay) => {
                let why = format!("it asks for a pause of {} s", delay.as_secs());
                return Err(Pause { why, delay: delay.max(MIN_RETRY_DELAY) });
            }
            Opened::Refused => return Ok(()),
        };

        let mut chunk = (start / CHUNK_BYTES) as u32;
        while let Some((_, len)) = self.file.range(chunk) {
            let bytes = self.read(&mut body, len).map_err(Pause::after)?;
            let is_whole = bytes.len() == len;
            if !is_whole || self.sender.blocking_send(Ok((chunk, bytes))).is_err() {
                break;
            }
            chunk += 1;
        }
        Ok(())
    }

    /// Returns fewer bytes if the hub's file is shorter, or the download is cancelled. A body that breaks off is an error.
    fn read(&self, body: &mut impl Read, len: usize) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::with_capacity(len);
        while bytes.len() < len && !self.cancel.is_cancelled() {
            let wanted = READ_BYTES.min(len - bytes.len()) as u64;
            if body.take(wanted).read_to_end(&mut bytes)? == 0 {
                break;
            }
        }
        Ok(bytes)
    }
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader, Write};
    use std::net::TcpListener;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use pomona_common::protocol::hub_origin::HubCommit;
    use pomona_common::protocol::weights::Manifest;
    use pomona_store::manifest::chunk_digest;

    use super::*;
    use crate::weights::partial::Partial;

    const WEIGHTS: &str = "weights";

    #[test]
    fn only_a_refused_login_ends_the_requests() {
        for (problem, delay) in [("proxy server responded 407", Duration::MAX), ("timeout", RETRY_DELAY)] {
            let error = PullError::Unreachable { server: "hub".into(), problem: problem.into(), advice: "" };
            assert_eq!(Pause::after_request(&error).delay, delay);
        }
    }

    /// Runs a download twice, at a hub that gives `answer` to its first `count` requests, and then serves the file.
    /// Returns the first run's pause in seconds, and whether the file has arrived.
    async fn after(count: usize, answer: (&'static str, &'static str)) -> (Option<u64>, bool) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let hub = Arc::new(Hub::anonymous(Some(&format!("http://{}", listener.local_addr().unwrap()))));
        let asked = AtomicUsize::new(0);
        std::thread::spawn(move || {
            for mut client in listener.incoming().take(count + 1).flatten() {
                BufReader::new(&client).lines().map_while(Result::ok).find(String::is_empty);
                let (head, body) =
                    if asked.fetch_add(1, Ordering::Relaxed) < count { answer } else { ("200 -", WEIGHTS) };
                let _ = write!(
                    client,
                    "HTTP/1.1 {head}\r\nconnection: close\r\ncontent-length: {}\r\n\r\n{body}",
                    body.len()
                );
            }
        });

        let (folder, name) = (tempfile::tempdir().unwrap(), "model.safetensors".to_owned());
        let chunks = vec![chunk_digest(WEIGHTS.as_bytes())];
        let files = vec![ManifestFile { name: name.clone(), bytes: WEIGHTS.len() as u64, chunks }];
        let partial = Partial::open(folder.path(), Manifest { files }).unwrap();
        let assembly = Arc::new(Assembly::of(partial, Arc::new(|_| {})).unwrap());
        let paths = [(name.clone(), name)].into();
        let commits = vec![HubCommit { repository: "org/m".parse().unwrap(), commit: "0".repeat(40), paths }];
        let (origin, pace) = (HubOrigin { commits, ..HubOrigin::default() }, TransferThrottle::new(|| false));

        let mut download = HubDownload::new(&hub, &origin, &assembly, &pace);
        let pause = download.run().await.unwrap();
        assert!(download.run().await.unwrap().is_none());
        (pause.map(|pause| pause.delay.as_secs()), assembly.missing_bytes() == 0)
    }

    #[tokio::test]
    async fn a_busy_hub_is_asked_again_and_one_that_refuses_or_sends_wrong_bytes_is_not() {
        assert_eq!(after(1, ("429 -\r\nratelimit: \"resolvers\";r=0;t=20", "")).await, (Some(20), true));
        assert_eq!(after(5, ("503 -", "")).await, (Some(30), true));
        for answer in [("401 -", ""), ("403 -", ""), ("404 -", ""), ("200 -", "wrights")] {
            assert_eq!(after(1, answer).await, (None, false), "{answer:?}");
        }
    }
}
