//! Requests to encoders: embeddings and reranking, by the cluster's engines or by an adopted server.
//!
//! A list is tokenised (`inputs`), split by length (`parts`), and sent as several requests at once (`spread`).
//! A very long one runs in `sections`. Keys, metrics and the usage log see one request.

mod answer;
mod form;
mod handlers;
mod inputs;
mod instruction;
mod options;
mod parts;
mod prompt;
mod ranking;
mod request;
mod rerank;
mod sections;
mod spread;
mod summary;
mod window;

pub(crate) use form::VectorForm;
pub(crate) use handlers::{
    Call, check_rerank, embed, embeddings, embeddings_model, embeddings_route, rerank_route, rerank_v2_route,
};
pub(crate) use request::EmbedRequest;
