//! The memory of a model that reads text only, against another build.

use std::path::Path;

use pomona_rig::resources::peak_rss_kib;

use super::client::Client;
use crate::bench::results::{Bound, Group};
use crate::bench::single::Single;
use crate::model;

/// Leaves room for the allocator's differences between two starts.
const MAX_GROWTH: f64 = 1.02;
const REQUESTS: usize = 3;

/// `builds` are the folders of this build's programs and of the other's.
pub(super) fn compare(
    builds: [&Path; 2],
    work: &Path,
    rounds: usize,
    group: &mut Group<'_>,
) -> anyhow::Result<()> {
    let weights = model::gguf()?;
    let peaks_of = |programs: &Path, name: &str| -> anyhow::Result<Vec<f64>> {
        let mut pomona = Single::stopped(programs, work.join(name), &weights, &[])?;
        (0..rounds).map(|_| peak_mib(&mut pomona)).collect()
    };
    let (own, other) = (peaks_of(builds[0], "text")?, peaks_of(builds[1], "text-before")?);
    for (row, peaks) in [("peak RSS, MiB", &own), ("other build's peak RSS, MiB", &other)] {
        group.median(row, peaks.iter().copied().map(Ok).collect(), None);
    }
    group.ratio("over the other build", &own, &other, Bound::AtMost(MAX_GROWTH));
    Ok(())
}

/// Peak RSS of node and engine together, after a new start and a few chats.
fn peak_mib(pomona: &mut Single) -> anyhow::Result<f64> {
    pomona.restart()?;
    let client = Client::new(pomona);
    for _ in 0..REQUESTS {
        client.edit()?;
    }
    let [node, engine] = pomona.pids()?;
    Ok((peak_rss_kib(node)? + peak_rss_kib(engine)?) as f64 / 1024.0)
}
