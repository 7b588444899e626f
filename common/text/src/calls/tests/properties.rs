//! Seeded properties of the reader.

use super::faults::{with_json, with_tags};
use super::*;

const FRAGMENTS: [&str; 40] = [
    "<tool_call>",
    "</tool_call>",
    "<function=read>",
    "</function>",
    "<parameter=path>",
    "<parameter=kinds>",
    "</parameter>",
    "<arg_key>",
    "</arg_value>",
    "</invoke>",
    "<|tool_call>call:read",
    "<tool_call|>",
    "<|\"|>",
    "[TOOL_CALLS]",
    "[ARGS]",
    "<think>",
    "</think>",
    "<|end|>",
    "<|message|>",
    "```",
    "\"name\"",
    "\\ud83c",
    "null",
    "{",
    "}",
    "[",
    "]",
    "\"",
    "'",
    "\\",
    ",",
    ":",
    "\n",
    " ",
    "\t",
    "<",
    "é",
    "🍐",
    "12",
    "pears and plums in a row",
];
/// Fragments from here on are no tags.
const FIRST_PLAIN: usize = 19;

/// `SplitMix64`.
struct Random(u64);

impl Random {
    fn below(&mut self, bound: usize) -> usize {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        ((mixed ^ (mixed >> 31)) % bound as u64) as usize
    }

    fn text(&mut self, fragments: &[&str], most: usize) -> String {
        (0..self.below(most + 1)).map(|_| fragments[self.below(fragments.len())]).collect()
    }

    fn split<'a>(&mut self, text: &'a str) -> Vec<&'a str> {
        let mean = 1 + self.below(12);
        text.split_inclusive(|_| self.below(mean) == 0).collect()
    }

    /// Arguments, and a call with them in some format.
    fn call(&mut self) -> (Value, String) {
        let text = self.text(&FRAGMENTS[FIRST_PLAIN..], 40);
        let kinds = json!([self.text(&FRAGMENTS[FIRST_PLAIN..], 40)]);
        let arguments = json!({ "text": text, "kinds": kinds });
        let tagged = with_tags(&[("text", &text), ("kinds", &kinds.to_string())]);
        let mut answers: Vec<String> = with_json(&arguments.to_string()).into_iter().chain(tagged).collect();
        (arguments, answers.swap_remove(self.below(answers.len())))
    }
}

#[test]
fn any_argument_value_round_trips() {
    for seed in 0..500 {
        let mut random = Random(seed);
        let (arguments, answer) = random.call();
        let parts = delivered(events(&random.split(&answer), false));
        assert_eq!(parts, [call("write", arguments)], "seed {seed}: {answer}");
    }
}

#[test]
fn malformed_output_parsing_is_independent_of_chunking() {
    for seed in 0..1000 {
        let mut random = Random(seed);
        let mut answer =
            ["", "", "<think>"][random.below(3)].to_owned() + &random.call().1 + &random.call().1;
        for _ in 0..random.below(4) {
            let places: Vec<usize> = answer.char_indices().map(|(at, _)| at).collect();
            let start = random.below(places.len());
            let end = (start + random.below(12)).min(places.len() - 1);
            answer.replace_range(places[start]..places[end], &random.text(&FRAGMENTS, 3));
        }
        let is_cut = random.below(2) == 0;
        let whole = events(&[&answer], is_cut);
        assert_eq!(events(&random.split(&answer), is_cut), whole, "seed {seed}: {answer}");
        delivered(whole);
    }
}

/// Bounded lookahead is what makes the time linear: no text is read again and again.
#[test]
fn parser_buffer_is_bounded() {
    let openings = [
        "",
        "<tool_call>",
        "<tool_call>{\"name\":",
        "<tool_call><function=read><parameter=kinds>",
        "<tool_call><function=read><parameter=path>a</parameter>",
        "<|tool_call>call:read{",
        "[TOOL_CALLS]read[ARGS]{}",
        "<|tool_call_start|>[read(",
        "<|tool_call_start|>[read(), ",
    ];
    for opening in openings {
        for fragment in FRAGMENTS {
            let mut reader = crate::calls::CallReader::new(tools());
            reader.push(opening, &mut Vec::new());
            reader.push(&fragment.repeat(2000 / fragment.len()), &mut Vec::new());
            assert!(reader.unread_bytes() < 1000, "{opening}{fragment}");
        }
    }
}
