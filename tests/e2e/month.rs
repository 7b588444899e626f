//! A team lead's month by the manual's commands, in a network of the test's own.

use std::collections::BTreeSet;
use std::process::Output;
use std::time::{SystemTime, UNIX_EPOCH};

use pomona_ledger::Month;
use pomona_tests::lan::{Lan, command_on};
use pomona_tests::{Machine, SOON, eventually, invitation, model_folder, with_battery};
use serde_json::{Value, json};

use crate::command::on_terminal;
use crate::coordinators::{leads, voters};
use crate::sleep::seen;

const FIRST: &str = "10.77.0.11";
const OLD: &str = "spring";
const NEW: &str = "autumn";
const PROMPT: &str = "Confidential-prompt";
/// Exists from a coordinator's join until it has decided whether to open its endpoint.
const UNDECIDED_MARKER: &str = "cluster/new";
const CURL_CANNOT_CONNECT: i32 = 7;
/// Sends the body in `$0`, and prints the status in a last line.
const CHAT: &str = r#"curl -sS -m 90 -w '\n%{http_code}' -H "Authorization: Bearer $OPENAI_API_KEY" -d "$0" "$OPENAI_BASE_URL/chat/completions""#;

/// A colleague who has only an invitation.
struct Guest {
    /// The name of the API key.
    name: &'static str,
    namespace: String,
    home: tempfile::TempDir,
    /// The body of every successful response.
    answers: Vec<Value>,
}

impl Guest {
    /// Creates a key at `operator`, and pastes the invitation.
    fn invite(operator: &Machine, name: &'static str, namespace: String) -> Self {
        let guest = Self { name, namespace, home: tempfile::tempdir().unwrap(), answers: Vec::new() };
        let shown = on_terminal(operator, &format!("key create {name}"), "");
        assert!(shown.contains(&format!("ask for `default`, which is {OLD} now")), "{shown}");

        let pasted = guest.run(&["sh", "-c", &invitation::block(&shown)]);
        assert!(String::from_utf8_lossy(&pasted.stdout).contains("The model is default."), "{pasted:?}");
        guest
    }

    fn run(&self, words: &[&str]) -> Output {
        let home = format!("HOME={}", self.home.path().display());
        let mut command = command_on(&self.namespace, "env");
        command.args(["-i", home.as_str(), "PATH=/usr/bin:/bin"]).args(words);
        command.current_dir(self.home.path()).output().unwrap()
    }

    /// Asks for the model `default`. Returns the HTTP status, which is 0 without a response.
    fn ask(&mut self) -> u16 {
        let messages = json!([{ "role": "user", "content": PROMPT }]);
        let request = json!({ "model": "default", "max_tokens": 2, "messages": messages });
        let output = self.run(&["pomona-team/run", "sh", "-c", CHAT, &request.to_string()]);
        let printed = String::from_utf8_lossy(&output.stdout);
        println!("{}: {printed} {}", self.name, String::from_utf8_lossy(&output.stderr));

        let (body, status) = printed.rsplit_once('\n').unwrap_or_default();
        if status == "200" {
            self.answers.push(serde_json::from_str(body).unwrap());
        }
        status.parse().unwrap_or(0)
    }

    /// Waits for an answer, and returns the name of its model.
    fn next_model(&mut self) -> String {
        eventually("the guest is answered", SOON, || self.ask() == 200);
        self.answers.last().unwrap()["model"].as_str().unwrap().to_owned()
    }

    /// An endpoint learns of a change a moment after the command.
    fn await_model(&mut self, model: &str) {
        eventually(&format!("{model} answers {}", self.name), SOON, || self.next_model() == model);
    }
}

fn request_id(answer: &Value) -> &str {
    answer["id"].as_str().unwrap().trim_start_matches("chatcmpl-")
}

/// Runs a command that must succeed, and returns both of its streams.
#[track_caller]
fn run(machine: &Machine, line: &str) -> String {
    let words: Vec<&str> = line.split_whitespace().collect();
    let (ok, out, errors) = machine.pomona(&words);
    assert!(ok, "{line}: {out}{errors}");
    out + &errors
}

/// The first coordinator, with the key that an open endpoint needs.
fn first_coordinator(lan: &mut Lan) -> Machine {
    let mut first = Machine::on_lan(&lan.host(FIRST));
    first.start_coordinator();
    eventually("the founder leads", SOON, || leads(&first));

    run(&first, "key create lead");
    first
}

/// Starts a further coordinator by the printed line. Returns all that `coordinator add` has printed.
fn add_coordinator(first: &Machine, new: &mut Machine) -> String {
    let printed = run(first, "coordinator add");
    let join = printed.lines().find_map(|line| line.strip_prefix("  pomona ")?.strip_suffix(" --service"));
    run(new, join.unwrap());
    assert!(new.path(UNDECIDED_MARKER).exists());

    new.start_coordinator();
    eventually("the first start is complete", SOON, || !new.path(UNDECIDED_MARKER).exists());
    printed
}

fn open_with_tls(first: &Machine) {
    run(first, "listen --http --tls");
    eventually("the endpoint is passed on", SOON, || first.json(&["status"])["team"]["is_passed_on"] == true);
}

/// Three coordinators, whose endpoints only one command has opened.
fn three_minis(lan: &mut Lan) -> [Machine; 3] {
    let first = first_coordinator(lan);
    open_with_tls(&first);

    let [second, third] = ["10.77.0.12", "10.77.0.13"].map(|address| {
        let mut mini = Machine::on_lan(&lan.host(address));
        let printed = add_coordinator(&first, &mut mini);
        assert!(printed.contains("opens the team's endpoint too"), "{printed}");
        mini
    });

    let minis = [first, second, third];
    for mini in &minis {
        eventually("all three vote", SOON, || voters(mini) == [1, 2, 3]);
        eventually("all three are open", SOON, || {
            mini.pomona(&["status"]).1.contains("open at 3 coordinators")
        });
    }
    minis
}

/// Joins a node, and waits until every coordinator has its session.
fn add_node(minis: &[Machine], namespace: &str, name: &str, options: [&str; 2], engine: &str) -> Machine {
    let token = minis[0].json(&["token", "create", "--name", name, options[0], options[1]]);
    let mut node = Machine::on_lan(namespace);
    run(&node, &format!("join {} --coordinator {FIRST}:7712", token["token"].as_str().unwrap()));
    node.start_node(engine);

    for mini in minis {
        eventually("the node is connected", SOON, || seen(mini, name)["connected"] == true);
    }
    node
}

fn await_catalogue(minis: &[Machine], expected: &[&str]) {
    for mini in minis {
        eventually(&format!("the models are {expected:?}"), SOON, || {
            let (ok, out, _) = mini.pomona(&["models"]);
            ok && [OLD, NEW].iter().all(|model| out.contains(model) == expected.contains(model))
        });
    }
}

fn pull(rack: &Machine, name: &str, version: usize) {
    let folder = rack.path(name);
    model_folder::write(&folder, version);
    rack.json(&["pull", folder.to_str().unwrap(), "--name", name]);
}

/// An endpoint writes a request's record after the response, so a kill could lose the last one.
fn await_records(minis: &[Machine], guests: &[Guest]) {
    eventually("every request is recorded", SOON, || {
        let journals = minis.iter().map(|mini| pomona_journal::lines(&mini.path("coordinator/usage")));
        let records: String = journals.flat_map(Result::unwrap).collect();
        guests.iter().flat_map(|guest| &guest.answers).all(|answer| records.contains(request_id(answer)))
    });
}

fn replace_the_model(running: &[Machine], rack: &Machine, guests: &mut [Guest]) {
    pull(rack, NEW, 1);
    await_catalogue(running, &[OLD, NEW]);
    for guest in guests.iter_mut() {
        assert_eq!(guest.next_model(), OLD, "a pull alone has moved the team");
    }

    eventually("a remaining coordinator leads", SOON, || running.iter().any(leads));
    run(&running[0], &format!("model alias default {NEW}"));
    for guest in guests.iter_mut() {
        guest.await_model(NEW);
    }

    run(&running[0], &format!("rm {OLD} --all"));
    await_catalogue(running, &[NEW]);
    for guest in guests {
        assert_eq!(guest.next_model(), NEW);
    }
}

/// Removes the laptop of the operator ben, and follows the checklist. `token` is the id of a token that he has made.
fn remove_the_leaver(mini: &Machine, token: &str, ben: &mut Guest) {
    let checklist = run(mini, "node remove air --yes");
    let commands = ["key revoke ben".to_owned(), format!("token revoke {token}")];
    for command in &commands {
        assert!(checklist.contains(&format!("`pomona {command}`")), "{checklist}");
    }
    assert!(!checklist.contains("anna"), "{checklist}");
    assert_eq!(ben.next_model(), NEW, "a departure revokes no key by itself");

    for command in &commands {
        run(mini, command);
    }
    eventually("the leaver's key is refused", SOON, || ben.ask() == 401);
}

/// The first Mac returns, answers a request, and leaves for good.
fn move_the_first_coordinator(minis: &mut [Machine], guests: &mut [Guest]) {
    minis[0].start_coordinator();
    eventually("the first Mac has caught up", SOON, || minis[0].keys() == ["anna", "lead"]);
    guests[0].await_model(NEW);
    await_records(minis, guests);

    eventually("the coordinator moves", SOON, || {
        let (ok, _, errors) = minis[0].pomona(&["coordinator", "move"]);
        assert!(!errors.contains("reports lack"), "{errors}");
        ok
    });
    // The removed coordinator still runs, and the script has to skip it.
    guests[0].await_model(NEW);

    minis[0].kill();
    guests[0].await_model(NEW);
}

fn present_month() -> Month {
    Month::of(SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs())
}

/// The test may run across the end of `first_month`.
fn assert_report_counts(mini: &Machine, guest: &Guest, first_month: Month) {
    let count_in = |month: Month| {
        let report = mini.json(&["report", "--month", &month.to_string()]);
        let row = report["keys"].as_array().unwrap().iter().find(|row| row["name"] == guest.name);
        row.map_or(0, |row| row["requests"].as_u64().unwrap())
    };

    eventually(&format!("the report counts {} requests", guest.answers.len()), SOON, || {
        let months = BTreeSet::from([first_month, present_month()]);
        months.into_iter().map(count_in).sum::<u64>() == guest.answers.len() as u64
    });
}

fn assert_requests_are_found(mini: &Machine, guest: &Guest) {
    let table = mini.json(&["report", "--table", "requests", "--since", "yesterday"]);
    assert!(!table.to_string().contains(PROMPT), "{table}");

    for answer in &guest.answers {
        let row =
            table["requests"].as_array().unwrap().iter().find(|row| row["request"] == request_id(answer));
        let row = row.unwrap_or_else(|| panic!("{answer} is not in {table}"));
        assert!(
            row["from"] == guest.name && row["model"] == answer["model"] && row["mac"] == "rack",
            "{row}"
        );
    }

    let oldest = &guest.answers[0];
    let found = mini.json(&["report", "--request", oldest["id"].as_str().unwrap()]);
    assert_eq!(found["requests"].as_array().unwrap().len(), 1, "{found}");
    assert_eq!(found["requests"][0]["request"], request_id(oldest));
}

#[test]
#[ignore = "needs network namespaces"]
fn invited_clients_are_answered_all_month_and_the_report_counts_every_request() {
    let first_month = present_month();
    let mut lan = Lan::new();
    let mut minis = three_minis(&mut lan);
    let rack = add_node(&minis, &lan.host("10.77.0.20"), "rack", ["--role", "rack"], "echo");
    let laptop = add_node(&minis, &lan.host("10.77.0.21"), "air", ["--operator", "ben"], "none");
    pull(&rack, OLD, 0);
    await_catalogue(&minis, &[OLD]);

    eventually("the laptop operates the cluster", SOON, || laptop.pomona(&["key", "list"]).0);
    let token = laptop.json(&["token", "create", "--minutes", "1440", "--operator", "spare"]);
    let mut guests = [
        Guest::invite(&minis[0], "anna", lan.host("10.77.0.30")),
        Guest::invite(&laptop, "ben", lan.host("10.77.0.31")),
    ];
    for guest in &mut guests {
        assert_eq!(guest.next_model(), OLD);
    }

    await_records(&minis, &guests);
    minis[0].kill();
    for guest in &mut guests {
        assert_eq!(guest.next_model(), OLD);
    }

    replace_the_model(&minis[1..], &rack, &mut guests);

    remove_the_leaver(&minis[1], token["id"].as_str().unwrap(), &mut guests[1]);
    assert_eq!(guests[0].next_model(), NEW);

    move_the_first_coordinator(&mut minis, &mut guests);

    for guest in &guests {
        assert_report_counts(&minis[1], guest, first_month);
        assert_requests_are_found(&minis[1], guest);
    }
}

/// Whether a host of the test's network accepts connections at the coordinator's HTTP port.
fn is_open(from: &str, address: &str) -> bool {
    let mut curl = command_on(from, "curl");
    curl.args(["-s", "-m", "90", "--noproxy", "*"]).arg(format!("http://{address}:7711/v1/models"));
    curl.output().unwrap().status.code() != Some(CURL_CANNOT_CONNECT)
}

#[test]
#[ignore = "needs network namespaces"]
fn a_new_coordinator_opens_no_endpoint_that_the_team_did_not_open() {
    let mut lan = Lan::new();
    let first = first_coordinator(&mut lan);
    let outsider = lan.host("10.77.0.30");
    let addresses = ["10.77.0.12", "10.77.0.13", "10.77.0.14"];
    let [mut second, mut third, mut laptop] = addresses.map(|address| Machine::on_lan(&lan.host(address)));

    let printed = add_coordinator(&first, &mut second);
    assert!(printed.contains("stays closed: `pomona listen --http` there"), "{printed}");
    assert!(!is_open(&outsider, addresses[0]), "a closed endpoint is passed on");

    run(&first, "listen --http --no-tls");
    assert!(is_open(&outsider, FIRST));
    let printed = add_coordinator(&first, &mut third);
    assert!(printed.contains("stays closed: `pomona listen --http --no-tls` there"), "{printed}");
    assert!(!is_open(&outsider, addresses[1]), "plain HTTP is passed on");

    eventually("all three vote", SOON, || voters(&first) == [1, 2, 3]);
    open_with_tls(&first);
    laptop.configure(&with_battery(""));
    let printed = add_coordinator(&first, &mut laptop);
    assert!(printed.contains("closed, until you run `pomona listen --http` there"), "{printed}");

    // The earlier coordinators have decided once, and do not follow the first one now.
    assert_eq!(addresses.map(|address| is_open(&outsider, address)), [false; 3]);

    open_with_tls(&second);
    eventually("the first knows of both endpoints", SOON, || {
        first.json(&["status"])["team"]["urls"][1].is_string()
    });
    let printed = run(&first, "listen --http --off");
    assert!(printed.contains(&format!("still reaches https://{}:", addresses[0])), "{printed}");
    assert!(is_open(&outsider, addresses[0]), "another Mac's endpoint is closed");
}
