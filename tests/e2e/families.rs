//! A node with a tiny model of each family, whose answers the scripted engine says. A token is a byte or one of the family's
//! marks, so `max_tokens` cuts an answer anywhere.

use std::fs;
use std::path::Path;

use pomona_tests::{Machine, Random, SOON, eventually, get_from, programs};
use serde_json::{Map, Value, json};

pub(crate) const RANDOM_MODEL: &str = "llama3";
const END: &str = "<|stop|>";
const WIDTH: usize = 32;
const TOOLS: &str = "{% for t in tools or [] %}{{ t.function.name }} {% endfor %}";
const NAME: &str = "{{ c.function.name }}";
const ARGUMENTS: &str = "{{ c.function.arguments|tojson }}";

/// Joins texts with `+`, which fails for a missing description and for a default that is a number.
const GPT_OSS_TOOLS: &str = "{% for t in tools or [] %}{{ t.function.name + ': ' + t.function.description }}\
    {% for k, p in ((t.function.parameters or {}).properties or {})|items %}\
    {% if p.enum and p.default is defined %}{{ k + ' is ' + p.default }}{% endif %}{% endfor %}{% endfor %}";
const MINISTRAL_CHECKS: &str = "{% for m in messages[1:] if m.role == 'system' %}\
    {{ raise_exception('late system message') }}{% endfor %}\
    {% for m in messages if m.role in ['user', 'assistant'] and not m.tool_calls %}\
    {% if m.role != loop.cycle('user', 'assistant') %}{{ raise_exception('roles must alternate') }}\
    {% elif not m.content %}{{ raise_exception('empty turn') }}{% endif %}{% endfor %}";

/// Returns a short template with the marks and refusals of the published one, and the family's special tokens.
fn template(family: &str) -> (String, &'static [&'static str]) {
    let turns = |call: &str| {
        [
            "{% for m in messages %}({{ m.role }}){{ m.content }}{% for c in m.tool_calls or [] %}",
            call,
            "{% endfor %}{% endfor %}",
        ]
        .concat()
    };
    match family {
        "qwen3" | "tuned" => {
            let turns = turns("<tool_call>{{ c.function|tojson }}</tool_call>");
            let start = "(assistant){% if enable_thinking is false %}<think></think>{% endif %}";
            (format!("{TOOLS}{turns}{start}"), &[])
        }
        "qwen3.5" => {
            let pairs = "{% for k, v in c.function.arguments|items %}<parameter={{ k }}>{{ v }}</parameter>{% endfor %}";
            let turns = turns(&format!("<tool_call><function={NAME}>{pairs}</function></tool_call>"));
            let start = "(assistant)<think>{% if enable_thinking is false %}</think>{% endif %}";
            (format!("{TOOLS}{turns}{start}"), &[])
        }
        "gemma4" => {
            let turns = turns(&format!("<|tool_call>call:{NAME}{ARGUMENTS}<tool_call|>"));
            (format!("{TOOLS}{turns}(model)<|channel>thought<channel|>"), &["<|tool_call>", "<tool_call|>"])
        }
        "gpt-oss" => {
            let turns = turns(&format!("{NAME}{ARGUMENTS}"));
            let start = "{# <|channel|>final<|message|> #}<|start|>assistant";
            (
                format!("{GPT_OSS_TOOLS}{turns}{start}"),
                &["<|start|>", "<|channel|>", "<|message|>", "<|constrain|>", "<|end|>"],
            )
        }
        "ministral3" => {
            let turns = turns(&format!("[TOOL_CALLS]{NAME}[ARGS]{ARGUMENTS}"));
            (
                format!("Reason in [THINK][/THINK]. {MINISTRAL_CHECKS}{TOOLS}{turns}(assistant)"),
                &["[THINK]", "[/THINK]", "[TOOL_CALLS]", "[ARGS]"],
            )
        }
        "llama3" => {
            let turns = turns("{{ {'name': c.function.name, 'parameters': c.function.arguments}|tojson }}");
            (format!("{TOOLS}{turns}(assistant)"), &[])
        }
        _ => panic!("no family {family}"),
    }
}

/// Starts a node that has a model named after each family. `tuned` is a Qwen 3 with sampling defaults.
pub(crate) fn start(families: &[&str], script: &[Value]) -> Machine {
    let mut machine = with_script(families, script);
    serve(&mut machine, "mlx", families);
    machine
}

/// A machine whose engine will follow the script once it is started.
pub(crate) fn with_script(families: &[&str], script: &[Value]) -> Machine {
    let mut machine = with_models(families);
    let file = machine.path("script.json");
    fs::write(&file, json!(script).to_string()).unwrap();
    machine.set("POMONA_TEST_SCRIPT", file.to_string_lossy());
    let engine = programs().join("scripted-engine");
    machine.set("POMONA_ENGINE_PROGRAM", engine.to_string_lossy());
    machine
}

pub(crate) fn with_models(families: &[&str]) -> Machine {
    let machine = Machine::empty();
    for family in families {
        let folder = tempfile::tempdir().unwrap();
        write_model(folder.path(), family, |_| 0.0);
        pull(&machine, family, folder.path());
    }
    machine
}

/// A machine with a model that the real engine can run at almost no cost. Its greedy answers are endless ASCII.
pub(crate) fn with_random_model() -> Machine {
    let machine = Machine::empty();
    pull_random_model(&machine, RANDOM_MODEL);
    machine
}

pub(crate) fn pull_random_model(machine: &Machine, name: &str) {
    let folder = tempfile::tempdir().unwrap();
    let mut random = Random::new(1);
    // The embeddings come first, and are also the head: those of other tokens stay zero.
    let not_ascii = 128 * WIDTH..257 * WIDTH;
    let weight = |index: usize| {
        if not_ascii.contains(&index) { 0.0 } else { random.between(0, 2001) as f32 / 1000.0 - 1.0 }
    };
    write_model(folder.path(), RANDOM_MODEL, weight);
    pull(machine, name, folder.path());
}

fn pull(machine: &Machine, name: &str, folder: &Path) {
    let (is_stored, _, why) = machine.pomona(&["model", "pull", "--name", name, &folder.to_string_lossy()]);
    assert!(is_stored, "{why}");
}

pub(crate) fn serve(machine: &mut Machine, engine: &str, families: &[&str]) {
    machine.start_node(engine);
    eventually("the models are listed", SOON, || {
        let (_, listed) = get_from(machine.node, "/v1/models");
        families.iter().all(|family| listed.contains(&format!("\"{family}\"")))
    });
}

fn write_model(folder: &Path, family: &str, weight: impl FnMut(usize) -> f32) {
    let (template, marks) = template(family);
    let special = [&[END], marks].concat();
    let vocab_size = 256 + special.len();
    let config = json!({
        "model_type": "llama", "hidden_size": WIDTH, "head_dim": WIDTH, "intermediate_size": WIDTH,
        "num_hidden_layers": 1, "num_attention_heads": 1, "num_key_value_heads": 1, "rms_norm_eps": 1e-6,
        "rope_theta": 1e4, "max_position_embeddings": 65_536, "tie_word_embeddings": true,
        "vocab_size": vocab_size, "eos_token_id": 256,
    });
    let generation = match family {
        "tuned" => json!({ "do_sample": true, "temperature": 0.6, "top_p": 0.9, "top_k": 1 }),
        _ => json!({}),
    };
    for (name, content) in [
        ("config.json", config),
        ("generation_config.json", generation),
        ("tokenizer.json", tokenizer(&special)),
        ("tokenizer_config.json", json!({ "eos_token": END, "chat_template": template })),
    ] {
        fs::write(folder.join(name), content.to_string()).unwrap();
    }
    fs::write(folder.join("model.safetensors"), weights(vocab_size, weight)).unwrap();
}

/// Byte-level BPE without merges: ids below 256 are bytes.
fn tokenizer(special: &[&str]) -> Value {
    let mut substitutes = '\u{100}'..;
    let letters = (0..=255_u8).map(|byte| match byte {
        33..=126 | 161..=172 | 174.. => char::from(byte),
        _ => substitutes.next().unwrap(),
    });
    let words = letters.map(String::from).chain(special.iter().map(ToString::to_string));
    let vocab: Map<String, Value> = words.enumerate().map(|(id, word)| (word, id.into())).collect();
    let added = special.iter().map(|mark| {
        json!({
            "id": vocab[*mark], "content": mark, "special": true,
            "single_word": false, "lstrip": false, "rstrip": false, "normalized": false,
        })
    });
    let level =
        json!({ "type": "ByteLevel", "add_prefix_space": false, "trim_offsets": false, "use_regex": false });
    json!({
        "version": "1.0", "added_tokens": added.collect::<Value>(), "pre_tokenizer": level, "decoder": level,
        "model": { "type": "BPE", "vocab": vocab, "merges": [] },
    })
}

/// A safetensors file whose nth number is `weight(n)`.
fn weights(vocab_size: usize, weight: impl FnMut(usize) -> f32) -> Vec<u8> {
    let mut shapes =
        vec![("embed_tokens".to_owned(), vec![vocab_size, WIDTH]), ("norm".to_owned(), vec![WIDTH])];
    let attention = ["q", "k", "v", "o"].map(|name| format!("layers.0.self_attn.{name}_proj"));
    let mlp = ["gate", "up", "down"].map(|name| format!("layers.0.mlp.{name}_proj"));
    shapes.extend(attention.into_iter().chain(mlp).map(|name| (name, vec![WIDTH, WIDTH])));
    shapes
        .extend(["input", "post_attention"].map(|name| (format!("layers.0.{name}_layernorm"), vec![WIDTH])));
    let (mut header, mut end) = (Map::new(), 0);
    for (name, shape) in shapes {
        let start = end;
        end += 4 * shape.iter().product::<usize>();
        let tensor = json!({ "dtype": "F32", "shape": shape, "data_offsets": [start, end] });
        header.insert(format!("model.{name}.weight"), tensor);
    }
    let mut header = Value::Object(header).to_string().into_bytes();
    header.resize(header.len().next_multiple_of(8), b' ');
    let data: Vec<u8> = (0..end / 4).map(weight).flat_map(f32::to_le_bytes).collect();
    [&(header.len() as u64).to_le_bytes()[..], &header, &data].concat()
}
