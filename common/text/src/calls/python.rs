//! LFM2's calls: a list of Python calls with keyword arguments.

use super::cursor::{Cursor, Halt};

/// Tags around the list.
pub(crate) const OPEN: &str = "<|tool_call_start|>";
pub(crate) const CLOSE: &str = "<|tool_call_end|>";

/// Reads what precedes the arguments, and returns the tool's name.
pub(super) fn header<'a>(text: &mut Cursor<'a>) -> Result<&'a str, Halt> {
    text.eat("[")?;
    *text = text.after_blank()?;
    let name = text.take_while(|next| !next.is_whitespace() && next != '(' && next != '<')?;
    text.expect("(").map(|()| name)
}
