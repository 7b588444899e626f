//! Chat templates for files without one. Ollama keeps its prompt formats in its program or beside the file.

use crate::gguf::Gguf;

const GEMMA3: &str = include_str!("gemma3.jinja");
const GEMMA4: &str = include_str!("gemma4.jinja");
const GPT_OSS: &str = include_str!("gpt_oss.jinja");
const QWEN3_5: &str = include_str!("qwen3_5.jinja");

/// The end of a prompt without reasoning, for the sizes of Gemma 4 that are trained on an empty channel there.
const GEMMA4_EMPTY_REASONING: &str = r"{{- '<|channel>thought\n<channel|>' if opens_turn and not enable_thinking else '' -}}
";

pub(super) fn of(gguf: &Gguf) -> Option<String> {
    let own = gguf.text("tokenizer.chat_template");
    // E2B and E4B, which alone have per-layer embeddings.
    let is_small_gemma =
        gguf.number("gemma4.embedding_length_per_layer_input").is_some_and(|width| width > 0.0);
    Some(match gguf.architecture() {
        _ if own.is_some_and(|own| !own.is_empty()) => own?.to_owned(),
        "gemma3" => GEMMA3.to_owned(),
        "gemma4" if is_small_gemma => GEMMA4.to_owned(),
        "gemma4" => [GEMMA4, GEMMA4_EMPTY_REASONING].concat(),
        "gpt-oss" | "gptoss" => GPT_OSS.to_owned(),
        "qwen35" | "qwen35moe" => QWEN3_5.to_owned(),
        _ => own?.to_owned(),
    })
}
