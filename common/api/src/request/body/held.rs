//! Measures the memory that a parsed request holds.

use crate::request::completion::{CompletionRequest, Prompt};
use crate::request::size::Size;

impl Size {
    /// What a request still holds of its body.
    pub(super) fn of_request(request: &CompletionRequest) -> Self {
        let mut size = Self::default();
        size.add_text(&request.model);
        size.bytes += size_of_val(request.context.as_slice());
        request.service_tier.iter().for_each(|tier| size.add_text(tier));
        request.prompts.iter().for_each(|prompt| size.add_prompt(prompt));
        let format = request.output.iter().flat_map(|output| &output.format);
        let values = request.tools.offered.iter().chain(request.variables.values());
        values.chain(format).for_each(|value| size.add_value(value));
        request.output.iter().for_each(|output| size.add_text(&output.grammar));
        // The format has the same texts for the most part, and `COPIES` allows for them.
        Self {
            bytes: size.bytes.max(request.format_size.bytes),
            values: size.values.max(request.format_size.values),
            containers: size.containers.max(request.format_size.containers),
        }
    }

    fn add_prompt(&mut self, prompt: &Prompt) {
        match prompt {
            Prompt::Chat(messages) => {
                for message in messages {
                    self.add_text(&message.content);
                    self.add_text(&message.reasoning_content);
                    message.images.iter().for_each(|image| self.add_text(&image.url));
                    for call in &message.tool_calls {
                        self.add_text(&call.function.name);
                        self.add_value(&call.function.arguments);
                    }
                }
            }
            Prompt::Text(text) => self.add_text(text),
            Prompt::Fill(fill) => fill.texts().for_each(|text| self.add_text(text)),
            Prompt::Tokens(ids) => self.bytes += size_of_val(ids.as_slice()),
            Prompt::Input(input) => self.add_value(input),
        }
    }
}
