//! Wheels, from a package index and from the disk.

use std::collections::BTreeMap;
use std::io::{Cursor, Write};
use std::path::Path;

use pomona_node::pull::{self, PullError, Puller};

use super::mock::{Hub, response, sha256};
use super::{MODEL, files, stored};

/// A package index: one package, whose wheel carries the files as a folder.
fn start_index(is_honest: bool) -> Hub {
    let hub = Hub::start(BTreeMap::new());
    let wheel = wheel();
    hub.intercept(move |request| Some(index(is_honest, &wheel, &request.path)));
    hub
}

fn index(is_honest: bool, wheel: &[u8], path: &str) -> Vec<u8> {
    if path == "/simple/tiny-model/" {
        let mut hash = sha256(wheel);
        if !is_honest {
            hash.replace_range(0..4, "0000");
        }
        let file = |name: &str| {
            format!(
                "{{\"filename\":\"{name}\",\"url\":\"../files/{name}\",\"hashes\":{{\"sha256\":\"{hash}\"}}}}"
            )
        };
        let files = [WHEEL, "tiny_model-2.0-py3-none-any.whl", "tiny_model-1.0.tar.gz"].map(file);
        let listing = format!("{{\"files\":[{}]}}", files.join(","));
        return response(
            "200 OK",
            "content-type: application/vnd.pypi.simple.v1+json\r\n",
            listing.as_bytes(),
        );
    }
    match path.strip_prefix("/simple/files/") {
        Some(WHEEL) => response("200 OK", "", wheel),
        _ => response("404 Not Found", "", b""),
    }
}

const WHEEL: &str = "tiny_model-1.0-py3-none-any.whl";

fn wheel() -> Vec<u8> {
    archive(&[("tiny_model/", &files()), ("tiny_model-1.0.dist-info/", &BTreeMap::new())])
}

/// A zip archive with these folders.
fn archive(folders: &[(&str, &BTreeMap<String, Vec<u8>>)]) -> Vec<u8> {
    let mut zip = zip::ZipWriter::new(Cursor::new(Vec::new()));
    let options = zip::write::SimpleFileOptions::default();
    for (folder, files) in folders {
        for (name, bytes) in *files {
            zip.start_file(format!("{folder}{name}"), options).unwrap();
            zip.write_all(bytes).unwrap();
        }
        zip.start_file(format!("{folder}METADATA"), options).unwrap();
    }
    zip.finish().unwrap().into_inner()
}

/// Pulls the package's wheel under the model's name.
fn pull_wheel(hub: &Hub, wheel: &str, models: &Path) -> Result<(), PullError> {
    let index = pull::Index { url: format!("{}/simple", hub.endpoint) };
    let puller = Puller { models: models.to_owned(), ..Puller::default() };
    let name = MODEL.parse().unwrap();
    let record = puller.pull_wheel(&index, &wheel.parse().unwrap(), &name, &mut |_| {})?;
    assert_eq!(record.context, 512);
    Ok(())
}

#[test]
fn model_is_extracted_from_an_index_wheel() {
    let models = tempfile::tempdir().unwrap();
    let hub = start_index(true);
    pull_wheel(&hub, "Tiny_Model==1.0", models.path()).unwrap();
    assert!(stored(models.path()));
    assert!(!models.path().join("mlx-community--tiny/METADATA").exists());
    assert_eq!(std::fs::read_dir(models.path()).unwrap().count(), 1, "nothing half-done is left");
    for (wheel, word) in [("other==1.0", "no package"), ("tiny-model==3.0", "no wheel")] {
        let error = pull_wheel(&hub, wheel, models.path()).expect_err("refused");
        assert!(error.to_string().contains(word), "{wheel}: {error}");
    }
    assert!(stored(models.path()), "what was there stays");
    let models = tempfile::tempdir().unwrap();
    let error = pull_wheel(&start_index(false), "tiny-model==1.0", models.path());
    assert!(error.expect_err("refused").to_string().contains("SHA-256"));
    assert_eq!(std::fs::read_dir(models.path()).unwrap().count(), 0);
}

#[test]
fn local_wheel_must_be_intact_and_hold_one_model() {
    let models = tempfile::tempdir().unwrap();
    let puller = Puller { models: models.path().to_owned(), ..Puller::default() };
    let import = |bytes: &[u8]| {
        let file = models.path().join("x.whl");
        std::fs::write(&file, bytes).unwrap();
        puller.import_wheel(&MODEL.parse().unwrap(), &file, &mut |_| {})
    };
    let whole = wheel();
    let two = archive(&[("a/", &files()), ("b/", &files())]);
    let mut flipped = whole.clone();
    // Inside the compressed bytes of an entry: its CRC no longer fits.
    let name = b"/config.json";
    let at = whole.windows(name.len()).position(|part| part == name).unwrap();
    flipped[at + name.len() + 40] ^= 0xff;
    for (bytes, word) in [
        (&whole[..whole.len() / 2], "archive"),
        (&two, "2 models"),
        (&archive(&[("a/", &BTreeMap::new())]), "no model"),
        (&flipped, "config.json"),
    ] {
        let error = import(bytes).expect_err("refused").to_string();
        assert!(error.contains(word), "{word}: {error}");
        assert!(!stored(models.path()));
    }
    import(&whole).unwrap();
    assert!(stored(models.path()));
}
