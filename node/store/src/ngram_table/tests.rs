use std::fs;
use std::time::Duration;

use serde_json::{Map, Value, json};

use super::*;
use crate::ModelFolder;

const HEADS: u64 = 16;
const SHARDS: u64 = 512;
/// Type, columns and bytes of the parts of a row of 160 numbers in 4 bits.
const ROW: [(&str, u64, u64); 3] = [("U32", 20, 80), ("BF16", 5, 10), ("BF16", 5, 10)];

/// A folder with only a table, in a sparse file. `edit` may change the type and shape of each tensor, or drop it.
fn folder(head_rows: u64, edit: impl Fn(&str, &mut Value) -> bool) -> tempfile::TempDir {
    let folder = tempfile::tempdir().unwrap();
    let mut config: Value =
        serde_json::from_str(include_str!("../../../engine/tests/tiny/qwen4_moe_q4/config.json")).unwrap();
    config["quantization"] = json!({ "group_size": 32, "bits": 4 });
    let text = config["text_config"].as_object_mut().unwrap();
    let sizes = [("heads_per_ngram", 8), ("ple_embed_dim", 2560), ("ngram_vocab_size_base", head_rows)];
    text.extend(sizes.map(|(key, value)| (key.to_owned(), value.into())));
    fs::write(folder.path().join("config.json"), config.to_string()).unwrap();

    let constants = [
        ("layer_multipliers", vec![23_703_573_157_769, 20_109_073_645_365, 8_052_911_324_071]),
        ("ngram_heads_vocab_sizes", vec![head_rows; HEADS as usize]),
        ("ngram_heads_offsets", (0..HEADS).map(|head| head * head_rows).collect()),
    ];
    let of_constants = constants.iter().map(|(name, numbers)| {
        (format!("{}.{name}", table_path(1)), json!({ "dtype": "I64", "shape": [numbers.len()] }))
    });
    let of_shards = (0..SHARDS as usize).flat_map(|shard| {
        PARTS.iter().zip(ROW).map(move |(part, (dtype, columns, _))| {
            let shape = [HEADS * head_rows / SHARDS, columns];
            (format!("{}.{part}", shard_path(1, shard)), json!({ "dtype": dtype, "shape": shape }))
        })
    });

    let (mut header, mut end) = (Map::new(), 0);
    for (name, mut tensor) in of_constants.chain(of_shards) {
        if edit(&name, &mut tensor) {
            let numbers: u64 = tensor["shape"].as_array().unwrap().iter().filter_map(Value::as_u64).product();
            let bits: u64 =
                tensor["dtype"].as_str().unwrap().trim_start_matches(char::is_alphabetic).parse().unwrap();
            tensor["data_offsets"] = json!([end, end + numbers * bits / 8]);
            end += numbers * bits / 8;
            header.insert(name, tensor);
        }
    }

    let header = Value::Object(header).to_string();
    let numbers = constants.iter().flat_map(|(_, numbers)| numbers).flat_map(|number| number.to_le_bytes());
    let start = (header.len() as u64).to_le_bytes().into_iter().chain(header.bytes()).chain(numbers);
    fs::write(weights(&folder), start.collect::<Vec<_>>()).unwrap();
    writable(&folder).set_len(8 + header.len() as u64 + end).unwrap();
    folder
}

fn weights(folder: &tempfile::TempDir) -> PathBuf {
    folder.path().join("model.safetensors")
}

fn writable(folder: &tempfile::TempDir) -> File {
    File::options().write(true).open(weights(folder)).unwrap()
}

fn table_of(folder: &tempfile::TempDir) -> NgramTable {
    ModelFolder::open(folder.path()).unwrap().ngram_tables.remove(0)
}

#[test]
fn a_long_prompt_reads_a_table_of_real_size_ahead_and_holds_little_of_it() {
    const CHUNK: usize = 2048;
    let folder = folder(8_000_000, |_, _| true);
    let model = ModelFolder::open(folder.path()).unwrap();
    assert_eq!((model.weight_bytes(), model.dequantized_bytes()), (0, 0));
    assert_eq!([model.table_bytes(), model.config.estimated_table_bytes()], [12_800_000_000; 2]);

    let reader = NgramReader::open(&model.ngram_tables[0]).unwrap();
    let prompt: Vec<_> = (0..13_000_u32).map(|nth| 100 + nth * 7919 % 248_000).collect();
    let rows_of =
        |first: usize| reader.table().hash.rows_of(&prompt[..prompt.len().min(first + CHUNK)], first);
    let began = std::time::Instant::now();
    for first in (0..prompt.len()).step_by(CHUNK) {
        let rows = rows_of(first);
        assert_eq!(reader.read(&rows).unwrap().concat().len(), 100 * rows.len());
        reader.read_ahead(rows_of(first + CHUNK));
        let has_finished = |_| {
            !reader.is_reading_ahead() || {
                std::thread::sleep(Duration::from_millis(5));
                false
            }
        };
        assert!((0..20_000).any(has_finished));
    }

    println!("13,000 tokens took {:.1?}", began.elapsed());
    assert!(reader.awaited_rows() <= CHUNK as u64 * HEADS, "only the first chunk waits");
    assert!(reader.cached_rows() <= 1 << 17);
}

#[test]
fn rows_come_from_their_shard_in_the_order_asked_for() {
    let folder = folder(64, |_, _| true);
    let table = table_of(&folder);
    for (part, ((_, offset), (_, _, bytes))) in (1..).zip(table.shards[7].places.iter().zip(ROW)) {
        writable(&folder).write_all_at(&vec![part; bytes as usize], offset + bytes).unwrap();
    }

    let read = NgramReader::open(&table).unwrap().read(&[15, 14, 1023, 15]).unwrap();
    for ((part, bytes), (_, _, len)) in (1..).zip(read).zip(ROW) {
        assert_eq!(bytes, [part, 0, 0, part].map(|byte| vec![byte; len as usize]).concat());
    }
}

#[test]
fn a_deleted_file_is_still_read_and_a_cut_or_changed_one_is_an_error() {
    let folder = folder(64, |_, _| true);
    let (reader, file) = (NgramReader::open(&table_of(&folder)).unwrap(), writable(&folder));
    fs::remove_file(weights(&folder)).unwrap();
    assert!(reader.read(&[1023]).is_ok());

    file.set_modified(std::time::UNIX_EPOCH).unwrap();
    assert_eq!(
        reader.read(&[0]).unwrap_err().to_string(),
        "model.safetensors: another program has changed it"
    );
    file.set_len(8).unwrap();
    assert_eq!(reader.read(&[1023]).unwrap_err().kind(), std::io::ErrorKind::UnexpectedEof);
}

#[test]
fn a_table_that_is_not_whole_is_refused_by_name() {
    type Edit = fn(&mut Value) -> bool;
    let [dropped, longer, narrower, other_type]: [Edit; 4] = [
        |_| false,
        |tensor| std::mem::replace(&mut tensor["shape"][0], 200.into()).is_number(),
        |tensor| std::mem::replace(&mut tensor["shape"][1], 4.into()).is_number(),
        |tensor| std::mem::replace(&mut tensor["dtype"], "F16".into()).is_string(),
    ];
    for (names, edit, expected) in [
        (
            "shard_511.",
            dropped,
            "1022 of 1024 rows: `model.layers.1.ple.ple_embedding.ngram_embedding.shard_511`",
        ),
        ("shard_3.", dropped, "shard_3` is missing"),
        ("shard_", dropped, "ngram_table.bin"),
        ("shard_9.biases", dropped, "shard_9` is U32"),
        ("shard_511.", longer, "has 1222 rows, but its heads have 1024"),
        ("shard_2.weight", narrower, "shard_2` is U32 of shape [2, 4]"),
        ("shard_5.scales", other_type, "shard_5` has another type"),
        ("ngram_heads_offsets", other_type, "ngram_heads_offsets` is missing, or is not 16 integers"),
    ] {
        let folder = folder(64, |name, tensor| !name.contains(names) || edit(tensor));
        let refusal = ModelFolder::open(folder.path()).unwrap_err().to_string();
        assert!(refusal.contains(expected), "{names}: {refusal}");
    }
}

#[test]
fn ngrams_stop_at_the_end_of_a_text_and_at_the_start_of_the_prompt() {
    let hash = table_of(&folder(8_000_000, |_, _| true)).hash;
    let last = |text: &[u32]| hash.rows_of(text, text.len() - 1);

    assert_eq!(last(&[5, 94, 7]), last(&[7]));
    assert_eq!(last(&[1, 5, 6, 7]), last(&[5, 6, 7]));
    let [of_both, other] = [last(&[5, 6, 7]), last(&[4, 6, 7])];
    assert!(of_both[..8] == other[..8] && of_both[8..] != other[8..]);
}

#[test]
fn a_table_of_small_floats_has_a_byte_for_each_scale_and_no_biases() {
    for (mode, group_size, bits) in [("mxfp4", 32, 4), ("mxfp8", 32, 8), ("nvfp4", 16, 4)] {
        let folder = folder(64, |name, tensor| {
            if name.ends_with(".weight") {
                tensor["shape"][1] = (160 * bits / 32).into();
            } else if name.ends_with(".scales") {
                tensor["dtype"] = "U8".into();
                tensor["shape"][1] = (160 / group_size).into();
            }
            !name.ends_with(".biases")
        });
        let path = folder.path().join("config.json");
        let mut config: Value = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
        config["quantization"] = json!({ "mode": mode, "group_size": group_size, "bits": bits });
        fs::write(path, config.to_string()).unwrap();

        let bytes: Vec<u64> = table_of(&folder).parts.iter().map(|part| part.bytes).collect();
        assert_eq!(bytes, [160 * bits / 8, 160 / group_size], "{mode}");
    }
}
