//! Which certificates are trusted over TLS.

use std::sync::Arc;
use std::time::Duration;

use pomona_common::{ServerAddress, TextPrompt, TextRequest};
use pomona_upstream::{Client, Phase, Piece, Proxy, Rate, Settings, Timeouts, UpstreamError};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::ServerConfig;
use tokio_rustls::rustls::crypto::ring;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};

const FIRST_TEXT: Duration = Duration::from_mins(1);
/// Made for this test, for 127.0.0.1, cloud.test and a hundred years; the authority's key is gone.
const AUTHORITY: &[u8] = include_bytes!("tls/ca.pem");
const CERTIFICATE: &[u8] = include_bytes!("tls/server.pem");
const KEY: &[u8] = include_bytes!("tls/server.key");

fn acceptor() -> TlsAcceptor {
    let certificate = CertificateDer::from_pem_slice(CERTIFICATE).unwrap();
    let key = PrivateKeyDer::from_pem_slice(KEY).unwrap();
    #[expect(deprecated, reason = "the client uses `ring` too")]
    let provider = Arc::new(ring::default_provider());
    let config = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(vec![certificate], key)
        .unwrap();
    TlsAcceptor::from(Arc::new(config))
}

async fn ask(host: &str, port: u16, authorities: Option<&[u8]>) -> Result<Piece, UpstreamError> {
    ask_through(Proxy::default(), host, port, authorities).await
}

async fn ask_through(
    proxy: Proxy,
    host: &str,
    port: u16,
    authorities: Option<&[u8]>,
) -> Result<Piece, UpstreamError> {
    let client = Client::new(Settings {
        address: ServerAddress { tls: true, host: host.into(), port, base: "/v1".into() },
        key: None,
        parallel: 1,
        rate: Rate::default(),
        timeouts: Timeouts::Cloud { first_text: FIRST_TEXT },
        left_alone: true,
        authorities: authorities.map(<[u8]>::to_vec),
        proxy,
        max_tokens_field: "max_tokens".into(),
    });
    let ask = TextRequest::new("org/a".parse().unwrap(), TextPrompt::Text("Once".into()), 1);
    let mut answer = client.unwrap().turn(2)?.ask(&ask, "m").await?;
    Ok(answer.next().await?.unwrap())
}

#[tokio::test]
async fn tls_handshake_times_out() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    let silent = async {
        let _socket = listener.accept().await.unwrap();
        tokio::time::pause();
        std::future::pending::<()>().await;
    };
    tokio::select! {
        outcome = ask("127.0.0.1", port, Some(AUTHORITY)) => {
            assert_eq!(outcome, Err(UpstreamError::Silent(Phase::Connect)));
        }
        () = silent => {}
    }
}

#[tokio::test]
async fn certificate_must_match_host_and_trusted_ca() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    let mut tasks = JoinSet::new();
    tasks.spawn(async move {
        loop {
            let (socket, _) = listener.accept().await.unwrap();
            // A client that does not trust it breaks off.
            let Ok(mut stream) = acceptor().accept(socket).await else {
                continue;
            };
            let _ = stream.read(&mut [0; 4096]).await;
            let answer = "HTTP/1.1 200 OK\r\ncontent-type: text/event-stream\r\n\r\n\
                data: {\"choices\":[{\"text\":\"upon\"}]}\n\n";
            stream.write_all(answer.as_bytes()).await.unwrap();
            let _ = stream.shutdown().await;
        }
    });
    let outcome = ask("127.0.0.1", port, Some(AUTHORITY)).await;
    assert_eq!(outcome, Ok(Piece::Text("upon".into())));
    // No browser trusts it, or it has another name.
    for (host, authorities) in [("127.0.0.1", None), ("localhost", Some(AUTHORITY))] {
        let outcome = ask(host, port, authorities).await;
        let is_refused =
            matches!(&outcome, Err(UpstreamError::Unreachable(why)) if why.contains("certificate"));
        assert!(is_refused, "{outcome:?}");
    }
    assert!(
        Client::new(Settings {
            address: ServerAddress { tls: true, host: "a".into(), port: 1, base: String::new() },
            key: Some("bad\nkey".into()),
            parallel: 1,
            rate: Rate::default(),
            timeouts: Timeouts::Cloud { first_text: FIRST_TEXT },
            left_alone: true,
            authorities: None,
            proxy: Proxy::default(),
            max_tokens_field: "max_tokens".into(),
        })
        .is_err()
    );
}

/// A proxy that answers one CONNECT with `status`, and plays the server inside the tunnel. Returns the CONNECT.
async fn tunnel(listener: &TcpListener, status: &str) -> String {
    let (mut socket, _) = listener.accept().await.unwrap();
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        head.push(socket.read_u8().await.unwrap());
    }
    socket.write_all(format!("HTTP/1.1 {status}\r\n\r\n").as_bytes()).await.unwrap();
    if let Ok(mut stream) = acceptor().accept(socket).await {
        while stream.read_u8().await.unwrap() != b'{' {}
        let answer = "HTTP/1.1 200 OK\r\ncontent-type: text/event-stream\r\n\r\n\
            data: {\"choices\":[{\"text\":\"upon\"}]}\n\n";
        stream.write_all(answer.as_bytes()).await.unwrap();
        stream.flush().await.unwrap();
        let _ = stream.read_to_end(&mut Vec::new()).await;
    }
    String::from_utf8(head).unwrap()
}

#[tokio::test]
async fn a_proxy_tunnels_to_a_cloud_whose_certificate_is_still_checked() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    for (host, status, fault) in [
        ("cloud.test", "200 OK", None),
        ("other.test", "200 OK", Some("certificate")),
        ("cloud.test", "407 Who", Some("proxy authorization required")),
    ] {
        let proxy = Proxy {
            url: format!("http://me:secret@{}", listener.local_addr().unwrap()),
            no_proxy: String::new(),
        };
        let asking = ask_through(proxy, host, 443, Some(AUTHORITY));
        let (outcome, head) = tokio::join!(asking, tunnel(&listener, status));
        assert!(head.starts_with(&format!("CONNECT {host}:443 ")), "{head}");
        assert!(head.contains("Basic bWU6c2VjcmV0"), "{head}");
        match fault {
            None => assert_eq!(outcome, Ok(Piece::Text("upon".into()))),
            Some(fault) => {
                let error = outcome.unwrap_err();
                assert!(error.made_nothing() && error.to_string().contains(fault), "{error}");
            }
        }
    }
}

#[tokio::test]
async fn an_installed_authority_counts() {
    // A process cannot safely change its own environment.
    let file = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/tls/ca.pem");
    if std::env::var_os("SSL_CERT_FILE").is_some_and(|set| set == file) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let proxy =
            Proxy { url: format!("http://{}", listener.local_addr().unwrap()), no_proxy: String::new() };
        let asking = ask_through(proxy, "cloud.test", 443, None);

        let (outcome, _) = tokio::join!(asking, tunnel(&listener, "200 OK"));
        assert_eq!(outcome, Ok(Piece::Text("upon".into())));
    } else {
        let mut again = std::process::Command::new(std::env::current_exe().unwrap());
        let output = again.arg("an_installed_authority_counts").env("SSL_CERT_FILE", file).output().unwrap();

        let printed = String::from_utf8_lossy(&output.stdout);
        assert!(printed.contains(" 1 passed"), "{printed}");
    }
}
