//! Selects the scripts that linters and type checkers get.

use std::path::Path;

use anyhow::ensure;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Language {
    JavaScript,
    Python,
    Shell,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Script<'a> {
    pub(super) path: &'a str,
    pub(super) language: Language,
    /// Tests are linted, but not type-checked.
    pub(super) is_test: bool,
}

/// Takes each file's path and first line. Fails if an exempt file is gone, so that no new one inherits its exemption.
pub(super) fn select<'a>(files: &'a [(String, String)], exempt: &str) -> anyhow::Result<Vec<Script<'a>>> {
    let exempt: Vec<&str> = exempt.lines().filter(|line| !line.starts_with('#')).collect();
    for listed in &exempt {
        ensure!(
            files.iter().any(|(path, _)| path == listed),
            "{listed} is gone: remove it from xtask/src/lint/exempt.txt"
        );
    }
    let new = files.iter().filter(|(path, _)| !exempt.contains(&path.as_str()));
    let scripts = new.filter_map(|(path, first_line)| {
        Some(Script {
            path,
            language: language(path, first_line)?,
            is_test: path.split('/').rev().skip(1).any(|folder| folder == "tests"),
        })
    });
    Ok(scripts.collect())
}

fn language(path: &str, first_line: &str) -> Option<Language> {
    let kind = match Path::new(path).extension() {
        Some(extension) => extension.to_str()?,
        None => interpreter(first_line)?,
    };
    match kind {
        "js" | "mjs" | "cjs" | "ts" | "mts" | "node" | "deno" => Some(Language::JavaScript),
        "py" | "python" | "python3" => Some(Language::Python),
        "sh" | "bash" | "dash" => Some(Language::Shell),
        _ => None,
    }
}

fn interpreter(shebang: &str) -> Option<&str> {
    let words = shebang.strip_prefix("#!")?.split_whitespace();
    words.filter_map(|word| word.rsplit('/').next()).find(|name| *name != "env" && !name.starts_with('-'))
}

#[cfg(test)]
mod tests {
    use super::Language::{JavaScript, Python, Shell};
    use super::*;

    #[test]
    fn new_scripts_are_selected_by_extension_or_shebang() {
        for (path, first_line, expected) in [
            ("tools/old.py", "", None),
            ("tools/new.py", "", Some((Python, false))),
            ("other/tools/old.py", "", Some((Python, false))),
            ("tests/e2e/new.py", "", Some((Python, true))),
            ("node/tests/new.mjs", "", Some((JavaScript, true))),
            ("contests/new.js", "", Some((JavaScript, false))),
            ("new.sh", "", Some((Shell, false))),
            (".ci/tests", "#!/bin/sh -e", Some((Shell, false))),
            ("run", "#!/usr/bin/env -S python3 -u", Some((Python, false))),
            ("LICENSE", "sh", None),
            ("main.rs", "#![forbid(unsafe_code)]", None),
        ] {
            let files = [("tools/old.py", ""), (path, first_line)].map(|(a, b)| (a.to_owned(), b.to_owned()));
            let scripts = select(&files, "# Comment.\ntools/old.py\n").unwrap();
            let expected = expected.map(|(language, is_test)| Script { path, language, is_test });
            assert_eq!(scripts, Vec::from_iter(expected), "{path}");
        }
    }

    #[test]
    fn an_exempt_script_that_is_gone_fails() {
        let files = [("renamed.py".to_owned(), String::new())];
        let error = select(&files, "old.py\n").unwrap_err();
        assert!(error.to_string().starts_with("old.py is gone"), "{error}");
    }
}
