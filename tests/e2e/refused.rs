//! A Mac whose Pomona is too old for another one's is named with its remedy on both sides, and answers alone.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use pomona_link::{Accepted, Authority, Endpoint, Purpose, Role};
use pomona_tests::{Machine, SOON, StopOnDrop, eventually, greedy, post_to};

const REMEDY: &str = "run the new `install.sh`";
/// The versions of 0.11.0's nodes, and of 0.9.0's coordinators.
const OLD_PROTOCOL: u16 = 30;
const OLD_STORED: u16 = 22;
const POLL_INTERVAL: Duration = Duration::from_millis(200);

fn printed(machine: &Machine, command: &str) -> String {
    let (_, out, errors) = machine.pomona(&[command]);
    (out + &errors).split_whitespace().collect::<Vec<_>>().join(" ")
}

fn is_connected(office: &Machine, name: &str) -> bool {
    let nodes = office.json(&["nodes"]);
    nodes.as_array().unwrap().iter().any(|node| node["name"] == name && node["connected"] == true)
}

fn office() -> Machine {
    let mut office = Machine::empty();
    office.start_coordinator();
    eventually("it leads", SOON, || office.json(&["status"])["raft"]["leads"] == true);
    office
}

fn member(office: &Machine, name: &str, role: &str) -> Machine {
    let mut member = Machine::empty();
    member.pull_model();
    member.join(office, &["token", "create", "--name", name, "--role", role]);
    member.start_node("echo");
    eventually("it is connected", SOON, || is_connected(office, name));
    member
}

/// Runs `check` while a stand-in with a certificate of the cluster repeats `step` on its port.
fn beside_stand_in(
    (office, role): (&Machine, Role),
    (address, newest): (SocketAddr, u16),
    step: impl AsyncFn(&Endpoint) + Send,
    check: impl FnOnce(),
) {
    let identity = Authority::open(&office.path("cluster")).unwrap().issue(role).unwrap();
    let is_done = &AtomicBool::new(false);
    std::thread::scope(|scope| {
        let _stop = StopOnDrop(is_done);
        scope.spawn(move || {
            tokio::runtime::Runtime::new().unwrap().block_on(async {
                let endpoint = Endpoint::server(address, identity).unwrap().speak_at_most(newest).unwrap();
                let done = async {
                    while !is_done.load(Ordering::Relaxed) {
                        tokio::time::sleep(POLL_INTERVAL).await;
                    }
                };
                tokio::select! {
                    () = done => {}
                    () = async { loop { step(&endpoint).await } } => {}
                }
            });
        });
        check();
    });
}

fn while_it_dials(office: &Machine, role: Role, (purpose, newest): (Purpose, u16), check: impl FnOnce()) {
    let coordinator = office.quic().parse().unwrap();
    let dial = async move |endpoint: &Endpoint| {
        assert!(endpoint.dial(coordinator, purpose).await.is_err());
        tokio::time::sleep(POLL_INTERVAL).await;
    };
    beside_stand_in((office, role), ("127.0.0.1:0".parse().unwrap(), newest), dial, check);
}

#[test]
fn an_operator_sees_a_refused_laptop_until_its_update_and_no_laptop_that_is_away() {
    let office = office();
    let [mut old, mut away] = ["drawer", "holiday"].map(|name| member(&office, name, "laptop"));
    old.kill();
    away.kill();
    eventually("both are gone", SOON, || {
        !is_connected(&office, "drawer") && !is_connected(&office, "holiday")
    });

    let role = Role::Node(old.node_id().trim().parse().unwrap());
    while_it_dials(&office, role, (Purpose::Control, OLD_PROTOCOL), || {
        for command in ["status", "doctor"] {
            eventually(command, SOON, || printed(&office, command).contains("drawer is refused"));
            let text = printed(&office, command);
            assert!(text.contains("pomona update PACKAGE") && !text.contains("holiday is"), "{text}");
        }
    });

    old.start_node("echo");
    eventually("the new version connects", SOON, || is_connected(&office, "drawer"));
    old.kill();
    eventually("it is away", SOON, || !is_connected(&office, "drawer"));
    assert!(!printed(&office, "status").contains("refused"));
}

#[test]
fn an_operator_sees_a_refused_coordinator() {
    let office = office();
    let mut old = Machine::empty();
    old.join(&office, &["coordinator", "add"]);
    old.start_coordinator();
    let second = || office.json(&["status"])["coordinators"][1].take();
    eventually("it is a member", SOON, || second()["connected"] == true);
    old.stop();

    let role = Role::Coordinator(second()["number"].as_u64().unwrap());
    while_it_dials(&office, role, (Purpose::Raft, OLD_STORED), || {
        for command in ["status", "doctor"] {
            eventually(command, SOON, || printed(&office, command).contains("is refused, as its version"));
            assert!(printed(&office, command).contains(REMEDY));
        }
        assert!(office.pomona(&["coordinator", "list"]).1.contains("refused"));
    });
}

#[test]
fn a_mac_says_which_side_needs_the_update_and_answers_alone() {
    let mut office = office();
    let laptop = member(&office, "air", "laptop");
    let answers = || post_to(laptop.node, "/v1/chat/completions", &greedy("Hi", 2)).0 == 200;
    eventually("it answers", SOON, answers);
    office.stop();

    // Without a limit the stand-in plays a later release, which refuses today's protocol in today's words.
    for (newest, remedy) in [(OLD_PROTOCOL, REMEDY), (u16::MAX, "run `pomona update PACKAGE` here")] {
        let refuse = async |endpoint: &Endpoint| {
            if let Ok(Accepted::Session(session)) = endpoint.accept().await.unwrap().finish().await {
                session.close("pomona-control version 31 is too old (32 is the oldest supported): update pomona on the older machine");
            }
        };
        beside_stand_in(
            (&office, Role::Coordinator(1)),
            (office.quic().parse().unwrap(), newest),
            refuse,
            || {
                for command in ["status", "doctor"] {
                    eventually(command, SOON, || printed(&laptop, command).contains(remedy));
                }
                assert!(!printed(&laptop, "doctor").contains("firewall"));
                assert!(answers());
            },
        );
    }

    office.start_coordinator();
    eventually("it returns", SOON, || is_connected(&office, "air"));
    assert!(!printed(&laptop, "status").contains("too old"));
}
