//! Serves operators' requests to the store: downloads from the hub, and removals.
//!
//! A request names only a model of the hub. The token file and the hub's cache of this machine's user are never read.

use std::collections::BTreeMap;
use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use pomona_common::ModelName;
use pomona_common::protocol::store::{HubToken, StoreReply, StoreRequest};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::pull::{self, Hub, HubSource, Progress, PullError, Puller};
use crate::store::vault::Vault;
use crate::store::{exists_as_spelt, is_stored, partial_folder};

/// More downloads would only share the link.
const MAX_RUNNING_DOWNLOADS: usize = 2;
/// Ended downloads whose outcome is kept for a coordinator to read.
const MAX_KEPT_OUTCOMES: usize = 16;
/// Time for a cancelled download to release its folder.
const CANCEL_TIMEOUT: Duration = Duration::from_secs(1);

pub(crate) struct StoreRequests {
    puller: Arc<Puller>,
    hub_endpoint: String,
    vault: Arc<Vault>,
    stop: CancellationToken,
    downloads: Mutex<BTreeMap<ModelName, Download>>,
}

#[derive(Clone)]
struct Download {
    state: watch::Receiver<StoreReply>,
    cancel: CancellationToken,
}

impl Download {
    fn is_running(&self) -> bool {
        self.state.has_changed().is_ok() && is_pulling(&self.state.borrow())
    }
}

fn is_pulling(state: &StoreReply) -> bool {
    matches!(state, StoreReply::Pulling { .. })
}

impl StoreRequests {
    pub(crate) fn new(
        puller: Puller,
        hub_endpoint: Option<String>,
        vault: Arc<Vault>,
        stop: CancellationToken,
    ) -> Self {
        let hub = Hub::anonymous(hub_endpoint.as_deref());
        Self {
            puller: Arc::new(puller),
            hub_endpoint: hub.endpoint,
            vault,
            stop,
            downloads: Mutex::default(),
        }
    }

    pub(crate) async fn serve(&self, request: StoreRequest) -> StoreReply {
        let reply = match request {
            StoreRequest::Pull { model, source, token } => self.pull(model, &source, token),
            StoreRequest::PullState(model) => Ok(self.state(&model)),
            StoreRequest::Remove(model) => self.remove(model).await,
        };
        reply.unwrap_or_else(StoreReply::Failed)
    }

    fn state(&self, model: &ModelName) -> StoreReply {
        let download = self.downloads().get(model).cloned();
        let Some(download) = download.filter(|download| !download.cancel.is_cancelled()) else {
            return StoreReply::Idle;
        };
        let is_running = download.is_running();
        let state = download.state.borrow().clone();
        if !is_running && is_pulling(&state) {
            StoreReply::Failed("the download crashed: see `pomona logs` there".to_owned())
        } else {
            state
        }
    }

    fn pull(&self, model: ModelName, source: &str, token: Option<HubToken>) -> Result<StoreReply, String> {
        let source = HubSource::parse(source, &self.hub_endpoint)?;
        let mut downloads = self.downloads();
        if let Some(running) = downloads.get(&model).filter(|download| download.is_running()) {
            return if running.cancel.is_cancelled() {
                Err("a cancelled download of it has not ended yet: pull again in a minute".to_owned())
            } else {
                Ok(running.state.borrow().clone())
            };
        }
        let running = downloads.iter().filter(|(_, download)| download.is_running());
        let running: Vec<&str> = running.map(|(name, _)| name.as_str()).collect();
        if running.len() >= MAX_RUNNING_DOWNLOADS {
            return Err(format!(
                "it is already downloading {}: pull again when one has finished",
                running.join(" and ")
            ));
        }
        if downloads.len() >= MAX_KEPT_OUTCOMES {
            downloads.retain(|_, download| download.is_running());
        }
        let started = StoreReply::Pulling { file: String::new(), done: 0, total: 0 };
        let (sender, state) = watch::channel(started.clone());
        let cancel = self.stop.child_token();
        let (hub, puller) = (self.hub(token), self.puller.clone());
        let (name, cancelled, stop) = (model.clone(), cancel.clone(), self.stop.clone());
        let (vault, runtime) = (self.vault.clone(), tokio::runtime::Handle::current());
        let download = move || {
            // The timer runs on the node's runtime. A task of its own ends with that runtime, and so does this wait.
            let wait = cancelled.clone().run_until_cancelled_owned(async move { vault.writable().await });
            match runtime.block_on(runtime.spawn(wait)) {
                Ok(Some(Ok(()))) => {}
                Ok(Some(Err(why))) => return drop(sender.send_replace(StoreReply::Failed(why.to_string()))),
                Ok(None) | Err(_) => return,
            }
            let mut report = |Progress { file, done, total }| {
                sender.send_replace(StoreReply::Pulling { file, done, total });
            };
            let pulled = hub.snapshot(&source).and_then(|snapshot| {
                let snapshot = snapshot.cancelled_by(cancelled.clone())?;
                let pulled = puller.pull(&snapshot, &name, &mut report);
                // A stalled connection outlasts the removal's wait. After a shutdown the files stay, to be resumed.
                let partial = partial_folder(&puller.models, &name);
                if cancelled.is_cancelled() && !stop.is_cancelled() && exists_as_spelt(&partial) {
                    let _ = std::fs::remove_dir_all(partial);
                }
                pulled
            });
            let outcome =
                pulled.map_or_else(|error| StoreReply::Failed(with_causes(&error)), |_| StoreReply::Done);
            sender.send_replace(outcome.clone());
            tracing::info!(model = %name, ?outcome, "an operator's download ended");
        };
        // Not on the runtime's pool, whose shutdown would wait for a stalled connection.
        let thread = std::thread::Builder::new().name("pull".to_owned()).spawn(download);
        thread.map_err(|error| format!("cannot start the download: {error}"))?;
        downloads.insert(model, Download { state, cancel });
        Ok(started)
    }

    fn hub(&self, token: Option<HubToken>) -> Hub {
        let token = token.filter(|token| token.endpoint == self.hub_endpoint);
        Hub {
            endpoint: self.hub_endpoint.clone(),
            token: token.map(|token| token.secret),
            cache: None,
            retries: pull::Retries::LONG,
            range_bytes: pull::RANGE_BYTES,
        }
    }

    /// Replies `Idle` if nothing of the model was here.
    async fn remove(&self, model: ModelName) -> Result<StoreReply, String> {
        let download = self.downloads().get(&model).cloned();
        let was_running = download.as_ref().is_some_and(Download::is_running);
        if let Some(mut download) = download {
            download.cancel.cancel();
            let ended = download.state.wait_for(|state| !is_pulling(state));
            let _ = tokio::time::timeout(CANCEL_TIMEOUT, ended).await;
        }
        let puller = self.puller.clone();
        let removed = tokio::task::spawn_blocking(move || -> Result<bool, PullError> {
            let is_stored = is_stored(&puller.models, &model);
            let partial = match pull::remove_partial_downloads(&puller.models, &model) {
                // The cancelled download deletes its folder when it ends.
                Err(PullError::UnderWay(_)) if was_running && !is_stored => return Ok(true),
                partial => partial?,
            };
            Ok(pull::remove_stored(&puller.models, &model)? || partial.is_some())
        });
        match removed.await.map_err(|error| error.to_string())? {
            Ok(was_here) if was_here || was_running => Ok(StoreReply::Done),
            Ok(_) => Ok(StoreReply::Idle),
            Err(error) => Err(with_causes(&error)),
        }
    }

    fn downloads(&self) -> MutexGuard<'_, BTreeMap<ModelName, Download>> {
        self.downloads.lock()
    }
}

fn with_causes(error: &PullError) -> String {
    let causes = std::iter::successors(Some::<&dyn Error>(error), |error| (*error).source());
    causes.map(ToString::to_string).collect::<Vec<_>>().join(": ")
}

#[cfg(test)]
mod tests {
    use std::assert_matches;
    use std::net::TcpListener;
    use std::path::Path;

    use super::*;

    /// A store, and a hub that accepts connections and never answers.
    fn requests(state: &Path) -> (StoreRequests, TcpListener) {
        let hub = TcpListener::bind("127.0.0.1:0").unwrap();
        let puller = Puller { models: state.join("models"), ..Puller::default() };
        std::fs::create_dir_all(&puller.models).unwrap();
        let endpoint = format!("http://{}/", hub.local_addr().unwrap());
        let vault = Arc::new(Vault::at(state));
        (StoreRequests::new(puller, Some(endpoint), vault, CancellationToken::new()), hub)
    }

    fn pull_of(model: &str, source: &str) -> StoreRequest {
        StoreRequest::Pull { model: model.parse().unwrap(), source: source.to_owned(), token: None }
    }

    #[tokio::test]
    async fn a_remote_pull_refuses_every_local_source() {
        let state = tempfile::tempdir().unwrap();
        let (requests, _hub) = requests(state.path());
        let folder = state.path().display().to_string();
        for source in [&folder, &format!("file://{folder}"), "../models", "./m.gguf", "~/m"] {
            let reply = requests.serve(pull_of("m", source)).await;
            assert_matches!(reply, StoreReply::Failed(_), "{source}: {reply:?}");
        }
        assert!(requests.downloads().is_empty());
    }

    #[tokio::test]
    async fn a_repeated_pull_joins_the_running_one_and_a_third_model_is_refused() {
        let state = tempfile::tempdir().unwrap();
        let (requests, _hub) = requests(state.path());
        for model in ["o/a", "o/a", "o/b", "o/a"] {
            assert!(is_pulling(&requests.serve(pull_of(model, model)).await));
        }
        let reply = requests.serve(pull_of("o/c", "o/c")).await;
        assert_matches!(reply, StoreReply::Failed(why) if why.contains("o/a and o/b"));
    }

    #[tokio::test]
    async fn a_pull_does_not_join_a_cancelled_download_that_is_stalled() {
        let state = tempfile::tempdir().unwrap();
        let (requests, hub) = requests(state.path());
        let model: ModelName = "o/a".parse().unwrap();
        assert!(is_pulling(&requests.serve(pull_of("o/a", "o/a")).await));
        let _stalled = tokio::task::spawn_blocking(move || hub.accept()).await.unwrap().unwrap();
        let removed = requests.serve(StoreRequest::Remove(model.clone())).await;
        assert_eq!(removed, StoreReply::Done);
        assert_eq!(requests.state(&model), StoreReply::Idle);
        let reply = requests.serve(pull_of("o/a", "o/a")).await;
        assert_matches!(reply, StoreReply::Failed(why) if why.contains("has not ended yet"));
    }

    #[tokio::test]
    async fn a_pull_waits_for_the_volume_and_fails_if_the_node_stops_first() {
        let state = tempfile::tempdir().unwrap();
        let (requests, hub) = requests(state.path());
        let model: ModelName = "o/a".parse().unwrap();
        assert!(requests.vault.begin());

        assert!(is_pulling(&requests.serve(pull_of("o/a", "o/a")).await));
        let mut download = requests.downloads()[&model].state.clone();
        requests.vault.close().unwrap();

        let ended = download.wait_for(|state| !is_pulling(state)).await.unwrap().clone();
        assert_eq!(ended, StoreReply::Failed("this node is shutting down".to_owned()));
        hub.set_nonblocking(true).unwrap();
        assert!(hub.accept().is_err(), "nothing was downloaded");
    }

    #[test]
    fn token_is_sent_only_to_its_own_hub() {
        let state = tempfile::tempdir().unwrap();
        let (requests, _hub) = requests(state.path());
        let used = |endpoint: &str| {
            let (endpoint, secret) = (endpoint.to_owned(), "secret".to_owned());
            requests.hub(Some(HubToken { endpoint, secret })).token
        };
        assert_eq!(used(&requests.hub_endpoint).as_deref(), Some("secret"));
        assert_eq!(used("https://mirror.example"), None);
    }

    #[tokio::test]
    async fn a_removal_deletes_the_model_and_its_partial_download_only() {
        let state = tempfile::tempdir().unwrap();
        let (requests, _hub) = requests(state.path());
        let models = state.path().join("models");
        for folder in ["o--a", "o--a.partial", "o--ab"] {
            std::fs::create_dir(models.join(folder)).unwrap();
            std::fs::write(models.join(folder).join("config.json"), "{}").unwrap();
        }
        let remove = StoreRequest::Remove("o/a".parse().unwrap());
        assert_eq!(requests.serve(remove.clone()).await, StoreReply::Done);
        assert_eq!(requests.serve(remove).await, StoreReply::Idle);
        let left = std::fs::read_dir(&models).unwrap();
        let left: Vec<_> = left.map(|entry| entry.unwrap().file_name()).collect();
        assert_eq!(left, ["o--ab"]);
    }
}
