//! The folder and its writer. The coordinator's tests cover transfers.

use std::assert_matches;
use std::fs;
use std::io::{Read, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::Duration;

use pomona_common::{BlobRef, StateFolder, limits};

use super::*;

fn names(folder: &Path) -> Vec<String> {
    let entries = fs::read_dir(folder).unwrap();
    entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect::<Vec<_>>()
}

async fn store(folder: &BlobFolder, content: &[u8]) -> BlobRef {
    let mut writer = BlobWriter::create(folder).unwrap();
    writer.append(content).await.unwrap();
    let sealed = writer.seal().await.unwrap();
    let blob = sealed.blob();
    sealed.store().await.unwrap();
    blob
}

#[tokio::test]
async fn a_blob_is_a_private_file_named_by_its_sha256() {
    let state = tempfile::tempdir().unwrap();
    let path = StateFolder::new(state.path()).node_blobs();
    let folder = BlobFolder::open(&path, |_| None).unwrap();
    assert_eq!(folder.list().await.unwrap(), []);
    assert!(!path.exists());
    // The third example of FIPS 180-2, through both ways of writing.
    let content = vec![b'a'; 1_000_000];
    let name = "cdc76e5c9914fb9281a1c7e284d73e67f1809a48a497200e046d39ccc7112cd0";
    let mut writer = BlobWriter::create(&folder).unwrap();
    writer.write_all(&content[..300_001]).unwrap();
    assert_eq!(writer.reader().unwrap().metadata().unwrap().len(), 300_001);
    writer.append(&content[300_001..]).await.unwrap();
    assert_eq!(writer.bytes(), 1_000_000);
    writer.seal().await.unwrap().store().await.unwrap();
    assert_eq!(names(&path), [name]);
    let mode = |path: &Path| fs::metadata(path).unwrap().permissions().mode() & 0o777;
    assert_eq!((mode(&path), mode(&path.join(name))), (0o700, 0o600));

    let restarted = BlobFolder::open(&path, |_| None).unwrap();
    let blob = restarted.list().await.unwrap()[0].blob;
    let mut read = Vec::new();
    restarted.read(blob).await.unwrap().unwrap().read_to_end(&mut read).unwrap();
    assert!(read == content);
}

#[tokio::test]
async fn an_unfinished_blob_leaves_no_file() {
    let path = tempfile::tempdir().unwrap();
    let folder = BlobFolder::open(path.path(), |_| None).unwrap();
    drop(BlobWriter::create(&folder).unwrap());
    drop(BlobWriter::create(&folder).unwrap().seal().await.unwrap());
    assert!(names(path.path()).is_empty());

    let _killed = BlobWriter::create(&folder).unwrap();
    assert_eq!(names(path.path()).len(), 1);
    assert_eq!(folder.list().await.unwrap(), []);
    BlobFolder::open(path.path(), |_| None).unwrap();
    assert!(names(path.path()).is_empty());
}

#[tokio::test]
async fn a_blob_that_fills_the_disk_is_refused_and_deleted() {
    /// A disk with room for two chunks above its reserve.
    fn small_disk(folder: &Path) -> Option<u64> {
        let files = fs::read_dir(folder).ok()?;
        let used: u64 = files.map(|file| file.unwrap().metadata().unwrap().len()).sum();
        Some(limits::BLOB_DISK_RESERVE_BYTES + 2 * limits::BLOB_CHUNK_BYTES as u64 - used)
    }
    let path = tempfile::tempdir().unwrap();
    let folder = BlobFolder::open(path.path(), small_disk).unwrap();
    let mut writer = BlobWriter::create(&folder).unwrap();
    let outcome = writer.append(&vec![0; 4 * limits::BLOB_CHUNK_BYTES]).await;
    assert_matches!(outcome, Err(BlobError::DiskFull));
    assert!(names(path.path()).is_empty());
    assert!(writer.seal().await.is_err(), "it has a gap");
}

#[tokio::test]
async fn a_damaged_blob_is_deleted_instead_of_read() {
    let path = tempfile::tempdir().unwrap();
    let blob = store(&BlobFolder::open(path.path(), |_| None).unwrap(), b"right").await;
    fs::write(path.path().join(blob.digest.to_string()), "wrong").unwrap();
    let folder = BlobFolder::open(path.path(), |_| None).unwrap();
    assert!(folder.read(blob).await.unwrap().is_none());
    assert!(names(path.path()).is_empty());
}

#[tokio::test]
async fn a_blob_that_was_stored_again_survives_an_older_deletion() {
    let path = tempfile::tempdir().unwrap();
    let folder = BlobFolder::open(path.path(), |_| None).unwrap();
    let blob = store(&folder, b"same").await;
    let listed = folder.list().await.unwrap();
    store(&folder, b"same").await;
    folder.delete(listed).await.unwrap();
    assert!(folder.read(blob).await.unwrap().is_some());
    folder.clear().await.unwrap();
    assert!(names(path.path()).is_empty());
}

#[tokio::test]
async fn a_blob_stays_pinned_until_its_last_guard_has_lingered() {
    let path = tempfile::tempdir().unwrap();
    let folder = BlobFolder::open(path.path(), |_| None).unwrap();
    let (blob, hour) = (store(&folder, b"a").await, Duration::from_hours(1));
    let (first, mut second) = (folder.pin(blob, Duration::ZERO), folder.pin(blob, hour));
    drop(first);
    assert_eq!(folder.pinned(), [blob]);
    second.skip_linger();
    drop(second);
    assert_eq!(folder.pinned(), []);
    drop(folder.pin(blob, hour));
    assert_eq!(folder.pinned(), [blob]);
}
