//! Types the guide's commands, and compares their outputs with the page.

use pomona_tests::root;
use pomona_tests::transcript::{self, Section, Shown};

use crate::colleague;
use crate::world::World;

pub(crate) fn sections() -> Vec<Section> {
    transcript::sections(&std::fs::read_to_string(root().join("docs/start/guide.md")).unwrap())
}

#[derive(Default)]
pub(crate) struct Reader {
    /// Outputs of all commands so far.
    pub(crate) outputs: Vec<String>,
    mismatches: Vec<String>,
}

impl Reader {
    /// Runs a command: whether it succeeded, and what it printed.
    pub(crate) fn enter(&self, world: &World, shown: &Shown) -> (bool, String) {
        let line = transcript::completed(&shown.line, &self.outputs);
        let (has_succeeded, printed) = if line.starts_with("pomona key create") {
            colleague::invite(world, &shown.machine, &line)
        } else {
            world.at(&shown.machine).run(&line)
        };
        println!("{}$ {}\n{printed}", shown.machine, shown.line);
        (has_succeeded, printed)
    }

    /// Keeps the output of a command, and notes it if it is not the expected one.
    pub(crate) fn compare(&mut self, shown: &Shown, expected: &str, printed: String) {
        if !transcript::matches(expected, &printed) {
            let Shown { machine, line, .. } = shown;
            self.mismatches.push(format!("{machine}$ {line}\n--- shown\n{expected}--- printed\n{printed}"));
        }
        self.outputs.push(printed);
    }

    pub(crate) fn assert_page_is_right(&self) {
        assert!(self.mismatches.is_empty(), "docs/start/guide.md differs:\n\n{}", self.mismatches.join("\n"));
    }
}
