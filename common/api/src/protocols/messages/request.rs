//! Bodies of Anthropic's messages.

use std::collections::BTreeSet;

use pomona_common::failure::InvalidCode;
use pomona_common::vision::Detail;
use pomona_common::{Failure, limits};
use pomona_text::Message;
use serde_json::{Map, Value, json};

use crate::request::completion::{
    CompletionRequest, FinalMessage, Prompt, Protocol, max_tokens, said, sampling, stops, template_variables,
};
use crate::request::conversation::{Builder, Content, joined};
use crate::request::fields::{
    boolean, list, missing, object, out_of_range, refuse, refuse_choices, shown, text, unknown_type,
    wrong_type,
};
use crate::request::images::UPLOADED;
use crate::request::output::of_format;
use crate::request::tools::{ToolChoice, Tools, function, hosted_only};
use crate::request::{attachments, field_names, reasoning, unknown_parts};

/// Names of OpenAI's chats whose invalid values are refused.
const CHECKED: [&str; 6] =
    ["guided_choice", "guided_json", "guided_regex", "response_format", "stop", "structured_outputs"];

/// Reads a request. `metadata`, `context_management` and `cache_control` say nothing to a model.
pub(crate) fn parse(body: &[u8]) -> Result<CompletionRequest, Failure> {
    let fields = object(body)?;
    refuse(&fields, &["container", "logprobs", "mcp_servers", "top_logprobs"])?;
    refuse_choices(&fields)?;
    let model = text(&fields, "model")?.ok_or_else(|| missing("model"))?;
    let config = fields.get("output_config");
    let format = config.map_or(&Value::Null, |config| &config["format"]);
    let mut request = CompletionRequest {
        output: of_format("output_config.format", format)?,
        said: said(&fields),
        tools: tools(&fields)?,
        variables: template_variables(&fields)?,
        sampling: sampling(&fields)?,
        max_tokens: max_tokens(&fields, &["max_tokens"])?,
        stops: stops(&fields, "stop_sequences")?,
        stream: boolean(&fields, "stream")?.unwrap_or(false),
        final_message: FinalMessage::Continued,
        omits_thinking: fields.get("thinking").is_none_or(Value::is_null),
        ..CompletionRequest::new(model, vec![Prompt::Chat(messages(&fields)?)])
    };
    reasoning::read_and_pass_on(&fields, &mut request)?;
    field_names::apply(&fields, Protocol::Messages, &CHECKED, &mut request)?;
    Ok(request)
}

fn messages(fields: &Map<String, Value>) -> Result<Vec<Message>, Failure> {
    let mut builder = Builder::default();
    let system = content("system", fields.get("system").unwrap_or(&Value::Null))?;
    if system != Content::default() {
        builder.push("system", system);
    }
    if !fields.contains_key("messages") {
        return Err(missing("messages"));
    }
    for (i, message) in list(fields, "messages", limits::MESSAGES)?.iter().enumerate() {
        turn(&mut builder, &format!("messages[{i}]"), message)?;
    }
    builder.finish("messages")
}

fn turn(builder: &mut Builder, at: &str, message: &Value) -> Result<(), Failure> {
    let role = message["role"].as_str();
    let role = role.ok_or_else(|| missing(&format!("{at}.role")))?;
    let at = format!("{at}.content");
    let whole;
    let blocks = match &message["content"] {
        Value::String(text) => {
            whole = [json!({ "type": "text", "text": text })];
            &whole[..]
        }
        Value::Array(blocks) => blocks,
        Value::Null if role == "assistant" => &[],
        Value::Null => return Err(missing(&at)),
        _ => return Err(wrong_type(&at, "a string or a list of blocks")),
    };
    match role {
        "assistant" => answer(builder, &at, blocks),
        "user" | "system" => {
            for result in blocks.iter().filter(|block| block["type"] == "tool_result") {
                let id = result["tool_use_id"].as_str();
                let id = id.ok_or_else(|| missing(&format!("{at}.tool_use_id")))?;
                let mut content = content(&at, &result["content"])?;
                if result["is_error"] == true {
                    content.insert("Error: ");
                }
                builder.result(&at, Some(id), content)?;
            }
            let rest = blocks.iter().filter(|block| block["type"] != "tool_result");
            let rest: Vec<Value> = rest.cloned().collect();
            if !rest.is_empty() || blocks.is_empty() {
                builder.push(role, content(&at, &Value::Array(rest))?);
            }
            Ok(())
        }
        other => {
            let text = format!("`{}` is not a role: use user or assistant", shown(other));
            Err(Failure::invalid(&at, InvalidCode::InvalidValue, text))
        }
    }
}

fn answer(builder: &mut Builder, at: &str, blocks: &[Value]) -> Result<(), Failure> {
    let thoughts = blocks.iter().filter_map(|block| block["thinking"].as_str());
    builder.begin_answer(&joined(thoughts));

    let is_text = |block: &&Value| match block["type"].as_str() {
        Some("text") => block["text"] != "",
        Some("tool_use" | "thinking" | "redacted_thinking") => false,
        // Tools that Anthropic's servers ran; the text beside them has their outcome.
        Some(kind) if kind.ends_with("_tool_use") || kind.ends_with("_tool_result") => false,
        _ => true,
    };
    let texts: Vec<Value> = blocks.iter().filter(is_text).cloned().collect();
    builder.answer(content(at, &Value::Array(texts))?);

    for block in blocks.iter().filter(|block| block["type"] == "tool_use") {
        let (id, name) = (block["id"].as_str(), block["name"].as_str());
        let name = name.ok_or_else(|| missing(&format!("{at}.name")))?;
        let id = id.ok_or_else(|| missing(&format!("{at}.id")))?;
        builder.call(id, name, block["input"].clone());
    }
    Ok(())
}

/// Text and images of a message or of a tool's result.
fn content(at: &str, value: &Value) -> Result<Content, Failure> {
    let blocks = match value {
        Value::Null => return Ok(Content::default()),
        Value::String(text) => return Ok(text.clone().into()),
        Value::Array(blocks) => blocks,
        _ => return Err(wrong_type(at, "a string or a list of blocks")),
    };
    let mut content = Content::default();
    for block in blocks {
        let source = &block["source"];
        match block["type"].as_str() {
            Some("text") => {
                let text = block["text"].as_str();
                content.push_text(text.ok_or_else(|| wrong_type(at, "text blocks with a string `text`"))?);
            }
            Some("image") if source["type"] == "file" => {
                content.push_image(UPLOADED.to_owned(), Detail::Auto)
            }
            Some("image") => {
                let url =
                    match (source["url"].as_str(), source["media_type"].as_str(), source["data"].as_str()) {
                        (Some(url), ..) => url.to_owned(),
                        (None, Some(kind), Some(data)) => format!("data:{kind};base64,{data}"),
                        _ => return Err(wrong_type(at, "images with a `source` of base64 or a URL")),
                    };
                content.push_image(url, Detail::Auto);
            }
            Some("document") => content.append(document(at, block)?),
            Some("search_result") => {
                let mut result = self::content(at, &block["content"])?;
                for line in [source, &block["title"]].into_iter().filter_map(Value::as_str) {
                    result.insert(&format!("{line}\n"));
                }
                content.append(result);
            }
            Some("tool_reference") => {
                let name = block["tool_name"].as_str().unwrap_or_default();
                content.push_text(&format!("The tool {name} can be used."));
                content.tool_references.push(name.to_owned());
            }
            _ => content.append(unknown_parts::read(at, "blocks", block)?),
        }
    }
    Ok(content)
}

fn document(at: &str, block: &Value) -> Result<Content, Failure> {
    let source = &block["source"];
    let mut document = match source["type"].as_str() {
        Some("text") if source["data"].is_string() => content(at, &source["data"])?,
        Some("content") => content(at, &source["content"])?,
        _ => return unknown_parts::read(at, "blocks", block),
    };
    if let Some(context) = block["context"].as_str().filter(|context| !context.is_empty()) {
        document.insert(&format!("{context}\n"));
    }
    document.insert(&attachments::titled(block["title"].as_str(), ""));
    Ok(Content { is_of_files: true, ..document })
}

fn tools(fields: &Map<String, Value>) -> Result<Tools, Failure> {
    let (mut definitions, mut web_tool) = (Vec::new(), None);
    let (mut deferred, mut has_hosted_search) = (BTreeSet::new(), false);
    for (i, tool) in list(fields, "tools", limits::TOOLS)?.iter().enumerate() {
        let name = tool["name"].as_str().filter(|name| !name.is_empty());
        let name = name.ok_or_else(|| missing(&format!("tools[{i}].name")))?;
        match tool["type"].as_str() {
            None | Some("custom") => {
                definitions.push(function(name, tool, &tool["input_schema"]));
                if tool["defer_loading"] == true {
                    deferred.insert(name.to_owned());
                }
            }
            // Anthropic's servers run these. Clients offer them beside their own tools, and do without.
            Some(kind) if kind.starts_with("web_") => web_tool = web_tool.or(Some(kind)),
            Some(kind) if kind.starts_with("tool_search") => has_hosted_search = true,
            kind => return Err(unknown_type(&format!("tools[{i}].type"), "tools", kind)),
        }
    }
    let field = "tool_choice";
    let (choice, is_single) = match fields.get(field) {
        None | Some(Value::Null) => (ToolChoice::Auto, false),
        Some(choice) => {
            let kind = match choice["type"].as_str() {
                Some("auto") => ToolChoice::Auto,
                Some("any") => ToolChoice::Required,
                Some("none") => ToolChoice::None,
                Some("tool") => {
                    let name = choice["name"].as_str();
                    ToolChoice::Named(name.ok_or_else(|| missing("tool_choice.name"))?.to_owned())
                }
                _ => return Err(out_of_range(field, "of type auto, any, none or tool")),
            };
            (kind, choice["disable_parallel_tool_use"] == true)
        }
    };
    if let Some(kind) = web_tool.filter(|_| definitions.is_empty() && choice != ToolChoice::None) {
        return Err(hosted_only(kind));
    }

    // Without a search that the client runs, the model would never learn of a deferred tool.
    if has_hosted_search || deferred.len() == definitions.len() {
        deferred.clear();
    }
    Ok(Tools { deferred, ..Tools::new(definitions, choice, is_single, field)? })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tools_are_deferred_only_where_the_client_can_search_for_them() {
        let deferred = json!({ "name": "fetch", "defer_loading": true });
        let (own, hosted) =
            (json!({ "name": "find" }), json!({ "type": "tool_search_tool_regex_20251119", "name": "s" }));
        for (offered, listed) in
            [(json!([deferred, own]), 1), (json!([deferred, own, hosted]), 2), (json!([deferred]), 1)]
        {
            let tools = tools(json!({ "tools": offered }).as_object().unwrap()).unwrap();
            assert_eq!(tools.listed().len(), listed, "{offered}");
            assert_eq!(tools.definitions, tools.offered, "other servers get all");
        }
    }

    #[test]
    fn references_to_tools_cannot_make_a_prompt_of_gigabytes() {
        let large = json!({ "name": "fetch", "description": "a".repeat(1 << 20), "defer_loading": true });
        for (count, fits) in [(7, true), (9, false)] {
            let content = vec![json!({ "type": "tool_reference", "tool_name": "fetch" }); count];
            let body = json!({ "model": "m", "messages": [{ "role": "user", "content": content }], "tools": [large, { "name": "find" }] });
            let request = parse(body.to_string().as_bytes()).unwrap();
            assert_eq!(request.tools.define_deferred(request.messages()).is_ok(), fits);
        }
    }

    #[test]
    fn web_tools_are_refused_by_name_unless_the_client_has_tools_of_its_own() {
        let search = json!({ "type": "web_search_20250305", "name": "web_search" });
        let fetch = json!({ "type": "web_fetch_20250910", "name": "web_fetch" });
        let finder = json!({ "type": "tool_search_tool_regex_20251119", "name": "tool_search_tool_regex" });
        let own = json!({ "name": "web_search", "input_schema": { "type": "object" } });
        for (offered, choice, refused) in [
            (json!([search]), Value::Null, Some("`web_search_20250305`")),
            (json!([search]), json!({ "type": "tool", "name": "web_search" }), Some("`web_search_20250305`")),
            (json!([finder, fetch, search]), json!({ "type": "any" }), Some("`web_fetch_20250910`")),
            (json!([search]), json!({ "type": "none" }), None),
            (json!([fetch, own]), Value::Null, None),
            (json!([finder]), Value::Null, None),
        ] {
            let fields = json!({ "tools": offered, "tool_choice": choice });
            match (tools(fields.as_object().unwrap()), refused) {
                (Err(failure), Some(name)) => assert!(failure.to_string().contains(name), "{failure}"),
                (outcome, _) => assert!(outcome.is_ok() && refused.is_none(), "{fields}: {outcome:?}"),
            }
        }
    }
}
