//! Counts the requests that one coordinator has open on a node, so that a burst need not wait for the node's report.

use pomona_common::{Class, PerClass, Request};

/// The part of a request that decides which slots it takes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RequestKind {
    pub class: Class,
    pub is_editors: bool,
    pub is_surplus: bool,
}

impl RequestKind {
    pub fn of(request: &Request) -> Self {
        Self { class: request.class, is_editors: request.is_editors(), is_surplus: request.is_surplus() }
    }
}

#[derive(Debug, Clone, Copy, Default)]
struct Counts {
    of_class: PerClass<u32>,
    /// Part of the interactive ones.
    editors: u32,
    /// Part of those of each class.
    surplus: PerClass<u32>,
}

impl Counts {
    fn total(&self) -> u32 {
        Class::ALL.into_iter().map(|class| self.of_class[class]).sum()
    }
}

/// A coordinator's open requests on a node: now, and when the node's last report arrived.
#[derive(Debug, Clone, Copy, Default)]
pub struct InFlightRequests {
    now: Counts,
    at_report: Counts,
}

impl InFlightRequests {
    pub fn begin(&mut self, kind: RequestKind) {
        self.now.of_class[kind.class] += 1;
        self.now.editors += u32::from(kind.is_editors);
        self.now.surplus[kind.class] += u32::from(kind.is_surplus);
    }

    pub fn end(&mut self, kind: RequestKind) {
        self.now.of_class[kind.class] -= 1;
        self.now.editors -= u32::from(kind.is_editors);
        self.now.surplus[kind.class] -= u32::from(kind.is_surplus);
    }

    pub fn note_report(&mut self) {
        self.at_report = self.now;
    }

    pub fn total(&self) -> u32 {
        self.now.total()
    }

    pub fn of_class(&self, class: Class) -> u32 {
        self.now.of_class[class]
    }

    pub fn but_batch(&self) -> u32 {
        self.total() - self.of_class(Class::Batch)
    }

    /// The sequences of a class on the node now: other senders' part of the reported ones, and this coordinator's.
    pub(super) fn estimate(&self, class: Class, reported: u32) -> u32 {
        reported.saturating_sub(self.at_report.of_class[class]).saturating_add(self.of_class(class))
    }

    /// The same for the surplus answers among them.
    pub(super) fn estimate_surplus(&self, class: Class, reported: u32) -> u32 {
        reported.saturating_sub(self.at_report.surplus[class]).saturating_add(self.now.surplus[class])
    }

    /// The same for a reported count of all classes.
    pub(super) fn estimate_total(&self, reported: u32) -> u32 {
        reported.saturating_sub(self.at_report.total()).saturating_add(self.total())
    }

    /// Editors' requests that were sent since the report.
    pub(super) fn new_editors(&self) -> u32 {
        self.now.editors.saturating_sub(self.at_report.editors)
    }
}
