//! Finds inference servers that users run on their Macs, by their default ports.

use std::fs;
use std::path::Path;
use std::time::Duration;

use pomona_common::policy::timeouts::ProgressTimeouts;
use pomona_common::{ModelName, ServerAddress, TextPrompt, TextRequest};
use pomona_upstream::{Client, Proxy, Rate, Settings, Timeouts, UpstreamError};

/// Default ports and the servers that use them.
pub const KNOWN: &[(u16, &str)] = &[
    (8000, "macMLX, oMLX or vllm-mlx"),
    (8080, "mlx_lm.server or llama-server"),
    (10240, "mlx-batch-server"),
    (1234, "LM Studio"),
    (11434, "Ollama"),
];
/// Timeout for the list of models: a running server answers at once.
const MODEL_LIST_TIMEOUT: Duration = Duration::from_secs(2);

/// A server that answers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Found {
    /// Product name, guessed from the port.
    pub who: &'static str,
    pub url: String,
    pub models: Vec<String>,
}

/// Creates a client without limits of its own: the caller limits parallel requests.
///
/// # Errors
/// The key file cannot be read, or is empty.
pub fn client(
    address: ServerAddress,
    key_file: Option<&Path>,
    timeouts: ProgressTimeouts,
) -> Result<Client, String> {
    let key = key_file.map(|file| match fs::read_to_string(file) {
        Ok(key) if key.trim().is_empty() => Err(format!("{}: the file contains no API key", file.display())),
        Ok(key) => Ok(key),
        Err(error) => Err(format!("its API key, {}: {error}", file.display())),
    });
    Client::new(Settings {
        address,
        key: key.transpose()?,
        parallel: 1024,
        rate: Rate::default(),
        timeouts: Timeouts::Adopted(timeouts),
        // What it does is seen, and a restart must not keep it out for minutes.
        left_alone: false,
        authorities: None,
        proxy: Proxy::default(),
        max_tokens_field: "max_tokens".to_owned(),
    })
}

/// Lists a server's models.
///
/// # Errors
/// The server does not run, or does not speak OpenAI's API.
pub async fn models(client: &Client) -> Result<Vec<String>, UpstreamError> {
    let asked = tokio::time::timeout(MODEL_LIST_TIMEOUT, client.get("/models")).await;
    let listed = asked.unwrap_or(Err(UpstreamError::Silent(pomona_upstream::Phase::Status)))?;
    let models = listed["data"].as_array();
    let models = models.ok_or_else(|| UpstreamError::Garbage("no list of models".to_owned()))?;
    let ids = models.iter().filter_map(|model| model["id"].as_str());
    Ok(ids.map(str::to_owned).collect())
}

/// mlx_lm.server's name for the model that it was started with. It lists this name nowhere, and applies
/// `--adapter-path` to no other.
pub const STARTED_MODEL: &str = "default_model";

/// Whether a server says that it cannot answer. A group of mlx_lm.server that has lost a rank still lists its model.
pub(super) async fn is_unhealthy(client: &Client) -> bool {
    let asked = tokio::time::timeout(MODEL_LIST_TIMEOUT, client.get_at("/health")).await;
    matches!(asked, Ok(Err(UpstreamError::Refused { status: 503, .. })))
}

/// Requests one token, else an embedding, else a score: the server loads the model if necessary. Returns whether it
/// generates text.
///
/// # Errors
/// The fault of the first request, if none is answered.
pub async fn load_model(client: &Client, name: ModelName, there: &str) -> Result<bool, UpstreamError> {
    let prompt = TextPrompt::Chat(vec![("user".to_owned(), "Hi".to_owned())]);
    let mut ask = TextRequest::new(name, prompt, 1);
    let Err(error) = read_answer(client, &ask, there).await else {
        return Ok(true);
    };
    let may_be_encoder = matches!(
        error,
        UpstreamError::Garbage(_) | UpstreamError::Refused { status: 400 | 404 | 422 | 500 | 501, .. }
    );
    if may_be_encoder {
        for body in [r#"{"input":"Hi"}"#, r#"{"query":"Hi","documents":["Hi"]}"#] {
            ask.body = Some(body.into());
            if read_answer(client, &ask, there).await.is_ok() {
                return Ok(false);
            }
        }
    }
    Err(error)
}

pub(super) async fn read_answer(
    client: &Client,
    ask: &TextRequest,
    there: &str,
) -> Result<(), UpstreamError> {
    let mut answer = client.turn(2)?.ask(ask, there).await?;
    while answer.next().await?.is_some() {}
    Ok(())
}

/// Finds servers on the known ports.
pub async fn detect(known: &[(u16, &'static str)]) -> Vec<Found> {
    let mut found = Vec::new();
    for (port, who) in known {
        let address =
            ServerAddress { tls: false, host: "127.0.0.1".to_owned(), port: *port, base: "/v1".to_owned() };
        let url = address.to_string();
        let Ok(client) = client(address, None, ProgressTimeouts::default()) else {
            continue;
        };
        if let Ok(models) = models(&client).await {
            found.push(Found { who, url, models });
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;

    /// Answers a single request with `body`.
    async fn answers(listener: TcpListener, status: u16, body: &'static str) -> std::io::Result<String> {
        let (mut socket, _) = listener.accept().await?;
        let mut asked = vec![0; 4096];
        let read = socket.read(&mut asked).await?;
        let length = body.len();
        let head = "content-type: application/json\r\nconnection: close";
        let answer = format!("HTTP/1.1 {status} x\r\n{head}\r\ncontent-length: {length}\r\n\r\n{body}");
        socket.write_all(answer.as_bytes()).await?;
        Ok(String::from_utf8_lossy(&asked[..read]).into_owned())
    }

    #[tokio::test]
    async fn only_a_503_of_the_health_route_is_unhealthy() -> std::io::Result<()> {
        for (status, body, expected) in
            [(503, r#"{"status": "unavailable"}"#, true), (200, "ok", false), (404, "Not Found", false)]
        {
            let listener = TcpListener::bind("127.0.0.1:0").await?;
            let address = ServerAddress {
                tls: false,
                host: "127.0.0.1".to_owned(),
                port: listener.local_addr()?.port(),
                base: "/v1".to_owned(),
            };
            let client = client(address, None, ProgressTimeouts::default()).map_err(std::io::Error::other)?;
            let (verdict, asked) = tokio::join!(is_unhealthy(&client), answers(listener, status, body));
            assert!(asked?.starts_with("GET /health HTTP/1.1"));
            assert_eq!(verdict, expected, "{status}");
        }
        Ok(())
    }

    #[tokio::test]
    async fn port_discovery_finds_only_api_compatible_servers() -> std::io::Result<()> {
        let mut listeners = Vec::new();
        for _ in 0..3 {
            listeners.push(TcpListener::bind("127.0.0.1:0").await?);
        }
        let ports: Vec<u16> = listeners
            .iter()
            .map(|listener| listener.local_addr().map(|address| address.port()))
            .collect::<std::io::Result<_>>()?;
        let known = [(ports[0], "nobody"), (ports[1], "a page"), (ports[2], "LM Studio")];
        let server = listeners.pop();
        let page = listeners.pop();
        // The first port is closed now.
        listeners.clear();
        let (Some(server), Some(page)) = (server, page) else {
            return Ok(());
        };
        let models =
            r#"{"object": "list", "data": [{"id": "qwen"}, {"id": "llama"}, {"object": "nothing"}]}"#;
        let (found, page, asked) =
            tokio::join!(detect(&known), answers(page, 200, "<html></html>"), answers(server, 200, models));
        page?;
        assert!(asked?.starts_with("GET /v1/models HTTP/1.1"));
        let expected = Found {
            who: "LM Studio",
            url: format!("http://127.0.0.1:{}/v1", ports[2]),
            models: vec!["qwen".into(), "llama".into()],
        };
        assert_eq!(found, [expected]);
        Ok(())
    }
}
