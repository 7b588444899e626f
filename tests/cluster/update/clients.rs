//! The clients that ask during an update.

use std::collections::BTreeMap;
use std::sync::RwLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use pomona_tests::batches::Client;
use serde_json::{Value, json};

use crate::rolling_restart::{ask, assert_complete_and_repeatable};

/// `ask` sends interactive requests for odd numbers.
const EDITOR: usize = 1;
const PAUSE: Duration = Duration::from_millis(200);

/// What the team's endpoint has done with one client's requests.
#[derive(Default)]
pub(super) struct Outcomes {
    pub(super) answered: u64,
    /// By status and code.
    refused: BTreeMap<String, u64>,
    longest_gap: Duration,
}

impl Outcomes {
    pub(super) fn figures(&self) -> Value {
        json!({ "answered": self.answered, "refused": self.refused, "longest_gap_s": self.longest_gap.as_secs() })
    }
}

/// Asks a Mac's own endpoint, except while the test has locked `rest`. Asserts that no answer is lost, and counts them.
pub(super) fn edit(port: u16, rest: &RwLock<()>, stop: &AtomicBool) -> usize {
    let mut answers = Vec::new();
    while !stop.load(Ordering::Relaxed) {
        let Ok(_works) = rest.read() else { break };
        answers.push((EDITOR, ask(port, EDITOR)));
    }
    assert_complete_and_repeatable(&answers);
    answers.len()
}

pub(super) fn ask_team(client: Client<'_>, body: &Value, stop: &AtomicBool) -> Outcomes {
    let (mut outcomes, mut answered_at) = (Outcomes::default(), Instant::now());
    while !stop.load(Ordering::Relaxed) {
        let (status, answer) = client.call("POST", "/v1/chat/completions", body);
        outcomes.longest_gap = outcomes.longest_gap.max(answered_at.elapsed());
        let refusal = match status {
            200 => {
                (outcomes.answered, answered_at) = (outcomes.answered + 1, Instant::now());
                continue;
            }
            0 => "no connection".to_owned(),
            // A client would try these again. Any other says that a key or a model is gone.
            429 | 500.. => format!("{status} {}", answer["error"]["code"].as_str().unwrap_or_default()),
            _ => panic!("{status}: {answer}"),
        };
        *outcomes.refused.entry(refusal).or_default() += 1;
        std::thread::sleep(PAUSE);
    }
    outcomes
}
