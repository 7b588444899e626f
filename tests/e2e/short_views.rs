//! What a person sees on a terminal: views of one screen, and questions before a loss. Scripts get neither.

use pomona_tests::{MODEL, Machine, SOON, eventually, with_battery};

use crate::command::on_terminal;

fn single(configuration: &str) -> Machine {
    let mut machine = Machine::empty();
    machine.set("POMONA_ENGINE", "echo");
    machine.configure(configuration);
    machine.pull_model();
    machine.start_up("echo");
    eventually("it is ready", SOON, || machine.pomona(&["status"]).1.contains("ready     yes"));
    assert!(machine.pomona(&["chat", "--max-tokens", "2", "Hi"]).0);
    machine
}

fn shown(machine: &Machine, arguments: &str) -> String {
    let shown = on_terminal(machine, arguments, "");
    let is_narrow = shown.lines().all(|line| line.chars().count() <= 80);
    assert!(is_narrow && shown.lines().count() <= 22, "{shown}");
    shown
}

#[test]
fn a_single_mac_gets_short_views_and_no_warning() {
    for configuration in [String::new(), with_battery("")] {
        let mac = single(&configuration);
        // The disk is that of the test's host.
        let diagnosis = on_terminal(&mac, "doctor", "");
        let mut warnings =
            diagnosis.lines().filter(|line| line.contains("warning") && !line.contains("disk"));
        assert!(diagnosis.contains("whole cluster") && warnings.next().is_none(), "{diagnosis}");
        assert!(mac.pomona(&["doctor"]).1.contains("it listens on loopback"));
        assert!(!shown(&mac, "status").contains("warning"));
        eventually("the request is booked", SOON, || shown(&mac, "report").contains("(no key)"));
        for (command, detail) in
            [("status", "raft"), ("nodes", "KILLS"), ("why", "accepts batch"), ("report", "Classes")]
        {
            let (short, whole) = (shown(&mac, command), on_terminal(&mac, &format!("{command} --all"), ""));
            assert!(!short.contains(detail) && short.contains(&format!("{command} --all")), "{short}");
            assert!(whole.contains(detail) && mac.pomona(&[command]).1.contains(detail), "{whole}");
        }
    }
}

#[test]
fn a_long_name_can_be_copied_from_every_table() {
    const NAME: &str = "mlx-community/Qwen3-Coder-30B-A3B-Instruct-4bit";
    let mut mac = Machine::empty();
    mac.pull_model_as(NAME);
    mac.start_up("echo");
    eventually("it is loaded", SOON, || mac.pomona(&["ps"]).1.contains(NAME));

    for command in ["list", "ps", "plan show", "model list"] {
        let table = shown(&mac, command);
        assert!(table.contains(NAME), "{table}");
    }
}

#[test]
fn an_empty_laptop_pulls_its_model_and_a_loss_needs_a_yes() {
    let desk = single("");
    let mut laptop = Machine::empty();
    laptop.join(&desk, &["token", "create", "--role", "laptop", "--name", "ann"]);
    laptop.start_node("echo");
    let remedy = format!("`pomona pull {MODEL}` there");
    eventually("it is told to pull", SOON, || laptop.pomona(&["nodes"]).1.contains(&remedy));
    assert!(shown(&desk, "status").contains("empty: ann"));
    let refuses = |arguments: &str, words: &str| {
        let shown = on_terminal(&desk, arguments, "n\n");
        assert!(shown.contains(words) && shown.contains("nothing was changed"), "{shown}");
    };
    refuses(&format!("rm {MODEL}"), "the last copy");
    refuses("down", "cuts off ann");

    assert!(laptop.pomona(&["pull", MODEL]).0);
    refuses(&format!("model remove --all {MODEL}"), "every copy");
    let spare = on_terminal(&desk, &format!("rm {MODEL} --node ann"), "n\n");
    assert!(spare.contains("is removed from ann") && !spare.contains("[y/N]"), "{spare}");
    assert!(on_terminal(&desk, &format!("rm --all {MODEL}"), "y\n").contains("is removed from"));
}
