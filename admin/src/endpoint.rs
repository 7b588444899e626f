//! Declarations of endpoints: method, path, access level and types.

use std::fmt::Display;
use std::marker::PhantomData;
use std::time::Duration;

use percent_encoding::{NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use pomona_common::limits;

/// Longer than a read and a change together wait for a leader.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(15);

/// Access level of an endpoint. Each level also admits the callers of the levels above it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Access {
    /// The coordinator's own machine.
    Local,
    /// An operator's machine.
    Operator,
    /// The node that the path's `{node}` names, also a rented one.
    OwnNode,
    /// Any node that is not rented. Only for reading.
    Member,
    /// Any node. A rented one learns nothing of the others.
    AnyNode,
}

/// An HTTP method.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Method {
    Get,
    Post,
    Put,
    Patch,
    Delete,
}

impl Method {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Get => "GET",
            Self::Post => "POST",
            Self::Put => "PUT",
            Self::Patch => "PATCH",
            Self::Delete => "DELETE",
        }
    }
}

/// An endpoint without its types.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Route {
    pub method: Method,
    /// `{name}` matches one segment, `{*name}` the rest.
    pub path: &'static str,
    /// Name of the query's one parameter, which follows those of the path. It is empty when absent.
    pub query: Option<&'static str>,
    pub access: Access,
    /// Longest wait for the response of a live coordinator; for a stream, for its head.
    pub timeout: Duration,
    pub max_body_bytes: usize,
}

impl Route {
    /// Finds the route of a request, with its decoded path parameters.
    pub fn find(method: &str, path: &str) -> Option<(&'static Self, Vec<String>)> {
        crate::routes()
            .filter(|route| route.method.as_str() == method)
            .filter_map(|route| Some((route, route.parameters(path)?)))
            // As in the router, a literal segment wins over a parameter.
            .min_by_key(|(_, parameters)| parameters.len())
    }

    /// The decoded parameters of a path with its query, if it matches.
    pub fn parameters(&self, path: &str) -> Option<Vec<String>> {
        let decoded = |text: &str| Some(percent_decode_str(text).decode_utf8().ok()?.into_owned());
        let (path, query) = path.split_once('?').unwrap_or((path, ""));
        let mut parameters = Vec::new();
        let mut rest = Some(path);
        for pattern in self.path.split('/') {
            let text = rest?;
            let segment;
            (segment, rest) = match text.split_once('/') {
                Some((segment, rest)) if !pattern.starts_with("{*") => (segment, Some(rest)),
                _ => (text, None),
            };
            if pattern.starts_with('{') && !segment.is_empty() {
                parameters.push(decoded(segment)?);
            } else if pattern != segment {
                return None;
            }
        }
        if let Some(name) = self.query {
            let mut pairs = query.split('&');
            let value = pairs.find_map(|pair| pair.strip_prefix(name)?.strip_prefix('='));
            parameters.push(decoded(value.unwrap_or_default())?);
        }
        rest.is_none().then_some(parameters)
    }
}

/// An endpoint with the body `Request`, the body `Response` and `N` parameters. `()` is no body. A path that ends in
/// `?name` has that query parameter.
pub struct Endpoint<Request, Response, const N: usize = 0> {
    pub route: Route,
    types: PhantomData<fn(Request) -> Response>,
}

impl<Request, Response, const N: usize> Endpoint<Request, Response, N> {
    pub const fn get(path: &'static str, access: Access) -> Self {
        Self::new(Method::Get, path, access)
    }

    pub const fn post(path: &'static str, access: Access) -> Self {
        Self::new(Method::Post, path, access)
    }

    pub const fn put(path: &'static str, access: Access) -> Self {
        Self::new(Method::Put, path, access)
    }

    pub const fn patch(path: &'static str, access: Access) -> Self {
        Self::new(Method::Patch, path, access)
    }

    pub const fn delete(path: &'static str, access: Access) -> Self {
        Self::new(Method::Delete, path, access)
    }

    /// Allows a live coordinator this long. A frozen one is detected as soon as on any other endpoint.
    pub const fn timeout(mut self, timeout: Duration) -> Self {
        self.route.timeout = timeout;
        self
    }

    pub const fn max_body_bytes(mut self, bytes: usize) -> Self {
        self.route.max_body_bytes = bytes;
        self
    }

    /// Endpoints are constants, so the assertions fail at compile time.
    const fn new(method: Method, path: &'static str, access: Access) -> Self {
        let (mut path, mut query) = (path, None);
        let (mut index, mut parameters) = (0, 0);
        while index < path.len() {
            if path.as_bytes()[index] == b'?' {
                query = Some(path.split_at(index + 1).1);
                path = path.split_at(index).0;
                parameters += 1;
            } else if path.as_bytes()[index] == b'{' {
                parameters += 1;
            }
            index += 1;
        }
        assert!(parameters == N, "N must be the number of path parameters");
        assert!(
            matches!(method, Method::Get) || !matches!(access, Access::Member | Access::AnyNode),
            "this access level is only for reading"
        );
        let route = Route {
            method,
            path,
            query,
            access,
            timeout: DEFAULT_TIMEOUT,
            max_body_bytes: limits::ADMIN_BODY_BYTES,
        };
        Self { route, types: PhantomData }
    }

    /// The path with its parameters, percent-encoded.
    pub fn path(&self, parameters: [&dyn Display; N]) -> String {
        let mut values = parameters
            .into_iter()
            .map(|value| utf8_percent_encode(&value.to_string(), NON_ALPHANUMERIC).to_string());
        let segments = self.route.path.split('/').map(|pattern| {
            let value = pattern.starts_with('{').then(|| values.next()).flatten();
            value.unwrap_or_else(|| pattern.to_owned())
        });
        let path = segments.collect::<Vec<_>>().join("/");
        match (self.route.query, values.next()) {
            (Some(name), Some(value)) if !value.is_empty() => format!("{path}?{name}={value}"),
            _ => path,
        }
    }
}

/// The response of an endpoint that streams server-sent events of the type `T`.
pub struct Events<T>(PhantomData<T>);

/// A server-sent event.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Event<T> {
    /// What a client sends as `Last-Event-ID` to resume.
    pub id: Option<u64>,
    pub name: &'static str,
    pub data: T,
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    const KILLS: Endpoint<(), (), 2> = Endpoint::delete("/nodes/{node}/kills/{*model}", Access::Operator);

    #[test]
    fn path_parameters_round_trip() {
        for (node, model) in [("a", "org/m"), ("Zoë's Mac/2", "m?x=%41"), ("..", "{node}")] {
            let parameters = KILLS.route.parameters(&KILLS.path([&node, &model]));
            assert_eq!(parameters.unwrap(), [node, model]);
        }
        assert_eq!(KILLS.route.parameters("/nodes/a/kills/org/m").unwrap(), ["a", "org/m"]);
    }

    #[test]
    fn a_query_parameter_is_optional() {
        const TRIAL: Endpoint<(), (), 2> = Endpoint::put("/trial/{*model}?laptops", Access::Operator);
        for (laptops, path) in [("true", "/trial/m?laptops=true"), ("", "/trial/m")] {
            assert_eq!(TRIAL.path([&"m", &laptops]), path);
            assert_eq!(TRIAL.route.parameters(path).unwrap(), ["m", laptops]);
        }
    }

    #[test]
    fn other_paths_do_not_match() {
        for path in ["/nodes/a/kills", "/nodes/a/kills/", "/nodes//kills/m", "/nodes/%FF/kills/m"] {
            assert_eq!(KILLS.route.parameters(path), None, "{path}");
        }
        assert!(Route::find("GET", "/admin/v1/ping?x").is_some());
        assert!(Route::find("GET", "/admin/v1/ping/../keys").is_none());
        assert!(Route::find("POST", "/admin/v1/ping").is_none());
    }

    #[test]
    fn every_route_is_declared_once_and_found() {
        let mut seen = BTreeSet::new();
        for route in crate::routes() {
            assert!(seen.insert((route.method, route.path)), "{route:?}");
            let path = route.path.replace(['{', '}', '*'], "x");
            assert_eq!(Route::find(route.method.as_str(), &path).unwrap().0, route);
            assert!(route.access != Access::OwnNode || route.path.contains("{node}"), "{route:?}");
        }
    }
}
