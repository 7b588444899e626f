//! Finds out in which roles a template takes images, and moves the others into user turns.

use std::mem::take;

use serde_json::Value;

use super::rules::{Rules, conversation, marker, tool};
use super::turns;
use crate::conversation::Message;
use crate::image_tags;

/// Texts that templates write for an image: Qwen's, Gemma 4's, Gemma 3's, Mistral's and SmolVLM's.
const MARKS: [&str; 5] =
    ["<|vision_start|><|image_pad|><|vision_end|>", "<|image|>", "<start_of_image>", "[IMG]", "<image>"];
/// For each role, a probe's turns and the position of that role in them.
const PROBES: [(&str, &str, usize); 4] =
    [("system", "su", 0), ("user", "u", 0), ("assistant", "uau", 1), ("tool", "ucr", 2)];
/// Marks the text after a probe's image.
const AFTER_IMAGE: usize = 8;

/// A template's treatment of images. An image that is neither a part nor moved reaches it as a tag in the text.
#[derive(Debug, Default)]
pub(super) struct ImageRules {
    /// The text that it writes for an image part.
    pub(super) mark: Option<&'static str>,
    /// Roles for whose parts it writes the mark and all text.
    roles: Vec<&'static str>,
    /// A user turn changes the prompt before it: Gemma 4 drops earlier reasoning, and Mistral Small 3.2 moves its tools.
    /// Each moved image would then cost the cache of a whole tool loop.
    user_turn_rewrites: bool,
}

impl ImageRules {
    /// Probes a template; `render` gives its prompt for messages, with their images as parts, and tools.
    pub(super) fn find(rules: &Rules, render: impl Fn(&[Message], &[Value]) -> Option<String>) -> Self {
        let tools = [tool()];
        let mark_of = |turns: &str, at: usize| {
            let mut messages = conversation(turns);
            messages[at].content = [marker(at), image_tags::tag(0), marker(AFTER_IMAGE)].concat();
            let text = render(&messages, if turns.contains('r') { &tools } else { &[] })?;
            let has_text = text.contains(&marker(at)) && text.contains(&marker(AFTER_IMAGE));
            let is_written = |mark: &&str| has_text && text.matches(*mark).count() == 1;
            MARKS.into_iter().find(is_written)
        };
        let mark = mark_of("u", 0);
        let probes = PROBES.into_iter();
        let taken = probes.filter(|(_, turns, at)| mark.is_some() && mark_of(turns, *at) == mark);
        let up_to_result = |turns: &str| {
            let mut messages = conversation(turns);
            messages[1].reasoning_content = "Hm.".into();
            let mut text = render(&turns::adapt(messages, rules), &tools)?;
            text.truncate(text.find(&marker(2))?);
            Some(text)
        };
        Self {
            mark,
            roles: taken.map(|(role, ..)| role).collect(),
            user_turn_rewrites: up_to_result("ucr") != up_to_result("ucru"),
        }
    }

    /// Content beside calls is never given as parts: templates drop it, or write it after the results' images.
    pub(super) fn takes_parts(&self, turn: &Message) -> bool {
        turn.tool_calls.is_empty() && self.has_role(turn)
    }

    fn has_role(&self, turn: &Message) -> bool {
        self.roles.iter().any(|role| *role == turn.role)
    }

    fn moves(&self, turn: &Message) -> bool {
        match turn.role.as_str() {
            "user" => false,
            "system" => !self.has_role(turn),
            _ => !self.has_role(turn) && !self.user_turn_rewrites,
        }
    }

    /// Moves the images that the template refuses or drops into a user turn right after their message, or after its run of
    /// results or system messages.
    pub(super) fn move_to_user_turns(&self, messages: Vec<Message>) -> Vec<Message> {
        let mut turns = Vec::with_capacity(messages.len());
        let mut moved = String::new();
        let mut messages = messages.into_iter().peekable();
        while let Some(mut turn) = messages.next() {
            if self.moves(&turn) {
                turn.content = take_images(&turn.content, &mut moved);
            }
            let continues_run =
                |next: &Message| next.role == "tool" || (next.role == "system" && turn.role == "system");
            let is_in_run = messages.peek().is_some_and(continues_run);
            turns.push(turn);
            if !moved.is_empty() && !is_in_run {
                turns.push(Message::new("user", take(&mut moved)));
            }
        }
        turns
    }
}

/// Appends the images of a text to `moved`, with captions, and returns the text with references to them.
fn take_images(text: &str, moved: &mut String) -> String {
    let mut rest = String::with_capacity(text.len());
    for (piece, image) in image_tags::split(text) {
        rest.push_str(piece);
        if let Some(index) = image {
            let number = index.saturating_add(1);
            rest.push_str(&format!("[Image {number} follows]"));
            moved.push_str(&format!("{}[Image {number}]", image_tags::tag(index)));
        }
    }
    rest
}
