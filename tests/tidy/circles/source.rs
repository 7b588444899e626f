//! Reads the declared modules and the paths of one source file, outside comments and tests.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// The segments of a path, without `self`.
pub(super) type Segments = Vec<String>;

#[derive(Default)]
pub(super) struct Source {
    /// Names in `mod name;`.
    pub(super) children: BTreeSet<String>,
    /// Paths in `use` items and in other code.
    pub(super) paths: Vec<Segments>,
    /// The path of each name that a `use` item brings in from the same crate.
    pub(super) imports: BTreeMap<String, Segments>,
}

impl Source {
    pub(super) fn parse(text: &str) -> Self {
        let code = production_code(text);
        let mut tokens = Tokens::new(&code);
        let mut source = Self::default();
        let mut imported = Vec::new();
        let mut written = Vec::new();
        while !tokens.peek(0).is_empty() {
            if tokens.peek(0) == "mod" && tokens.peek(2) == ";" {
                tokens.take();
                source.children.insert(tokens.take().to_owned());
            } else if tokens.take_if("use") {
                tokens.read_tree(Segments::new(), &mut imported);
            } else if is_word(tokens.peek(0)) && tokens.peek(1) == "::" {
                tokens.read_tree(Segments::new(), &mut written);
            } else {
                tokens.take();
            }
        }
        for leaf in imported {
            if source.is_in_crate(&leaf.path) {
                source.imports.insert(leaf.name, leaf.path.clone());
            }
            source.paths.push(leaf.path);
        }
        source.paths.extend(written.into_iter().map(|leaf| leaf.path));
        source
    }

    fn is_in_crate(&self, path: &[String]) -> bool {
        path.first()
            .is_some_and(|first| first == "crate" || first == "super" || self.children.contains(first))
    }
}

/// One path of a tree such as `a::{b, c as d}`, with the name that it binds.
struct Leaf {
    path: Segments,
    name: String,
}

/// Words, `::` and single signs. Past the end they are empty.
struct Tokens<'a>(VecDeque<&'a str>);

impl<'a> Tokens<'a> {
    fn new(code: &'a str) -> Self {
        let mut tokens = VecDeque::new();
        let mut rest = code.trim_start();
        while let Some(first) = rest.chars().next() {
            let len = if is_word_char(first) {
                rest.find(|c: char| !is_word_char(c)).unwrap_or(rest.len())
            } else if rest.starts_with("::") {
                2
            } else {
                first.len_utf8()
            };
            tokens.push_back(&rest[..len]);
            rest = rest[len..].trim_start();
        }
        Self(tokens)
    }

    fn peek(&self, ahead: usize) -> &'a str {
        self.0.get(ahead).copied().unwrap_or_default()
    }

    fn take(&mut self) -> &'a str {
        self.0.pop_front().unwrap_or_default()
    }

    fn take_if(&mut self, expected: &str) -> bool {
        let is_next = self.peek(0) == expected;
        if is_next {
            self.take();
        }
        is_next
    }

    /// Reads a path or a tree of paths below `path`. Takes at least one token.
    fn read_tree(&mut self, mut path: Segments, leaves: &mut Vec<Leaf>) {
        while is_word(self.peek(0)) {
            let segment = self.take();
            if segment != "self" {
                path.push(segment.to_owned());
            }
            if !self.take_if("::") {
                let name = if self.take_if("as") {
                    self.take().to_owned()
                } else {
                    path.last().cloned().unwrap_or_default()
                };
                leaves.push(Leaf { path, name });
                return;
            }
        }
        if !self.take_if("{") {
            // A glob, or generic arguments.
            let name = self.take().to_owned();
            leaves.push(Leaf { path, name });
            return;
        }
        while !self.take_if("}") && !self.peek(0).is_empty() {
            if !self.take_if(",") {
                self.read_tree(path.clone(), leaves);
            }
        }
    }
}

fn is_word_char(c: char) -> bool {
    c.is_alphanumeric() || c == '_'
}

fn is_word(token: &str) -> bool {
    token.starts_with(is_word_char)
}

/// Removes comments and `#[cfg(test)]` items. Relies on rustfmt: an item ends at the indentation of its attribute.
fn production_code(source: &str) -> String {
    let mut code = String::new();
    let mut test_indent = None;
    for line in source.lines() {
        let indent = line.len() - line.trim_start().len();
        let line = line.split_once("//").map_or(line, |(code, _)| code).trim();
        match test_indent {
            Some(start) if indent == start && line.ends_with([';', '}', ',']) => test_indent = None,
            Some(_) => {}
            None if line == "#[cfg(test)]" => test_indent = Some(indent),
            None => code.extend([line, "\n"]),
        }
    }
    code
}
