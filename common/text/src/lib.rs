//! Text to token ids and back: tokenizer, chat template, incremental decoding, stop strings.
//! Requests are tokenised once, where they enter the cluster.
#![forbid(unsafe_code)]

mod adapt;
mod answer;
mod boundaries;
mod call_format;
mod calls;
mod capabilities;
mod channels;
mod chat_check;
mod conversation;
mod encoder;
mod fim;
mod image_tags;
mod images;
mod input_limits;
mod jinja;
mod normalizer;
mod openai_ids;
mod parser;
mod python_json;
mod reasoning;
mod round_trip;
mod stops;
mod template;
mod token_bytes;
mod tokenizer;
mod turn_end;

use std::sync::Arc;

use aho_corasick::AhoCorasick;
use pomona_common::protocol::control::TextBundle;
use pomona_common::{ChatDefaults, EncoderSpec, ModelTask};
use serde_json::{Map, Value};

pub use answer::{AnswerText, Decoding};
pub use boundaries::EncodedChat;
pub use calls::{Call, Part};
pub use chat_check::ChatCheck;
pub use conversation::{
    AnswerStart, Conversation, Image, Message, PlacedImage, Rendered, RequiredTool, ToolCall,
};
pub use encoder::{InputError, InputTokens};
pub use fim::{ContextFile, EditorContext, EncodedFill, Fill, has_fill_marks};
pub use images::ImageTokens;
pub use jinja::TemplateError;
pub use normalizer::composed;
pub use openai_ids::SpecialTokens;
pub use parser::AnswerParser;
pub use stops::StopStrings;

use conversation::TOKEN_SEPARATOR;
use template::Template;
use tokenizer::Tokenizer;

/// A bundle or a prompt that cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum TextError {
    /// `tokenizer.json` is not a tokenizer.
    #[error("tokenizer.json cannot be used: {0}")]
    Tokenizer(String),
    /// The caller's tokens are not those of the conversation's images.
    #[error("the tokens of the images do not match their number or sizes")]
    ImageTokens,
}

impl From<tokenizers::Error> for TextError {
    fn from(error: tokenizers::Error) -> Self {
        Self::Tokenizer(error.to_string())
    }
}

/// The text side of one model.
#[derive(Debug)]
pub struct ModelText {
    tokenizer: Arc<Tokenizer>,
    /// If unreadable, only chats fail.
    template: Result<Template, TemplateError>,
    /// Finds texts of the tokens that separate turns; some vocabularies have thousands. `None` only beyond the library's
    /// bounds.
    special: Option<AhoCorasick>,
    /// Tokens that the template writes after an answer.
    turn_ends: Vec<u32>,
    /// An ordinary token, with its text. Decoded before others, it keeps a decoder from dropping their first space.
    lead_in: Option<(u32, String)>,
    defaults: ChatDefaults,
    encoder: Option<EncoderSpec>,
    bundle: TextBundle,
}

impl ModelText {
    /// Builds tokenizer and template.
    ///
    /// # Errors
    /// The tokenizer is broken.
    pub fn new(bundle: TextBundle) -> Result<Self, TextError> {
        Ok(Self::build(Arc::new(Tokenizer::new(&bundle.tokenizer_json)?), bundle))
    }

    /// Builds the text side of a model that has the same `tokenizer.json` as this one: they take tens of megabytes each.
    #[must_use]
    pub fn with_same_tokenizer(&self, bundle: TextBundle) -> Self {
        Self::build(self.tokenizer.clone(), bundle)
    }

    fn build(tokenizer: Arc<Tokenizer>, bundle: TextBundle) -> Self {
        let added = tokenizer.added();
        let special = added.values().filter(|token| token.is_special);
        let special: Vec<String> = special.map(|token| token.content.clone()).collect();
        let known = added.iter().filter(|(id, _)| **id < bundle.vocab);
        let added = known.clone().map(|(id, token)| (*id, token.content.as_str()));
        let tags = reasoning::Tags::of_vocabulary(|tag| tokenizer.token_to_id(tag).is_some());
        let template = Template::new(&bundle, &special)
            .map(|template| template.with_added_tokens(added).with_vocabulary_tags(tags));
        Self {
            turn_ends: template.iter().flat_map(|template| turn_end::find(template, known.clone())).collect(),
            template,
            lead_in: answer::lead_in(&tokenizer),
            defaults: ChatDefaults::split(&bundle.chat_template).0,
            special: AhoCorasick::new(special).ok(),
            encoder: EncoderSpec::of_template(&bundle.chat_template),
            tokenizer,
            bundle: TextBundle { tokenizer_json: Vec::new(), ..bundle },
        }
    }

    /// Renders a conversation, ready for the answer.
    ///
    /// # Errors
    /// The model has no template, or it refuses the conversation.
    pub fn render_chat(&self, conversation: &Conversation<'_>) -> Result<Rendered, TemplateError> {
        let template = self.template.as_ref().map_err(Clone::clone)?;
        template.render(&Conversation {
            messages: &self.as_plain_messages(conversation.messages),
            ..*conversation
        })
    }

    /// Whether the template asks for more than a medium effort of reasoning, given `variables` that name none.
    pub fn has_high_default_effort(&self, variables: &Map<String, Value>) -> bool {
        self.template.as_ref().is_ok_and(|template| template.has_high_default_effort(variables))
    }

    fn as_plain_messages(&self, messages: &[Message]) -> Vec<Message> {
        let plain = |message: &Message| self.as_plain_message(message, self.as_plain_text(&message.content));
        messages.iter().map(plain).collect()
    }

    /// Leaves out the images, whose addresses have megabytes. `content` is plain already.
    fn as_plain_message(&self, message: &Message, content: String) -> Message {
        let mut tool_calls = message.tool_calls.clone();
        for call in &mut tool_calls {
            self.make_plain(&mut call.function.arguments);
        }
        Message {
            role: message.role.clone(),
            content,
            reasoning_content: self.as_plain_text(&message.reasoning_content),
            thinking: message.thinking.clone(),
            tool_calls,
            tool_call_id: message.tool_call_id.clone(),
            name: message.name.clone(),
            images: Vec::new(),
            tool_references: Vec::new(),
        }
    }

    fn make_plain(&self, value: &mut Value) {
        match value {
            Value::String(text) => *text = self.as_plain_text(text),
            Value::Array(items) => items.iter_mut().for_each(|item| self.make_plain(item)),
            Value::Object(fields) => fields.values_mut().for_each(|field| self.make_plain(field)),
            Value::Null | Value::Bool(_) | Value::Number(_) => {}
        }
    }

    /// Breaks up names of special tokens, so that a message cannot begin or end a turn.
    fn as_plain_text(&self, text: &str) -> String {
        let text = text.replace(TOKEN_SEPARATOR, "");
        let Some(special) = self.special.as_ref().filter(|special| special.is_match(&text)) else {
            return text;
        };
        let mut plain = String::with_capacity(text.len());
        special.replace_all_with(&text, &mut plain, |_, name, plain| {
            let first = name.chars().next().map_or(0, char::len_utf8);
            plain.push_str(&name[..first]);
            plain.push(TOKEN_SEPARATOR);
            plain.push_str(&name[first..]);
            true
        });
        plain
    }

    /// A parser for an answer that may call these tools.
    pub fn parser(&self, start: &AnswerStart, tools: Arc<[Value]>) -> AnswerParser {
        let template = self.template.as_ref().ok();
        match template.and_then(Template::channels) {
            Some(channels) => AnswerParser::of_channels(channels, start, tools),
            None => AnswerParser::new(start, template.and_then(Template::answer_tags), tools),
        }
    }

    /// Token ids of a text. Names of special tokens are honoured, but for those that a message had.
    ///
    /// # Errors
    /// The tokenizer refuses the text.
    pub fn encode(&self, text: &str) -> Result<Vec<u32>, TextError> {
        let parts = text.split(TOKEN_SEPARATOR).map(|part| self.tokenizer.encode(part));
        Ok(parts.collect::<Result<Vec<_>, _>>()?.concat())
    }

    /// Token ids of a plain completion prompt, with the special tokens that the tokenizer puts around a text: its
    /// `post_processor` says which, or `add_bos_token` of the files that an import made and of older ones.
    ///
    /// # Errors
    /// As [`ModelText::encode`].
    pub fn encode_prompt(&self, text: &str) -> Result<Vec<u32>, TextError> {
        let TextBundle { bos_token, add_bos, .. } = &self.bundle;
        if !bos_token.is_empty() && text.starts_with(bos_token) {
            return self.encode(text);
        }
        let mut ids = self.tokenizer.encode_wrapped(text, None)?.ids().to_vec();
        if let Some(bos) = self.tokenizer.token_to_id(bos_token)
            && *add_bos
            && ids.first() != Some(&bos)
        {
            ids.insert(0, bos);
        }
        Ok(ids)
    }

    pub fn task(&self) -> ModelTask {
        self.encoder().map_or(ModelTask::Chat, |spec| spec.task)
    }

    /// Inputs and outputs of an embedding or rerank model; `None` for a chat model.
    pub fn encoder(&self) -> Option<&EncoderSpec> {
        self.encoder.as_ref()
    }

    /// Tokenises a text for an encoder.
    ///
    /// # Errors
    /// The model is no encoder, or the text has no tokens, or too many without `truncate`.
    pub fn encode_input(&self, text: &str, truncate: bool) -> Result<InputTokens, InputError> {
        let spec = self.encoder().ok_or(InputError::NoEncoder)?;
        encoder::encode(&self.tokenizer, spec, (text, None), truncate)
    }

    /// Tokenises a query and a document as one input of a reranker.
    ///
    /// # Errors
    /// As [`ModelText::encode_input`].
    pub fn encode_pair(
        &self,
        query: &str,
        document: &str,
        truncate: bool,
    ) -> Result<InputTokens, InputError> {
        self.encode_instructed_pair(None, query, document, truncate)
    }

    /// As [`ModelText::encode_pair`]. The instruction replaces the default one of a model that answers `yes` or `no`.
    ///
    /// # Errors
    /// As [`ModelText::encode_input`].
    pub fn encode_instructed_pair(
        &self,
        instruction: Option<&str>,
        query: &str,
        document: &str,
        truncate: bool,
    ) -> Result<InputTokens, InputError> {
        let spec = self.encoder().ok_or(InputError::NoEncoder)?;
        if spec.asks_yes_no {
            let instruction = instruction.unwrap_or(spec.prefix.as_str());
            return encoder::yes_no::encode(self, instruction, (query, document), spec.max_tokens, truncate);
        }
        encoder::encode(&self.tokenizer, spec, (query, Some(document)), truncate)
    }

    /// The text that one token adds to others, for log-probabilities.
    pub fn token_text(&self, id: u32) -> String {
        let behind_other = self.lead_in.as_ref().and_then(|(first, text)| {
            self.text_of(&[*first, id]).strip_prefix(text.as_str()).map(str::to_owned)
        });
        behind_other.unwrap_or_else(|| self.text_of(&[id]))
    }

    /// The text of these tokens, special ones included.
    pub fn text_of(&self, ids: &[u32]) -> String {
        self.tokenizer.decode(ids)
    }

    /// Starts to decode an answer.
    pub fn answer(&self, decoding: Decoding) -> AnswerText {
        let kept = self.template.as_ref().map_or(&[][..], Template::marks);
        let kept = kept.iter().filter_map(|mark| Some((self.tokenizer.token_to_id(mark)?, *mark)));
        let mut answer =
            AnswerText::new(self.tokenizer.clone(), kept.collect(), decoding.keeps_special_tokens);
        if let Some((token, _)) = self.lead_in.as_ref().filter(|_| decoding.continues_text) {
            answer.push(*token);
        }
        answer
    }

    /// Values for what a request leaves out, beside those of sampling.
    pub fn defaults(&self) -> &ChatDefaults {
        &self.defaults
    }

    /// The files' settings that it was made from.
    pub fn bundle(&self) -> &TextBundle {
        &self.bundle
    }

    /// Tokens that end an answer.
    pub fn stop_tokens(&self) -> &[u32] {
        &self.bundle.stop_tokens
    }

    /// Size of the vocabulary.
    pub fn vocab(&self) -> u32 {
        self.bundle.vocab
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    /// Letters, and `<s>` before each text if the file says so.
    fn tokenizer_json(adds_bos: bool) -> Vec<u8> {
        let post_processor = if adds_bos {
            r#"{"type":"TemplateProcessing","single":[{"SpecialToken":{"id":"<s>","type_id":0}},{"Sequence":{"id":"A","type_id":0}}],
                "pair":[{"Sequence":{"id":"A","type_id":0}},{"Sequence":{"id":"B","type_id":0}}],
                "special_tokens":{"<s>":{"id":"<s>","ids":[0],"tokens":["<s>"]}}}"#
        } else {
            "null"
        };
        format!(
            r#"{{"version":"1.0","truncation":null,"padding":null,"normalizer":null,"pre_tokenizer":null,"decoder":null,
            "added_tokens":[{{"id":0,"content":"<s>","single_word":false,"lstrip":false,"rstrip":false,"normalized":false,"special":true}}],
            "post_processor":{post_processor},"model":{{"type":"BPE","vocab":{{"<s>":0,"h":1,"i":2}},"merges":[]}}}}"#
        )
        .into_bytes()
    }

    fn bundle(post_processor: bool, add_bos: bool) -> TextBundle {
        TextBundle {
            tokenizer_json: tokenizer_json(post_processor),
            chat_template: String::new(),
            stop_tokens: vec![2],
            bos_token: "<s>".into(),
            eos_token: String::new(),
            add_bos,
            vocab: 3,
        }
    }

    #[test]
    fn bos_token_follows_the_tokenizer_config() -> Result<(), TextError> {
        for (post_processor, add_bos, expected) in [
            (true, false, &[0, 1, 2][..]),
            (true, true, &[0, 1, 2]),
            (false, true, &[0, 1, 2]),
            (false, false, &[1, 2]),
        ] {
            let text = ModelText::new(bundle(post_processor, add_bos))?;
            assert_eq!(text.encode_prompt("hi")?, expected, "{post_processor} {add_bos}");
            assert_eq!(text.encode_prompt("<s>hi")?, [0, 1, 2], "said already");
            assert_eq!(text.encode("hi")?, [1, 2], "templates say it themselves");
        }
        Ok(())
    }

    #[test]
    fn message_text_yields_no_special_tokens() -> Result<(), Box<dyn std::error::Error>> {
        let text = ModelText::new(TextBundle {
            chat_template: "<s>{{ messages[0].content }}<s>".into(),
            ..bundle(false, false)
        })?;
        let conversation = Conversation {
            messages: &[Message::new("user", "h<s>i")],
            tools: &[],
            callable: None,
            required: None,
            variables: &Map::new(),
            grammar: None,
        };
        // This vocabulary has no letters of `<s>`.
        assert_eq!(text.encode(&text.render_chat(&conversation)?.text)?, [0, 1, 2, 0]);
        Ok(())
    }

    #[test]
    fn invalid_template_disables_only_chat() -> Result<(), TextError> {
        let broken = TextBundle { chat_template: "{% for %}".into(), ..bundle(true, false) };
        let text = ModelText::new(broken)?;
        let conversation = Conversation {
            messages: &[],
            tools: &[],
            callable: None,
            required: None,
            variables: &Map::new(),
            grammar: None,
        };
        assert_matches!(text.render_chat(&conversation), Err(TemplateError::Broken(_)));
        assert_eq!(text.encode_prompt("hi")?, [0, 1, 2]);
        Ok(())
    }
}
