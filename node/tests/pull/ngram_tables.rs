//! Qwen 4 from the hub. Its file is large enough for the check of headers, which has no numbers to read.

use std::fs;
use std::path::Path;

use super::mock::Files;
use super::{Site, TEMPLATE, WEIGHTS, files};

fn published() -> Files {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("engine/tests/tiny/qwen4_moe_hf");
    let mut published = Files::from(
        ["config.json", WEIGHTS].map(|name| (name.to_owned(), fs::read(folder.join(name)).unwrap())),
    );
    published.insert("tokenizer-compat/tokenizer.json".to_owned(), files()["tokenizer.json"].clone());
    published.insert(format!("tokenizer-compat/{TEMPLATE}"), b"{{ messages[0].content }}".to_vec());
    assert!(published[WEIGHTS].len() > 1 << 20);
    published
}

#[test]
fn the_publishers_layout_is_pulled_with_the_files_of_its_subfolder() {
    let mut site = Site::new(published());
    let record = site.pull("").unwrap();

    assert!(
        record.digests.table_bytes().is_some() && record.weight_bytes < published()[WEIGHTS].len() as u64
    );
    assert!(site.file("tokenizer.json").exists() && site.file(TEMPLATE).exists());
}

#[test]
fn a_missing_shard_is_refused_by_name() {
    let mut files = published();
    let weights = files.get_mut(WEIGHTS).unwrap();
    let at = weights.windows(7).position(|name| name == b"shard_2").unwrap();
    weights[at + 6] = b'7';

    let refusal = Site::new(files).refusal("");
    assert!(refusal.contains("ngram_embedding.shard_"), "{refusal}");
}
