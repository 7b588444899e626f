//! Uses servers of other programs on this machine as engines. `pomona engine adopt` writes a model folder with the
//! server's address, and lends the server the GPU. While it is lent, the node runs a proxy ([`engine`]) instead of
//! `pomona-engine`: two programs that compute with Metal can take a Mac down.
//!
//! `adopted.json` in a model folder names the server; `gpu.json` lends it the GPU. These models have no tokenizer here,
//! so requests travel as text beside a `Request` without token ids.

pub mod capacity;
pub mod engine;
pub mod fill;
pub mod ollama;
pub mod servers;

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use pomona_cluster_config::server_address;
use pomona_common::hex;
use pomona_common::policy::timeouts::ProgressTimeouts;
use pomona_common::state_folder::node_entry;
use pomona_common::{ModelDigests, ModelName, ModelRecord, ServerAddress, durable};
use pomona_upstream::Client;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use self::fill::FillSupport;
use crate::files;

/// File in a model's folder that names its server, in place of weights.
const ADOPTED_FILE: &str = "adopted.json";
/// File in the node's folder that names the server with the GPU, while it is lent.
const GPU_LEASE_FILE: &str = node_entry::GPU_LEASE;

/// A model that a server has.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Adopted {
    /// Where the server is, such as `http://127.0.0.1:8080/v1`.
    pub url: String,
    /// The server's name for the model.
    pub model: String,
    /// Number of parallel requests.
    pub slots: u32,
    /// Longest prompt and answer together, in tokens.
    pub context: u32,
    /// Bytes that the server took when it was adopted.
    pub memory_bytes: u64,
    /// In seconds since 1970.
    pub adopted_s: u64,
    /// File with the server's API key, if it needs one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key_file: Option<PathBuf>,
    /// Whether the server is Ollama, whose prompts are checked against its context.
    #[serde(default)]
    pub is_ollama: bool,
    #[serde(default)]
    pub fill: FillSupport,
    /// Tokens that all slots have together, or 0 if each has its own. Records up to 0.9.0 do not say.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shared_context: Option<u32>,
}

/// The GPU, lent to a server.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GpuLease {
    pub server: String,
}

impl Adopted {
    /// Reads `adopted.json`, if the folder has one.
    pub fn read(folder: &Path) -> Option<io::Result<Self>> {
        let text = match fs::read_to_string(folder.join(ADOPTED_FILE)) {
            Ok(text) => text,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return None,
            Err(error) => return Some(Err(error)),
        };
        Some(serde_json::from_str(&text).map_err(io::Error::from))
    }

    /// Tokens that its running requests must fit into together. An older record names llama-server by its `fill`.
    pub fn context_of_all_slots(&self) -> Option<u32> {
        let of_older_record = (self.fill == FillSupport::Infill).then_some(self.context);
        self.shared_context.or(of_older_record).filter(|tokens| *tokens > 0)
    }

    /// Adds the model to the store. A running node notices within seconds.
    ///
    /// # Errors
    /// The folder cannot be written, or has another model.
    pub fn write(&self, models: &Path, name: &ModelName) -> io::Result<PathBuf> {
        let folder = models.join(name.as_folder());
        let why_not = match Self::read(&folder) {
            None if folder.exists() => {
                Some("already a model in this machine's store: give this one another name")
            }
            Some(Ok(own)) if own.model != self.model => Some(
                "adopted already, as another model: `pomona engine release` first, or give this one another name",
            ),
            Some(_) | None => None,
        };
        if let Some(why_not) = why_not {
            return Err(io::Error::other(format!("`{name}` is {why_not}")));
        }
        if let Some(other) = self.is_adopted_as(models, &folder) {
            let why =
                format!("the server's model is adopted already, as `{other}`: `pomona engine release` first");
            return Err(io::Error::other(why));
        }
        fs::create_dir_all(&folder)?;
        let text = serde_json::to_string_pretty(self)?;
        durable::write(&folder.join(ADOPTED_FILE), &text)?;
        Ok(folder)
    }

    /// Name of another folder with the same model of this server, which would count twice.
    fn is_adopted_as(&self, models: &Path, own: &Path) -> Option<String> {
        let others = fs::read_dir(models).ok()?.flatten();
        let is_same = |folder: &Path| {
            let other = Self::read(folder).and_then(Result::ok);
            other.is_some_and(|other| (&other.url, &other.model) == (&self.url, &self.model))
        };
        others
            .map(|entry| entry.path())
            .find(|folder| folder != own && is_same(folder))
            .and_then(|folder| Some(folder.file_name()?.to_string_lossy().into_owned()))
    }

    /// Address of the server, which has to be on this machine.
    ///
    /// # Errors
    /// The URL is invalid, or points elsewhere.
    pub fn address(&self) -> Result<ServerAddress, String> {
        local_address(&self.url)
    }

    /// A client of its server.
    ///
    /// # Errors
    /// The server is elsewhere, or its key cannot be read.
    pub fn client(&self, timeouts: ProgressTimeouts) -> Result<Client, String> {
        servers::client(self.address()?, self.key_file.as_deref(), timeouts)
    }

    /// The model's record for the cluster. Servers with a model of the same name are assumed to have the same contents.
    pub fn record(&self, name: ModelName) -> ModelRecord {
        let digest = hex::encode(Sha256::digest(self.model.as_bytes()));
        ModelRecord {
            name,
            digests: ModelDigests::adopted(&digest),
            // The server has taken its memory already, so the planner reserves none.
            weight_bytes: 0,
            dequantized_bytes: 0,
            kv_bytes_per_token: 0,
            context: self.context,
            created_s: self.adopted_s,
        }
    }
}

/// The address of a server on this machine.
///
/// # Errors
/// The URL is invalid, or points elsewhere.
pub fn local_address(url: &str) -> Result<ServerAddress, String> {
    // Plain HTTP is allowed to this machine only, which is what is wanted.
    let address = server_address(url, false)?;
    if address.tls {
        return Err("a local server must use http".to_owned());
    }
    Ok(address)
}

impl GpuLease {
    /// Reads the lease; `None` while the node's own engine has the GPU.
    ///
    /// # Errors
    /// The file cannot be read. The GPU may be lent, and two programs must not compute at once.
    pub fn read(node: &Path) -> io::Result<Option<Self>> {
        match fs::read_to_string(node.join(GPU_LEASE_FILE)) {
            Ok(text) => Ok(Some(serde_json::from_str(&text)?)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Lends the GPU.
    ///
    /// # Errors
    /// The folder cannot be written.
    pub fn write(&self, node: &Path) -> io::Result<()> {
        durable::write(&node.join(GPU_LEASE_FILE), serde_json::to_string_pretty(self)?)
    }

    /// Takes the GPU back.
    ///
    /// # Errors
    /// The file cannot be removed.
    pub fn end(node: &Path) -> io::Result<()> {
        files::remove(&node.join(GPU_LEASE_FILE))
    }
}

/// Removes all adopted models from a store, even unreadable ones.
///
/// # Errors
/// A folder cannot be removed.
pub fn forget_all(models: &Path) -> io::Result<()> {
    let entries = fs::read_dir(models).into_iter().flatten().filter_map(Result::ok);
    for entry in entries.filter(|entry| entry.path().join(ADOPTED_FILE).exists()) {
        fs::remove_dir_all(entry.path())?;
    }
    Ok(())
}

/// Lists the adopted models of a store.
pub fn all(models: &Path) -> Vec<(ModelName, Adopted)> {
    let entries = fs::read_dir(models).into_iter().flatten().filter_map(Result::ok);
    let mut all: Vec<(ModelName, Adopted)> = entries
        .filter_map(|entry| {
            let name = entry.file_name().to_string_lossy().replace("--", "/");
            let adopted = Adopted::read(&entry.path())?.ok()?;
            Some((name.parse().ok()?, adopted))
        })
        .collect();
    all.sort_by(|a, b| a.0.cmp(&b.0));
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    fn adopted(url: &str) -> Adopted {
        Adopted {
            url: url.into(),
            model: "org/there".into(),
            slots: 2,
            context: 4096,
            memory_bytes: 1 << 30,
            adopted_s: 7,
            key_file: None,
            is_ollama: false,
            fill: FillSupport::Suffix,
            shared_context: None,
        }
    }

    #[test]
    fn an_older_record_of_llama_server_shares_its_context() {
        let shared =
            |fill, shared_context| Adopted { fill, shared_context, ..adopted("") }.context_of_all_slots();
        assert_eq!(shared(FillSupport::Infill, None), Some(4096));
        assert_eq!(shared(FillSupport::Infill, Some(0)), None);
        assert_eq!(shared(FillSupport::Suffix, None), None);
        assert_eq!(shared(FillSupport::Suffix, Some(8192)), Some(8192));
    }

    #[test]
    fn adopted_model_is_stored_and_cannot_shadow_another_name() -> io::Result<()> {
        let models = tempfile::tempdir()?;
        let name: ModelName = "my/model".parse().map_err(io::Error::other)?;
        let adopted = adopted("http://127.0.0.1:8080/v1");
        adopted.write(models.path(), &name)?;
        adopted.write(models.path(), &name)?;
        assert_eq!(all(models.path()), [(name.clone(), adopted.clone())]);
        let scanned = crate::store::scan(models.path());
        assert_eq!(scanned, [adopted.record(name)]);
        assert!(scanned[0].is_plausible() && scanned[0].digests.is_adopted());
        let own: ModelName = "own".parse().map_err(io::Error::other)?;
        fs::create_dir_all(models.path().join("own"))?;
        assert!(adopted.write(models.path(), &own).is_err());

        let mut other = adopted.clone();
        other.model = "org/other".into();
        assert!(other.write(models.path(), &"my/model".parse().map_err(io::Error::other)?).is_err());
        assert_eq!(GpuLease::read(models.path())?, None);
        let lease = GpuLease { server: adopted.url };
        lease.write(models.path())?;
        assert_eq!(GpuLease::read(models.path())?, Some(lease));
        fs::write(models.path().join(GPU_LEASE_FILE), "{")?;
        assert!(GpuLease::read(models.path()).is_err());
        GpuLease::end(models.path())?;
        GpuLease::end(models.path())
    }

    #[test]
    fn adopted_servers_must_be_local() {
        for good in ["http://127.0.0.1:8080/v1", "http://localhost:1234/v1", "http://[::1]:8000/v1"] {
            assert!(adopted(good).address().is_ok(), "{good}");
        }
        for bad in ["http://10.0.0.1:8080/v1", "https://127.0.0.1/v1", "file:///etc/passwd", "8080"] {
            assert!(adopted(bad).address().is_err(), "{bad}");
        }
    }
}
