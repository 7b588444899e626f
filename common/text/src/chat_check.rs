//! Tries a chat template on the conversations that every client sends, before a model is stored.

use pomona_common::protocol::control::TextBundle;
use serde_json::{Map, Value, json};

use crate::template::Template;
use crate::{Call, Conversation, Message, TemplateError, ToolCall};

const QUESTION: &str = "Which pears are ripe?";
const CALL_ID: &str = "call00001";

/// The outcomes of one message, several turns, a conversation with a tool, and one with a call and its result.
#[derive(Debug, Clone)]
pub struct ChatCheck([Result<(), TemplateError>; 4]);

impl ChatCheck {
    /// Needs no tokenizer.
    pub fn of(bundle: &TextBundle) -> Self {
        let template = Template::new(bundle, &[]);
        let turns = [("system", "Be brief."), ("user", "Hi"), ("assistant", "Hello"), ("user", QUESTION)];
        let turns = turns.map(|(role, text)| Message::new(role, text));
        let (tools, variables) = ([tool()], Map::new());
        let with_call = [&turns[..], &call_and_result()].concat();

        let samples =
            [(&turns[3..], &tools[..0]), (&turns, &tools[..0]), (&turns, &tools), (&with_call, &tools)];
        Self(samples.map(|(messages, tools)| {
            let conversation = Conversation {
                messages,
                tools,
                callable: None,
                required: None,
                variables: &variables,
                grammar: None,
            };
            let rendered = template.as_ref().map_err(Clone::clone)?.render(&conversation)?;
            if rendered.text.contains(QUESTION) {
                Ok(())
            } else {
                Err(TemplateError::Broken("it leaves out the user's message".to_owned()))
            }
        }))
    }

    /// Why the model cannot answer even one message.
    pub fn error_of_every_chat(&self) -> Option<&TemplateError> {
        self.0[0].as_ref().err()
    }

    /// The same, or a fault in another conversation. A template may rightly refuse what its model does not know.
    pub fn fault(&self) -> Option<&TemplateError> {
        let mut errors = self.0.iter().filter_map(|outcome| outcome.as_ref().err());
        self.error_of_every_chat()
            .or_else(|| errors.find(|error| !matches!(error, TemplateError::Refused(_))))
    }

    /// The error of a conversation that an earlier template renders.
    pub fn regression_from(&self, earlier: &Self) -> Option<&TemplateError> {
        let mut rendered_before = self.0.iter().zip(&earlier.0).filter(|(_, before)| before.is_ok());
        rendered_before.find_map(|(outcome, _)| outcome.as_ref().err())
    }
}

fn tool() -> Value {
    let properties = json!({ "tree": { "type": "string", "description": "A tree's name" } });
    let parameters = json!({ "type": "object", "properties": properties, "required": ["tree"] });
    json!({ "type": "function", "function": { "name": "look", "description": "Looks at a tree", "parameters": parameters } })
}

fn call_and_result() -> [Message; 2] {
    let function = Call { name: "look".to_owned(), arguments: json!({ "tree": "first" }) };
    let call = ToolCall { id: CALL_ID.to_owned(), kind: "function", function };
    [
        Message { tool_calls: vec![call], ..Message::new("assistant", "") },
        Message {
            tool_call_id: Some(CALL_ID.to_owned()),
            name: Some("look".to_owned()),
            ..Message::new("tool", "two")
        },
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    const SOUND: &str = "{% for m in messages %}<{{ m.role }}>{{ m.content }}{% endfor %}";

    fn check(template: &str) -> ChatCheck {
        let bundle = TextBundle {
            tokenizer_json: Vec::new(),
            chat_template: template.to_owned(),
            stop_tokens: Vec::new(),
            bos_token: String::new(),
            eos_token: String::new(),
            add_bos: false,
            vocab: 0,
        };
        ChatCheck::of(&bundle)
    }

    fn under(condition: &str, expression: &str) -> String {
        format!("{{% if {condition} %}}{{{{ {expression} }}}}{{% endif %}}{SOUND}")
    }

    #[test]
    fn faults_are_found_wherever_a_usual_conversation_meets_them() {
        for (template, fails_every_chat) in [
            (String::new(), true),
            (SOUND.replace("endfor", "end for"), true),
            (SOUND.replace("m.content", "m.contnt"), true),
            (SOUND.replace("m.content", "m.content | trm"), true),
            (under("true", "raise_exception('never')"), true),
            (SOUND.replace("in messages", "in messages[:1]"), false),
            (under("tools", "nothing(tools)"), false),
            (under("messages | length > 4", "nothing()"), false),
        ] {
            let broken = check(&template);
            assert_eq!(broken.error_of_every_chat().is_some(), fails_every_chat, "{template}");
            assert!(
                broken.fault().is_some() && broken.regression_from(&check(SOUND)).is_some(),
                "{template}"
            );
            assert!(
                broken.regression_from(&broken).is_none() && check(SOUND).regression_from(&broken).is_none()
            );
        }
    }

    #[test]
    fn a_refusal_of_tools_is_no_fault_unless_the_earlier_template_took_them() {
        let refusing = check(&under("tools", "raise_exception('no tools')"));

        assert!(check(SOUND).fault().is_none() && refusing.fault().is_none());
        assert!(refusing.regression_from(&check(SOUND)).is_some());
    }
}
