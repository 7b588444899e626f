//! Files that llama.cpp's converter and Ollama wrote (`make_gguf.py`). The engine's tests compare their logits.

use std::fs;
use std::path::{Path, PathBuf};

use pomona_store::import::import_gguf;
use pomona_store::{ModelFolder, preflight};
use pomona_text::ModelText;
use serde::Deserialize;
use serde_json::Value;

const QWEN_ENDS: &[&str] = &["<|endoftext|>", "<|im_end|>"];
const GEMMA_ENDS: &[&str] = &["<eos>", "<turn|>", "<|tool_response>"];
const HARMONY_ENDS: &[&str] = &["<|endoftext|>", "<|return|>", "<|call|>"];
const FILES: [(&str, &[&str]); 7] = [
    ("qwen3_5_q4", QWEN_ENDS),
    ("qwen3_5_moe_q4", QWEN_ENDS),
    ("qwen3_5_moe_ollama", QWEN_ENDS),
    ("gemma4_moe_q4", GEMMA_ENDS),
    ("gemma4_e2b_ollama", GEMMA_ENDS),
    ("gpt_oss_q4", HARMONY_ENDS),
    ("gpt_oss_ollama", HARMONY_ENDS),
];

fn fixture(name: &str, extension: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("../engine/tests/gguf/{name}.{extension}"))
}

fn judged(file: &[u8]) -> Result<Option<preflight::Preflight>, String> {
    preflight::of_gguf_head(file, file.len() as u64)
}

#[test]
fn converted_files_come_in_with_their_tokens_ends_and_a_template() {
    for (name, ends) in FILES {
        let golden: Value = serde_json::from_slice(&fs::read(fixture(name, "json")).unwrap()).unwrap();
        let place = tempfile::tempdir().unwrap();
        import_gguf(&fixture(name, "gguf"), place.path()).unwrap();
        let folder = ModelFolder::open(place.path()).unwrap();
        folder.vet().unwrap();
        let before = judged(&fs::read(fixture(name, "gguf")).unwrap());
        assert_eq!(
            before.map(|found| found.unwrap().stored_bytes),
            Ok(Some(folder.weight_bytes() + folder.mtp_head_bytes)),
            "{name}"
        );

        let mut bundle = folder.text().unwrap();
        assert_eq!(bundle.add_bos, ends == GEMMA_ENDS, "{name}");
        let mut stops = bundle.stop_tokens.clone();
        stops.sort_unstable();
        let id = |token: &&str| u32::deserialize(&golden["special"][*token]).unwrap();
        assert_eq!(stops, ends.iter().map(id).collect::<Vec<_>>(), "{name}");
        bundle.add_bos = false;
        let text = ModelText::new(bundle).unwrap();
        assert_eq!(
            text.encode(golden["text"].as_str().unwrap()).unwrap(),
            Vec::<u32>::deserialize(&golden["tokens"]).unwrap(),
            "{name}"
        );
        assert!(text.can_chat() && text.can_reason(), "{name}");
    }
}

/// Returns a fixture with the first `old` replaced by as many other bytes.
fn edited(name: &str, old: &[u8], new: &[u8]) -> Vec<u8> {
    let mut file = fs::read(fixture(name, "gguf")).unwrap();
    let at = file.windows(old.len()).position(|bytes| bytes == old).unwrap();
    file[at..at + old.len()].copy_from_slice(new);
    file
}

#[test]
fn unknown_keys_and_tensors_are_refused_by_name_from_the_header() {
    for (name, old, new) in [
        ("qwen3_5_q4", "qwen35.ssm.conv_kernel", "qwen35.ssm.conv_stride"),
        ("qwen3_5_q4", "qwen35.context_length", "prism.hadamard.layout"),
        ("qwen3_5_q4", "blk.0.ssm_norm.weight", "blk.0.ssm_gate.weight"),
        ("qwen3_5_q4", "blk.1.ffn_up.weight", "blk.3.ffn_up.weight"),
        ("gemma4_moe_q4", "gemma4.final_logit_softcapping", "gemma4.other_logit_softcapping"),
        ("gemma4_e2b_ollama", "blk.0.inp_gate.weight", "blk.0.altup_in.weight"),
        ("gpt_oss_ollama", "gptoss.rope.scaling.factor", "gptoss.rope.scaling.offset"),
    ] {
        let refusal = judged(&edited(name, old.as_bytes(), new.as_bytes()));
        assert!(refusal.as_ref().is_err_and(|why| why.contains(new)), "{new}: {refusal:?}");
    }
}

#[test]
fn metadata_that_contradicts_the_tensors_is_refused() {
    let with = |key: &str, value: u32| [key.as_bytes(), &4_u32.to_le_bytes(), &value.to_le_bytes()].concat();
    for (name, key, old, new, words) in [
        ("qwen3_5_q4", "ssm.group_count", 2, 0, "expected 1 to"),
        ("qwen3_5_q4", "ssm.group_count", 2, 4, "do not divide"),
        ("qwen3_5_q4", "ssm.state_size", 32, 1 << 24, "does not fit"),
        ("qwen3_5_q4", "block_count", 3, 1 << 20, "more than 1024"),
        ("gemma4_moe_q4", "shared_kv_layers", 0, 4, "num_kv_shared_layers"),
        ("gemma4_moe_q4", "value_length_swa", 16, 8, "value_length_swa"),
        ("gpt_oss_ollama", "head_count_kv", 2, 64, "does not fit"),
    ] {
        let refusal = judged(&edited(name, &with(key, old), &with(key, new)));
        assert!(refusal.as_ref().is_err_and(|why| why.contains(words)), "{key} = {new}: {refusal:?}");
    }
}
