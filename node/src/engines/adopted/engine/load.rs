//! The load of a server from all its clients: people use theirs directly as well. Servers without an endpoint for it
//! are assumed to have no other clients.

use std::time::Duration;

use pomona_upstream::Client;
use serde_json::Value;

/// Timeout of a load query.
const LOAD_QUERY_TIMEOUT: Duration = Duration::from_secs(2);
/// Checks until a server without a known endpoint is tried again, in five minutes: it may have been too busy to answer.
const REDETECT_AFTER_POLLS: u32 = 150;
/// Failed checks in a row after which the last known load is forgotten.
const MAX_FAILED_POLLS: u32 = 3;
/// Upper bound of a plausible load.
const MAX_LOAD: u64 = 1024;

/// Path of a load endpoint, and how one model's load is read from its answer.
type Endpoint = (&'static str, fn(&Value, &str) -> Option<u64>);

const ENDPOINTS: [Endpoint; 3] =
    [("/v1/batch/stats", of_batch_server), ("/v1/status", of_vllm_mlx), ("/slots", of_llama_server)];

/// The load of one server.
#[derive(Default)]
pub(super) struct Load {
    /// The endpoint that the server has.
    endpoint: Option<Endpoint>,
    /// Checks left until the endpoints are tried again.
    rests: u32,
}

impl Load {
    /// Forgets the endpoint: another process may be there.
    pub(super) fn forget(&mut self) {
        *self = Self::default();
    }

    /// Running and waiting requests of a model, if the server tells.
    pub(super) async fn poll(&mut self, client: &Client, model: &str) -> Option<u64> {
        if let Some((path, read)) = self.endpoint {
            return Some(read(&get_json(client, path).await?, model)?.min(MAX_LOAD));
        }
        if self.rests > 0 {
            self.rests -= 1;
            return None;
        }
        for (path, read) in ENDPOINTS {
            // Servers answer unknown paths in strange ways; an unreadable answer is not a load.
            let document = get_json(client, path).await;
            if let Some(load) = document.and_then(|document| read(&document, model)) {
                self.endpoint = Some((path, read));
                return Some(load.min(MAX_LOAD));
            }
        }
        self.rests = REDETECT_AFTER_POLLS;
        None
    }
}

async fn get_json(client: &Client, path: &str) -> Option<Value> {
    tokio::time::timeout(LOAD_QUERY_TIMEOUT, client.get_at(path)).await.ok()?.ok()
}

/// mlx-batch-server: a coordinator a model, which is made with the first request.
fn of_batch_server(document: &Value, model: &str) -> Option<u64> {
    let coordinators = document["coordinators"].as_object()?;
    let Some(coordinator) = coordinators.get(model) else {
        return Some(0);
    };
    let count = |name: &str| coordinator["coordinator"][name].as_u64();
    Some(count("active_requests")?.saturating_add(count("pending_requests").unwrap_or(0)))
}

/// vllm-mlx: its engine's counters, which stay 0 for the simple one, or the requests that hold its model.
fn of_vllm_mlx(document: &Value, _model: &str) -> Option<u64> {
    let count = |name: &str| document[name].as_u64();
    let batched = count("num_running")?.saturating_add(count("num_waiting").unwrap_or(0));
    let resident = document["residency"]["active_requests"].as_u64().unwrap_or(0);
    Some(batched.max(resident))
}

/// llama-server: its slots. Requests that have none yet are not visible.
fn of_llama_server(document: &Value, _model: &str) -> Option<u64> {
    let slots = document.as_array().filter(|slots| !slots.is_empty())?;
    let works = slots.iter().map(|slot| slot["is_processing"].as_bool());
    let works: Option<Vec<bool>> = works.collect();
    Some(works?.into_iter().filter(|works| *works).count() as u64)
}

/// Other clients' part in a server's load. What has just begun or ended here shows up late, so only a load seen twice
/// counts.
#[derive(Debug, Default, Clone, Copy)]
pub(super) struct Others {
    before: u32,
    now: u32,
    missed: u32,
}

impl Others {
    /// Records the load, if the server tells it; `ours` are this node's requests.
    pub(super) fn note(&mut self, load: Option<u64>, ours: u32) {
        let Some(load) = load else {
            self.missed += 1;
            if self.missed >= MAX_FAILED_POLLS {
                *self = Self::default();
            }
            return;
        };
        self.missed = 0;
        self.before = self.now;
        self.now = u32::try_from(load).unwrap_or(u32::MAX).saturating_sub(ours);
    }

    pub(super) fn count(self) -> u32 {
        self.before.min(self.now)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn load_is_parsed_for_each_server_type() {
        let batch = json!({
            "enabled": true,
            "coordinators": {"m": {"coordinator": {"active_requests": 2, "pending_requests": 1}, "generator": {}}},
        });
        assert_eq!(of_batch_server(&batch, "m"), Some(3));
        assert_eq!(of_batch_server(&batch, "other"), Some(0));
        let vllm = json!({"status": "running", "num_running": 1, "num_waiting": 4});
        assert_eq!(of_vllm_mlx(&vllm, "m"), Some(5));
        let simple = json!({"num_running": 0, "num_waiting": 0, "residency": {"active_requests": 2}});
        assert_eq!(of_vllm_mlx(&simple, "m"), Some(2));
        let llama = json!([{"id": 0, "is_processing": true}, {"id": 1, "is_processing": false}]);
        assert_eq!(of_llama_server(&llama, "m"), Some(1));
        for strange in [
            json!({"error": "Unexpected endpoint"}),
            json!([]),
            json!([{"id": 0}]),
            json!({"coordinators": {"m": {"coordinator": {"active_requests": -1}}}}),
            json!("ok"),
            json!({"num_running": "many"}),
        ] {
            for (path, read) in ENDPOINTS {
                assert_eq!(read(&strange, "m"), None, "{path}: {strange}");
            }
        }
    }

    #[test]
    fn external_requests_count_after_two_samples() {
        let mut others = Others::default();
        others.note(Some(3), 1);
        assert_eq!(others.count(), 0);
        others.note(Some(4), 1);
        assert_eq!(others.count(), 2);
        // A server that is too busy to tell is as busy as it was, for a while.
        for known in [2, 2, 0] {
            others.note(None, 1);
            assert_eq!(others.count(), known);
        }
        others.note(Some(4), 1);
        others.note(Some(0), 1);
        assert_eq!(others.count(), 0);
    }
}
