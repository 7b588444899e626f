//! Reads the files of `--image`.

use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};

use anyhow::{Context, bail, ensure};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use pomona_common::limits;

/// Bytes of all files: in base64 they take a third more, and leave a mebibyte of the body for text.
const MAX_BYTES: usize = (limits::CHAT_BODY_BYTES - (1 << 20)) / 4 * 3;

/// Returns a data URL for each file.
pub(super) fn data_urls(paths: &[PathBuf]) -> anyhow::Result<Vec<String>> {
    let mut room = MAX_BYTES;
    let mut urls = Vec::new();
    for path in paths {
        let bytes = read(path, room).with_context(|| format!("cannot use the image {}", path.display()))?;
        room -= bytes.len();
        urls.push(format!("data:{};base64,{}", media_type(&bytes), STANDARD.encode(&bytes)));
    }
    Ok(urls)
}

fn read(path: &Path, room: usize) -> anyhow::Result<Vec<u8>> {
    if path.starts_with("http:") || path.starts_with("https:") {
        bail!("URLs are not fetched: download the file first");
    }
    let mut bytes = Vec::new();
    File::open(path)?.take(room as u64 + 1).read_to_end(&mut bytes)?;
    ensure!(
        bytes.len() <= room,
        "the images of a chat may have {} MB in all: send fewer or smaller files",
        MAX_BYTES / 1_000_000
    );
    pomona_image::inspect(&bytes)?;
    Ok(bytes)
}

/// Labels a file that has passed the inspection. Adopted servers and clouds go by this label.
fn media_type(bytes: &[u8]) -> &'static str {
    match bytes {
        [0xff, 0xd8, ..] => "image/jpeg",
        [b'G', b'I', b'F', ..] => "image/gif",
        [b'R', b'I', b'F', b'F', ..] => "image/webp",
        _ => "image/png",
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    fn circle() -> Vec<u8> {
        let root = Path::new(env!("CARGO_MANIFEST_DIR"));
        fs::read(root.join("../node/engine/tests/vision/circle.png")).unwrap()
    }

    #[test]
    fn a_file_is_labelled_by_its_bytes_and_sent_unchanged() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("misnamed.jpg");
        fs::write(&path, circle()).unwrap();
        let urls = data_urls(&[path]).unwrap();
        let encoded = urls[0].strip_prefix("data:image/png;base64,").unwrap();
        assert_eq!(STANDARD.decode(encoded).unwrap(), circle());
    }

    #[test]
    fn a_refusal_names_the_file_and_the_cause() {
        let folder = tempfile::tempdir().unwrap();
        let file = |name: &str, bytes: &[u8]| {
            let path = folder.path().join(name);
            fs::write(&path, bytes).unwrap();
            path
        };
        let mut padded = circle();
        padded.resize(MAX_BYTES / 2 + 1, 0);
        let no_image = pomona_image::inspect(b"text").unwrap_err().to_string();
        for (paths, cause) in [
            (vec![folder.path().join("missing.png")], "No such file"),
            (vec![file("notes.png", b"text")], no_image.as_str()),
            (vec!["https://a.example/a.png".into()], "download the file"),
            (vec![file("a.png", &padded), file("b.png", &padded)], "MB in all"),
        ] {
            let refusal = format!("{:#}", data_urls(&paths).unwrap_err());
            let name = paths.last().unwrap().display().to_string();
            assert!(refusal.contains(&name) && refusal.contains(cause), "{refusal}");
        }
    }
}
