//! Time of a mask over the tokens of a real model, for ordinary schemas. The last line is a JSON object.
#![allow(clippy::print_stdout, reason = "a benchmark")]

use std::time::Instant;

use pomona_common::quantile::quantile;
use pomona_grammar::{Constraint, Schema, Vocabulary, json};
use serde_json::json;

const ANSWERS: usize = 200;
const TOKENS: usize = 100;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let tokenizer = std::fs::read(std::env::var("POMONA_BENCH_TOKENIZER")?)?;
    let began = Instant::now();
    let vocabulary = Vocabulary::new(&tokenizer)?;
    let read_ms = began.elapsed().as_secs_f64() * 1e3;
    let text = json!({ "type": "string", "minLength": 20 });
    let file = json!({ "type": "object", "properties": { "path": text, "lines": { "type": "array",
        "items": { "type": "integer" }, "minItems": 2 } }, "required": ["path", "lines"], "additionalProperties": false });
    let schema = json!({ "type": "object", "properties": { "summary": text, "files": { "type": "array", "items": file,
        "minItems": 3 }, "kind": { "enum": ["bug", "feature"] } }, "required": ["summary", "kind", "files"] });
    let source = json(Schema { schema: &schema, is_lenient: false });
    let (mut masks, mut starts) = (Vec::new(), Vec::new());
    let mut random = 0x9e37_79b9_7f4a_7c15_u64;
    for _ in 0..ANSWERS {
        let began = Instant::now();
        let mut constraint = Constraint::new(&vocabulary, &source, &[0])?;
        starts.push(began.elapsed().as_secs_f64() * 1e3);
        for _ in 0..TOKENS {
            let draw = |_| {
                random ^= random << 13;
                random ^= random >> 7;
                random ^= random << 17;
                (random % 1000) as f32
            };
            let mut logits: Vec<f32> = (0..49_152).map(draw).collect();
            let began = Instant::now();
            constraint.mask(&mut logits)?;
            let best = logits.iter().enumerate().max_by(|a, b| a.1.total_cmp(b.1));
            let best = best.map_or(0, |(token, _)| token as u32);
            if best == 0 {
                break;
            }
            constraint.accept(&[best])?;
            masks.push(began.elapsed().as_secs_f64() * 1e3);
            if constraint.is_complete() {
                break;
            }
        }
    }
    let figures = json!({
        "tokenizer read, ms": read_ms,
        "schema compiled, p50 ms": quantile(&starts, 0.5),
        "token masked, p50 ms": quantile(&masks, 0.5),
        "token masked, p99 ms": quantile(&masks, 0.99),
    });
    println!("{}", json!({ "figures": figures, "raw": {} }));
    Ok(())
}
