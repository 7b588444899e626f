//! Finds out which conversations a template refuses or shows in part.

use serde_json::{Value, json};

use crate::calls::Call;
use crate::conversation::{Message, ToolCall};

/// Demands of a template beyond those of OpenAI's chats.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Rules {
    /// No system message at all (Gemma 2).
    pub(super) no_system: bool,
    /// The system message is lost unless a user message is last (Mistral Nemo).
    pub(super) no_system_in_tool_loops: bool,
    /// One system message at the start.
    pub(super) one_system: bool,
    /// Later system messages are refused, lost or moved to the start, or repeat the tools.
    pub(super) no_late_system: bool,
    /// Users and assistants alternate; calls and results do not count (Mistral).
    pub(super) alternating: bool,
    pub(super) user_first: bool,
    /// At least one user message (Qwen 3.5).
    pub(super) needs_user: bool,
    pub(super) no_empty_turns: bool,
    /// One call a message (Llama 3, gpt-oss).
    pub(super) single_calls: bool,
    /// Results only right after calls.
    pub(super) no_stray_results: bool,
}

impl Rules {
    pub(super) const STRICTEST: Self = Self {
        no_system: true,
        no_system_in_tool_loops: true,
        one_system: true,
        no_late_system: true,
        alternating: true,
        user_first: true,
        needs_user: true,
        no_empty_turns: true,
        single_calls: true,
        no_stray_results: true,
    };

    /// Probes a template; `render` gives its prompt for messages and tools, unless it fails.
    pub(super) fn find(knows_tools: bool, render: impl Fn(&[Message], &[Value]) -> Option<String>) -> Self {
        let tools = [tool()];
        let prompt = |turns: &str| {
            let has_results = turns.contains('r');
            render(&conversation(turns), if has_results { &tools } else { &[] })
        };
        // A probe proves a rule only if the ordinary conversation beside it passes.
        let refuses = |turns: &str, ordinary: &str| prompt(turns).is_none() && prompt(ordinary).is_some();
        let loses = |turns: &str, positions: &[usize]| {
            let text = prompt(turns).unwrap_or_default();
            let found: Option<Vec<usize>> = positions.iter().map(|at| text.find(&marker(*at))).collect();
            !found.is_some_and(|found| found.is_sorted())
        };
        if prompt("u").is_none() && prompt("su").is_none() {
            return Self::default();
        }
        let has_calls = knows_tools && prompt("ucr").is_some();
        let no_system = loses("su", &[0]);
        let definitions = |turns: &str| prompt(turns).map_or(0, |text| text.matches(DESCRIPTION).count());
        // Muse-Glimmer's template lists all tools in each system message.
        let repeats_tools = has_calls && definitions("ssucr") > definitions("sucr");
        Self {
            no_system,
            no_system_in_tool_loops: has_calls && loses("sucr", &[0]),
            one_system: no_system || repeats_tools || loses("ssu", &[0, 1]),
            no_late_system: no_system
                || repeats_tools
                || loses("suasu", &[2, 3])
                || loses("sus", &[1, 2])
                || (has_calls && loses("sucrs", &[4])),
            alternating: refuses("uu", "u")
                || refuses("uaau", "uau")
                || (has_calls && refuses("ucru", "ucrau")),
            user_first: refuses("au", "uau"),
            needs_user: refuses("s", "su") || refuses("sa", "sua"),
            no_empty_turns: refuses("ueu", "uau"),
            single_calls: has_calls
                && (refuses("uprr", "ucr") || (!loses("ucr", &[1]) && loses("uprr", &[SECOND_CALL]))),
            no_stray_results: has_calls && !loses("ucr", &[2]) && loses("uar", &[2]),
        }
    }
}

/// Marks the arguments of the second of two parallel calls.
const SECOND_CALL: usize = 9;
/// Marks the definition of the tool.
const DESCRIPTION: &str = "A path.";
/// The tool's name, which no template's own text has.
pub(super) const TOOL_NAME: &str = "read_probe";

/// Digits pass unchanged through filters of case and of JSON.
pub(super) fn marker(position: usize) -> String {
    format!("7350{position}")
}

/// One message for each letter: system, user, assistant, empty assistant, call, parallel calls, result.
pub(super) fn conversation(turns: &str) -> Vec<Message> {
    let id = |nth: usize| format!("call0000{nth}");
    let call = |nth: usize, position: usize| ToolCall {
        id: id(nth),
        kind: "function",
        function: Call { name: TOOL_NAME.into(), arguments: json!({ "path": marker(position) }) },
    };
    let calls = |tool_calls| Message { tool_calls, ..Message::new("assistant", "") };
    let message = |(at, letter)| match letter {
        's' => Message::new("system", marker(at)),
        'u' => Message::new("user", marker(at)),
        'a' => Message::new("assistant", marker(at)),
        'c' => calls(vec![call(0, at)]),
        'p' => calls(vec![call(0, at), call(1, SECOND_CALL)]),
        'r' => Message {
            tool_call_id: Some(id(turns[..at].matches('r').count())),
            name: Some(TOOL_NAME.into()),
            ..Message::new("tool", marker(at))
        },
        _ => Message::new("assistant", ""),
    };
    turns.char_indices().map(message).collect()
}

pub(super) fn tool() -> Value {
    let path = json!({ "type": "string", "description": DESCRIPTION });
    let parameters = json!({ "type": "object", "properties": { "path": path }, "required": ["path"] });
    json!({ "type": "function", "function": { "name": TOOL_NAME, "description": "Reads.", "parameters": parameters } })
}
