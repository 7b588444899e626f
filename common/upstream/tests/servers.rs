//! Servers of every kind: good ones, and those that hang, redirect, break off or send something else.

use std::assert_matches;
use std::time::Duration;

use pomona_common::policy::timeouts::ProgressTimeouts;
use pomona_common::{FinishReason, ServerAddress, TextPrompt, TextRequest};
use pomona_upstream::{
    Client, CompletionStream, Phase, Piece, Proxy, Rate, Settings, Timeouts, UpstreamError,
};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

/// What each test gives a server to begin.
const FIRST_TEXT: Duration = Duration::from_mins(1);
const HEAD: &str = "HTTP/1.1 200 OK\r\ncontent-type: text/event-stream; charset=utf-8\r\n\r\n";
const TEXT: &str = "data: {\"choices\":[{\"delta\":{\"content\":\"Apples\"}}]}\n\n";
const THOUGHT: &str = "data: {\"choices\":[{\"delta\":{\"reasoning_content\":\"Hm\"}}]}\n\n";
const END: &str = "data: {\"choices\":[{\"delta\":{},\"finish_reason\":\"stop\"}]}\n\ndata: [DONE]\n\n";

/// What a server does with a connection, after it has read the request.
#[derive(Clone)]
enum Behaviour {
    /// Sends this and closes.
    Sends(String),
    /// Sends this and keeps the connection open.
    Hangs(String),
    /// Refuses a request that has a reasoning effort with this message, and answers any other.
    RefusesEffort(&'static str),
}

struct Server {
    client: Client,
    /// Ends with the test.
    _tasks: JoinSet<()>,
    requests: tokio::sync::mpsc::Receiver<String>,
}

async fn server(behaviour: Behaviour, parallel: usize) -> Server {
    server_with(behaviour, parallel, Timeouts::Cloud { first_text: FIRST_TEXT }).await
}

async fn server_with(behaviour: Behaviour, parallel: usize, timeouts: Timeouts) -> Server {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = ServerAddress {
        tls: false,
        host: "127.0.0.1".into(),
        port: listener.local_addr().unwrap().port(),
        base: "/v1".into(),
    };
    let (sender, requests) = tokio::sync::mpsc::channel(16);
    let mut tasks = JoinSet::new();
    tasks.spawn(async move {
        let mut open = JoinSet::new();
        loop {
            let (socket, _) = listener.accept().await.unwrap();
            open.spawn(serve(socket, behaviour.clone(), sender.clone()));
        }
    });
    let client = Client::new(Settings {
        address,
        key: Some("sk-secret\n".into()),
        parallel,
        rate: Rate::default(),
        timeouts,
        left_alone: true,
        authorities: None,
        proxy: Proxy::default(),
        max_tokens_field: "max_tokens".into(),
    });
    Server { client: client.unwrap(), _tasks: tasks, requests }
}

async fn serve(mut socket: TcpStream, behaviour: Behaviour, requests: tokio::sync::mpsc::Sender<String>) {
    let mut read = Vec::new();
    let mut buffer = [0; 4096];
    while !String::from_utf8_lossy(&read).ends_with('}') {
        let count = socket.read(&mut buffer).await.unwrap();
        if count == 0 {
            return;
        }
        read.extend_from_slice(&buffer[..count]);
    }
    let request = String::from_utf8(read).unwrap();
    let text = match &behaviour {
        Behaviour::Sends(text) | Behaviour::Hangs(text) => text.clone(),
        Behaviour::RefusesEffort(message) if request.contains("reasoning_effort") => refusal(message),
        Behaviour::RefusesEffort(_) => format!("{HEAD}{TEXT}{END}"),
    };
    let _ = requests.try_send(request);
    let _ = socket.write_all(text.as_bytes()).await;
    if matches!(behaviour, Behaviour::Hangs(_)) {
        // Until the client goes away.
        while socket.read(&mut buffer).await.is_ok_and(|count| count > 0) {}
    }
}

fn refusal(message: &str) -> String {
    format!("HTTP/1.1 400 No\r\n\r\n{{\"error\":{{\"message\":\"{message}\"}}}}")
}

fn asked() -> TextRequest {
    TextRequest::new("org/a".parse().unwrap(), TextPrompt::Chat(vec![("user".into(), "Hello".into())]), 9)
}

async fn ask(client: &Client) -> Result<CompletionStream, UpstreamError> {
    client.turn(12)?.ask(&asked(), "their-name").await
}

/// All of an answer, or what is wrong with it.
async fn all(client: &Client) -> Result<Vec<Piece>, UpstreamError> {
    let mut answer = ask(client).await?;
    let mut pieces = Vec::new();
    while let Some(piece) = answer.next().await? {
        pieces.push(piece);
    }
    Ok(pieces)
}

#[tokio::test]
async fn response_streams_and_request_is_minimal() {
    let mut server = server(Behaviour::Sends(format!("{HEAD}{TEXT}{END}")), 2).await;
    let end = Piece::End { reason: FinishReason::Stop, usage: None };
    assert_eq!(all(&server.client).await, Ok(vec![Piece::Text("Apples".into()), end]));
    let request = server.requests.recv().await.unwrap();
    for part in [
        "POST /v1/chat/completions HTTP/1.1\r\n",
        "host: 127.0.0.1:",
        "authorization: Bearer sk-secret\r\n",
        "x-pomona-spilled: 1\r\n",
        "\"model\":\"their-name\"",
    ] {
        assert!(request.contains(part), "{part}: {request}");
    }
    assert!(!request.contains("org/a"), "{request}");
    assert_eq!(server.client.under_way(), 0);
}

#[tokio::test]
async fn invalid_responses_are_errors_without_secrets() {
    let json = |status: &str, body: &str| {
        format!("HTTP/1.1 {status}\r\ncontent-length: {}\r\n\r\n{body}", body.len())
    };
    for (sent, why) in [
        (
            "HTTP/1.1 302 Found\r\nlocation: /elsewhere\r\ncontent-length: 0\r\n\r\n".to_owned(),
            "redirects (HTTP 302)",
        ),
        (
            json(
                "401 Unauthorized",
                "{\"error\":{\"message\":\"bad key sk-secret\",\"code\":\"invalid_api_key\"}}",
            ),
            "HTTP 401 (invalid_api_key)",
        ),
        (json("500 Oops", "{\"error\":{\"code\":\"sk-secret 1\"}}"), "HTTP 500"),
        (
            "HTTP/1.1 200 OK\r\ncontent-type: text/html\r\ncontent-length: 2\r\n\r\nhi".to_owned(),
            "text/html instead of an event stream",
        ),
        (format!("{HEAD}data: <html>\n\n"), "not JSON"),
        (format!("{HEAD}{TEXT}"), "closed mid-response"),
        (format!("{HEAD}{TEXT}data: {{\"error\":{{\"message\":\"sk-secret\"}}}}\n\n"), "an error event"),
        ("SSH-2.0-OpenSSH_9.9\r\n\r\n".to_owned(), "malformed HTTP"),
        (String::new(), "closed mid-response"),
    ] {
        let server = server(Behaviour::Sends(sent.clone()), 2).await;
        let error = all(&server.client).await.unwrap_err().to_string();
        assert!(error.contains(why) && !error.contains("secret"), "{sent}: {error}");
    }
}

/// Checks that a server which hangs after `sent` is given up after `limit_s`. The clock jumps only once all has been
/// exchanged, or it would overtake the sockets.
async fn assert_silent(timeouts: Timeouts, ask: &TextRequest, (sent, phase, limit_s): (String, Phase, u64)) {
    let mut server = server_with(Behaviour::Hangs(sent.clone()), 2, timeouts).await;
    let began = tokio::time::Instant::now();
    let mut asking = Box::pin(server.client.turn(12).unwrap().ask(ask, "their-name"));
    let pause = || {
        tokio::time::pause();
        began.elapsed()
    };
    let (exchange, error) = if phase == Phase::Status {
        tokio::select! {
            _ = &mut asking => unreachable!("the server sends nothing"),
            _ = server.requests.recv() => {}
        }
        (pause(), asking.await.err())
    } else {
        let mut answer = asking.await.unwrap();
        if phase == Phase::Text {
            answer.next().await.unwrap();
        }
        (pause(), answer.next().await.err())
    };
    let (took, limit) = (began.elapsed(), Duration::from_secs(limit_s));
    tokio::time::resume();
    assert_eq!(error, Some(UpstreamError::Silent(phase)), "{sent}");
    assert!(limit <= took && took < limit + exchange + Duration::from_secs(1), "{phase}: {took:?}");
}

#[tokio::test]
async fn each_phase_times_out_and_sse_comments_are_not_progress() {
    for case in [
        (String::new(), Phase::Status, 60),
        (HEAD.to_owned(), Phase::FirstText, 60),
        (format!("{HEAD}: still here\n\n"), Phase::FirstText, 60),
        (format!("{HEAD}{THOUGHT}"), Phase::Text, 30),
        (format!("{HEAD}{TEXT}"), Phase::Text, 30),
    ] {
        let first_text = FIRST_TEXT;
        assert_silent(Timeouts::Cloud { first_text }, &asked(), case).await;
    }
}

#[tokio::test]
async fn adopted_server_gets_extra_time_for_prefill_and_buffered_calls() {
    let long = TextRequest { prompt_tokens: 100_000, ..asked() };
    for case in [
        (String::new(), Phase::Status, 300 + 4000),
        (HEAD.to_owned(), Phase::FirstText, 300 + 4000),
        (format!("{HEAD}{TEXT}"), Phase::Text, 600),
    ] {
        assert_silent(Timeouts::Adopted(ProgressTimeouts::default()), &long, case).await;
    }
}

#[tokio::test]
async fn context_errors_of_servers_are_recognised() {
    for (error, expected) in [
        (r#"{"code":"context_length_exceeded"}"#, true),
        (r#"{"code":400,"type":"exceed_context_size_error"}"#, true),
        (r#""the input length exceeds the context length""#, true),
        (r#"{"code":400,"message":"This model's maximum context length is 8 tokens."}"#, true),
        (r#"{"code":"invalid_value"}"#, false),
    ] {
        let sent = format!("HTTP/1.1 400 No\r\n\r\n{{\"error\":{error}}}");
        let server = server(Behaviour::Sends(sent), 2).await;
        let refused = all(&server.client).await.unwrap_err();
        assert_eq!(refused.is_context_exceeded(), expected, "{refused}");
    }
}

#[tokio::test]
async fn a_refused_reasoning_effort_is_left_out_once() {
    let mut request = asked();
    request.body = Some(r#"{"messages":[],"reasoning_effort":"medium"}"#.into());
    for (behaviour, is_answered, requests) in [
        (Behaviour::RefusesEffort("coder does not support thinking"), true, 2),
        (Behaviour::RefusesEffort("unknown argument: reasoning_effort"), true, 2),
        (Behaviour::RefusesEffort("no messages"), false, 1),
        (Behaviour::Sends(refusal("reasoning_effort is missing")), false, 2),
    ] {
        let server = server(behaviour, 2).await;
        let answer = server.client.turn(12).unwrap().ask(&request, "their-name").await;
        assert_eq!((answer.is_ok(), server.requests.len()), (is_answered, requests));
    }
}

#[tokio::test]
async fn a_refused_image_is_named() {
    let server = server(Behaviour::Sends(refusal("coder is not a multimodal model")), 2).await;
    let refused = all(&server.client).await.unwrap_err();
    assert_eq!(refused.to_string(), "the server returned HTTP 400 (unsupported_image)");
}

#[tokio::test]
async fn server_errors_open_the_breaker_but_client_errors_do_not() {
    let ill = server(
        Behaviour::Sends("HTTP/1.1 503 No\r\nconnection: close\r\ncontent-length: 0\r\n\r\n".into()),
        2,
    )
    .await;
    for _ in 0..3 {
        assert_matches!(all(&ill.client).await, Err(UpstreamError::Refused { status: 503, .. }));
    }
    assert_matches!(all(&ill.client).await, Err(UpstreamError::CircuitOpen(_)));
    // One that begins every time, and never ends.
    let flaky = server(Behaviour::Sends(format!("{HEAD}{TEXT}")), 2).await;
    for _ in 0..3 {
        assert_eq!(all(&flaky.client).await, Err(UpstreamError::BrokeOff));
    }
    assert_matches!(all(&flaky.client).await, Err(UpstreamError::CircuitOpen(_)));
    let busy = "HTTP/1.1 429 No\r\nretry-after: 40\r\nconnection: close\r\ncontent-length: 0\r\n\r\n";
    let busy = server(Behaviour::Sends(busy.into()), 2).await;
    assert!(all(&busy.client).await.is_err());
    match all(&busy.client).await {
        Err(UpstreamError::Overloaded(left)) => assert!(left > Duration::from_secs(38), "{left:?}"),
        other => panic!("{other:?}"),
    }
    let strict = server(
        Behaviour::Sends("HTTP/1.1 400 No\r\nconnection: close\r\ncontent-length: 0\r\n\r\n".into()),
        2,
    )
    .await;
    for _ in 0..9 {
        assert_matches!(all(&strict.client).await, Err(UpstreamError::Refused { status: 400, .. }));
    }
}

#[tokio::test]
async fn concurrency_is_limited_and_dropped_streams_free_a_slot() {
    let server = server(Behaviour::Hangs(format!("{HEAD}{TEXT}")), 1).await;
    let mut answer = ask(&server.client).await.unwrap();
    assert_eq!(answer.next().await, Ok(Some(Piece::Text("Apples".into()))));
    assert!(matches!(ask(&server.client).await, Err(UpstreamError::Busy(1))));
    drop(answer);
    assert!(ask(&server.client).await.is_ok());
}

#[tokio::test]
async fn closed_port_is_unreachable() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    drop(listener);
    let address = ServerAddress { tls: false, host: "127.0.0.1".into(), port, base: String::new() };
    let client = Client::new(Settings {
        address,
        key: None,
        parallel: 1,
        rate: Rate::default(),
        timeouts: Timeouts::Cloud { first_text: FIRST_TEXT },
        left_alone: true,
        authorities: None,
        proxy: Proxy::default(),
        max_tokens_field: "max_tokens".into(),
    });
    assert_matches!(all(&client.unwrap()).await, Err(UpstreamError::Unreachable(_)));
}
