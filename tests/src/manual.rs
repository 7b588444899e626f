//! Reads the manual's pages and the commands in them. The tests of the command line include this file too.

use std::fs;
use std::path::{Path, PathBuf};

/// The Markdown files of the repository's top folder and below `docs`.
pub fn pages(root: &Path) -> Vec<PathBuf> {
    let entries = |folder: &Path| {
        let entries = fs::read_dir(folder).expect("a folder");
        entries.map(|entry| entry.expect("an entry").path()).collect::<Vec<_>>()
    };
    let mut files = entries(root);
    let mut folders = vec![root.join("docs")];
    while let Some(folder) = folders.pop() {
        let (inner, plain): (Vec<_>, Vec<_>) = entries(&folder).into_iter().partition(|path| path.is_dir());
        folders.extend(inner);
        files.extend(plain);
    }
    files.retain(|file| file.extension().is_some_and(|end| end == "md"));
    files.sort();
    files
}

/// The lines of shell blocks; of `console` blocks only the commands, without their prompts.
pub fn commands(root: &Path) -> Vec<String> {
    let read = |page: &PathBuf| commands_in(&fs::read_to_string(page).expect("a page"));
    pages(root).iter().flat_map(read).collect()
}

fn commands_in(page: &str) -> Vec<String> {
    let mut commands = Vec::new();
    for block in page.split("```").skip(1).step_by(2) {
        let (language, body) = block.split_once('\n').unwrap_or_default();
        let body = body.replace("\\\n", "");
        let lines = body.lines().map(str::trim).filter_map(|line| match language {
            "console" => without_prompt(line),
            "sh" | "bash" | "zsh" | "shell" => Some(line),
            _ => None,
        });
        commands.extend(lines.map(str::to_owned));
    }
    commands
}

/// The command after `$ ` or `MACHINE$ `.
fn without_prompt(line: &str) -> Option<&str> {
    let (machine, command) = line.split_once("$ ")?;
    let is_name = machine.chars().all(|sign| sign.is_ascii_alphanumeric() || sign == '-');
    is_name.then_some(command)
}

#[cfg(test)]
mod tests {
    #[test]
    fn console_blocks_give_their_commands_and_not_their_output() {
        let page = "pomona a\n```sh\npomona b\n```\n```console\n$ pomona c \\\n--all\npomona d costs 5$ a day\nmini-1$ pomona e\n```";
        assert_eq!(super::commands_in(page), ["pomona b", "pomona c --all", "pomona e"]);
    }
}
