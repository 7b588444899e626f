//! The properties of a request that count for turns and for the reported use of its model.

use pomona_common::{Class, Request, Task};

#[derive(Debug, Clone, Copy)]
pub struct RequestKind {
    pub(super) class: Class,
    pub(super) source: Source,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Source {
    Client,
    JobLine,
    /// A health check, or a stage of a prefill that another node answers.
    Cluster,
}

impl RequestKind {
    /// Whether a person or an agent waits for the answer.
    pub(super) fn is_awaited(self) -> bool {
        self.source == Source::Client && self.class != Class::Batch
    }
}

impl From<&Request> for RequestKind {
    fn from(request: &Request) -> Self {
        let source = if request.hints.is_job_line {
            Source::JobLine
        } else if matches!(request.task, Task::Canary | Task::Stage(_)) {
            Source::Cluster
        } else {
            Source::Client
        };
        Self { class: request.class, source }
    }
}

impl From<Class> for RequestKind {
    fn from(class: Class) -> Self {
        Self { class, source: Source::Client }
    }
}
