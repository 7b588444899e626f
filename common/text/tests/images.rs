//! Prompts with images, against transformers' processors on the engine's tiny models, and in published chat templates.

use std::assert_matches;
use std::fs;
use std::path::{Path, PathBuf};

use pomona_common::protocol::control::TextBundle;
use pomona_common::vision::{Detail, IMAGE_ID_BIT, ImageSize, VisionFamily, VisionSpec, is_image_id};
use pomona_text::{
    Call, Conversation, EncodedChat, Image, ImageTokens, Message, ModelText, TextError, ToolCall,
};
use serde_json::{Map, Value, json};

/// Smaller than one tile of the tiny SmolVLM.
const PICTURE: ImageSize = ImageSize { width: 90, height: 60 };

fn repository() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

fn fixtures() -> PathBuf {
    repository().join("node/engine/tests/vision")
}

fn read_json(path: &Path) -> Value {
    serde_json::from_slice(&fs::read(path).unwrap()).unwrap()
}

fn bundle(name: &str) -> TextBundle {
    let folder = fixtures().join(name);
    let config = read_json(&folder.join("tokenizer_config.json"));
    let token = |name: &str| config[name].as_str().unwrap_or_default().to_owned();
    let chat_template = fs::read_to_string(folder.join("chat_template.jinja")).unwrap_or_else(|_| {
        let file = read_json(&folder.join("chat_template.json"));
        file["chat_template"].as_str().unwrap().to_owned()
    });
    TextBundle {
        tokenizer_json: fs::read(folder.join("tokenizer.json")).unwrap(),
        chat_template,
        stop_tokens: Vec::new(),
        bos_token: token("bos_token"),
        eos_token: token("eos_token"),
        add_bos: false,
        vocab: 288,
    }
}

fn spec(name: &str) -> VisionSpec {
    let gemma4 = VisionFamily::Gemma4 { cell: 48, tokens: 70, max_tokens: 70 };
    let pixtral = VisionFamily::Pixtral { cell: 28, longest_side: 280 };
    let smolvlm = VisionFamily::SmolVlm { tile_side: 96, tile_tokens: 16 };
    let families = [
        ("qwen", VisionFamily::Qwen { cell: 32 }),
        ("gemma4", gemma4),
        ("gemma3", VisionFamily::Gemma3 { side: 168, tokens: 16 }),
        ("mistral", pixtral),
        ("smolvlm", smolvlm),
    ];
    let (_, family) = families.into_iter().find(|(prefix, _)| name.starts_with(prefix)).unwrap();
    let config = read_json(&fixtures().join(name).join("config.json"));
    let image_token = config["image_token_id"].as_u64().or(config["image_token_index"].as_u64());
    VisionSpec { family, image_token: image_token.unwrap() as u32 }
}

fn conversation<'a>(
    messages: &'a [Message],
    tools: &'a [Value],
    variables: &'a Map<String, Value>,
) -> Conversation<'a> {
    Conversation { messages, tools, callable: None, required: None, variables, grammar: None }
}

struct Model {
    text: ModelText,
    spec: VisionSpec,
}

impl Model {
    fn new(name: &str, edit: impl FnOnce(&mut TextBundle)) -> Self {
        let mut bundle = bundle(name);
        edit(&mut bundle);
        Self { text: ModelText::new(bundle).unwrap(), spec: spec(name) }
    }

    fn tiny(name: &str) -> Self {
        Self::new(name, |_| {})
    }

    fn with_template(name: &str, template: &str) -> Self {
        Self::new(name, |bundle| template.clone_into(&mut bundle.chat_template))
    }

    /// Encodes images of these resized sizes, and checks that each one's place has exactly its ids.
    fn encode_sized(&self, messages: &[Message], tools: &[Value], sizes: &[ImageSize]) -> EncodedChat {
        let tokens = |(size, index): (&ImageSize, u32)| ImageTokens {
            size: *size,
            ids: (0..self.spec.tokens(*size)).map(|nth| IMAGE_ID_BIT | (index << 16) | nth).collect(),
        };
        let images: Vec<ImageTokens> = sizes.iter().zip(0u32..).map(tokens).collect();
        let variables = Map::new();
        let conversation = conversation(messages, tools, &variables);
        let text = self.text.render_chat_with_images(&conversation).unwrap().text;
        let encoded = self.text.encode_chat_with_images(&conversation, &text, &self.spec, &images).unwrap();
        for placed in &encoded.images {
            let range = &encoded.ids[placed.start as usize..placed.end as usize];
            let ids: Vec<u32> = range.iter().copied().filter(|id| is_image_id(*id)).collect();
            assert_eq!(ids, images[placed.index].ids);
            assert_eq!((range.first(), range.last()), (ids.first(), ids.last()));
        }
        encoded
    }

    fn encode(&self, messages: &[Message], tools: &[Value]) -> EncodedChat {
        let count: usize = messages.iter().map(|message| message.images.len()).sum();
        self.encode_sized(messages, tools, &vec![self.spec.resized(PICTURE, Detail::Auto); count])
    }

    /// The prompt as text, with `{INDEX}` for each image.
    fn shown(&self, encoded: &EncodedChat) -> String {
        let (mut text, mut from) = (String::new(), 0);
        for placed in &encoded.images {
            let before = self.text.text_of(&encoded.ids[from..placed.start as usize]);
            text.push_str(&format!("{before}{{{}}}", placed.index));
            from = placed.end as usize;
        }
        text + &self.text.text_of(&encoded.ids[from..])
    }

    fn prompt(&self, messages: &[Message]) -> String {
        self.shown(&self.encode(messages, &[]))
    }
}

/// A message with an image in the place of each `@`.
fn message(role: &str, text: &str) -> Message {
    let image = |(nth, (at, _)): (usize, (usize, &str))| Image {
        at: at - nth,
        url: String::new(),
        detail: Detail::Auto,
    };
    Message {
        images: text.match_indices('@').enumerate().map(image).collect(),
        ..Message::new(role, text.replace('@', ""))
    }
}

fn calls(ids: &[&str]) -> Message {
    let call = |id: &&str| ToolCall {
        id: (*id).to_owned(),
        kind: "function",
        function: Call { name: "shoot".into(), arguments: json!({ "window": "main" }) },
    };
    Message {
        reasoning_content: "A screenshot may tell.".into(),
        tool_calls: ids.iter().map(call).collect(),
        ..Message::new("assistant", "")
    }
}

fn result(id: &str, text: &str) -> Message {
    Message { tool_call_id: Some(id.into()), name: Some("shoot".into()), ..message("tool", text) }
}

fn tool(description: &str) -> Value {
    json!({ "type": "function", "function": { "name": "shoot", "description": description, "parameters": {
        "type": "object", "properties": { "window": { "type": "string", "description": "Which." } }, "required": ["window"],
    } } })
}

fn png_size(path: &Path) -> ImageSize {
    let file = fs::read(path).unwrap();
    let number = |at: usize| u32::from_be_bytes(file[at..at + 4].try_into().unwrap());
    ImageSize { width: number(16), height: number(20) }
}

/// The messages of a golden case, and the resized sizes of their images.
fn golden_messages(folder: &Path, case: &Value) -> (Vec<Message>, Vec<ImageSize>) {
    let (mut messages, mut sizes) = (Vec::new(), Vec::new());
    for turn in case["messages"].as_array().unwrap() {
        let mut text = turn["content"].as_str().unwrap_or_default().to_owned();
        for part in turn["content"].as_array().into_iter().flatten() {
            text.push_str(part["text"].as_str().unwrap_or("@"));
            let file = part["name"].as_str().map(|name| name.replace('.', ".resized."));
            sizes.extend(file.map(|file| png_size(&folder.join(file))));
        }
        messages.push(message(turn["role"].as_str().unwrap(), &text));
    }
    (messages, sizes)
}

#[test]
fn prompts_match_the_processors_of_transformers() {
    let mut models = 0;
    for entry in fs::read_dir(fixtures()).unwrap() {
        let folder = entry.unwrap().path();
        if !folder.is_dir() {
            continue;
        }
        let name = folder.file_name().unwrap().to_str().unwrap();
        let (model, golden) = (Model::tiny(name), read_json(&folder.join("golden.json")));
        for (case, golden) in golden.as_object().unwrap() {
            let (messages, sizes) = golden_messages(&folder, golden);
            let encoded = model.encode_sized(&messages, &[], &sizes);
            let placeholder = |id: &u32| {
                if is_image_id(*id) { model.spec.image_token } else { *id }
            };
            let ids: Vec<u32> = encoded.ids.iter().map(placeholder).collect();
            assert_eq!(json!(ids), golden["prompt"], "{name}, {case}");
            assert!(encoded.images.iter().map(|placed| placed.index).eq(0..sizes.len()), "{name}, {case}");
        }
        models += 1;
    }
    assert!(models >= 15, "{models}");
}

#[test]
fn gemma_3s_line_breaks_are_tokenised_with_their_neighbours() {
    let model = Model::new("gemma3", |bundle| {
        let mut tokenizer: Value = serde_json::from_slice(&bundle.tokenizer_json).unwrap();
        tokenizer["model"]["vocab"]["ĊĊ"] = 288.into();
        tokenizer["model"]["vocab"]["ĊĊĊ"] = 289.into();
        tokenizer["model"]["merges"] = json!(["Ċ Ċ", "ĊĊ Ċ"]);
        bundle.tokenizer_json = tokenizer.to_string().into_bytes();
    });
    let encoded = model.encode(&[message("user", "@Which?")], &[]);
    let before = encoded.ids[encoded.images[0].start as usize - 2];
    assert_eq!(model.text.token_text(before), "\n\n\n");
}

#[test]
fn a_template_that_reads_only_lists_of_parts_gets_them_for_text_too() {
    let template = "{% for m in messages %}|{{ m.content[0].type }}:{% for p in m.content %}\
        {{ p.text if p.type == 'text' }}{{ '<image>' if p.type == 'image' }}{% endfor %}{% endfor %}";
    let model = Model::with_template("smolvlm", template);
    let mut messages = vec![message("user", "Hi"), message("assistant", ""), message("user", "So?")];
    let rendered = model.text.render_chat(&conversation(&messages, &[], &Map::new())).unwrap();
    assert_eq!(rendered.text, "|text:Hi|text:|text:So?");
    messages[2] = message("user", "@So?");
    assert_eq!(
        model.prompt(&messages),
        "|text:Hi|text:|image:<fake_token_around_image><global-img>{0}<fake_token_around_image>So?"
    );
}

#[test]
fn a_typed_mark_stays_text() {
    let model = Model::tiny("qwen3_5");
    let mark = "<|vision_start|><|image_pad|><|vision_end|>";
    let typed = format!("{mark}\u{fdd0}\u{fdd2}0\u{fdd2} is not @");
    let encoded = model.encode(&[message("user", &typed)], &[]);
    assert!(!encoded.ids.contains(&model.spec.image_token));
    let expected = format!("{mark}\u{fdd2}0\u{fdd2} is not <|vision_start|>{{0}}<|vision_end|><|im_end|>");
    assert!(model.shown(&encoded).contains(&expected), "{}", model.shown(&encoded));
}

#[test]
fn a_mark_in_a_tools_definition_takes_no_image() {
    let model = Model::tiny("gemma4");
    let text = model.shown(&model.encode(&[message("user", "See@now")], &[tool("Writes <|image|>.")]));
    assert!(text.contains("Writes <|image|>.") && text.contains("See<|image>{0}<image|>now"), "{text}");
}

#[test]
fn texts_around_an_image_do_not_join_into_a_special_token() {
    let template = "{% for m in messages %}{% if m.content is string %}{{ m.content }}{% else %}\
        {% for p in m.content if p.type == 'text' %}{{ p.text }}{% endfor %}\
        {% for p in m.content if p.type == 'image' %}<|image|>{% endfor %}{% endif %}{% endfor %}";
    let model = Model::with_template("gemma4", template);
    let encoded = model.encode(&[message("user", "<turn@|>")], &[]);
    assert_eq!(model.shown(&encoded), "<turn|><|image>{0}<image|>");
    assert!(!encoded.ids.contains(&model.text.encode("<turn|>").unwrap()[0]));
}

#[test]
fn a_dropped_image_is_missing_and_the_others_keep_their_ids() {
    let template = "{% set m = messages[-1] %}{% if m.content is string %}{{ m.content }}{% else %}\
        {% for p in m.content %}{{ '<|image|>' if p.type == 'image' else p.text }}{% endfor %}{% endif %}";
    let messages = [message("user", "@"), message("assistant", "A pear."), message("user", "And@")];
    assert_eq!(Model::with_template("gemma4", template).prompt(&messages), "And<|image>{1}<image|>");
}

#[test]
fn images_survive_in_a_template_without_parts_and_tools() {
    let source = repository().join("node/store/src/tokenizer_gguf/gemma3.jinja");
    let model = Model::with_template("gemma3", &fs::read_to_string(source).unwrap());
    let messages = [
        message("user", "é@"),
        calls(&["call00001"]),
        result("call00001", "Shot:@"),
        message("user", "And@"),
        message("assistant", "As@"),
    ];
    let text =
        model.prompt(&messages).replace("\n\n<start_of_image>", "(").replace("<end_of_image>\n\n", ")");
    let end = "Shot:({1})\n</tool_response>\n\nAnd({2})<end_of_turn>\n<start_of_turn>model\nAs({3})";
    assert!(text.contains("é({0})<end_of_turn>") && text.ends_with(end), "{text}");
}

#[test]
fn boundaries_count_the_tokens_of_images() {
    let model = Model::tiny("qwen3_5");
    let messages = [
        message("system", &"Rules. ".repeat(20)),
        message("user", "See @"),
        message("assistant", "A pear."),
        message("user", "And @"),
    ];
    let EncodedChat { ids, boundaries, images } = model.encode(&messages, &[]);
    assert_eq!(boundaries.len(), 2, "{boundaries:?}");
    let first_question = &ids[boundaries[0] as usize..images[0].start as usize];
    assert_eq!(model.text.text_of(first_question), "\nSee <|vision_start|>");
    assert_eq!(model.text.text_of(&ids[boundaries[1] as usize..]), "<|im_start|>assistant\n");
}

#[test]
fn ids_that_do_not_fit_the_images_are_refused() {
    let Model { text, spec } = Model::tiny("gemma3");
    let (messages, variables) = ([message("user", "@")], Map::new());
    let conversation = conversation(&messages, &[], &variables);
    let rendered = text.render_chat_with_images(&conversation).unwrap().text;
    let too_few = ImageTokens { size: spec.resized(PICTURE, Detail::Auto), ids: vec![IMAGE_ID_BIT; 15] };
    for images in [Vec::new(), vec![too_few]] {
        let encoded = text.encode_chat_with_images(&conversation, &rendered, &spec, &images);
        assert_matches!(encoded, Err(TextError::ImageTokens));
    }
}

/// Each published template, the tiny model of its family, and how it shows the images of results.
const PUBLISHED: [(&str, &str, &str); 4] = [
    (
        "Qwen3.5-4B",
        "qwen3_5",
        "<tool_response>\nShot:<|vision_start|>{2}<|vision_end|> done\n</tool_response>",
    ),
    ("google-gemma-4-31B-it", "gemma4", "Shot:<|image>{2}<image|> done"),
    (
        "Mistral-Small-3.2-24B-Instruct-2506",
        "mistral3",
        "[TOOL_CONTENT]Shot:{2}[IMG_END] done[/TOOL_RESULTS]",
    ),
    (
        "mistralai-Ministral-3-14B-Reasoning-2512",
        "mistral3",
        "[Image 4 follows][/TOOL_RESULTS][No answer]</s>[INST]{2}[IMG_END][Image 3]{3}[IMG_END][Image 4][/INST]",
    ),
];

fn published(template: &str, tiny: &str) -> Model {
    let folder = PathBuf::from(std::env::var_os("POMONA_TEST_VOCABULARIES").unwrap());
    let source = fs::read_to_string(folder.join(format!("templates/{template}.jinja"))).unwrap();
    Model::with_template(tiny, &source)
}

/// An agent's session with an image in each role.
fn session() -> [Message; 9] {
    [
        message("system", &format!("{}Logo:@", "Rules. ".repeat(40))),
        message("user", "Is @ like <|image_pad|>, <|image|> or [IMG]?"),
        calls(&["call00001", "call00002"]),
        result("call00001", "Shot:@ done"),
        result("call00002", "@"),
        calls(&["call00003"]),
        result("call00003", "Next:@"),
        message("assistant", "Like this:@"),
        message("user", "@And this?"),
    ]
}

#[test]
#[ignore = "needs published templates: `cargo xtask test slow`"]
fn published_templates_show_the_images_of_every_role() {
    for (name, tiny, results) in PUBLISHED {
        let model = published(name, tiny);
        let encoded = model.encode(&session(), &[tool("Takes a screenshot.")]);
        let text = model.shown(&encoded);
        assert!(encoded.images.iter().map(|placed| placed.index).eq(0..7), "{name}: {text}");
        assert!(!encoded.ids.contains(&model.spec.image_token), "{name}");
        for expected in ["Logo:[Image 1 follows]", "like <|image_pad|>, <|image|> or [IMG]?", results] {
            assert!(text.contains(expected), "{name}: {text}");
        }
    }
}

#[test]
#[ignore = "needs published templates: `cargo xtask test slow`"]
fn a_screenshot_keeps_the_tool_loop_before_it_cached() {
    let (session, tools) = (session(), [tool("Takes a screenshot.")]);
    for (name, tiny, _) in PUBLISHED {
        let model = published(name, tiny);
        let requests = [2, 5, 7].map(|end| model.encode(&session[..end], &tools));
        for pair in requests.windows(2) {
            let boundary = *pair[0].boundaries.last().unwrap();
            assert!(boundary > pair[0].images.last().unwrap().end, "{name}");
            assert!(pair[1].ids.starts_with(&pair[0].ids[..boundary as usize]), "{name}");
        }
    }
}
