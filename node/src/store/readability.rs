//! Finds the stored models that cannot be read. They stay listed, so that a loaded one goes on answering. The check has
//! a task of its own, since a scan that hangs says nothing.

use std::collections::BTreeSet;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use parking_lot::Mutex;
use pomona_common::{ModelName, ModelRecord};
use tokio::sync::watch;

use super::Store;

const INTERVAL: Duration = Duration::from_secs(2);
/// Time after which a disk that has not answered counts as unreadable. One that has to spin up takes less.
const TIMEOUT: Duration = Duration::from_secs(20);
/// Time for a check that a coordinator waits for. Its call ends after 5 s.
const FRESH_CHECK_TIMEOUT: Duration = Duration::from_secs(3);

impl Store {
    pub(crate) fn unreadable(&self) -> BTreeSet<ModelName> {
        self.unreadable.get()
    }

    /// Reads a listed model's files now. The periodic check notices a hanging disk only after [`TIMEOUT`], and another
    /// Mac must not delete its copy meanwhile.
    pub(crate) async fn is_unreadable_now(&self, model: &ModelName) -> bool {
        let Some(record) = self.models.borrow().iter().find(|record| record.name == *model).cloned() else {
            return false;
        };
        // Each check of a hanging disk would hold a thread.
        if self.unreadable().contains(model) {
            return true;
        }
        let (records, folder) = (self.records.clone(), self.path(model));
        let check = move || records.has_files_of(&folder, &record) && read_each_file(&folder).is_ok();
        !matches!(
            tokio::time::timeout(FRESH_CHECK_TIMEOUT, tokio::task::spawn_blocking(check)).await,
            Ok(Ok(true))
        )
    }
}

/// The result of the latest check; clones share it.
#[derive(Debug, Clone, Default)]
pub(super) struct Unreadable(Arc<Mutex<BTreeSet<ModelName>>>);

impl Unreadable {
    fn get(&self) -> BTreeSet<ModelName> {
        self.0.lock().clone()
    }

    /// Checks the listed models again and again.
    pub(super) async fn watch(self, folder: Arc<PathBuf>, listed: watch::Receiver<Arc<Vec<ModelRecord>>>) {
        loop {
            pomona_clocks::tick(INTERVAL).await;
            let names = listed.borrow().iter().map(|model| model.name.clone()).collect();
            self.check(&folder, names).await;
        }
    }

    async fn check(&self, models: &Path, names: BTreeSet<ModelName>) {
        let (models, checked) = (models.to_owned(), names.clone());
        let is_unreadable = move |name: &ModelName| read_each_file(&models.join(name.as_folder())).is_err();
        let check = tokio::task::spawn_blocking(|| checked.into_iter().filter(is_unreadable).collect());
        self.await_verdict(async { check.await.ok() }, names).await;
    }

    async fn await_verdict(
        &self,
        check: impl Future<Output = Option<BTreeSet<ModelName>>>,
        all: BTreeSet<ModelName>,
    ) {
        let mut check = std::pin::pin!(check);
        let verdict = match tokio::time::timeout(TIMEOUT, &mut check).await {
            Ok(verdict) => verdict,
            Err(_) => {
                self.0.lock().clone_from(&all);
                check.await
            }
        };
        *self.0.lock() = verdict.unwrap_or(all);
    }
}

/// Reads the first byte of each file. What was deleted meanwhile is left to the next scan.
fn read_each_file(folder: &Path) -> io::Result<()> {
    let is_deleted =
        |path: &Path, error: &io::Error| error.kind() == io::ErrorKind::NotFound && !path.is_symlink();
    let entries = match fs::read_dir(folder) {
        Err(error) if is_deleted(folder, &error) => return Ok(()),
        entries => entries?,
    };
    for entry in entries {
        let path = entry?.path();
        // Finder and other programs leave hidden files, which no load reads.
        if path.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b".")) {
            continue;
        }
        let read = fs::metadata(&path)
            .and_then(|file| if file.is_file() { fs::File::open(&path)?.read(&mut [0]) } else { Ok(0) });
        match read {
            Err(error) if !is_deleted(&path, &error) => return Err(error),
            _ => {}
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn any_file_that_cannot_be_read_counts_and_a_deleted_model_does_not() -> io::Result<()> {
        let models = tempfile::tempdir()?;
        for name in ["whole", "broken"] {
            fs::create_dir_all(models.path().join(name).join("1_Pooling"))?;
            fs::write(models.path().join(name).join("empty"), "")?;
        }
        for file in ["broken/tokenizer.json", "whole/.DS_Store"] {
            std::os::unix::fs::symlink("gone", models.path().join(file))?;
        }

        let names = ["whole", "broken", "deleted"].map(|name| name.parse::<ModelName>().unwrap());
        let unreadable = Unreadable::default();
        unreadable.check(models.path(), names.clone().into()).await;
        assert_eq!(unreadable.get(), [names[1].clone()].into());
        Ok(())
    }

    #[tokio::test(start_paused = true)]
    async fn a_check_that_hangs_has_not_passed_until_it_ends() {
        let (unreadable, all) = (Unreadable::default(), BTreeSet::from(["m".parse().unwrap()]));
        let hanging = async {
            tokio::time::sleep(TIMEOUT / 2).await;
            assert!(unreadable.get().is_empty());
            tokio::time::sleep(TIMEOUT).await;
            assert_eq!(unreadable.get(), all);
            Some(BTreeSet::new())
        };
        unreadable.await_verdict(hanging, all.clone()).await;
        assert!(unreadable.get().is_empty());
    }
}
