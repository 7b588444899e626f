//! Keeps an endpoint's certificates current: reloads files, or renews at the cluster.

use std::future::ready;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use pomona_common::lasting::EndOnPanic;
use rcgen::KeyPair;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::sleep;
use tokio_rustls::server::TlsStream;

use super::acceptor::Acceptor;
use super::certificates::{Certificates, read_file};
use super::error::TlsError;
use super::names::{Names, own_addresses};
use crate::authority::Authority;
use crate::files::write_private;
use crate::public_key::generate_key;

/// Files are compared by content, which also notices a replaced symbolic link.
const RELOAD_INTERVAL: Duration = Duration::from_secs(1);
/// Far below the validity, so that a new name or address is certified soon.
const RENEW_AFTER: Duration = Duration::from_hours(1);
const RENEWAL_CHECK_INTERVAL: Duration = Duration::from_secs(5);
const INITIAL_BACKOFF: Duration = Duration::from_millis(250);
/// Failures with a shorter back-off are not logged: a starting node has no session yet.
const QUIET_BACKOFF: Duration = Duration::from_secs(4);
const MAX_BACKOFF: Duration = Duration::from_secs(30);

/// The TLS of one endpoint. Clones share it, and the last one ends its task.
#[derive(Clone)]
pub struct Tls {
    acceptor: Arc<Acceptor>,
    _task: Arc<JoinSet<()>>,
}

impl Tls {
    /// Serves a chain and its key, and reloads them when they change. An invalid change is logged and not applied.
    ///
    /// # Errors
    /// The files are invalid now.
    pub fn from_files(certificate: &Path, key: &Path) -> Result<Self, TlsError> {
        let files = Files { certificate: certificate.to_owned(), key: key.to_owned() };
        let acceptor = Acceptor::new();
        let content = files.read();
        install_files(&acceptor, &content)?;
        Ok(Self::with_task(acceptor.clone(), reload(acceptor, files, content)))
    }

    /// Issues its own certificates, for this machine's names and addresses.
    ///
    /// # Errors
    /// The system gives no randomness.
    pub fn from_authority(authority: Arc<Authority>, machine: Vec<String>) -> Result<Self, TlsError> {
        let issue = move |public_key: &[u8]| {
            let names = Names::new(machine.iter().map(String::as_str), own_addresses());
            let issued = authority.certify_endpoint(&names, public_key);
            issued.map_err(|error| error.to_string())
        };
        let (acceptor, key) = (Acceptor::new(), new_key()?);
        install_issued(&acceptor, &key, issue(key.public_key_raw()))?;
        let renewal = renew(acceptor.clone(), None, move |key: Vec<u8>| ready(issue(&key)));
        Ok(Self::with_task(acceptor, renewal))
    }

    /// Has `request` certify its public keys. The result is kept in `file`, for a start without a coordinator.
    pub fn from_coordinator<R, F>(file: PathBuf, request: R) -> Self
    where
        R: Fn(Vec<u8>) -> F + Send + 'static,
        F: Future<Output = Result<String, String>> + Send + 'static,
    {
        let acceptor = Acceptor::new();
        if let Err(error) = Certificates::read_issued(&file).and_then(|stored| acceptor.install(stored)) {
            tracing::info!(%error, "TLS begins when a coordinator has issued a certificate");
        }
        Self::with_task(acceptor.clone(), renew(acceptor, Some(file), request))
    }

    /// Runs the server's side of a handshake.
    ///
    /// # Errors
    /// The client refused, was too slow, or there is no certificate yet.
    pub async fn accept<S: AsyncRead + AsyncWrite + Unpin>(&self, socket: S) -> io::Result<TlsStream<S>> {
        self.acceptor.accept(socket).await
    }

    fn with_task(acceptor: Arc<Acceptor>, upkeep: impl Future<Output = ()> + Send + 'static) -> Self {
        let mut task = JoinSet::new();
        task.spawn(async move {
            let _lasting = EndOnPanic;
            upkeep.await;
        });
        Self { acceptor, _task: Arc::new(task) }
    }
}

impl fmt::Debug for Tls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Tls")
    }
}

#[derive(Clone)]
struct Files {
    certificate: PathBuf,
    key: PathBuf,
}

/// The bytes of the chain and of the key.
type Content = Result<(Vec<u8>, Vec<u8>), TlsError>;

impl Files {
    fn read(&self) -> Content {
        Ok((read_file(&self.certificate)?, read_file(&self.key)?))
    }
}

fn install_files(acceptor: &Acceptor, content: &Content) -> Result<(), TlsError> {
    let (chain, key) = content.as_ref().map_err(TlsError::clone)?;
    acceptor.install(Certificates::of_chain(chain, key)?)
}

async fn reload(acceptor: Arc<Acceptor>, files: Files, mut last: Content) {
    let path = files.certificate.display().to_string();
    loop {
        sleep(RELOAD_INTERVAL).await;
        let files = files.clone();
        let Ok(content) = spawn_blocking(move || files.read()).await else {
            return;
        };
        if content == last {
            continue;
        }
        match install_files(&acceptor, &content) {
            Ok(()) => tracing::info!(%path, "reloaded the TLS certificate"),
            Err(error) => tracing::warn!(%path, %error, "keeping the previous TLS certificate"),
        }
        last = content;
    }
}

fn new_key() -> Result<KeyPair, TlsError> {
    generate_key().map_err(|error| TlsError::NotIssued(error.to_string()))
}

/// Returns the key with its certificates, as PEM.
fn install_issued(
    acceptor: &Acceptor,
    key: &KeyPair,
    issued: Result<String, String>,
) -> Result<String, TlsError> {
    let pem = key.serialize_pem() + &issued.map_err(TlsError::NotIssued)?;
    acceptor.install(Certificates::of_issued(pem.as_bytes())?)?;
    Ok(pem)
}

async fn renew<R, F>(acceptor: Arc<Acceptor>, file: Option<PathBuf>, request: R)
where
    R: Fn(Vec<u8>) -> F,
    F: Future<Output = Result<String, String>>,
{
    let (mut backoff, mut logged) = (INITIAL_BACKOFF, None);
    loop {
        let (began, addresses) = (pomona_clocks::wall(), own_addresses());
        let renewed = match new_key() {
            Ok(key) => {
                let requested = request(key.public_key_raw().to_vec());
                let issued = requested.await;
                install_issued(&acceptor, &key, issued)
            }
            Err(error) => Err(error),
        };
        match renewed {
            Ok(pem) => store(file.clone(), pem).await,
            Err(error) => {
                if backoff >= QUIET_BACKOFF && logged.as_ref() != Some(&error) {
                    tracing::warn!(%error, lasting = true, "failed to renew the TLS certificate; retrying");
                    logged = Some(error);
                }
                sleep(backoff).await;
                backoff = MAX_BACKOFF.min(backoff * 2);
                continue;
            }
        }
        (backoff, logged) = (INITIAL_BACKOFF, None);
        // By the wall clock, which also runs while the machine sleeps.
        let is_fresh = || {
            let age = pomona_clocks::wall().duration_since(began);
            age.is_ok_and(|age| age < RENEW_AFTER)
        };
        while is_fresh() && own_addresses() == addresses {
            sleep(RENEWAL_CHECK_INTERVAL).await;
        }
    }
}

async fn store(file: Option<PathBuf>, pem: String) {
    if let Some(file) = file
        && let Ok(Err(error)) = spawn_blocking(move || write_private(&file, &pem)).await
    {
        tracing::warn!(%error, "failed to store the TLS certificate");
    }
}
