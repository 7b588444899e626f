//! Describes batch work that gets no time on a node, for metrics and keep-alive comments.

use std::fmt;

use pomona_common::protocol::stall_cause::StallCause;

use crate::telemetry::reported::Reported;

pub(crate) struct Stall<'a> {
    node: &'a str,
    requests: u32,
    pub(crate) seconds: u64,
    /// One of few words, since it is a metric's label.
    pub(crate) reason: &'static str,
    detail: String,
}

impl<'a> Stall<'a> {
    pub(crate) fn of(reported: &'a Reported) -> Option<Self> {
        let requests = reported.report.engine.as_ref()?.standing();
        let seconds = reported.stalled_for.filter(|_| requests > 0)?.as_secs();
        let reason = reported.stall_cause.map_or("unknown", StallCause::label);
        let detail = StallCause::describe(reported.stall_cause);
        Some(Self { node: &reported.name, requests, seconds, reason, detail })
    }
}

impl fmt::Display for Stall<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { node, requests, seconds, detail, .. } = self;
        // A line break in the name would end the comment.
        let node = node.escape_debug();
        let have = if *requests == 1 { "request has" } else { "requests have" };
        write!(
            f,
            "{requests} batch {have} been stalled on {node} for {seconds} s: {detail}; batch work resumes \
             there later, or moves as soon as another node has capacity"
        )
    }
}
