//! Measures the images in a request. Unlike text, they are never rendered or tokenised.

use serde_json::Value;

/// The types of an image part in chats, responses and Anthropic's messages.
const IMAGE_TYPES: [&str; 3] = ["image_url", "input_image", "image"];

/// Bytes of a body that encode images.
pub(crate) fn encoded_bytes(body: &Value) -> usize {
    bytes_in_parts(&body["messages"]) + bytes_in_parts(&body["input"])
}

/// Follows only lists of content, because a call's arguments are text whatever they look like.
fn bytes_in_parts(parts: &Value) -> usize {
    let bytes = |part: &Value| {
        if !IMAGE_TYPES.iter().any(|name| part["type"] == *name) {
            return bytes_in_parts(&part["content"]) + bytes_in_parts(&part["output"]);
        }

        let places = [&part["image_url"]["url"], &part["image_url"], &part["source"]["data"]];
        places.into_iter().find_map(Value::as_str).map_or(0, str::len)
    };
    parts.as_array().into_iter().flatten().map(bytes).sum()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn images_count_in_every_protocol_and_text_never_does() {
        let data = "A".repeat(100);
        let of_chat = json!({ "type": "image_url", "image_url": { "url": data } });
        let of_response = json!({ "type": "input_image", "image_url": data });
        let of_message = json!({ "type": "image", "source": { "type": "base64", "data": data } });
        let message = |parts: Value| json!({ "messages": [{ "role": "user", "content": parts }] });

        for (body, expected) in [
            (message(json!([of_chat, of_chat, { "type": "text", "text": data }])), 200),
            (message(json!([{ "type": "tool_result", "content": [of_message] }])), 100),
            (json!({ "input": [{ "content": [of_response] }, { "output": [of_response] }] }), 200),
            (message(json!(format!("data:image/png;base64,{data}"))), 0),
            (message(json!([{ "type": "tool_use", "input": of_message }])), 0),
            (json!({ "input": [data, [1, 2]] }), 0),
        ] {
            assert_eq!(encoded_bytes(&body), expected, "{body}");
        }
    }
}
