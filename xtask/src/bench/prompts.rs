//! Short requests of one person beside the long prompts of another, and how long these take to be read.

use std::path::Path;
use std::time::Duration;

use anyhow::Context;
use pomona_rig::http;
use serde_json::{Value, json};

use super::{quantile, rivals, work_folder};
use crate::load::{Answer, Server, one, text};

/// Tokens of long prompts; SmolLM2's context is 8,192.
const LONG: [usize; 2] = [4000, 8000];
/// Short requests one after the other.
const SHORT: usize = 12;
/// Long prompts at once.
const CROWD: usize = 4;

pub(super) fn prompts(programs: &Path) -> anyhow::Result<(Value, Value)> {
    let rivals = rivals::in_f32(programs, &work_folder("prompts")?, &["f32"])?;
    let (ours, theirs) = (&rivals.ours, &rivals.theirs);
    short(ours)?;
    short(theirs)?;
    let idle = shorts(ours)?;
    let usual = quantile(&idle, 0.5);
    let mut figures = json!({ "short_idle_s": usual });
    let mut alone = 0.0;
    for tokens in LONG {
        let (read, reference) = (long(ours, tokens)?, long(theirs, tokens)?);
        alone = read.whole_s;
        figures[format!("read_{tokens}")] = json!({
            "pomona_s": read.whole_s, "mlx_lm_s": reference.whole_s, "ratio": read.whole_s / reference.whole_s,
            "prompt_tokens": read.prompt_tokens,
        });
    }
    let most = LONG[LONG.len() - 1];
    let (beside, delayed) = std::thread::scope(|scope| -> anyhow::Result<_> {
        let reading = scope.spawn(|| long(ours, most));
        std::thread::sleep(Duration::from_secs(1));
        let beside = shorts(ours)?;
        let delayed = reading.join().map_err(|_| anyhow::anyhow!("a client panicked"))??;
        Ok((beside, delayed.whole_s))
    })?;
    let crowd = beside_a_crowd(ours, most)?;
    let slowest = |samples: &[f64]| quantile(samples, 1.0);
    figures["beside one"] = json!({
        "short_slowest_s": slowest(&beside), "ratio": slowest(&beside) / usual, "long_delayed_by": delayed / alone - 1.0,
    });
    figures[format!("beside {CROWD}")] =
        json!({ "short_slowest_s": slowest(&crowd), "ratio": slowest(&crowd) / usual });
    Ok((figures, json!({ "idle_s": idle, "beside_one_s": beside, "beside_crowd_s": crowd })))
}

/// Short requests while several long prompts are read; the clients of these leave once that is over.
fn beside_a_crowd(server: &Server, tokens: usize) -> anyhow::Result<Vec<f64>> {
    let agent = http::agent();
    let mut waiting = Vec::new();
    for i in 0..CROWD {
        let prompt = format!("{i}. {}", text(tokens - 100));
        let body = json!({
            "model": server.model, "stream": true, "max_tokens": 4,
            "messages": [{ "role": "user", "content": prompt }],
        });
        // The headers come at once, the answer much later.
        let response = agent
            .post(format!("{}/chat/completions", server.base))
            .send_json(&body)
            .context("a long prompt is refused")?;
        anyhow::ensure!(response.status().is_success(), "a long prompt is refused: {}", response.status());
        waiting.push(response);
    }
    std::thread::sleep(Duration::from_secs(1));
    shorts(server)
}

fn long(server: &Server, tokens: usize) -> anyhow::Result<Answer> {
    // The nonce and the template take their part.
    one(&http::agent(), server, &server.model, &text(tokens - 100), 4, &json!({}))
}

fn short(server: &Server) -> anyhow::Result<f64> {
    let question = "What is the capital of France?";
    Ok(one(&http::agent(), server, &server.model, question, 16, &json!({}))?.whole_s)
}

fn shorts(server: &Server) -> anyhow::Result<Vec<f64>> {
    (0..SHORT).map(|_| short(server)).collect()
}
