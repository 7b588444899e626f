//! Tokenises prompts, where the cluster has the model's tokenizer.

mod renderer;

use std::sync::Arc;

use pomona_common::failure::InvalidCode;
use pomona_common::policy::callers::CallerId;
use pomona_common::request::PromptImage;
use pomona_common::version_settings::VersionSettings;
use pomona_common::{CacheScope, Class, Effort, Failure, ModelRecord, ModelTask, SamplingDefaults};
use pomona_text::{AnswerStart, Conversation, EncodedChat, Message, ModelText, Rendered};

use crate::access::Caller;
use crate::backend::context_limit::usable_context;
use crate::backend::{Backend, origin_of};
use crate::http::error::Refusal;
use crate::pipeline::image_files::{self, ImageFiles};
use crate::pipeline::model_task::{require_task, task_mismatch};
use crate::pipeline::next_turn;
use crate::pipeline::prompt_size::{PromptSize, TOKEN_BYTES, estimate};
use crate::pipeline::{model_defaults, reasoning, shown_schema};
use crate::request::completion::{CompletionRequest, FinalMessage, Prompt};
use crate::request::images;
use crate::request::lanes::LANES;
use crate::request::output;
pub(super) use renderer::Renderer;

/// Tokens from which a user's message may be a document that gets further questions.
const LONG_QUESTION_TOKENS: usize = 1024;

/// The prompts of a request as they travel.
pub(crate) struct Resolved {
    /// The model's text side; none of a model that takes text.
    pub(crate) text: Option<Arc<ModelText>>,
    pub(crate) prompts: Vec<ResolvedPrompt>,
    /// The model's own sampling defaults.
    pub(crate) sampling: SamplingDefaults,
    /// Set if the caller has asked to keep it.
    pub(super) renderer: Option<Renderer>,
}

impl Resolved {
    /// Number of images that the cluster's engines get.
    pub(crate) fn images(&self) -> u32 {
        self.prompts.iter().map(|prompt| prompt.images.len() as u32).sum()
    }
}

#[derive(Debug, Default)]
pub(crate) struct ResolvedPrompt {
    /// Token ids; none of a model that takes text.
    pub(crate) ids: Arc<[u32]>,
    pub(crate) images: Vec<PromptImage>,
    /// Whether a user has just sent one of them, so that a note would not do.
    pub(crate) has_new_image: bool,
    /// The ids with notes in the places of images, where the client gets them back.
    pub(crate) ids_with_notes: Option<Arc<[u32]>>,
    /// Number of tokens, or an estimate.
    pub(crate) tokens: u32,
    /// Hints for the prefix cache, see [`pomona_common::Hints::boundaries`].
    pub(crate) boundaries: Vec<u32>,
    /// See [`pomona_common::Hints::is_first_turn`].
    pub(crate) is_first_turn: bool,
    /// See [`pomona_common::Hints::has_long_question`].
    pub(crate) has_long_question: bool,
    /// The prompt's text, where it is to be echoed.
    pub(crate) echo: String,
    /// Whether text was left out, as `/infill` allows.
    pub(crate) is_truncated: bool,
    pub(crate) start: AnswerStart,
    /// Grammar of the answer, see `pomona_grammar`.
    pub(crate) grammar: Option<Arc<str>>,
    /// Tokens that the answer must not have.
    pub(crate) forbidden_tokens: Vec<u32>,
    /// The prompt for a new turn, in case the model has nothing to add to the final message.
    pub(crate) new_turn: Option<Box<ResolvedPrompt>>,
}

/// A model that the cluster's engines run.
#[derive(Clone, Copy)]
struct Target<'a> {
    text: &'a ModelText,
    model: &'a ModelRecord,
    usable_context: u32,
    default_effort: Option<Effort>,
    class: Class,
    /// Whether the answer is a new turn after an assistant's final message.
    begins_turn: bool,
    shows_schemas: bool,
}

/// Resolves a request; prompts for another program's server stay text. `lane` is its class and the size of its body.
///
/// For the cluster's engines, images move to the resolved prompt. The request keeps notes in their places, which are
/// what a cloud gets.
pub(crate) async fn resolve<B: Backend>(
    backend: &B,
    mut request: CompletionRequest,
    model: &ModelRecord,
    lane: (Class, usize),
    caller: &Caller,
    keeps_renderer: bool,
) -> Result<(CompletionRequest, Resolved), Refusal> {
    let origin = origin_of(backend, caller);
    request.image_notes += images::replace_left_out(request.messages_mut())?;
    if model.digests.is_adopted() {
        return for_adopted(request, model, usable_context(backend, model, origin));
    }
    require_task(model, ModelTask::Chat)?;
    let text = backend.text(model).await?;
    model_defaults::apply(text.defaults(), &mut request);
    let usable_context = usable_context(backend, model, origin);
    let unknown = || Failure::not_loaded(&model.name, "no machine has told its settings; try again");
    let VersionSettings { sampling, vision } = backend.settings(model).ok_or_else(unknown)?;
    let has_images = images::all(request.messages()).next().is_some();
    let (mut request, files) = match vision.filter(|_| has_images) {
        Some(spec) => {
            let size = PromptSize::new(model, usable_context, "messages");
            let cache_salt = CacheScope::of(CallerId::new(caller.cache_salt(), origin)).number();
            Box::pin(image_files::load(request, spec, size, lane, cache_salt)).await?
        }
        None => (request, None),
    };
    let mut renderer = Renderer {
        text: text.clone(),
        model: model.clone(),
        usable_context,
        default_effort: backend.default_effort(&model.name),
        class: lane.0,
        shows_schemas: backend.access().shows_schemas(),
        files,
        with_images: None,
    };
    // Megabytes of text take a second: not on the threads that keep sessions alive.
    let resolve = move || -> Result<_, Refusal> {
        let kept = (keeps_renderer && renderer.files.is_some()).then(|| without_urls(request.messages()));
        let target = renderer.target(&request);
        let prompts = match &renderer.files {
            Some(files) => with_images(target, &mut request, files)?,
            None => with_notes(target, &mut request)?,
        };
        let images = prompts.iter().flat_map(|prompt| &prompt.images);
        request.image_bytes = images.map(|image| image.file.len()).sum();
        renderer.with_images = kept.filter(|_| request.image_bytes > 0);
        Ok((request, prompts, keeps_renderer.then_some(renderer)))
    };
    let (request, prompts, renderer) = LANES.run(lane, resolve).await??;
    Ok((request, Resolved { text: Some(text), prompts, sampling, renderer }))
}

/// The addresses of images hold their files once more.
fn without_urls(messages: &[Message]) -> Vec<Message> {
    let mut messages = messages.to_vec();
    messages.iter_mut().flat_map(|message| &mut message.images).for_each(|image| image.url = String::new());
    messages
}

fn for_adopted(
    mut request: CompletionRequest,
    model: &ModelRecord,
    usable_context: u32,
) -> Result<(CompletionRequest, Resolved), Refusal> {
    request.image_notes += images::replace_uploaded(request.messages_mut())?;
    let mut prompts = Vec::new();
    for prompt in &request.prompts {
        let tokens = estimate(prompt, &request.tools.definitions);
        let size = PromptSize::new(model, usable_context, prompt.field());
        size.check_estimate(tokens, tokens as usize * TOKEN_BYTES)?;
        prompts.push(ResolvedPrompt { tokens, ..ResolvedPrompt::default() });
    }
    Ok((request, Resolved { text: None, prompts, sampling: SamplingDefaults::default(), renderer: None }))
}

/// Resolves all prompts as for a model that reads text only.
fn with_notes(target: Target<'_>, request: &mut CompletionRequest) -> Result<Vec<ResolvedPrompt>, Refusal> {
    images::check_for_text_model(request.messages())?;
    let notes = images::replace_all(request.messages_mut());
    request.image_notes += notes;
    let request = &*request;
    let prompts = request.prompts.iter();
    prompts.map(|prompt| resolve_with_new_turn(target, request, prompt, None)).collect()
}

/// Resolves the one prompt of a chat whose images are `files`.
fn with_images(
    target: Target<'_>,
    request: &mut CompletionRequest,
    files: &ImageFiles,
) -> Result<Vec<ResolvedPrompt>, Refusal> {
    let mut resolved = resolve_with_new_turn(target, request, &request.prompts[0], Some(files))?;
    // The template leaves out their messages.
    if resolved.images.is_empty() {
        return with_notes(target, request);
    }
    resolved.has_new_image = !images::just_sent(request.messages()).is_empty();
    let notes = images::replace_all(request.messages_mut());
    request.image_notes += notes;
    if request.returns_context {
        resolved.ids_with_notes = Some(resolve_one(target, request, &request.prompts[0], None)?.ids);
    }
    Ok(vec![resolved])
}

/// Whether the answer is a new turn from the start. An answer in a format cannot continue other text.
fn begins_turn(request: &CompletionRequest) -> bool {
    request.final_answer().is_some()
        && match request.final_message {
            FinalMessage::Continued => false,
            FinalMessage::Finished => true,
            FinalMessage::Unknown => request.output.is_some(),
        }
}

fn resolve_with_new_turn(
    target: Target<'_>,
    request: &CompletionRequest,
    prompt: &Prompt,
    files: Option<&ImageFiles>,
) -> Result<ResolvedPrompt, Refusal> {
    let resolved = resolve_one(target, request, prompt, files)?;

    let has_text = request.final_answer().is_some_and(|text| !text.is_empty());
    let may_be_finished = has_text && request.final_message == FinalMessage::Unknown && !target.begins_turn;
    let new_turn =
        may_be_finished.then(|| resolve_one(Target { begins_turn: true, ..target }, request, prompt, files));
    Ok(ResolvedPrompt { new_turn: new_turn.and_then(Result::ok).map(Box::new), ..resolved })
}

/// The prompt as token ids, with room for at least one more.
fn resolve_one(
    target: Target<'_>,
    request: &CompletionRequest,
    prompt: &Prompt,
    files: Option<&ImageFiles>,
) -> Result<ResolvedPrompt, Refusal> {
    let Target { text, model, usable_context, .. } = target;
    let parameter = prompt.field();
    let invalid = |message: String| Failure::invalid(parameter, InvalidCode::InvalidValue, message);
    let encode_error = |error: pomona_text::TextError| invalid(error.to_string());
    let mut resolved = ResolvedPrompt::default();
    let mut grammar = request.output.as_ref().map(|output| output.grammar.clone());
    let size = PromptSize::new(model, usable_context, parameter);
    let ids = match prompt {
        Prompt::Chat(messages) => {
            let (rendered, encoded) = encode_chat(target, request, messages, size, files)?;
            resolved.has_long_question = has_long_question(messages, &rendered.text, encoded.ids.len());
            (resolved.start, grammar) = (rendered.start, rendered.grammar);
            resolved.forbidden_tokens = rendered.forbidden_tokens;
            resolved.boundaries = encoded.boundaries;
            resolved.is_first_turn = is_first_turn(messages);
            if let Some(files) = files {
                resolved.images = files.at(&encoded.images, request.context.len() as u32);
            }
            encoded.ids
        }
        Prompt::Text(plain) => {
            size.check(text, plain)?;
            if request.echo {
                resolved.echo.clone_from(plain);
            }
            // A context has the tokens that begin a text.
            if request.context.is_empty() {
                text.encode_prompt(plain).map_err(encode_error)?
            } else {
                text.encode(plain).map_err(encode_error)?
            }
        }
        Prompt::Fill(fill) => {
            let encoded = crate::pipeline::fill::encode(text, fill, model, usable_context)?;
            resolved.is_truncated = encoded.is_truncated;
            encoded.ids
        }
        Prompt::Tokens(ids) => {
            let vocab = text.vocab();
            if let Some(id) = ids.iter().find(|id| **id >= vocab) {
                let message = format!("token id {id} is outside the vocabulary of {vocab} tokens");
                return Err(invalid(message).into());
            }
            if request.echo {
                resolved.echo = text.text_of(ids);
            }
            ids.clone()
        }
        Prompt::Input(_) => return Err(task_mismatch(model, ModelTask::Embedding).into()),
    };
    let ids = after_context(text, &request.context, ids)?;
    if ids.is_empty() {
        return Err(invalid("the prompt is empty".into()).into());
    }
    let tokens = u32::try_from(ids.len()).unwrap_or(u32::MAX);
    // Between the usable and the trained context, routing decides: a cloud may take the prompt.
    if tokens >= model.context {
        return Err(Refusal::TooLong { tokens, context: usable_context, parameter });
    }
    check_grammar(request, grammar.as_deref())?;
    Ok(ResolvedPrompt { tokens, ids: ids.into(), grammar: grammar.map(Arc::from), ..resolved })
}

/// Puts the token ids of earlier turns before a prompt's.
fn after_context(text: &ModelText, context: &[u32], mut ids: Vec<u32>) -> Result<Vec<u32>, Failure> {
    let vocab = text.vocab();
    if let Some(id) = context.iter().find(|id| **id >= vocab) {
        let message = format!(
            "`context` is another model's: token id {id} is outside the vocabulary of {vocab} tokens. Leave it out to begin a new conversation"
        );
        return Err(Failure::invalid("context", InvalidCode::InvalidValue, message));
    }
    if !context.is_empty() {
        ids = [context, ids.as_slice()].concat();
    }
    Ok(ids)
}

/// Applies the chat template and tokenises, with the answer's schema where that fits.
fn encode_chat(
    target: Target<'_>,
    request: &CompletionRequest,
    messages: &[Message],
    size: PromptSize,
    files: Option<&ImageFiles>,
) -> Result<(Rendered, EncodedChat), Refusal> {
    let mut messages = request.tools.define_deferred(messages)?;
    if target.begins_turn {
        // The answer continues this empty message.
        messages.to_mut().push(Message::new("assistant", ""));
    }

    let with_schema =
        target.shows_schemas.then(|| shown_schema::append(request, &messages, target.usable_context));
    if let Some(shown) = with_schema.flatten()
        && let Ok((rendered, encoded)) = encode_messages(target, request, [&messages, &shown], size, files)
        && shown_schema::fits(encoded.ids.len(), request, target.usable_context)
    {
        return Ok((rendered, encoded));
    }
    encode_messages(target, request, [&messages; 2], size, files)
}

/// A final message of the assistant only begins this turn's answer.
fn is_first_turn(messages: &[Message]) -> bool {
    let earlier = messages.split_last().map_or(messages, |(_, earlier)| earlier);
    earlier.iter().all(|message| message.role != "assistant")
}

/// Estimates the last message's tokens from its share of the prompt's text.
fn has_long_question(messages: &[Message], text: &str, tokens: usize) -> bool {
    let question = messages.last().filter(|message| message.role == "user");
    question.is_some_and(|question| question.content.len() * tokens >= LONG_QUESTION_TOKENS * text.len())
}

/// The prompt has the `shown` messages. Its boundaries are those of the client's own, which its next turn repeats.
fn encode_messages(
    Target { text, default_effort, class, .. }: Target<'_>,
    request: &CompletionRequest,
    [messages, shown]: [&[Message]; 2],
    size: PromptSize,
    files: Option<&ImageFiles>,
) -> Result<(Rendered, EncodedChat), Refusal> {
    let invalid = |message: String| Failure::invalid("messages", InvalidCode::InvalidValue, message);
    let required = request.tools.required.as_ref();
    let mut variables = reasoning::variables(request, default_effort);
    reasoning::limit_default_effort(&mut variables, class, text);
    let conversation = Conversation {
        messages,
        tools: &request.tools.listed(),
        callable: Some(&request.tools.definitions),
        required,
        variables: &variables,
        grammar: request.output.as_ref().map(|output| output.grammar.as_str()),
    };
    let is_whole = request.context.is_empty();
    let render = |conversation: &Conversation<'_>| match files {
        Some(_) => text.render_chat_with_images(conversation),
        None => text.render_chat(conversation),
    };
    let rendered = if is_whole {
        render(&Conversation { messages: shown, ..conversation })
    } else {
        next_turn::render(&render, &conversation)
    };
    let rendered = rendered.map_err(|error| invalid(error.to_string()))?;
    size.check(text, &rendered.text)?;
    let encoded = match (is_whole, files) {
        (true, Some(files)) => {
            text.encode_chat_with_images(&conversation, &rendered.text, &files.spec, &files.tokens())
        }
        (true, None) => text.encode_chat(&conversation, &rendered.text),
        (false, Some(files)) => text.encode_with_images(&rendered.text, &files.spec, &files.tokens()),
        (false, None) => text.encode(&rendered.text).map(|ids| EncodedChat { ids, ..EncodedChat::default() }),
    };
    Ok((rendered, encoded.map_err(|error| invalid(error.to_string()))?))
}

/// Refuses structured output for a prefilled answer, and grammars that do not compile.
fn check_grammar(request: &CompletionRequest, grammar: Option<&str>) -> Result<(), Refusal> {
    if let Some(output) = &request.output
        && request.final_answer().is_some()
        && !begins_turn(request)
    {
        let text = format!("a prefilled response cannot be combined with `{}`", output.field);
        return Err(Failure::invalid(&output.field, InvalidCode::InvalidValue, text).into());
    }
    request.output.as_ref().map_or(Ok(()), output::prepare)?;
    if let Some(grammar) = grammar {
        let field = request.output.as_ref().map_or("tools", |output| &output.field);
        pomona_grammar::check(grammar).map_err(|error| {
            let text = format!("cannot enforce `{field}`: {error}");
            Failure::invalid(field, InvalidCode::Unsupported, text)
        })?;
    }
    Ok(())
}
