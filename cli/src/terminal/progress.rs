//! Progress bars on standard error, and log lines of this process that do not tear them.

use std::collections::BTreeMap;
use std::io::{self, IsTerminal, Write};
use std::sync::LazyLock;

use indicatif::{MultiProgress, ProgressBar, ProgressStyle};
use pomona_common::ModelName;

/// All bars of this process. Every instance has the same ones, since there is only one standard error.
#[derive(Debug, Clone)]
pub(crate) struct Progress(MultiProgress);

impl Default for Progress {
    fn default() -> Self {
        static BARS: LazyLock<MultiProgress> = LazyLock::new(MultiProgress::new);
        Self(BARS.clone())
    }
}

impl Progress {
    /// A bar over bytes, without length yet.
    pub(crate) fn bytes(&self) -> ProgressBar {
        let bar = self.0.add(ProgressBar::no_length());
        let template = "{msg:32!} {bar:30} {bytes:>10}/{total_bytes} {bytes_per_sec} {eta}";
        if let Ok(style) = ProgressStyle::with_template(template) {
            bar.set_style(style);
        }
        bar
    }

    pub(crate) fn steps(&self, total: u64) -> ProgressBar {
        self.0.add(ProgressBar::new(total))
    }

    /// A bar with only its message beside it.
    pub(crate) fn labelled_steps(&self, total: u64) -> ProgressBar {
        let bar = self.steps(total);
        if let Ok(style) = ProgressStyle::with_template("{bar:30} {msg}") {
            bar.set_style(style);
        }
        bar
    }

    /// A spinner with its message beside it.
    pub(crate) fn spinner(&self) -> ProgressBar {
        let spinner = self.0.add(ProgressBar::new_spinner());
        if let Ok(style) = ProgressStyle::with_template("{spinner} {wide_msg}") {
            spinner.set_style(style);
        }
        spinner
    }

    /// Prints a line above the bars.
    pub(crate) fn inform(&self, text: &str) {
        self.above_bars(|| crate::terminal::tables::inform(text));
    }

    pub(crate) fn above_bars<T>(&self, write: impl FnOnce() -> T) -> T {
        // indicatif panics if it cannot clear its bars, as on a terminal that was closed.
        if io::stderr().is_terminal() { self.0.suspend(write) } else { write() }
    }

    /// Bars for models that a node loads.
    pub(crate) fn loads(&self) -> LoadBars {
        LoadBars { progress: self.clone(), bars: BTreeMap::new() }
    }

    /// A writer for log lines: bars step aside while one is written.
    pub(crate) fn log(&self) -> LogWriter {
        LogWriter(self.clone())
    }
}

pub(crate) struct LogWriter(Progress);

impl Write for LogWriter {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        self.0.above_bars(|| io::stderr().lock().write(line))
    }

    fn flush(&mut self) -> io::Result<()> {
        io::stderr().lock().flush()
    }
}

/// One bar a model while it is loaded.
pub(crate) struct LoadBars {
    progress: Progress,
    bars: BTreeMap<ModelName, ProgressBar>,
}

impl LoadBars {
    /// Shows bytes read and in all for each model; a model that is gone from the list is loaded.
    pub(crate) fn show(&mut self, loads: &BTreeMap<ModelName, (u64, u64)>) {
        self.bars.retain(|model, bar| {
            let loads = loads.contains_key(model);
            if !loads {
                bar.finish_and_clear();
            }
            loads
        });
        for (model, (done, total)) in loads {
            let bar = self.bars.entry(model.clone()).or_insert_with(|| {
                let bar = self.progress.bytes();
                bar.set_message(format!("loading {model}"));
                bar
            });
            if *total > 0 {
                bar.set_length(*total);
                bar.set_position(*done);
            }
        }
    }
}
