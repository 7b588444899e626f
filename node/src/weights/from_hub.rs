//! Takes a model's missing chunks from the hub, which spares the office's uplink. The hub is not trusted: only chunks
//! that match a holder's manifest are kept, and whatever else happens leaves the rest to the cluster.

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
use crate::pull::Hub;

/// Time for each chunk. A hub that is slower, at about 2 Mbit/s, is no better than an office's uplink.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(15);
/// Wrong chunks after which a file counts as another one, such as a file that the pull has rewritten.
const MAX_WRONG_CHUNKS: u32 = 3;
/// Bytes between checks whether the download is still wanted.
const READ_BYTES: usize = 64 * 1024;

/// The number and bytes of a chunk, or why the hub sends no more.
type Delivery = Result<(u32, Vec<u8>), String>;

pub(super) struct HubDownload<'a> {
    pub(super) hub: &'a Arc<Hub>,
    pub(super) origin: &'a HubOrigin,
    pub(super) assembly: &'a Arc<Assembly>,
    pub(super) pace: &'a TransferThrottle,
}

impl HubDownload<'_> {
    /// Returns why the hub was given up, if it is absent or stalls.
    ///
    /// # Errors
    /// The disk does not take a chunk.
    pub(super) async fn run(&self) -> io::Result<Option<String>> {
        for (index, file) in (0..).zip(&self.assembly.partial.manifest().files) {
            loop {
                let before = self.assembly.missing_bytes();
                match self.take_file(index, file).await? {
                    None => break,
                    // A broken connection must not send the remaining gigabytes over the uplink.
                    Some(_) if self.assembly.missing_bytes() < before => {}
                    Some(why) => return Ok(Some(why)),
                }
            }
        }
        Ok(None)
    }

    /// Reads a file from its first missing chunk to its last. Returns why the connection has failed, if it has.
    async fn take_file(&self, index: u16, file: &ManifestFile) -> io::Result<Option<String>> {
        let mut missing = self.assembly.missing();
        missing.retain(|piece| piece.file == index);
        let (Some(first), Some(last), Some(segments)) =
            (missing.first().copied(), missing.last().copied(), self.origin.url_segments(&file.name))
        else {
            return Ok(None);
        };

        let cancel = CancellationToken::new();
        let _cancels_on_drop = cancel.clone().drop_guard();
        let (sender, mut deliveries) = mpsc::channel(1);
        let reader = FileReader { hub: self.hub.clone(), segments, file: file.clone(), cancel, sender };
        // Not on the runtime's pool, for which the node's shutdown would wait while the hub stalls.
        std::thread::Builder::new().name("hub".to_owned()).spawn(move || reader.run(first.chunk))?;

        let mut wrong_chunks = 0;
        while wrong_chunks < MAX_WRONG_CHUNKS {
            let (chunk, bytes) = match tokio::time::timeout(CHUNK_TIMEOUT, deliveries.recv()).await {
                Ok(Some(Ok(delivery))) => delivery,
                Ok(Some(Err(why))) => return Ok(Some(why)),
                Ok(None) => break,
                Err(_) => return Ok(Some(format!("no chunk arrived within {} s", CHUNK_TIMEOUT.as_secs()))),
            };

            let piece = Piece { file: index, chunk };
            if missing.contains(&piece) {
                self.pace.admit(bytes.len()).await;
                let (is_sound, _) = self.assembly.keep(piece, bytes).await?;
                wrong_chunks += u32::from(!is_sound);
            }
            if piece == last {
                break;
            }
        }
        Ok(None)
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
        if let Err(why) = self.deliver(first_chunk) {
            let _ = self.sender.blocking_send(Err(why));
        }
    }

    fn deliver(&self, first_chunk: u32) -> Result<(), String> {
        let from = u64::from(first_chunk) * CHUNK_BYTES;
        let opened = self.hub.open_file(&self.segments, from, self.cancel.clone());
        let Some((start, mut body)) = opened.map_err(|error| error.to_string())? else {
            return Ok(());
        };

        let mut chunk = (start / CHUNK_BYTES) as u32;
        while let Some((_, len)) = self.file.range(chunk) {
            let bytes = self.read(&mut body, len).map_err(|error| error.to_string())?;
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
