//! Applies the defaults of a model that was imported from Ollama, as Ollama does.

use pomona_common::ChatDefaults;
use pomona_text::Message;

use crate::request::completion::{CompletionRequest, Feature, Prompt};

/// Fills in what the request has left out.
pub(super) fn apply(defaults: &ChatDefaults, request: &mut CompletionRequest) {
    // A stop string would cut an answer in a format.
    if request.stops.is_empty() && !request.ignore_eos && request.output.is_none() {
        request.stops.clone_from(&defaults.stop);
        request.optional.push(Feature::Stops);
    }
    let is_open = request.max_tokens.is_none() || request.has_default_length;
    if defaults.max_tokens.is_some() && is_open && !request.has_unlimited_length {
        (request.max_tokens, request.has_default_length) = (defaults.max_tokens, true);
    }
    if let Some(seed) = defaults.seed.filter(|_| !request.seeded) {
        (request.sampling.seed, request.seeded) = (seed, true);
    }

    // A `context` has the conversation's start already.
    if let ([Prompt::Chat(messages)], []) = (request.prompts.as_mut_slice(), request.context.as_slice()) {
        let own_system = messages.iter().take_while(|message| message.role == "system").count();
        let system = (own_system == 0 && !defaults.system.is_empty())
            .then(|| Message::new("system", &defaults.system));
        let examples = defaults.messages.iter().map(|(role, text)| Message::new(role, text));
        messages.splice(own_system..own_system, system.into_iter().chain(examples));
    }
}
