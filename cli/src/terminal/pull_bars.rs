//! Shows a model on its way to nodes: a bar for each node, and without a terminal a line for each now and then.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use indicatif::ProgressBar;
use pomona_admin::models::{NodeProgress, Stage};
use pomona_common::protocol::weights::CopySource;

use super::format;
use super::progress::Progress;

/// Interval between lines of progress where there is no terminal for bars.
const LINE_INTERVAL: Duration = Duration::from_secs(10);

pub(crate) struct PullBars<'a> {
    progress: &'a Progress,
    by_node: BTreeMap<String, NodeBar>,
    last_line: Option<Instant>,
}

struct NodeBar {
    bar: ProgressBar,
    /// The last line that named a copy's source or its wait.
    announced: String,
}

impl<'a> PullBars<'a> {
    pub(crate) fn new(progress: &'a Progress) -> Self {
        Self { progress, by_node: BTreeMap::new(), last_line: None }
    }

    pub(crate) fn show(&mut self, nodes: &[NodeProgress]) {
        let is_line_due = self.last_line.is_none_or(|at| at.elapsed() >= LINE_INTERVAL);
        for NodeProgress { node, stage } in nodes {
            let new_bar = || NodeBar { bar: self.progress.bytes(), announced: String::new() };
            let NodeBar { bar, announced } = self.by_node.entry(node.clone()).or_insert_with(new_bar);
            let line = match stage {
                // The next plan usually ends this state.
                Stage::Blocked { reason } => format!("{node}: waiting ({reason})"),
                _ => format!("{node}: {}", describe(stage)),
            };
            let (done, total) = bytes(stage).unwrap_or_default();

            // A bar cuts its message, so a copy's source and its wait get a line of their own.
            let is_waiting = matches!(stage, Stage::Copying { waiting: Some(_), .. });
            let is_news =
                (is_waiting || matches!(stage, Stage::Copying { source: Some(_), .. })) && line != *announced;
            if is_news {
                announced.clone_from(&line);
            }
            if is_news || (bar.is_hidden() && is_line_due && !is_waiting) {
                let amount = (total > 0)
                    .then(|| format!(", {} of {}", format::gib(done as f64), format::gib(total as f64)));
                self.progress.inform(&format!("{line}{}", amount.unwrap_or_default()));
                self.last_line = Some(Instant::now());
            }

            bar.set_message(line);
            // What has arrived stays during a wait.
            if !is_waiting {
                bar.set_length(total.max(done));
                bar.set_position(done);
            }
        }
    }

    pub(crate) fn clear(&self) {
        self.by_node.values().for_each(|node| node.bar.finish_and_clear());
    }
}

pub(crate) fn describe(stage: &Stage) -> String {
    match stage {
        // Nodes report a pull's other steps in place of a file.
        Stage::Downloading { file, .. }
            if matches!(file.split(' ').next(), Some("checking" | "copying" | "unpacking")) =>
        {
            file.clone()
        }
        Stage::Downloading { file, .. } => format!("downloading {file}").trim_end().to_owned(),
        Stage::Copying { waiting: Some(reason), .. } => format!("waiting ({reason})"),
        Stage::Copying { source, .. } => match source {
            Some(CopySource::Hub) => "copying from the hub".to_owned(),
            Some(CopySource::Nodes) => "copying from other machines".to_owned(),
            Some(CopySource::Relay) => "copying through a coordinator".to_owned(),
            None => "copying".to_owned(),
        },
        Stage::Loading { .. } => "loading".to_owned(),
        Stage::Ready => "ready".to_owned(),
        Stage::Stored { reason } => format!("stored, not loaded: {reason}"),
        Stage::Blocked { reason } | Stage::Failed { reason } => reason.clone(),
    }
}

/// Bytes done and in all, of a stage that moves some.
fn bytes(stage: &Stage) -> Option<(u64, u64)> {
    match stage {
        Stage::Downloading { done, total, .. }
        | Stage::Copying { done, total, .. }
        | Stage::Loading { done, total } => Some((*done, *total)),
        Stage::Ready | Stage::Stored { .. } | Stage::Blocked { .. } | Stage::Failed { .. } => None,
    }
}
