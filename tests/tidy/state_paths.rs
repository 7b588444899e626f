//! Only `pomona_common::StateFolder` spells the top-level paths of the state folder.

use std::fs;

use pomona_tests::root;

use crate::{is_test, sources};

/// The module itself, code that users do not run, and the authority, whose folder has a file `cluster`.
const EXEMPT: [&str; 4] = ["common/src/state_folder.rs", "xtask", "fuzz", "common/link/src/authority.rs"];
/// The folders that many modules write to.
const FOLDERS: [&str; 3] = ["cluster", "coordinator", "node"];
/// How code joins a name to the state folder's root.
const JOINS: [&str; 3] = ["state.join(", "state_folder.join(", "state.path().join("];

#[test]
fn only_the_state_folders_type_spells_its_paths() {
    let mut found = Vec::new();
    for path in sources() {
        let is_exempt = EXEMPT.iter().any(|exempt| path.starts_with(root().join(exempt)));
        if is_exempt || is_test(&path) || path.to_string_lossy().ends_with("tests.rs") {
            continue;
        }

        let text = fs::read_to_string(&path).unwrap();
        let product = text.split("mod tests {").next().unwrap();
        for (index, line) in product.lines().enumerate().filter(|(_, line)| spells_a_path(line)) {
            found.push(format!("{}:{}: {}", path.display(), index + 1, line.trim()));
        }
    }
    assert!(found.is_empty(), "ask `StateFolder` for these paths:\n{}", found.join("\n"));
}

#[test]
fn a_spelled_path_is_told_from_a_passed_one() {
    for spelled in [
        r#"config.state.join("new.json")"#,
        r#"state.join(format!("{part}.pid"))"#,
        "config.state.join(tuning::FOLDER),",
        "self.state.path().join(LOG)",
        r#"staged.join("cluster")"#,
        r#"const MARKER: &str = "node/had-model";"#,
        r#"folder.join("admin.sock")"#,
    ] {
        assert!(spells_a_path(spelled), "{spelled}");
    }
    for other in [
        "fs::remove_file(state.join(name))?;",
        r#"state.coordinator().join("audit")"#,
        r#"write!(f, "node/{id}")"#,
        r#"/// Like `state.join("node")`."#,
    ] {
        assert!(!spells_a_path(other), "{other}");
    }
}

fn spells_a_path(line: &str) -> bool {
    if line.trim_start().starts_with("//") {
        return false;
    }

    let joins_a_name = JOINS.iter().any(|join| line.split(join).skip(1).any(begins_with_a_name));
    joins_a_name || FOLDERS.iter().any(|folder| names_folder(line, folder)) || line.contains("\"admin.sock\"")
}

/// Whether an argument is a literal or a constant, and not a path from elsewhere.
fn begins_with_a_name(argument: &str) -> bool {
    let last_segment = argument.split(')').next().unwrap().rsplit("::").next().unwrap();
    let is_constant = last_segment.chars().all(|letter| letter.is_ascii_uppercase() || letter == '_');
    is_constant || argument.starts_with('"') || argument.starts_with("format!")
}

/// Whether a line joins this folder to any root, or has a path below it. Roles in certificates, such as `node/{id}`,
/// are no paths.
fn names_folder(line: &str, folder: &str) -> bool {
    let has_path_below = line.split(&format!("\"{folder}/")).skip(1).any(|rest| !rest.starts_with('{'));
    has_path_below || line.contains(&format!(".join(\"{folder}\")"))
}
