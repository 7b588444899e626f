//! Binds handlers to the declared endpoints, and builds the one router that the socket, nodes and the page call.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;

use axum::Router;
use axum::body::{Body, to_bytes};
use axum::extract::{FromRequestParts, Request, State};
use axum::http::header;

use axum::routing::{MethodFilter, MethodRouter, on};
use futures_util::{Stream, StreamExt, stream};
use pomona_admin::{AdminError, Endpoint, ErrorCode, Event, Events, Method, Route};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::{Admin, AdminCaller, bad_request, unavailable};

/// Shorter than the silence after which a client pings.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);

/// Handlers by method and path.
#[derive(Default)]
pub(super) struct Routes(BTreeMap<(Method, &'static str), MethodRouter<Admin>>);

impl Routes {
    pub(super) fn new() -> Self {
        Self::default()
    }

    pub(super) fn merge(mut self, other: Self) -> Self {
        self.0.extend(other.0);
        self
    }

    /// The handler gets the caller, the decoded path parameters and the body.
    pub(super) fn add<Q, R, const N: usize, H, F>(self, endpoint: &Endpoint<Q, R, N>, handler: H) -> Self
    where
        Q: DeserializeOwned + Send + 'static,
        R: Serialize + 'static,
        H: Fn(AdminCaller, [String; N], Q) -> F + Clone + Send + Sync + 'static,
        F: Future<Output = Result<R, AdminError>> + Send + 'static,
    {
        let route = endpoint.route;
        let serve = move |State(admin): State<Admin>, request: Request| async move {
            let (caller, parameters, body) = extract::<Q, N>(route, &admin, request).await?;
            let json = to_json(&handler(caller, parameters, body).await?)?;
            Ok::<_, AdminError>(([(header::CONTENT_TYPE, "application/json")], json))
        };
        self.with(route, on(filter(route.method), serve))
    }

    /// As [`Self::add`], for server-sent events. The handler also gets `Last-Event-ID`.
    pub(super) fn stream<Q, E, const N: usize, H, F, S>(
        self,
        endpoint: &Endpoint<Q, Events<E>, N>,
        handler: H,
    ) -> Self
    where
        Q: DeserializeOwned + Send + 'static,
        E: Serialize + Send + 'static,
        H: Fn(AdminCaller, [String; N], Q, Option<u64>) -> F + Clone + Send + Sync + 'static,
        F: Future<Output = Result<S, AdminError>> + Send + 'static,
        S: Stream<Item = Event<E>> + Send + 'static,
    {
        let route = endpoint.route;
        let serve = move |State(admin): State<Admin>, request: Request| async move {
            let last_id = request.headers().get("last-event-id");
            let last_id = last_id.and_then(|id| id.to_str().ok()?.parse::<u64>().ok());
            let (caller, parameters, body) = extract::<Q, N>(route, &admin, request).await?;
            let events = handler(caller, parameters, body, last_id).await?;
            let content_type = [(header::CONTENT_TYPE, "text/event-stream; charset=utf-8")];
            Ok::<_, AdminError>((content_type, event_body(events)))
        };
        self.with(route, on(filter(route.method), serve))
    }

    fn with(mut self, route: Route, handler: MethodRouter<Admin>) -> Self {
        self.0.insert((route.method, route.path), handler);
        self
    }

    /// Serves only what the table of routes lists, so no route lacks an access level.
    pub(super) fn into_router(mut self, admin: Admin) -> Router {
        let mut router = Router::new();
        for route in pomona_admin::routes() {
            if let Some(handler) = self.0.remove(&(route.method, route.path)) {
                router = router.route(route.path, handler);
            }
        }
        router
            .fallback(async || AdminError::unknown_route())
            .method_not_allowed_fallback(async || AdminError::unknown_route())
            .with_state(admin)
    }
}

fn filter(method: Method) -> MethodFilter {
    match method {
        Method::Get => MethodFilter::GET,
        Method::Post => MethodFilter::POST,
        Method::Put => MethodFilter::PUT,
        Method::Patch => MethodFilter::PATCH,
        Method::Delete => MethodFilter::DELETE,
    }
}

async fn extract<Q: DeserializeOwned, const N: usize>(
    route: Route,
    admin: &Admin,
    request: Request,
) -> Result<(AdminCaller, [String; N], Q), AdminError> {
    let (mut parts, body) = request.into_parts();
    parts.extensions.insert(route);
    let caller = AdminCaller::from_request_parts(&mut parts, admin).await?;
    let parameters = parts.uri.path_and_query().and_then(|path| route.parameters(path.as_str()));
    let parameters = parameters
        .and_then(|parameters| <[String; N]>::try_from(parameters).ok())
        .ok_or_else(|| bad_request("a name in the path is empty or not UTF-8"))?;
    let body = to_bytes(body, route.max_body_bytes).await.map_err(|_| {
        let limit = route.max_body_bytes;
        AdminError::new(ErrorCode::TooLarge, format!("the request's body is over {limit} bytes"))
    })?;
    // An endpoint without a body ignores one.
    let body = match serde_json::from_slice(if body.is_empty() { b"null" } else { &body[..] }) {
        Err(_) if size_of::<Q>() == 0 => serde_json::from_slice(b"null"),
        parsed => parsed,
    };
    Ok((caller, parameters, body.map_err(|error| bad_request(without_position(&error)))?))
}

/// A refused value comes from a form or a command, whose user never saw the JSON.
fn without_position(error: &serde_json::Error) -> String {
    let (text, position) =
        (error.to_string(), format!(" at line {} column {}", error.line(), error.column()));
    text.strip_suffix(&position).filter(|_| error.is_data()).unwrap_or(&text).to_owned()
}

/// Goes through a `Value`, which widens `f32` as the documented JSON has it.
fn to_json(value: &impl Serialize) -> Result<String, AdminError> {
    Ok(serde_json::to_value(value).map_err(unavailable)?.to_string())
}

/// Frames events, with a comment as heartbeat in every pause.
fn event_body<E: Serialize + Send + 'static>(events: impl Stream<Item = Event<E>> + Send + 'static) -> Body {
    Body::from_stream(stream::unfold(events.boxed(), |mut events| async move {
        let frame = match tokio::time::timeout(HEARTBEAT_INTERVAL, events.next()).await {
            Ok(event) => {
                let Event { id, name, data } = event?;
                let id = id.map_or_default(|id| format!("id: {id}\n"));
                format!("{id}event: {name}\ndata: {}\n\n", to_json(&data).ok()?)
            }
            Err(_) => ":\n\n".to_owned(),
        };
        Some((Ok::<_, Infallible>(frame), events))
    }))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn exactly_the_declared_routes_have_a_handler() {
        let handled: BTreeSet<_> = crate::admin::routes().0.into_keys().collect();
        let declared: BTreeSet<_> = pomona_admin::routes().map(|route| (route.method, route.path)).collect();
        let differing: Vec<_> = handled.symmetric_difference(&declared).collect();
        assert!(differing.is_empty(), "{differing:?}");
    }

    #[tokio::test]
    async fn a_quiet_stream_sends_heartbeats() {
        let event = Event { id: Some(4), name: "gate", data: 1 };
        let events = stream::iter([event]).chain(stream::pending());
        let frames = event_body(events).into_data_stream().take(2);
        let frames: Vec<_> = frames.map(Result::unwrap).collect().await;
        assert_eq!(frames, ["id: 4\nevent: gate\ndata: 1\n\n", ":\n\n"]);
    }
}
