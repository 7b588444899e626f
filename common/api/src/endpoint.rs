//! Puts an endpoint together: the `router` connects each path to its handler, among them `ollama_routes` and the
//! cluster's `page`.

pub(crate) mod model_list;
mod ollama_routes;
pub(crate) mod page;
pub(crate) mod router;
