//! Has the staged programs answer a request for each model that this machine serves, before the installed ones go.
//!
//! The machine's own endpoint would prove nothing: it may need a key or pass the request on. And a coordinator that has
//! started cannot go back.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;

use anyhow::Context;
use pomona_cluster_config::{Config, EngineKind};
use pomona_common::{ModelName, ModelRecord};
use pomona_node::pull::Puller;

use crate::client::admin;
use crate::host::installation::Installation;
use crate::host::interrupt::Interrupted;
use crate::host::machine::Machine;
use crate::host::part::Part;
use crate::host::settings::{Settings, running_config};
use crate::inspect::selftest;
use crate::lifecycle::update::private_node::PrivateNode;
use crate::lifecycle::update::processes::Processes;
use crate::terminal::tables;

/// Name of the self-test's model, which stands in where none is loaded, or a rented machine's volume is closed.
const TINY_MODEL: &str = "tiny-test-model";

pub(super) struct AnswerTest {
    /// The node's configuration, and where it comes from.
    config: Config,
    settings: Settings,
    loaded: Vec<ModelRecord>,
}

impl AnswerTest {
    /// `None` on a machine that computes no answers: it has no node, no engine or no model of its own.
    pub(super) fn plan(shell: &Config, file: Option<&Path>, processes: &Processes) -> Option<Self> {
        let config = running_config(shell, Part::Node);
        let has_node = processes.is_empty() || processes.has(Part::Node);
        let stored = stored_models(&Machine::of(&config).models_folder());
        if !has_node || config.engine == EngineKind::None || stored.is_empty() {
            return None;
        }
        let names = loaded_models(shell);
        let loaded = stored.into_iter().filter(|record| names.contains(&record.name));
        let settings = Machine::of(shell).running(Part::Node);
        Some(Self {
            config,
            settings: settings.unwrap_or_else(|| Settings::of_this_process(file)),
            loaded: loaded.collect(),
        })
    }

    /// Fails if the staged programs do not answer where the installed ones do. The machine has to be stopped.
    pub(super) fn run(&self, installation: &Installation, to: &str) -> anyhow::Result<()> {
        let is_there = |record: &&ModelRecord| {
            pomona_node::store::is_stored(&Machine::of(&self.config).models_folder(), &record.name)
        };
        let mut models: Vec<_> = self.loaded.iter().filter(is_there).map(Some).collect();
        if models.is_empty() {
            models.push(None);
        }
        for model in models {
            let name = model.map_or("a tiny model", |record| record.name.as_str());
            tables::inform(&format!("Testing {to} with {name}."));
            let Err(failure) = self.ask(installation, &installation.staged(), model) else {
                continue;
            };
            if failure.is::<Interrupted>() {
                return Err(failure);
            }
            match self.ask(installation, installation, model) {
                Ok(()) => return Err(failure.context(format!("{to} does not answer with {name}"))),
                Err(error) if error.is::<Interrupted>() => return Err(error),
                Err(_) => {}
            }
            tables::inform(&format!(
                "warning: neither version answers with {name}, so the update goes on: {failure:#}"
            ));
        }
        Ok(())
    }

    fn ask(
        &self,
        installation: &Installation,
        programs: &Installation,
        model: Option<&ModelRecord>,
    ) -> anyhow::Result<()> {
        let node = PrivateNode::new(installation).context("cannot create a temporary folder")?;
        let record = match model {
            Some(record) => self.link(record, &node.store()),
            None => store_tiny_model(&node.store()),
        };
        node.ask(programs, (&self.config, &self.settings), &record?)
    }

    fn link(&self, record: &ModelRecord, to: &Path) -> anyhow::Result<ModelRecord> {
        let settings = self.config.models.get(&record.name);
        let draft_model = settings.and_then(|settings| settings.draft_model.as_ref());
        for name in draft_model.into_iter().chain([&record.name]) {
            if let Ok(folder) =
                Machine::of(&self.config).models_folder().join(name.as_folder()).canonicalize()
            {
                symlink(folder, to.join(name.as_folder()))?;
            }
        }
        Ok(record.clone())
    }
}

/// Reads only records, since a scan may hash for minutes. Models of adopted servers have none.
fn stored_models(store: &Path) -> Vec<ModelRecord> {
    let recorded = |entry: fs::DirEntry| {
        let name = entry.file_name().to_str()?.replace("--", "/").parse().ok()?;
        Some(pomona_node::store::recorded(&entry.path(), &name)?.record)
    };
    let entries = fs::read_dir(store).into_iter().flatten().flatten();
    entries.filter_map(recorded).collect()
}

fn loaded_models(config: &Config) -> BTreeSet<ModelName> {
    let status = admin::status(config).ok();
    let status = status.or_else(|| Some(admin::own_status(config)?.value));
    let own = config.state_folder().node_id();
    let mut nodes = status.iter().flat_map(|status| &status.nodes);
    let engine = nodes.find(|node| Some(node.id) == own).and_then(|node| node.engine());
    engine.iter().flat_map(|engine| engine.models.keys().cloned()).collect()
}

fn store_tiny_model(models: &Path) -> anyhow::Result<ModelRecord> {
    let source = models.with_file_name(TINY_MODEL);
    selftest::model::write(&source)?;
    let puller = Puller { models: models.to_owned(), ..Puller::default() };
    Ok(puller.import(&TINY_MODEL.parse()?, &source, &mut |_| {})?)
}
