//! An endpoint on the network serves TLS, the team's port closes with the first key, and only a Mac's owner lists its files and jobs.

use pomona_tests::batches::{Client, create_key, input};
use pomona_tests::lan::Lan;
use pomona_tests::{MODEL, Machine, SOON, agent, eventually, get_from, greedy, post_to};

use super::{admit, follow, office, printed};

const ADDRESS: &str = "10.77.0.10";

#[test]
#[ignore = "needs network namespaces"]
fn endpoints_on_the_network_serve_tls_unless_plain_http_was_chosen() {
    let mut lan = Lan::new();
    let [mut desk, guest] = [ADDRESS, "10.77.0.11"].map(|address| Machine::on_lan(&lan.host(address)));
    let (team, node) = (desk.coordinator, desk.node);
    desk.set("POMONA_NODE_HTTP", format!("0.0.0.0:{node}"));
    desk.start_up("echo");
    let plain = |port: u16| {
        let url = format!("http://{ADDRESS}:{port}/healthz");
        let output = guest.program("curl").args(["-s", "-m", "20", "--noproxy", "*", &url]).output();
        String::from_utf8(output.unwrap().stdout).unwrap()
    };
    let has_tls = |port: u16| plain(port).contains(&format!("https://{ADDRESS}:{port}/v1"));
    let restart = |desk: &mut Machine| {
        desk.stop();
        desk.start_up("echo");
        eventually("it answers", SOON, || !plain(team).is_empty() && !plain(node).is_empty());
    };

    desk.json(&["key", "create", "colleague"]);
    desk.json(&["listen", "--http"]);
    assert!(has_tls(team) && has_tls(node));
    assert!(!printed(&desk, &["status"]).contains("plain HTTP"));

    // 0.10.0 has opened a plain endpoint in this way.
    std::fs::remove_file(desk.path("cluster/listen-tls")).unwrap();
    restart(&mut desk);
    desk.json(&["listen", "--http"]);
    assert!(plain(team) == "ok" && has_tls(node));

    desk.json(&["listen", "--http", "--no-tls"]);
    restart(&mut desk);
    assert_eq!([team, node].map(plain), ["ok"; 2]);
    let (of_team, of_node) =
        (format!("{team}/v1 serves plain HTTP"), format!("port {node} serves plain HTTP"));
    for command in ["status", "doctor"] {
        eventually("both are named", SOON, || {
            let text = printed(&desk, &[command]);
            text.contains(&of_team) && text.contains(&of_node)
        });
    }

    let status = printed(&desk, &["status"]);
    follow(&desk, &status, &of_team);
    desk.configure("");
    follow(&desk, &status, &of_node);
    restart(&mut desk);
    assert!(has_tls(team) && has_tls(node));
    assert!(!printed(&desk, &["status"]).contains("plain HTTP"));
}

#[test]
fn without_a_key_only_the_owner_lists_files_and_jobs() {
    let mut desk = Machine::empty();
    desk.pull_model();
    desk.start_up("echo");

    for port in [desk.coordinator, desk.node] {
        let program = Client { port, key: "none" };
        eventually("the model answers", SOON, || {
            post_to(port, "/v1/chat/completions", &greedy("Hi", 1)).0 == 200
        });
        eventually("the cluster has it", SOON, || desk.pomona(&["plan", "explain", MODEL]).0);
        program.wait_ready();
        let job = program.submit(&input([greedy("Hello", 2)]));
        program.complete_output(&job, 1);
        assert!(printed(&desk, &["batch", "list"]).contains(&job[..12]));

        for path in ["/v1/files", "/v1/batches", "/v1/messages/batches", "/batch/v1/files", "/files/"] {
            let (status, refusal) = get_from(port, path);
            assert!(status == 403 && refusal.contains("pomona batch list"), "{path}: {status} {refusal}");
        }
        let status_with = |secret: &str| {
            let request = agent().get(format!("http://127.0.0.1:{port}/v1/files"));
            request.header(pomona_api::OWNER_HEADER, secret).call().unwrap().status().as_u16()
        };
        let secret = std::fs::read_to_string(desk.path("owner.secret")).unwrap();
        assert_eq!([secret.as_str(), "", &secret[1..]].map(status_with), [200, 403, 403]);
        for path in ["/metrics", "/v1/batch/stats", "/v1/ready"] {
            assert!(!get_from(port, path).1.contains(&job[6..14]), "{path}");
        }
    }
}

#[test]
fn the_teams_port_needs_a_key_once_there_is_one_and_the_owners_commands_do_not() {
    let mut office = office();
    let [mini, rented] = [("mini", "rack"), ("hired", "rented")].map(|member| {
        let machine = Machine::empty();
        machine.pull_model();
        admit(machine, &office, member, "echo")
    });
    let status =
        |port: u16, key: &str| Client { port, key }.call("POST", "/v1/chat/completions", &greedy("Hi", 1)).0;
    let (team, ports) = (office.coordinator, [office.coordinator, rented.node, mini.node]);
    eventually("all ports are open", SOON, || ports.map(|port| status(port, "none")) == [200; 3]);

    let key = create_key(&office, "ann", &[]);
    let secret = std::fs::read_to_string(office.path("owner.secret")).unwrap();
    assert_eq!(
        ["", "none", &secret[1..], &key, &secret].map(|key| status(team, key)),
        [401, 401, 401, 200, 200]
    );
    eventually("only the rack's own port stays open", SOON, || {
        ports.map(|port| status(port, "none")) == [401, 401, 200]
    });
    let proxied = agent().get(format!("http://127.0.0.1:{team}/v1/models")).header("x-api-key", &secret);
    assert_eq!(proxied.header("via", "proxy").call().unwrap().status(), 401);

    std::fs::write(office.path("rows.csv"), "text\nHi\n").unwrap();
    let job =
        format!("batch run {} --prompt {{text}} --max-tokens 2 --out -", office.path("rows.csv").display());
    for command in [&format!("run {MODEL} --max-tokens 2 Hi"), "list", &job, "batch list"] {
        let (is_done, _, errors) = office.pomona(&Vec::from_iter(command.split(' ')));
        assert!(is_done, "{command}: {errors}");
    }
    let (_, line, _) = office.pomona(&["launch", "codex", "--print"]);
    assert!(line.contains("owner.secret") && !line.contains(&secret), "{line}");

    office.json(&["key", "revoke", "ann"]);
    for (setting, value, expected) in [
        ("POMONA_PROXIES_NEED_KEYS", "true", [401, 200]),
        ("POMONA_PROXIES_NEED_KEYS", "false", [200; 2]),
        ("POMONA_REQUIRE_KEYS", "true", [401; 2]),
    ] {
        office.stop();
        office.set(setting, value);
        office.start_coordinator();
        eventually(&format!("{setting}={value} holds"), SOON, || {
            ["none", &secret].map(|key| status(team, key)) == expected
        });
    }
}
