//! Refuses a request for which its model is not made.

use pomona_common::failure::InvalidCode;
use pomona_common::{Failure, ModelRecord, ModelTask};

/// For models of the cluster's engines. The task of an adopted server's model is unknown.
pub(crate) fn require_task(model: &ModelRecord, wanted: ModelTask) -> Result<(), Failure> {
    if model.task() == wanted { Ok(()) } else { Err(task_mismatch(model, wanted)) }
}

pub(crate) fn task_mismatch(model: &ModelRecord, wanted: ModelTask) -> Failure {
    let describe = |task| match task {
        ModelTask::Chat => ("a chat model", "text generation", "/v1/chat/completions"),
        ModelTask::Embedding => ("an embedding model", "embeddings", "/v1/embeddings"),
        ModelTask::Rerank => ("a reranking model", "reranking", "/v1/rerank"),
    };
    let (kind, _, route) = describe(model.task());
    let (wanted_kind, work, _) = describe(wanted);
    let remedy = match (model.task(), wanted) {
        (ModelTask::Chat, ModelTask::Embedding) => {
            ". If it is Qwen3-Embedding, which versions before 0.4.0 could store as a chat model, run `pomona pull` \
             for it again"
        }
        (ModelTask::Chat, ModelTask::Rerank) => {
            ". If it is Qwen3-Reranker, which versions before 0.4.0 stored as a chat model, run `pomona pull` for it \
             again, from a folder or repository with that name"
        }
        _ => "",
    };
    let message = format!(
        "`{}` does not support {work}: it is {kind}, for {route}; choose {wanted_kind}{remedy}",
        model.name
    );
    Failure::invalid("model", InvalidCode::Unsupported, message)
}
