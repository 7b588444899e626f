//! Finds the prefixes of a chat prompt that later prompts will share, as hints for the prefix cache.
//!
//! Only the template knows where a message ends. So shorter or altered conversations (probes) are rendered and compared
//! with the prompt's text. The text on one side of each boundary is then tokenised, and compared with the prompt's ids.

use crate::conversation::{Conversation, Message, PlacedImage};
use crate::template::Template;
use crate::{ModelText, TextError};

/// Shorter prompts are prefilled in a step or two, and get no boundaries.
const MIN_PROMPT_TOKENS: usize = 256;
/// Shorter prefixes, such as a template's header, are not worth a checkpoint.
const MIN_PREFIX_TOKENS: usize = 64;
/// Factor by which the prompt up to the end of its first system message has to be longer than the further ones, to get
/// the first boundary.
const MIN_LASTING_FACTOR: usize = 3;
/// Content of a probe's own messages: a noncharacter, which differs from every real message at once.
const PROBE_TEXT: &str = "\u{fdd1}";

/// A chat prompt as token ids.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct EncodedChat {
    pub ids: Vec<u32>,
    /// Strictly ascending token counts, below the prompt's: the ends of system prompt and tools, of the last user
    /// message, and of the last message.
    pub boundaries: Vec<u32>,
    /// In the prompt's order, each at most once. An image that the template dropped is missing.
    pub images: Vec<PlacedImage>,
}

impl ModelText {
    /// Tokenises `text`, which [`ModelText::render_chat`] made of `conversation`, and finds its boundaries.
    ///
    /// # Errors
    /// As [`ModelText::encode`]. A template that fails for a probe only loses that boundary.
    pub fn encode_chat(&self, conversation: &Conversation<'_>, text: &str) -> Result<EncodedChat, TextError> {
        let messages = || self.as_plain_messages(conversation.split_continued().0);
        self.encode_with_boundaries(conversation, messages, text, |text| {
            Ok(EncodedChat { ids: self.encode(text)?, ..EncodedChat::default() })
        })
    }

    /// `messages` gives those that the template got for `text`, and `encode` tokenises any part of `text`.
    pub(crate) fn encode_with_boundaries(
        &self,
        conversation: &Conversation<'_>,
        messages: impl FnOnce() -> Vec<Message>,
        text: &str,
        encode: impl Fn(&str) -> Result<EncodedChat, TextError>,
    ) -> Result<EncodedChat, TextError> {
        let mut chat = encode(text)?;
        if let Ok(template) = &self.template
            && chat.ids.len() >= MIN_PROMPT_TOKENS
        {
            for offset in (Probes { template, conversation, text }).offsets(&messages()).into_iter().flatten()
            {
                let sides = text.split_at(text.floor_char_boundary(offset));
                // The engine computes the last token for its logits.
                let count = tokens_before(sides, &chat.ids, &encode)?.min(chat.ids.len() - 1);
                chat.boundaries.extend((count >= MIN_PREFIX_TOKENS).then_some(count as u32));
            }
            chat.boundaries.sort_unstable();
            chat.boundaries.dedup();
        }
        Ok(chat)
    }
}

struct Probes<'a> {
    template: &'a Template,
    conversation: &'a Conversation<'a>,
    /// The prompt that probes are compared with.
    text: &'a str,
}

impl Probes<'_> {
    /// Byte offsets of the three boundaries.
    fn offsets(&self, messages: &[Message]) -> [Option<usize>; 3] {
        let system = messages.iter().take_while(|message| message.role == "system");
        let (system, turns) = messages.split_at(system.count());
        // Later system messages reach many templates as user messages.
        let is_question = |message: &Message| matches!(message.role.as_str(), "user" | "system");
        let question = turns.iter().rposition(is_question);
        [
            self.end_of_lasting_system(system),
            question.and_then(|at| self.end_of_question(&messages[..=system.len() + at])),
            self.shared(messages, false),
        ]
    }

    /// Leaves out short system messages behind long instructions or tools. Codex's second one changes with the project,
    /// and after a compaction: prefilling it again costs less than losing the checkpoint of the first.
    fn end_of_lasting_system(&self, system: &[Message]) -> Option<usize> {
        let further_bytes: usize = system.iter().skip(1).map(|message| message.content.len()).sum();
        let end_of_first = if further_bytes > 0 { self.end_of_system(&system[..1]) } else { None };

        let lasting = end_of_first.filter(|end| MIN_LASTING_FACTOR * further_bytes <= *end);
        lasting.or_else(|| self.end_of_system(system))
    }

    fn end_of_system(&self, system: &[Message]) -> Option<usize> {
        let shared = self.shared(&followed_by(system, &["user"]), true)?;
        // White space may join the first word of another conversation in one token.
        Some(self.text.as_bytes()[..shared].trim_ascii_end().len())
    }

    /// Stops before the generation prompt, so that all turns of a tool loop name the same position.
    fn end_of_question(&self, asked: &[Message]) -> Option<usize> {
        let with_next_question = self.shared(&followed_by(asked, &["assistant", "user"]), true)?;
        Some(with_next_question.min(self.shared(asked, false)?))
    }

    /// Bytes at the start of the prompt that these messages render to as well.
    fn shared(&self, messages: &[Message], add_generation_prompt: bool) -> Option<usize> {
        let probe = self.template.render_messages(self.conversation, messages, add_generation_prompt);
        let probe = probe.ok()?;
        let pairs = probe.bytes().zip(self.text.bytes());
        Some(pairs.take_while(|(probe, prompt)| probe == prompt).count())
    }
}

fn followed_by(messages: &[Message], roles: &[&str]) -> Vec<Message> {
    let probes = roles.iter().map(|role| Message::new(role, PROBE_TEXT));
    messages.iter().cloned().chain(probes).collect()
}

/// Counts the `ids` of a prompt that lie wholly in the text `before` a boundary.
fn tokens_before(
    (before, after): (&str, &str),
    ids: &[u32],
    encode: impl Fn(&str) -> Result<EncodedChat, TextError>,
) -> Result<usize, TextError> {
    // Two boundaries of a long conversation are near its end, and each turn has to find them.
    if after.len() < before.len()
        && let Some(earlier) = ids.strip_suffix(&encode(after)?.ids[..])
    {
        return Ok(earlier.len());
    }
    Ok(encode(before)?.ids.iter().zip(ids).take_while(|(own, prompts)| own == prompts).count())
}

#[cfg(test)]
mod tests {
    use pomona_common::protocol::control::TextBundle;
    use serde_json::{Map, Value, json};

    use super::*;

    const TURNS: &str = "{% for m in messages %}<s>{{ m.role }}:{{ m.content }};{% endfor %}";
    const GENERATION_PROMPT: &str = "{% if add_generation_prompt %}<s>assistant:{% endif %}";

    /// One token for each printable ASCII character, and for `é`, `<s>` and `:Q`.
    fn model(template: &str) -> ModelText {
        let singles = (' '..='~').chain(['é']).map(String::from);
        let tokens = ["<s>".to_owned(), ":Q".to_owned()].into_iter().chain(singles);
        let vocab: Map<String, Value> = tokens.zip(0u32..).map(|(token, id)| (token, id.into())).collect();
        let special = json!({ "id": 0, "content": "<s>", "single_word": false, "lstrip": false, "rstrip": false,
            "normalized": false, "special": true });
        let tokenizer = json!({ "version": "1.0", "added_tokens": [special], "decoder": { "type": "Fuse" },
            "model": { "type": "BPE", "vocab": vocab, "merges": [": Q"] } });
        let bundle = TextBundle {
            tokenizer_json: tokenizer.to_string().into_bytes(),
            chat_template: template.into(),
            stop_tokens: Vec::new(),
            bos_token: String::new(),
            eos_token: String::new(),
            add_bos: false,
            vocab: 98,
        };
        ModelText::new(bundle).unwrap()
    }

    /// The text after each boundary.
    fn suffixes(template: &str, turns: &[(&str, &str)]) -> Vec<String> {
        let model = model(template);
        let messages: Vec<Message> = turns.iter().map(|(role, text)| Message::new(role, *text)).collect();
        let conversation = Conversation {
            messages: &messages,
            tools: &[],
            callable: None,
            required: None,
            variables: &Map::new(),
            grammar: None,
        };
        let text = model.render_chat(&conversation).unwrap().text;
        let EncodedChat { ids, boundaries, .. } = model.encode_chat(&conversation, &text).unwrap();
        assert_eq!(ids, model.encode(&text).unwrap());
        let after = |boundary: &u32| model.text_of(&ids[*boundary as usize..]);
        boundaries.iter().map(after).collect()
    }

    #[test]
    fn boundaries_count_tokens_after_wide_characters_and_escaped_special_tokens() {
        // A template that shows tools keeps their results as they are.
        let template = format!("{{{{ tools or '' }}}}{TURNS}{GENERATION_PROMPT}");
        let rules = "é <s> ".repeat(60);
        let turns = [("system", &*rules), ("user", "a"), ("assistant", "b"), ("tool", "c")];
        let expected = [
            "a;<s>assistant:b;<s>tool:c;<s>assistant:",
            "<s>assistant:b;<s>tool:c;<s>assistant:",
            "<s>assistant:",
        ];
        assert_eq!(suffixes(&template, &turns), expected);
    }

    #[test]
    fn the_first_boundary_lies_before_short_further_system_messages() {
        let (template, long) = (format!("{TURNS}{GENERATION_PROMPT}"), "r".repeat(300));
        for (second, is_behind) in [("Project x", true), (&*long, false)] {
            let turns = [("system", &*long), ("system", second), ("user", "a")];
            assert_eq!(suffixes(&template, &turns)[0].contains(second), is_behind);
        }
    }

    #[test]
    fn tools_before_a_short_first_system_message_count_towards_its_length() {
        let template = format!("{}{TURNS}{GENERATION_PROMPT}", "tool ".repeat(60));
        let turns = [("system", "Be brief."), ("system", "Project x"), ("user", "a")];
        assert!(suffixes(&template, &turns)[0].contains("Project x"));
    }

    #[test]
    fn a_token_across_a_boundary_is_not_shared() {
        let (template, rules) = (format!("{TURNS}{GENERATION_PROMPT}"), "r".repeat(300));
        let turns = [("system", &*rules), ("user", "Q"), ("assistant", "begun")];
        assert_eq!(suffixes(&template, &turns), [":Q;<s>assistant:begun", "<s>assistant:begun"]);
    }

    #[test]
    fn a_failed_probe_loses_only_its_boundary() {
        let picky = "{% if messages | length > 2 %}{{ raise_exception('no') }}{% endif %}";
        let broken = "{% if not add_generation_prompt %}{{ missing() }}{% endif %}";
        let rules = "r".repeat(300);
        let turns = [("system", &*rules), ("user", "a")];
        let with = |check: &str| suffixes(&format!("{check}{TURNS}{GENERATION_PROMPT}"), &turns);
        assert_eq!(with(picky), ["a;<s>assistant:", "<s>assistant:"]);
        assert_eq!(with(broken), ["a;<s>assistant:"]);
    }

    #[test]
    fn short_or_whole_prompt_prefixes_yield_no_boundary() {
        let (short, long) = ("r".repeat(100), "é".repeat(300));
        assert!(suffixes(TURNS, &[("system", &short), ("user", "a")]).is_empty());
        assert!(suffixes(TURNS, &[("user", &long[..400])]).is_empty());
        assert_eq!(suffixes(TURNS, &[("user", &long)]), [";"]);
    }
}
