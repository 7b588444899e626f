//! Markdown as a tree of the few elements that the chat draws. None of them loads or runs anything.

use pulldown_cmark::{Alignment, CodeBlockKind, Event, LinkType, Options, Parser, Tag};
use serde::Serialize;

/// The page and the serialiser walk the tree recursively.
const MAX_DEPTH: usize = 32;
/// Short rows of a wide table are padded, so a small text can make many elements.
const MAX_ELEMENTS: usize = 50_000;
/// Limit for all links together, because references repeat their definition's address.
const MAX_ADDRESS_BYTES: usize = 256 << 10;
const MAX_LANGUAGE_CHARS: usize = 32;
const SCHEMES: [&str; 3] = ["https://", "http://", "mailto:"];

#[derive(Debug, Serialize)]
#[serde(untagged)]
pub(super) enum Node {
    Text(String),
    Element(Element),
}

#[derive(Debug, Serialize)]
pub(super) struct Element {
    #[serde(flatten)]
    kind: Kind,
    children: Vec<Node>,
}

/// `views/chat/markdown.js` draws each of these.
#[derive(Debug, Serialize)]
#[serde(tag = "tag", rename_all = "lowercase")]
enum Kind {
    P,
    Heading {
        level: u8,
    },
    Blockquote,
    Pre {
        language: String,
    },
    Ul,
    Ol {
        start: u64,
    },
    Li,
    Checkbox {
        checked: bool,
    },
    /// Its first row is the head.
    Table {
        align: Vec<&'static str>,
    },
    Tr,
    Td,
    Em,
    Strong,
    Del,
    Code,
    A {
        href: String,
    },
    /// Text without a meaning of its own, such as that of a refused link.
    Span,
    Hr,
}

/// Returns `None` if the tree would exceed a limit.
pub(super) fn parse(text: &str) -> Option<Vec<Node>> {
    let options = Options::ENABLE_TABLES | Options::ENABLE_TASKLISTS | Options::ENABLE_STRIKETHROUGH;
    let mut builder = Builder::default();
    for event in Parser::new_ext(text, options) {
        builder.add(event);
        if builder.open.len() > MAX_DEPTH
            || builder.elements > MAX_ELEMENTS
            || builder.address_bytes > MAX_ADDRESS_BYTES
        {
            return None;
        }
    }
    Some(builder.roots)
}

#[derive(Default)]
struct Builder {
    roots: Vec<Node>,
    /// Unfinished elements, the outermost first.
    open: Vec<Element>,
    elements: usize,
    address_bytes: usize,
}

impl Builder {
    fn add(&mut self, event: Event<'_>) {
        match event {
            Event::Start(tag) => {
                let kind = self.kind_of(&tag);
                self.start(kind);
                if matches!(tag, Tag::Image { .. }) {
                    self.text("[image] ");
                }
            }
            Event::End(_) => self.end(),
            Event::Text(text)
            | Event::Html(text)
            | Event::InlineHtml(text)
            | Event::InlineMath(text)
            | Event::DisplayMath(text)
            | Event::FootnoteReference(text) => self.text(&text),
            Event::Code(text) => self.leaf(Kind::Code, &text),
            // Models break lines on purpose, as in a poem or an address.
            Event::SoftBreak | Event::HardBreak => self.text("\n"),
            Event::Rule => self.leaf(Kind::Hr, ""),
            Event::TaskListMarker(checked) => self.leaf(Kind::Checkbox { checked }, ""),
        }
    }

    fn kind_of(&self, tag: &Tag<'_>) -> Kind {
        match tag {
            Tag::Paragraph | Tag::HtmlBlock => Kind::P,
            Tag::Heading { level, .. } => Kind::Heading { level: *level as u8 },
            Tag::BlockQuote(_) => Kind::Blockquote,
            Tag::CodeBlock(block) => Kind::Pre { language: language(block) },
            Tag::List(None) => Kind::Ul,
            Tag::List(Some(start)) => Kind::Ol { start: *start },
            Tag::Item => Kind::Li,
            Tag::Table(columns) => Kind::Table { align: columns.iter().copied().map(side).collect() },
            Tag::TableHead | Tag::TableRow => Kind::Tr,
            Tag::TableCell => Kind::Td,
            Tag::Emphasis => Kind::Em,
            Tag::Strong => Kind::Strong,
            Tag::Strikethrough => Kind::Del,
            Tag::Link { link_type: LinkType::Email, dest_url, .. } => self.link(format!("mailto:{dest_url}")),
            Tag::Link { dest_url, .. } | Tag::Image { dest_url, .. } => self.link(dest_url.to_string()),
            _ => Kind::Span,
        }
    }

    /// Relative addresses are refused too: they would lead into the endpoint.
    fn link(&self, href: String) -> Kind {
        let has_scheme = |scheme: &str| {
            let start = href.get(..scheme.len());
            start.is_some_and(|start| start.eq_ignore_ascii_case(scheme))
        };
        let is_nested = self.open.iter().any(|open| matches!(open.kind, Kind::A { .. }));
        if SCHEMES.into_iter().any(has_scheme) && !is_nested { Kind::A { href } } else { Kind::Span }
    }

    fn start(&mut self, kind: Kind) {
        self.elements += 1;
        if let Kind::A { href } = &kind {
            self.address_bytes += href.len();
        }
        let children = Vec::new();
        self.open.push(Element { kind, children });
    }

    fn end(&mut self) {
        if let Some(element) = self.open.pop() {
            self.siblings().push(Node::Element(element));
        }
    }

    fn leaf(&mut self, kind: Kind, text: &str) {
        self.start(kind);
        self.text(text);
        self.end();
    }

    fn text(&mut self, text: &str) {
        let siblings = self.siblings();
        if let Some(Node::Text(last)) = siblings.last_mut() {
            last.push_str(text);
        } else if !text.is_empty() {
            siblings.push(Node::Text(text.to_owned()));
        }
    }

    fn siblings(&mut self) -> &mut Vec<Node> {
        match self.open.last_mut() {
            Some(parent) => &mut parent.children,
            None => &mut self.roots,
        }
    }
}

fn language(block: &CodeBlockKind<'_>) -> String {
    let CodeBlockKind::Fenced(info) = block else {
        return String::new();
    };
    let word = info.split([' ', '\t', ',']).next().unwrap_or_default();
    word.chars().take(MAX_LANGUAGE_CHARS).collect()
}

fn side(alignment: Alignment) -> &'static str {
    match alignment {
        Alignment::None | Alignment::Left => "left",
        Alignment::Center => "center",
        Alignment::Right => "right",
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    /// The tree's JSON in short: `tag attribute=value(children)`.
    fn outline(text: &str) -> String {
        outline_of(&json!(parse(text).unwrap()))
    }

    fn outline_of(value: &Value) -> String {
        match value {
            Value::String(text) => text.clone(),
            Value::Array(nodes) => nodes.iter().map(outline_of).collect::<Vec<_>>().join("|"),
            Value::Object(fields) => {
                let field = |(name, value): (&String, &Value)| match name.as_str() {
                    "tag" => outline_of(value),
                    "children" => format!("({})", outline_of(value)),
                    _ => format!(" {name}={}", outline_of(value)),
                };
                fields.iter().map(field).collect()
            }
            other => other.to_string(),
        }
    }

    #[test]
    fn markdown_becomes_elements() {
        for (text, expected) in [
            ("", ""),
            ("## Plan\n---", "heading level=2(Plan)|hr()"),
            ("*a* **b**", "p(em(a)| |strong(b))"),
            ("~~a~~ `<b>`", "p(del(a)| |code(<b>))"),
            ("> a\n> b &amp; c", "blockquote(p(a\nb & c))"),
            ("3. a\n   - b", "ol start=3(li(a|ul(li(b))))"),
            ("- [x] a", "ul(li(checkbox checked=true()|a))"),
            ("```rust,ignore\n*a*\n```", "pre language=rust(*a*\n)"),
            ("```sh\nunfinished\n", "pre language=sh(unfinished\n)"),
            ("|a|b|\n|-|-:|\n|1|", "table align=left|right(tr(td(a)|td(b))|tr(td(1)|td()))"),
        ] {
            assert_eq!(outline(text), expected, "{text}");
        }
    }

    #[test]
    fn html_stays_text() {
        for text in [
            "<script>alert(1)</script>",
            "<img src=x onerror=alert(1)>",
            "a <a href=\"https://example.com\">b</a> <!-- c -->",
        ] {
            assert_eq!(json!(parse(text)), json!([{ "tag": "p", "children": [text] }]));
        }
    }

    #[test]
    fn links_lead_only_to_the_web_or_to_mail() {
        assert_eq!(outline("[a](HTTPS://example.com)"), "p(a href=HTTPS://example.com(a))");
        assert_eq!(outline("<a@example.com>"), "p(a href=mailto:a@example.com(a@example.com))");
        for address in [
            "javascript:alert(1)",
            "java&#115;cript:alert(1)//https://",
            "< javascript:alert(1)>",
            "data:text/html,a",
            "file:///a",
            "//example.com",
            "/v1/models",
            "#secret=a",
            "éééééé",
            "",
        ] {
            assert_eq!(outline(&format!("[a]({address})")), "p(span(a))", "{address}");
        }
    }

    #[test]
    fn an_image_becomes_a_link() {
        assert_eq!(
            outline("![a](https://example.com/a.png)"),
            "p(a href=https://example.com/a.png([image] a))"
        );
        assert_eq!(
            outline("[![a](https://example.com/a.png)](https://example.com)"),
            "p(a href=https://example.com(span([image] a)))"
        );
        assert_eq!(outline("![a](data:image/png;base64,AA)"), "p(span([image] a))");
    }

    #[test]
    fn depth_and_size_of_the_tree_are_bounded() {
        let quotes = |depth: usize| parse(&format!("{}a", ">".repeat(depth)));
        assert!(quotes(MAX_DEPTH - 1).is_some());
        assert!(quotes(MAX_DEPTH).is_none());
        let table = |rows: usize| {
            let [head, rule] = ["|a", "|-"].map(|cell| cell.repeat(300));
            parse(&format!("{head}|\n{rule}|\n{}", "|a|\n".repeat(rows)))
        };
        assert!(table(10).is_some());
        assert!(table(300).is_none());
        let link = format!("[a](https://example.com/{}) ", "a".repeat(MAX_ADDRESS_BYTES / 2));
        assert!(parse(&link).is_some());
        assert!(parse(&link.repeat(2)).is_none());
    }
}
