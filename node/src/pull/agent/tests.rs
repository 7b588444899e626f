use std::io::{BufRead, BufReader, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;

use parking_lot::Mutex;

use super::*;

/// No unprivileged program listens there.
const CLOSED: &str = "http://127.0.0.1:1";
const OK: &str = "200 OK";

/// A server on loopback, which also answers inside its own tunnels.
struct StandIn {
    url: String,
    heads: Arc<Mutex<Vec<String>>>,
}

impl StandIn {
    /// `answer` is a status, perhaps with headers.
    fn start(answer: &str) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let heads = Arc::new(Mutex::new(Vec::new()));
        let (seen, answer) = (heads.clone(), answer.to_owned());
        std::thread::spawn(move || {
            for mut socket in listener.incoming().flatten() {
                let mut head = read_head(&socket);
                if head.starts_with("CONNECT") && answer == OK {
                    socket.write_all(b"HTTP/1.1 200 OK\r\n\r\n").unwrap();
                    head += &read_head(&socket);
                }
                seen.lock().push(head);
                let answer = format!("HTTP/1.1 {answer}\r\nconnection: close\r\ncontent-length: 0\r\n\r\n");
                let _ = socket.write_all(answer.as_bytes());
            }
        });
        Self { url, heads }
    }

    fn heads(&self) -> Vec<String> {
        self.heads.lock().clone()
    }
}

fn read_head(socket: &TcpStream) -> String {
    let lines = BufReader::new(socket).lines().map_while(Result::ok);
    lines.take_while(|line| !line.is_empty()).collect::<Vec<_>>().join("\n")
}

fn agent(variables: &[(&str, &str)]) -> Agent {
    Agent::new(&|name| {
        let found = variables.iter().find(|(set, _)| *set == name);
        found.map(|(_, value)| (*value).to_owned())
    })
}

fn status(agent: &Agent, url: &str) -> Result<u16, String> {
    match agent.get(url, Some("hf_x"), &[("range", "bytes=1-")]) {
        Ok(response) => Ok(response.status().as_u16()),
        Err(failure) => Err(format!("{}: {}", failure.problem, failure.advice)),
    }
}

#[test]
fn plain_http_takes_only_its_own_proxy_and_sends_it_the_password() {
    let (mirror, proxy) = (StandIn::start(OK), StandIn::start(OK));
    let with = |variable| agent(&[(variable, &proxy.url.replace("//", "//me:p%40ss@"))]);
    assert_eq!(status(&with("HTTPS_PROXY"), &mirror.url), Ok(200));
    assert!(status(&with("HTTPS_PROXY"), CLOSED).is_err());
    assert_eq!((mirror.heads().len(), proxy.heads().len()), (1, 0));
    assert_eq!(status(&with("http_proxy"), CLOSED), Ok(200));
    assert!(proxy.heads()[0].contains("Basic bWU6cEBzcw=="), "{:?}", proxy.heads());
}

#[test]
fn each_redirect_has_its_own_route_and_another_host_gets_no_token() {
    let proxy = StandIn::start(OK);
    let mirror = StandIn::start("302 Found\r\nlocation: http://localhost:1/a'b?c='d'");
    let agent = agent(&[("http_proxy", &proxy.url), ("no_proxy", "127.0.0.0/8")]);
    assert_eq!(status(&agent, &mirror.url), Ok(200));
    assert!(mirror.heads()[0].contains("Bearer hf_x"));
    let [head] = &proxy.heads()[..] else {
        panic!("{:?}", proxy.heads());
    };
    assert!(head.starts_with("CONNECT localhost:1") && head.contains("/a'b?c='d'"), "{head}");
    assert!(head.contains("bytes=1-") && !head.contains("hf_x"), "{head}");
}

#[test]
fn endless_redirects_end() {
    let mirror = StandIn::start("302 Found\r\nlocation: /again");
    assert!(status(&agent(&[]), &mirror.url).is_err_and(|why| why.contains("too many redirects")));
    assert_eq!(mirror.heads().len(), MAX_REDIRECTS + 1);
}

#[test]
fn a_failure_names_the_proxy_without_its_password() {
    let (mirror, refusing) = (StandIn::start(OK), StandIn::start("403 Forbidden"));
    for (variable, url, word) in [
        ("http_proxy", CLOSED, "NO_PROXY"),
        ("http_proxy", &refusing.url, "403"),
        ("ALL_PROXY", "socks5h://127.0.0.1:1", "SOCKS"),
        ("ALL_PROXY", "socks5://127.0.0.1:1", "SOCKS"),
        ("http_proxy", "socks4://127.0.0.1:1", "SOCKS"),
    ] {
        let agent = agent(&[(variable, &url.replace("//", "//me:secret@"))]);
        let why = status(&agent, &mirror.url).unwrap_err();
        assert!(why.contains(variable) && why.contains(word) && !why.contains("secret"), "{why}");
    }
    assert!(mirror.heads().is_empty());
}

#[test]
fn an_unknown_issuer_names_the_variable_and_is_not_retried() {
    let error = std::io::Error::other("invalid peer certificate: UnknownIssuer");
    let failure = Failure::of(&error.into(), None);
    assert!(failure.advice.contains("SSL_CERT_FILE") && failure.kind == FailureKind::Lasting);
}

#[test]
fn a_proxy_gets_a_wrong_password_once_and_is_asked_again_after_other_refusals() {
    let broken = StandIn::start("no status");

    for (variable, answer, requests, kind) in [
        ("http_proxy", "407 Who", 1, FailureKind::Lasting),
        ("http_proxy", "503 Busy", 2, FailureKind::Other),
    ] {
        let proxy = StandIn::start(answer);
        let agent = agent(&[(variable, &proxy.url.replace("//", "//me:wrong@"))]);
        for _ in 0..2 {
            let failure = agent.get(&broken.url, None, &[]).unwrap_err();
            assert!(failure.kind == kind && failure.problem.contains(&answer[..3]), "{failure:?}");
        }
        assert_eq!(proxy.heads().len(), requests, "{variable} {answer}");
    }
}

#[test]
fn pulls_trust_the_usual_roots_and_read_them_only_for_tls() {
    let agent = agent(&[]);
    assert_eq!(status(&agent, &StandIn::start(OK).url), Ok(200));
    assert!(agent.tls.get().is_none());

    let RootCerts::Specific(roots) = agent.tls().root_certs() else {
        panic!("only the built-in roots count");
    };
    assert_eq!(roots.len(), trusted_roots().len());
}
