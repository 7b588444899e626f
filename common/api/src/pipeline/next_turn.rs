//! Renders a turn that continues a conversation of which only the token ids are known.

use pomona_text::{Conversation, Message, Rendered, TemplateError};

use crate::request::conversation::Content;

/// Stands for the last answer: a noncharacter, which no template has.
const ANSWER: &str = "\u{fdd1}";

/// A model's chat template, with or without images.
type Template<'a> = &'a dyn Fn(&Conversation<'_>) -> Result<Rendered, TemplateError>;

/// The text between the last answer's final token and the next answer. Unlike a new conversation, it closes the
/// assistant's turn, and repeats neither the template's header nor its default system prompt.
pub(crate) fn render(template: Template<'_>, turn: &Conversation<'_>) -> Result<Rendered, TemplateError> {
    let has_all = |rendered: &Rendered| {
        let mut systems = turn.messages.iter().filter(|message| message.role == "system");
        systems.all(|system| rendered.text.contains(system.content.trim()))
    };
    if let Some(rendered) = after_answer(template, turn).filter(has_all) {
        return Ok(rendered);
    }
    // Some templates put every system prompt at the front.
    let messages = [join(turn.messages)];
    let joined = Conversation { messages: &messages, ..*turn };
    after_answer(template, &joined).map_or_else(|| template(turn), Ok)
}

/// One user message with the texts and images of all.
fn join(messages: &[Message]) -> Message {
    let mut content = Content::default();
    for message in messages {
        content.append(Content { images: message.images.clone(), ..message.content.clone().into() });
    }
    content.into_message("user")
}

/// `None` if the template refuses earlier turns, or leaves them out.
fn after_answer(template: Template<'_>, turn: &Conversation<'_>) -> Option<Rendered> {
    let mut messages = vec![Message::new("user", "Hi"), Message::new("assistant", ANSWER)];
    messages.extend_from_slice(turn.messages);
    let whole = Conversation { messages: &messages, ..*turn };
    let mut rendered = template(&whole).ok()?;
    let end = rendered.text.find(ANSWER)? + ANSWER.len();
    rendered.text.replace_range(..end, "");
    Some(rendered)
}

#[cfg(test)]
mod tests {
    use pomona_common::protocol::control::TextBundle;
    use pomona_text::ModelText;
    use serde_json::Map;

    use super::*;

    fn rendered(template: &str, messages: &[Message]) -> String {
        let bundle = TextBundle {
            tokenizer_json: br#"{"version":"1.0","model":{"type":"BPE","vocab":{"a":0},"merges":[]}}"#
                .to_vec(),
            chat_template: template.to_owned(),
            stop_tokens: Vec::new(),
            bos_token: String::new(),
            eos_token: String::new(),
            add_bos: false,
            vocab: 1,
        };
        let turn = Conversation {
            messages,
            tools: &[],
            callable: None,
            required: None,
            variables: &Map::new(),
            grammar: None,
        };
        let text = ModelText::new(bundle).unwrap();
        render(&|turn| text.render_chat(turn), &turn).unwrap().text
    }

    #[test]
    fn a_turn_closes_the_last_answer_and_has_no_header() {
        let template =
            "HEADER{% for m in messages %}({{ m.role }}){{ m.content }}(end){% endfor %}(assistant)";
        let text = rendered(template, &[Message::new("user", "Which?")]);
        assert_eq!(text, "(end)(user)Which?(end)(assistant)");
    }

    #[test]
    fn a_system_prompt_is_kept_where_the_template_moves_it_to_the_front() {
        let template = "{% for m in messages if m.role == 'system' %}[{{ m.content }}]{% endfor %}\
            {% for m in messages if m.role != 'system' %}({{ m.role }}){{ m.content }}{% endfor %}(assistant)";
        let text = rendered(template, &[Message::new("system", "Be brief."), Message::new("user", "Which?")]);
        assert!(text.contains("Be brief.") && text.ends_with("Which?(assistant)"), "{text}");
    }
}
