//! The colleague's machine, which has no Pomona and gets only the invitation.

use pomona_tests::lan::{Internet, command_on};
use pomona_tests::{installed, interpreter, invitation};

use crate::checks::ANY_ANSWER;
use crate::world::{MODEL, World};

pub(crate) const NAME: &str = "guest";
const SDK: &str = "import sys, openai
messages = [{'role': 'user', 'content': 'Hello'}]
print(openai.OpenAI().chat.completions.create(model=sys.argv[1], messages=messages, max_tokens=1).to_json())";

/// Runs the command that invites on a terminal, and pastes its block at the colleague's machine.
pub(crate) fn invite(world: &World, from: &str, line: &str) -> (bool, String) {
    let (has_succeeded, shown) = world.at(from).run(&format!("script -qec '{line}' /dev/null"));
    let (is_saved, printed) = world.at(NAME).run(&invitation::block(&shown));
    assert!(is_saved && printed.contains("The model is"), "{printed}");
    (has_succeeded, shown)
}

pub(crate) fn curl_and_the_sdk_get_answers(world: &World) {
    let guest = world.at(NAME);
    assert!(guest.read("home/admin/pomona-team/run").contains("POMONA_URL=https://"));
    let body = format!(r#"{{"model":"{MODEL}","prompt":"Hello","max_tokens":1}}"#);
    let curl =
        r#"curl -sS -m 60 -H "Authorization: Bearer $OPENAI_API_KEY" -d "$0" $OPENAI_BASE_URL/completions"#;
    let (_, answer) = guest.run(&format!("~/pomona-team/run sh -c '{curl}' '{body}'"));
    assert!(answer.contains(ANY_ANSWER), "{answer}");

    // On that machine's network, but with this machine's files, which have the package.
    let (packages, home) = (installed("POMONA_TEST_CLIENTS"), guest.path("home/admin"));
    let mut python = command_on(&Internet::namespace(NAME), "sh");
    python.arg(home.join("pomona-team/run")).arg(interpreter(&packages)).args(["-B", "-c", SDK, MODEL]);
    let output = python.env("HOME", &home).env("PYTHONPATH", &packages).output().unwrap();
    assert!(String::from_utf8_lossy(&output.stdout).contains(ANY_ANSWER), "{output:?}");
}
