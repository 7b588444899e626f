//! Tokenises prompts, where the cluster has the model's tokenizer.

use std::sync::Arc;

use pomona_common::failure::InvalidCode;
use pomona_common::{Class, Failure, ModelRecord, ModelTask};
use pomona_text::{AnswerStart, Conversation, EncodedChat, Message, ModelText, Rendered, ToolCall};

use crate::backend::Backend;
use crate::backend::context_limit::usable_context;
use crate::http::error::Refusal;
use crate::pipeline::model_task::{require_task, task_mismatch};
use crate::pipeline::next_turn;
use crate::pipeline::prompt_size::PromptSize;
use crate::request::completion::{CompletionRequest, Prompt};
use crate::request::conversation::without_images;
use crate::request::lanes::LANES;
use crate::request::output;

/// Rough bytes per token where no tokenizer is available: English in current ones.
const TOKEN_BYTES: usize = 4;

/// The prompts of a request as they travel.
pub(crate) struct Resolved {
    /// The model's text side; none of a model that takes text.
    pub(crate) text: Option<Arc<ModelText>>,
    pub(crate) prompts: Vec<ResolvedPrompt>,
}

#[derive(Debug, Default)]
pub(crate) struct ResolvedPrompt {
    /// Token ids; none of a model that takes text.
    pub(crate) ids: Arc<[u32]>,
    /// Number of tokens, or an estimate.
    pub(crate) tokens: u32,
    /// Hints for the prefix cache, see [`pomona_common::Hints::boundaries`].
    pub(crate) boundaries: Vec<u32>,
    /// The prompt's text, where it is to be echoed.
    pub(crate) echo: String,
    /// Whether text was left out, as `/infill` allows.
    pub(crate) is_truncated: bool,
    pub(crate) start: AnswerStart,
    /// Grammar of the answer, see `pomona_grammar`.
    pub(crate) grammar: Option<Arc<str>>,
}

/// Resolves a request; prompts for another program's server stay text. `lane` is its class and the size of its body.
pub(crate) async fn resolve<B: Backend>(
    backend: &B,
    mut request: CompletionRequest,
    model: &ModelRecord,
    lane: (Class, usize),
) -> Result<(CompletionRequest, Resolved), Refusal> {
    if model.digests.is_adopted() {
        let estimated = |prompt: &Prompt| {
            let tokens = estimate(prompt, &request.tools.definitions);
            let size = PromptSize::new(model, usable_context(backend, model), prompt.field());
            size.check_estimate(tokens, tokens as usize * TOKEN_BYTES)?;
            Ok(ResolvedPrompt {
                tokens,
                ..ResolvedPrompt::default()
            })
        };
        let prompts = request
            .prompts
            .iter()
            .map(estimated)
            .collect::<Result<_, Refusal>>()?;
        return Ok((request, Resolved { text: None, prompts }));
    }
    require_task(model, ModelTask::Chat)?;
    let text = backend.text(model).await?;
    let usable = usable_context(backend, model);
    let (reader, model) = (text.clone(), model.clone());
    // Megabytes of text take a second: not on the threads that keep sessions alive.
    let resolve = move || -> Result<_, Refusal> {
        for prompt in &mut request.prompts {
            if let Prompt::Chat(messages) = prompt {
                without_images(messages)?;
            }
        }
        let prompts = request.prompts.iter();
        let prompts = prompts.map(|prompt| resolve_one(&reader, &request, prompt, &model, usable));
        let prompts = prompts.collect::<Result<Vec<_>, Refusal>>()?;
        Ok((request, prompts))
    };
    let (request, prompts) = LANES.run(lane, resolve).await??;
    Ok((
        request,
        Resolved {
            text: Some(text),
            prompts,
        },
    ))
}

/// Counts tools and calls too: they are most of an agent's prompt, whose size sets the time for its prefill.
fn estimate(prompt: &Prompt, tools: &[serde_json::Value]) -> u32 {
    let of_call = |call: &ToolCall| call.function.arguments.to_string().len();
    let of_message = |message: &Message| {
        let calls: usize = message.tool_calls.iter().map(of_call).sum();
        message.content.len() + calls + TOKEN_BYTES
    };
    let bytes = match prompt {
        Prompt::Chat(messages) => {
            let tools = tools.iter().map(|tool| tool.to_string().len());
            messages.iter().map(of_message).chain(tools).sum()
        }
        Prompt::Text(text) => text.len(),
        Prompt::Fill(fill) => fill.bytes(),
        Prompt::Tokens(ids) => ids.len() * TOKEN_BYTES,
        Prompt::Input(input) => input.to_string().len(),
    };
    u32::try_from(bytes.div_ceil(TOKEN_BYTES))
        .unwrap_or(u32::MAX)
        .max(1)
}

/// The prompt as token ids, with room for at least one more.
fn resolve_one(
    text: &ModelText,
    request: &CompletionRequest,
    prompt: &Prompt,
    model: &ModelRecord,
    usable_context: u32,
) -> Result<ResolvedPrompt, Refusal> {
    let parameter = prompt.field();
    let invalid = |message: String| Failure::invalid(parameter, InvalidCode::InvalidValue, message);
    let encode_error = |error: pomona_text::TextError| invalid(error.to_string());
    let (mut echo, mut start, mut boundaries) = (String::new(), AnswerStart::default(), Vec::new());
    let mut grammar = request.output.as_ref().map(|output| output.grammar.clone());
    let size = PromptSize::new(model, usable_context, parameter);
    let mut is_truncated = false;
    let ids = match prompt {
        Prompt::Chat(messages) => {
            let (rendered, encoded) = encode_chat(text, request, messages, size)?;
            (start, grammar, boundaries) = (rendered.start, rendered.grammar, encoded.boundaries);
            encoded.ids
        }
        Prompt::Text(plain) => {
            size.check(text, plain)?;
            if request.echo {
                echo.clone_from(plain);
            }
            // A context has the tokens that begin a text.
            match request.context.is_empty() {
                true => text.encode_prompt(plain).map_err(encode_error)?,
                false => text.encode(plain).map_err(encode_error)?,
            }
        }
        Prompt::Fill(fill) => {
            let encoded = crate::pipeline::fill::encode(text, fill, model, usable_context)?;
            is_truncated = encoded.is_truncated;
            encoded.ids
        }
        Prompt::Tokens(ids) => {
            let vocab = text.vocab();
            if let Some(id) = ids.iter().find(|id| **id >= vocab) {
                let message = format!("token id {id} is outside the vocabulary of {vocab} tokens");
                return Err(invalid(message).into());
            }
            if request.echo {
                echo = text.text_of(ids);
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
        return Err(Refusal::TooLong {
            tokens,
            context: usable_context,
            parameter,
        });
    }
    check_grammar(request, prompt, grammar.as_deref())?;
    Ok(ResolvedPrompt {
        tokens,
        ids: ids.into(),
        boundaries,
        echo,
        is_truncated,
        start,
        grammar: grammar.map(Arc::from),
    })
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

/// Applies the chat template and tokenises.
fn encode_chat(
    text: &ModelText,
    request: &CompletionRequest,
    messages: &[Message],
    size: PromptSize,
) -> Result<(Rendered, EncodedChat), Refusal> {
    let invalid = |message: String| Failure::invalid("messages", InvalidCode::InvalidValue, message);
    let required = request.tools.required.as_ref();
    let mut variables = request.variables.clone();
    if let Some(effort) = &request.effort {
        let thinks = variables.entry("enable_thinking");
        thinks.or_insert((effort != "none").into());
        variables.insert("reasoning_effort".to_owned(), effort.as_str().into());
    }
    let conversation = Conversation {
        messages,
        tools: &request.tools.definitions,
        required,
        variables: &variables,
        grammar: request.output.as_ref().map(|output| output.grammar.as_str()),
    };
    let is_whole = request.context.is_empty();
    let rendered = match is_whole {
        true => text.render_chat(&conversation),
        false => next_turn::render(text, &conversation),
    };
    let rendered = rendered.map_err(|error| invalid(error.to_string()))?;
    size.check(text, &rendered.text)?;
    let encoded = match is_whole {
        true => text.encode_chat(&conversation, &rendered.text),
        false => text.encode(&rendered.text).map(|ids| EncodedChat {
            ids,
            boundaries: Vec::new(),
        }),
    };
    Ok((rendered, encoded.map_err(|error| invalid(error.to_string()))?))
}

/// Refuses structured output for a prefilled answer, and grammars that do not compile.
fn check_grammar(request: &CompletionRequest, prompt: &Prompt, grammar: Option<&str>) -> Result<(), Refusal> {
    if let (Prompt::Chat(messages), Some(output)) = (prompt, &request.output)
        && messages.len() > 1
        && messages
            .last()
            .is_some_and(|last| last.role == "assistant" && last.tool_calls.is_empty())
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
