//! Weights from node to node: several sources, damage, interruption, strangers.

mod site;

use std::assert_matches;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use pomona_common::ModelRecord;
use pomona_link::TransferThrottle;
use pomona_node::weights::{FetchError, WeightSources};
use site::{Cluster, MODEL, Site, big_model, fetch};

const MIB: usize = 1 << 20;

async fn get(cluster: &Cluster, to: &Site, record: &ModelRecord, from: &[&Site]) -> Result<(), FetchError> {
    let sources = WeightSources::Nodes(from.iter().map(|site| site.address).collect());
    let pace = TransferThrottle::new(|| false);
    fetch(to.models(), record, &sources, &cluster.identity(to.id), &pace, |_, _| ()).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn multi_source_fetch_yields_an_identical_model() {
    let cluster = Cluster::new();
    let (a, b, to) = (cluster.site(1), cluster.site(2), cluster.site(3));
    let record = big_model(&a, 40 * MIB);
    assert_eq!(big_model(&b, 40 * MIB).digests, record.digests);
    a.has_scanned().await;
    b.has_scanned().await;
    get(&cluster, &to, &record, &[&a, &b]).await.unwrap();
    to.has_scanned().await;
    assert_eq!(to.records()[0].digests, record.digests);
    assert!(to.leftovers().is_empty(), "{:?}", to.leftovers());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn corrupt_source_is_dropped_and_another_completes() {
    let cluster = Cluster::new();
    let (mut damaged, sound, to) = (cluster.site(1), cluster.site(2), cluster.site(3));
    let record = big_model(&damaged, 40 * MIB);
    big_model(&sound, 40 * MIB);
    damaged.has_scanned().await;
    sound.has_scanned().await;
    damaged.damage().await;
    // Every attempt fetches something, or reports that no source is left: others are asked then.
    for attempt in 1.. {
        match get(&cluster, &to, &record, &[&damaged]).await {
            Err(FetchError::Broken(_, why)) if why.reason.contains("digest") && attempt < 10 => {}
            Err(FetchError::NoSource(_, why)) if why.reason.contains("digest") => break,
            other => panic!("attempt {attempt}: {other:?}"),
        }
    }
    get(&cluster, &to, &record, &[&damaged, &sound]).await.unwrap();
    to.has_scanned().await;
    assert_eq!(to.records()[0].digests, record.digests);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn interrupted_fetch_resumes() {
    let cluster = Cluster::new();
    let (from, to) = (cluster.site(1), cluster.site(2));
    let record = big_model(&from, 80 * MIB);
    from.has_scanned().await;
    let (done, first) = (Arc::new(AtomicU64::new(0)), Arc::new(AtomicU64::new(0)));
    let count = done.clone();
    let identity = cluster.identity(to.id);
    // Busy, so that there is time to interrupt it.
    let busy = TransferThrottle::new(|| true);
    let sources = WeightSources::Nodes(vec![from.address]);
    let fetching = fetch(to.models(), &record, &sources, &identity, &busy, move |bytes, _| {
        count.store(bytes, Ordering::Relaxed);
    });
    let some_came = async {
        // More than the first chunk of an attempt that begins anew.
        while done.load(Ordering::Relaxed) < 8 * MIB as u64 {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::select! {
        ended = fetching => panic!("too fast: {ended:?}"),
        () = some_came => {}
    }
    let before = done.load(Ordering::Relaxed);

    let start = first.clone();
    let idle = TransferThrottle::new(|| false);
    fetch(to.models(), &record, &sources, &identity, &idle, move |bytes, _| {
        let _ = start.compare_exchange(0, bytes, Ordering::Relaxed, Ordering::Relaxed);
    })
    .await
    .unwrap();
    assert!(first.load(Ordering::Relaxed) > before, "it began anew");
    to.has_scanned().await;
    assert_eq!(to.records()[0].digests, record.digests);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unauthorised_peers_and_mismatched_content_are_rejected() {
    let cluster = Cluster::new();
    let (from, to) = (cluster.site(1), cluster.site(2));
    let record = big_model(&from, 9 * MIB);
    from.has_scanned().await;
    let mut other = record.clone();
    other.digests.weights = "0".repeat(64);
    let refused = get(&cluster, &to, &other, &[&from]).await;
    assert_matches!(refused, Err(FetchError::OtherContents(name)) if name == MODEL);
    assert!(to.records().is_empty() && to.leftovers().is_empty());
    // A revoked node still has a certificate for a while, but gets nothing with it.
    from.members.send_replace(Arc::new([from.id].into()));
    let refused = get(&cluster, &to, &record, &[&from]).await;
    assert_matches!(&refused, Err(FetchError::NoSource(..)));
    // A node of another cluster does not even get in.
    let stranger = Cluster::new();
    from.members.send_replace(Arc::new([from.id, to.id].into()));
    let refused = get(&stranger, &to, &record, &[&from]).await;
    assert_matches!(&refused, Err(FetchError::NoSource(_, why)) if why.reason.contains("reach"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nothing_is_copied_beneath_an_unmounted_volume() {
    let (cluster, node) = (Cluster::new(), tempfile::tempdir().unwrap());
    let (from, to) = (cluster.site(1), cluster.site(2));
    let record = big_model(&from, MIB);
    from.has_scanned().await;
    for name in ["models", "models.sparsebundle", "rented"] {
        std::fs::create_dir(node.path().join(name)).unwrap();
    }

    let (models, sources) = (node.path().join("models"), WeightSources::Nodes(vec![from.address]));
    let pace = TransferThrottle::new(|| false);
    let outcome = fetch(&models, &record, &sources, &cluster.identity(to.id), &pace, |_, _| ()).await;

    assert_matches!(outcome, Err(FetchError::Unmounted));
    assert_eq!(std::fs::read_dir(models).unwrap().count(), 0);
}
