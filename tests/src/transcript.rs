//! The `console` blocks of a page of the manual: commands after a prompt such as `desk$ `, each with its output.

const ANYTHING: char = '…';

/// A part of the page under a `##` heading.
#[derive(Debug)]
pub struct Section {
    pub heading: String,
    pub commands: Vec<Shown>,
}

/// A command as the page shows it.
#[derive(Debug)]
pub struct Shown {
    pub machine: String,
    pub line: String,
    pub output: String,
}

/// The sections that have commands.
pub fn sections(page: &str) -> Vec<Section> {
    let mut sections: Vec<Section> = Vec::new();
    let mut is_console = false;
    for line in page.lines() {
        if line.starts_with("```") {
            is_console = line == "```console";
        } else if is_console {
            sections.last_mut().expect("a heading").add(line);
        } else if let Some(heading) = line.strip_prefix("## ") {
            sections.push(Section { heading: heading.to_owned(), commands: Vec::new() });
        }
    }
    sections.retain(|section| !section.commands.is_empty());
    sections
}

impl Section {
    fn add(&mut self, line: &str) {
        let is_name = |name: &str| {
            !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
        };
        match line.split_once("$ ").filter(|(name, _)| is_name(name)) {
            Some((machine, command)) => self.commands.push(Shown {
                machine: machine.to_owned(),
                line: command.to_owned(),
                output: String::new(),
            }),
            None => {
                let last = self.commands.last_mut().expect("a prompt");
                last.output.push_str(line);
                last.output.push('\n');
            }
        }
    }
}

/// Whether a command printed what is shown. `…` stands for anything within a line, and alone for any number of lines.
/// Empty lines and the width of spaces do not count.
pub fn matches(shown: &str, printed: &str) -> bool {
    lines_match(&normalised(shown), &normalised(printed))
}

fn normalised(text: &str) -> Vec<String> {
    let lines = text.lines().map(|line| line.split_whitespace().collect::<Vec<_>>().join(" "));
    lines.filter(|line| !line.is_empty()).collect()
}

fn lines_match(shown: &[String], printed: &[String]) -> bool {
    match (shown, printed) {
        ([], _) => printed.is_empty(),
        ([first, rest @ ..], _) if first.chars().eq([ANYTHING]) => {
            (0..=printed.len()).any(|skipped| lines_match(rest, &printed[skipped..]))
        }
        ([first, rest @ ..], [line, others @ ..]) => line_matches(first, line) && lines_match(rest, others),
        (_, []) => false,
    }
}

fn line_matches(shown: &str, printed: &str) -> bool {
    let Some((start, rest)) = shown.split_once(ANYTHING) else {
        return shown == printed;
    };
    printed.strip_prefix(start).is_some_and(|after| {
        let mut ends = (0..=after.len()).filter_map(|skipped| after.get(skipped..));
        ends.any(|end| line_matches(rest, end))
    })
}

/// Completes each word of a command that ends in `…`, such as a token, from the last output that has its start.
pub fn completed(command: &str, outputs: &[String]) -> String {
    let Some((before, after)) = command.split_once(ANYTHING) else {
        return command.to_owned();
    };
    let is_separator = |sign: char| !sign.is_ascii_alphanumeric() && !matches!(sign, '-' | '_');
    let start = before.rsplit(is_separator).next().unwrap_or_default();
    let endings = outputs.iter().rev().find_map(|output| {
        let words = output.split(is_separator);
        let endings = words.filter_map(|word| word.strip_prefix(start));
        endings.max_by_key(|ending| ending.len())
    });
    let ending = endings.unwrap_or_else(|| panic!("no command has printed {start}…"));
    format!("{before}{ending}{}", completed(after, outputs))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_console_blocks_are_commands() {
        let page = "## One\n```sh\ndesk$ no\n```\n## Two\n```console\ndesk$ a\ncosts 5$ or\nmini$ b\n```\ndesk$ no\n";
        let sections = sections(page);
        assert_eq!(sections.len(), 1);
        assert_eq!(sections[0].heading, "Two");
        let commands = sections[0].commands.iter();
        let commands = commands.map(|shown| [&*shown.machine, &*shown.line, &*shown.output]);
        assert!(commands.eq([["desk", "a", "costs 5$ or\n"], ["mini", "b", ""]]));
    }

    #[test]
    fn only_an_ellipsis_hides_a_difference() {
        for (shown, printed, is_match) in [
            ("a  b\n\nc", " a b\nc\n", true),
            ("node … of …", "node 1 of é", true),
            ("…\nb\n…", "a\na\nb", true),
            ("a …", "a b\nc", false),
            ("a … c", "a b d", false),
            ("…\nb\na", "a\nb", false),
            ("", "warning", false),
            ("a", "", false),
        ] {
            assert_eq!(matches(shown, printed), is_match, "{shown:?} {printed:?}");
        }
    }

    #[test]
    fn secrets_come_from_the_last_output_that_has_one() {
        let outputs = ["sk-old join-1", "`sk-a_b-c`, for short sk-a", "other"].map(str::to_owned);
        assert_eq!(completed("x 'sk-…' join-…", &outputs), "x 'sk-a_b-c' join-1");
    }
}
