//! One server-sent event a second, with everything that its viewer may see.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::{Extension, State};
use axum::http::{HeaderMap, Method};
use axum::response::Response;
use bytes::Bytes;
use futures_util::{StreamExt, stream};
use pomona_common::request::context_fit::agent_output_tokens;
use pomona_common::{Failure, StateFolder};
use serde_json::{Value, json};
use tokio::sync::OwnedSemaphorePermit;

use super::{Page, admin};
use crate::access::Caller;
use crate::access::operators::Operator;
use crate::backend::context_limit::usable_context;
use crate::backend::{Backend, origin_of};
use crate::http::error::{Dialect, ErrorReply};
use crate::http::server::Stopping;
use crate::pipeline::respond::event_stream;

const EVENT_INTERVAL: Duration = Duration::from_secs(1);

struct Viewer<B> {
    page: Arc<Page<B>>,
    operator: Option<Operator>,
    headers: HeaderMap,
    /// The node beside this coordinator; null without one.
    own_node: Value,
    _permit: OwnedSemaphorePermit,
}

pub(super) async fn events<B: Backend>(
    State(page): State<Arc<Page<B>>>,
    Extension(operator): Extension<Option<Operator>>,
    Extension(stopping): Extension<Stopping>,
    headers: HeaderMap,
) -> Response {
    let permits = if operator.is_some() { &page.operators } else { &page.viewers };
    let Ok(_permit) = permits.clone().try_acquire_owned() else {
        let full = Failure::Overloaded {
            detail: "too many pages are open at this endpoint".into(),
            retry_after_s: 5,
        };
        return ErrorReply::from(&full).respond(Dialect::OpenAi);
    };
    let own_node = std::fs::read(StateFolder::new(&page.state).own_node_endpoint()).unwrap_or_default();
    let viewer = Viewer {
        page,
        operator,
        headers,
        own_node: serde_json::from_slice(&own_node).unwrap_or_default(),
        _permit,
    };
    let events = stream::unfold((viewer, Duration::ZERO), |(viewer, pause)| async move {
        tokio::time::sleep(pause).await;
        Some((Ok::<_, Infallible>(viewer.next_event().await?), (viewer, EVENT_INTERVAL)))
    });
    event_stream(Body::from_stream(events.take_until(stopping.wait())))
}

impl<B: Backend> Viewer<B> {
    /// Returns `None` once the key or the session has ended.
    async fn next_event(&self) -> Option<Bytes> {
        let access = self.page.backend.access();
        let (caller, cluster) = match &self.operator {
            Some(operator) if !operator.is_signed_in().await => return None,
            Some(operator) => {
                let (_, overview) =
                    admin::call(&self.page.admin, &operator.name, Method::GET, "overview", Body::empty())
                        .await;
                (Caller::default(), overview)
            }
            None => (access.caller(&self.headers).ok()?, Bytes::new()),
        };
        // The overview is one line of JSON already, and large.
        let cluster = if cluster.is_empty() { "null".into() } else { String::from_utf8_lossy(&cluster) };
        let endpoint = self.endpoint(&caller);
        Some(format!("data: {{\"endpoint\":{endpoint},\"cluster\":{cluster}}}\n\n").into())
    }

    fn endpoint(&self, caller: &Caller) -> Value {
        let backend = &self.page.backend;
        let mut models = backend.models();
        models.retain(|model| caller.may_ask(&model.name).is_ok());
        let origin = origin_of(&**backend, caller);
        // The chat begins with the first model.
        models.sort_by_key(|model| backend.is_declined(&model.name, origin));
        let mut declined: Vec<_> = models.iter().map(|model| &model.name).collect();
        declined.retain(|model| backend.is_declined(model, origin));
        let model_names = |is_chat: bool| {
            let of_task = models.iter().filter(|model| model.task().is_chat() == is_chat);
            of_task.map(|model| &model.name).collect::<Vec<_>>()
        };
        let contexts: BTreeMap<_, _> = models
            .iter()
            .map(|model| (model.name.as_str(), usable_context(&**backend, model, origin)))
            .collect();
        let output_limits: BTreeMap<_, _> =
            contexts.iter().map(|(model, context)| (*model, agent_output_tokens(*context))).collect();
        // Machines' names are as private here as in metrics.
        let reports = backend.access().may_see_metrics(caller).map_or_default(|()| backend.reports());
        let names: BTreeMap<_, _> =
            reports.into_iter().map(|node| (node.node.to_string(), node.name)).collect();
        let is_operator = self.operator.is_some();
        let key = caller.key().map(|id| {
            let [minute, day] = backend.access().spent(id);
            json!({ "id": id, "name": caller.name(), "terms": caller.terms(), "spent": { "minute": minute, "day": day } })
        });
        json!({
            "now_s": pomona_clocks::wall_s(),
            "is_operator": is_operator,
            "needs_key": backend.access().needs_key(&self.headers),
            "is_node": backend.is_node(),
            "own_node": self.own_node,
            "key": key,
            "not_ready": backend.not_ready(origin),
            "models": model_names(true),
            "encoders": model_names(false),
            "declined": declined,
            "contexts": contexts,
            "output_limits": output_limits,
            "names": names,
            "pull": is_operator.then(|| json!(*self.page.pull.borrow())),
            "usage": backend.usage().recent(|key| is_operator || (key.is_some() && key == caller.key())),
        })
    }
}
