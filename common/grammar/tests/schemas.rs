//! Answers of a model that knows nothing still match their schemas.
#![allow(clippy::unwrap_used, clippy::panic, reason = "a test")]

use pomona_grammar::{
    ArgumentTags, Constraint, Schema, Vocabulary, after_reasoning, call, call_or_text, calls_in_text, check,
    check_validation, choice, either, json, keyword_call, needs_validation, regex, tagged_call, validate,
};
use serde_json::{Map, Value, json};

const SCHEMAS: u64 = 500;
const END: u32 = 0;

/// A generator of numbers that a seed decides (xorshift).
struct Random(u64);

impl Random {
    fn below(&mut self, bound: u64) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        self.0 % bound
    }

    fn one<'a>(&mut self, choices: &[&'a str]) -> &'a str {
        choices[self.below(choices.len() as u64) as usize]
    }
}

/// Bytes as a byte-level tokenizer writes them, and pieces that cross the borders of JSON.
fn tokens() -> Vec<Vec<u8>> {
    let bytes = (0..=255u8).map(|byte| vec![byte]);
    let pieces = ["true", "\": ", "\", \"", "{\"", "\"}", "name", " a", "12", "e", "]}"];
    bytes.chain(pieces.map(|piece| piece.as_bytes().to_vec())).collect()
}

fn vocabulary() -> Vocabulary {
    let letter = |byte: u8| match byte {
        b'!'..=b'~' | 0xa1..=0xac | 0xae..=0xff => char::from(byte),
        // The others follow each other from 256 on.
        0..=0x20 => char::from_u32(256 + u32::from(byte)).unwrap(),
        0x7f..=0xa0 => char::from_u32(256 + 33 + u32::from(byte) - 0x7f).unwrap(),
        0xad => char::from_u32(256 + 67).unwrap(),
    };
    let name = |token: &Vec<u8>| token.iter().map(|byte| letter(*byte)).collect::<String>();
    let vocab: Map<String, Value> =
        tokens().iter().enumerate().map(|(id, token)| (name(token), json!(id + 1))).collect();
    let tokenizer = json!({
        "added_tokens": [{ "id": END, "content": "<end>", "special": true }],
        "decoder": { "type": "ByteLevel" },
        "model": { "vocab": vocab },
    });
    Vocabulary::new(tokenizer.to_string().as_bytes()).unwrap()
}

/// What tools and typed answers ask for.
fn schema(random: &mut Random, depth: u64) -> Value {
    let kind = random.below(if depth == 0 { 6 } else { 9 });
    match kind {
        0 => json!({ "type": "string", "maxLength": 3 + random.below(20) }),
        1 => json!({ "type": "integer", "minimum": random.below(5), "maximum": 5 + random.below(500) }),
        2 => json!({ "type": "boolean", "description": "yes or no" }),
        3 => json!({ "enum": ["celsius", "fahrenheit", 3, null] }),
        4 => json!({ "type": ["string", "null"], "maxLength": 8 }),
        5 => json!({ "const": random.one(&["fixed", "a \"quoted\" text", "é"]) }),
        6 => json!({ "type": "array", "items": schema(random, depth - 1), "minItems": 1, "maxItems": 3 }),
        7 => json!({ "anyOf": [schema(random, depth - 1), { "type": "null" }] }),
        _ => object(random, depth - 1),
    }
}

fn object(random: &mut Random, depth: u64) -> Value {
    let names = ["name", "path", "count", "öffnen", "a b", "options"];
    let count = 1 + random.below(4) as usize;
    let mut properties = Map::new();
    for name in &names[..count] {
        properties.insert((*name).to_owned(), schema(random, depth));
    }
    let required = &names[..1 + random.below(count as u64) as usize];
    json!({ "type": "object", "properties": properties, "required": required, "additionalProperties": false })
}

/// An answer whose tokens are drawn at random from those that are allowed.
fn answer(vocabulary: &Vocabulary, source: &str, random: &mut Random) -> String {
    let tokens = tokens();
    let mut constraint = Constraint::new(vocabulary, source, &[END]).unwrap();
    let (mut bytes, mut chosen) = (Vec::new(), Vec::new());
    while !constraint.is_complete() && chosen.len() < 4000 {
        let mut logits: Vec<f32> = (0..=tokens.len()).map(|_| random.below(1000) as f32).collect();
        constraint.mask(&mut logits).unwrap();
        let best = (0..logits.len()).max_by(|a, b| logits[*a].total_cmp(&logits[*b])).unwrap();
        assert!(logits[best] >= 0.0, "nothing is allowed after {:?}", String::from_utf8_lossy(&bytes));
        if best as u32 == END {
            break;
        }
        constraint.accept(&[best as u32]).unwrap();
        chosen.push(best as u32);
        bytes.extend(&tokens[best - 1]);
        if chosen.len() == 5 {
            // As another machine that goes on with the answer.
            constraint = Constraint::new(vocabulary, source, &[END]).unwrap();
            constraint.accept(&chosen).unwrap();
        }
    }
    String::from_utf8(bytes).unwrap()
}

#[test]
fn outputs_match_typical_schemas() {
    let vocabulary = vocabulary();
    for seed in 1..=SCHEMAS {
        let random = &mut Random(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15));
        let schema = object(random, 2);
        let source = json(Schema { schema: &schema, is_lenient: false });
        check(&source).unwrap_or_else(|error| panic!("{schema}: {error}"));
        let answer = answer(&vocabulary, &source, random);
        let value =
            serde_json::from_str(&answer).unwrap_or_else(|error| panic!("{schema}: {answer}: {error}"));
        assert!(jsonschema::is_valid(&schema, &value), "{schema}: {answer}");
    }
}

#[test]
fn non_schema_grammars_are_enforced() {
    let vocabulary = vocabulary();
    let random = &mut Random(7);
    let path = json!({ "type": "object", "properties": { "path": { "$ref": "#/$defs/path" } }, "required": ["path"],
        "$defs": { "path": { "enum": ["a.rs", "b.rs"] } } });
    let tool = |before: &str| {
        let schema = Schema { schema: &path, is_lenient: true };
        (before.to_owned(), schema)
    };
    let calls = call(&[tool("read\", \"arguments\": "), tool("write\", \"arguments\": ")], "}");
    let text = format!("{{\"name\": \"{}", answer(&vocabulary, &calls, random));
    let value: Value = serde_json::from_str(&text).unwrap();
    assert!(value["arguments"]["path"].as_str().is_some_and(|path| path.ends_with(".rs")), "{text}");
    let begun = format!("{{\"a\": {}", answer(&vocabulary, &call(&[tool("")], "}"), random));
    assert!(serde_json::from_str::<Value>(&begun).is_ok(), "{begun}");
    let texts = ["yes".to_owned(), "no \"never\"".to_owned()];
    assert!(texts.contains(&answer(&vocabulary, &choice(&texts), random)));
    let both = either([&choice(&texts), &regex("[0-9]{2}")]);
    let one = answer(&vocabulary, &both, random);
    assert!(one.len() == 2 || texts.contains(&one), "{one}");
    let date = answer(&vocabulary, &regex("[0-9]{2}/[0-9]{2}"), random);
    assert!(date.len() == 5 && &date[2..3] == "/", "{date}");
    assert_eq!(answer(&vocabulary, &regex("a\\/b"), random), "a/b");
}

/// How much of a text a grammar takes, and whether the answer may end there.
fn taken(vocabulary: &Vocabulary, source: &str, text: &str) -> (usize, bool) {
    let mut constraint = Constraint::new(vocabulary, source, &[END]).unwrap();
    let tokens = tokens();
    let id = |byte| tokens.iter().rposition(|token| *token == [byte]).unwrap() as u32 + 1;
    let len = text.bytes().take_while(|byte| constraint.accept(&[id(*byte)]).is_ok());
    let len = len.count();
    let mut logits = vec![1.0; tokens.len() + 1];
    // What refused a token is complete as well.
    let can_end = len == text.len()
        && (constraint.is_complete() || constraint.mask(&mut logits).is_ok() && logits[END as usize] > 0.0);
    (len, can_end)
}

#[test]
fn grammar_constrains_only_parts_of_the_output() {
    let vocabulary = vocabulary();
    let number = regex("[0-9]+");
    let thinks = |is_open| after_reasoning(&number, ["<think>", "</think>"], is_open);
    let form = regex(r#"\{"name": "[fg]"\}"#);
    let call = calls_in_text(&form, ["<call>", "</call>"], "\n", "<think>", &["f", "g"]);
    let thinks_first = after_reasoning(&call, ["<think>", "</think>"], false);
    let bare = call_or_text(&form, &["f", "g"]);
    let f = r#"{"name": "f"}"#;
    let twice = format!("See: <call>\n{f}\n</call> and <call>\n{f}\n</call>.");
    for (source, text, len, can_end) in [
        (&thinks(true), "Hm. 5 < 6</think>\n\n42", None, true),
        (&thinks(true), "Hm.</think>No", Some(11), false),
        (&thinks(true), "42", None, false),
        (&thinks(false), "\n<think>Hm.</think>42", None, true),
        (&thinks(false), "42", None, true),
        (&thinks(false), "No", Some(0), false),
        (&call, "Plain <b>text</b>.", None, true),
        (&call, &twice, None, true),
        (&call, "<call>\n{\"name\": \"h", Some(17), false),
        (&call, f, None, true),
        (&call, "{\"name\": \"f\", ", Some(12), false),
        (&call, "{\"name\": \"Anna\"}", None, true),
        (&thinks_first, "<think>Is <call> right?</think>Yes", None, true),
        (&thinks_first, "<think>Hm.</think><call>h", Some(24), false),
        (&bare, "{\"name\": \"Anna\"}", None, true),
        (&bare, f, None, true),
        (&bare, "{\"name\": \"f\", ", Some(12), false),
    ] {
        let expected = (len.unwrap_or(text.len()), can_end);
        assert_eq!(taken(&vocabulary, source, text), expected, "{text}\n{source}");
    }
}

#[test]
fn keyword_arguments_have_commas_only_between_them() {
    let vocabulary = vocabulary();
    let number = json!({ "type": "integer" });
    let properties = json!({ "a": number, "b": number, "c": number });
    let (some, none) =
        (json!({ "properties": properties, "required": ["b"] }), json!({ "properties": properties }));
    let calls = [("f(".to_owned(), &some), ("g(".to_owned(), &none), ("h(".to_owned(), &Value::Null)];
    let source = keyword_call(&calls, ")");
    let valid =
        ["f(b=1)", "f(a=1, b=2)", "f(b=1, c=2)", "f(a=1, b=2, c=3)", "g()", "g(c=1)", "g(a=1, c=2)", "h()"];
    let invalid =
        ["f()", "f(a=1)", "f(a=1, c=2)", "f(b=1, )", "f(b=\"1\")", "g(, b=1)", "g(a=1b=2)", "h(a=1)"];
    for text in valid.into_iter().chain(invalid) {
        let is_whole = taken(&vocabulary, &source, text) == (text.len(), true);
        assert_eq!(is_whole, valid.contains(&text), "{text}\n{source}");
    }
}

#[test]
fn arguments_with_tags_match_their_schemas() {
    let vocabulary = vocabulary();
    let schema = json!({
        "properties": {
            "path": { "type": "string" }, "unit": { "type": "string", "enum": ["m", "ft"] },
            "lines": { "$ref": "#/$defs/lines" },
        },
        "required": ["path", "unit"],
        "$defs": { "lines": { "type": "array", "items": { "type": "integer" } } },
    });
    let source = tagged_call(&[("read>\n".to_owned(), &schema)], ArgumentTags::Parameter, "</function>");
    check(&source).unwrap();
    let argument = |name: &str, value: &str| format!("<parameter={name}>\n{value}\n</parameter>\n");
    let path = format!("{}{}", argument("path", "a <b>\nc"), argument("unit", "ft"));
    let lines = |value: &str| argument("lines", value);
    for (arguments, is_whole) in [
        (path.clone(), true),
        (path.clone() + &lines("[1, 2]"), true),
        (path.clone() + &lines("two"), false),
        (path.replace("ft", "km"), false),
        (argument("path", "a"), false),
    ] {
        let text = format!("read>\n{arguments}</function>");
        let (len, can_end) = taken(&vocabulary, &source, &text);
        assert_eq!((len == text.len(), can_end), (is_whole, is_whole), "{text}\n{source}");
    }
}

#[test]
fn unenforceable_schemas_are_rejected() {
    let impossible = json!({ "type": "object", "properties": { "a": { "type": "strin" } } });
    let unknown = json!({ "type": "array", "contains": { "type": "string" } });
    for schema in [&impossible, &unknown] {
        let source = |is_lenient| json(Schema { schema, is_lenient });
        let refused = check(&source(false)).unwrap_err().to_string();
        assert!(!refused.is_empty() && !refused.contains('\n'), "{refused}");
        println!("{refused}");
    }
    assert!(check(&regex("(")).is_err());
}

fn lenient(schema: &Value) -> String {
    json(Schema { schema, is_lenient: true })
}

/// Types as zod 4 and Pydantic write them: the schema, a valid answer, and an invalid one.
fn generated_types() -> Vec<(Value, &'static str, &'static str)> {
    let text =
        |format: &str, pattern: &str| json!({ "type": "string", "format": format, "pattern": pattern });
    let email =
        r"^(?!\.)(?!.*\.\.)([A-Za-z0-9_'+\-\.]*)[A-Za-z0-9_+-]@([A-Za-z0-9][A-Za-z0-9\-]*\.)+[A-Za-z]{2,}$";
    let hostname = r"^(?=.{1,253}\.?$)[a-zA-Z0-9](?:[a-zA-Z0-9-]{0,61}[a-zA-Z0-9])?(?:\.[a-zA-Z0-9](?:[-0-9a-zA-Z]{0,61}[0-9a-zA-Z])?)*\.?$";
    let duration =
        r"^P(?:(\d+W)|(?!.*W)(?=\d|T\d)(\d+Y)?(\d+M)?(\d+D)?(T(?=\d)(\d+H)?(\d+M)?(\d+([.,]\d+)?S)?)?)$";
    let decimal = r"^(?!^[-+.]*$)[+-]?0*\d*\.?\d*$";
    let record = |names: Value| {
        json!({ "type": "object", "propertyNames": names, "additionalProperties": { "type": "boolean" },
            "$defs": { "Fruit": { "enum": ["pear", "plum"], "type": "string" } } })
    };
    let pet = |kind: &str| {
        json!({ "type": "object", "properties": { "kind": { "const": kind } }, "required": ["kind"],
            "additionalProperties": false })
    };
    let pets = json!({ "oneOf": [{ "$ref": "#/$defs/Cat" }, { "$ref": "#/$defs/Dog" }],
        "discriminator": { "propertyName": "kind", "mapping": { "cat": "#/$defs/Cat" } },
        "$defs": { "Cat": pet("cat"), "Dog": pet("dog") } });
    let digit = |most: u32| json!({ "type": "integer", "minimum": 0, "maximum": most });
    let pair = |more: &str, rule: Value| json!({ "type": "object", "properties": { "a": digit(1), "b": digit(1) }, "additionalProperties": false, more: rule });
    let (pear, fig) = (r#"{"pear": true}"#, r#"{"fig": true}"#);
    vec![
        (text("email", email), r#""a.b@c.org""#, r#""a..b@c.org""#),
        (text("hostname", hostname), r#""a.org""#, r#""-a""#),
        (text("duration", duration), r#""P1DT2H""#, r#""P""#),
        (text("decimal", decimal), r#""-1.5""#, r#""-.""#),
        (text("password", r"^(?=.*\d)[a1]{3}$"), r#""a1a""#, r#""aaa""#),
        (text("twice", r"^(a|b)\1$"), r#""aa""#, r#""ab""#),
        (record(json!({ "type": "string" })), pear, r#"{"pear": 1}"#),
        (record(json!({ "$ref": "#/$defs/Fruit" })), pear, fig),
        (record(json!({ "type": "string", "pattern": "^p[a-z]{3}$" })), pear, fig),
        (record(json!({ "minLength": 4 })), pear, fig),
        (pets, r#"{"kind": "dog"}"#, r#"{"kind": "cow"}"#),
        (json!({ "oneOf": [digit(3), digit(9)] }), "7", "2"),
        (json!({ "type": "array", "items": digit(9), "uniqueItems": true }), "[1, 2]", "[1, 1]"),
        (json!({ "type": "array", "items": [digit(3)], "not": { "const": [2] } }), "[1]", "[2]"),
        (pair("dependencies", json!({ "a": ["b"] })), r#"{"a": 1, "b": 0}"#, r#"{"a": 1}"#),
        (
            json!({ "type": "integer", "minimum": 1, "exclusiveMinimum": true, "not": { "enum": [3] } }),
            "2",
            "3",
        ),
        (pair("minProperties", json!(1)), r#"{"b": 1}"#, "{}"),
    ]
}

#[test]
fn invalid_output_fails_grammar_or_validation() {
    let vocabulary = vocabulary();
    for (schema, valid, invalid) in generated_types() {
        let source = lenient(&schema);
        check(&source).unwrap_or_else(|error| panic!("{schema}: {error}"));
        check_validation(&schema).unwrap_or_else(|error| panic!("{schema}: {error}"));
        let passes = |text: &str| {
            taken(&vocabulary, &source, text) == (text.len(), true)
                && (!needs_validation(&schema) || validate(&schema, text).is_ok())
        };
        assert!(passes(valid), "{schema}: {valid}");
        assert!(!passes(invalid), "{schema}: {invalid}");
    }
}

#[test]
fn formats_and_record_keys_constrain_each_token() {
    let vocabulary = vocabulary();
    let types = generated_types();
    for (schema, ..) in [0, 2, 7, 8, 10].map(|at| &types[at]) {
        for seed in 1..=5 {
            let answer = answer(&vocabulary, &lenient(schema), &mut Random(seed * 0x9e37_79b9));
            assert_eq!(validate(schema, &answer), Ok(()), "{schema}: {answer}");
        }
    }
}

#[test]
fn validation_is_bounded_in_stack_and_time() {
    let mut chain = json!({ "not": false });
    for at in 0..5000 {
        chain["$defs"][format!("d{at}")] =
            json!({ "items": { "$ref": format!("#/$defs/d{}", (at + 1) % 5000) } });
    }
    for (schema, why) in [
        (json!({ "oneOf": [{ "$ref": "#" }, { "type": "null" }] }), "circular"),
        (json!({ "not": { "$ref": "other.json" } }), "does not resolve"),
        (chain, "nests more than 128"),
    ] {
        let refused = check_validation(&schema).unwrap_err().to_string();
        assert!(refused.contains(why), "{refused}");
    }
    let list = json!({ "type": "array", "items": { "$ref": "#" } });
    let nested = |depth: usize| "[".repeat(depth) + &"]".repeat(depth);
    let doubling = json!({ "allOf": [list, list], "uniqueItems": true });
    assert_eq!(validate(&doubling, &nested(120)), Ok(()));

    let alternatives: Vec<_> = (0..1000).map(|number| json!({ "const": number })).collect();
    let wide = json!({ "items": { "oneOf": alternatives } });
    assert_eq!(validate(&wide, "[1, 999]"), Ok(()));
    let refused = validate(&wide, &json!(vec![999; 2000]).to_string()).unwrap_err().to_string();
    assert!(refused.contains("too long"), "{refused}");
}

#[test]
fn tagged_arguments_may_refer_to_any_part_of_their_tool() {
    let vocabulary = vocabulary();
    let cell =
        json!({ "type": "object", "properties": { "row": { "type": "integer" } }, "required": ["row"] });
    for (end, value) in [
        (json!({ "$ref": "#/properties/the%20start" }), r#"{"row": 1}"#),
        (json!({ "type": "array", "items": { "$ref": "#/properties/the%20start/properties/row" } }), "[1]"),
        (json!({ "type": "array", "items": { "$ref": "#" } }), r#"[{"end": []}]"#),
    ] {
        let schema =
            json!({ "type": "object", "properties": { "the start": cell, "end": end }, "required": ["end"] });
        let source = tagged_call(&[(String::new(), &schema)], ArgumentTags::Parameter, "</function>");
        check(&source).unwrap_or_else(|error| panic!("{schema}: {error}"));
        for (value, is_whole) in [(value, true), ("[true]", false)] {
            let text = format!("<parameter=end>\n{value}\n</parameter>\n</function>");
            assert_eq!(taken(&vocabulary, &source, &text).1, is_whole, "{schema}: {value}");
        }
    }
}

#[test]
fn maximally_nested_schemas_compile() {
    let mut schema = json!({ "type": "string" });
    for _ in 0..58 {
        schema = json!({ "type": "object", "properties": { "a": schema }, "minProperties": 1 });
    }
    assert_eq!(check(&lenient(&schema)), Ok(()));
    assert_eq!(check_validation(&schema), Ok(()));
}

#[test]
fn every_price_in_cents_is_a_multiple_of_a_cent() {
    let price = json!({ "type": "number", "multipleOf": 0.01 });
    let schema = json!({ "type": "array", "items": price, "uniqueItems": true });
    let prices: Vec<_> = (1..=10_000).map(|cents| format!("{}.{:02}", cents / 100, cents % 100)).collect();
    validate(&schema, &format!("[{}]", prices.join(", "))).unwrap();

    let error = validate(&schema, "[19.99, 19.995]").unwrap_err().to_string();
    assert!(error.contains("`#/1` violates `multipleOf`"), "{error}");
}

#[test]
fn alternatives_that_fail_at_once_use_up_the_steps_too() {
    let alternatives: Vec<_> = (0..2000).map(|nth| json!({ "const": nth, "maxProperties": 1 })).collect();
    let schema = json!({ "type": "array", "items": { "anyOf": alternatives } });
    let answer = |items: usize| json!(vec![1999; items]).to_string();

    validate(&schema, &answer(100)).unwrap();
    assert!(validate(&schema, &answer(1000)).unwrap_err().to_string().contains("too long"));
}

/// The library would build a tree of errors that doubles with each level of the answer.
#[test]
fn a_wrong_answer_to_alternatives_that_recurse_is_refused_in_bounded_memory() {
    let list = json!({ "type": "array", "items": { "$ref": "#" }, "minItems": 1 });
    let names: Vec<_> = (0..2000).map(|number| format!("n{number}")).collect();
    let record = json!({ "type": "object", "required": names, "additionalProperties": { "$ref": "#" } });
    let lists = format!("{}{}", "[".repeat(100), "]".repeat(100));
    let records = format!("{}1{}", r#"{"a":"#.repeat(100), "}".repeat(100));

    for (schema, answer) in [
        (json!({ "oneOf": [list, list] }), &lists),
        (json!({ "anyOf": [list, list, list] }), &lists),
        (json!({ "anyOf": [{ "allOf": [list, list] }, { "if": true, "then": list }] }), &lists),
        (json!({ "anyOf": [record, record] }), &records),
    ] {
        check_validation(&schema).unwrap();
        let error = validate(&schema, answer).unwrap_err().to_string();
        assert!(error.contains("violates the schema") || error.contains("too long"), "{error}");
    }
}
