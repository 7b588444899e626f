//! A hub that speaks Hugging Face's API: its settings, and the files of one commit of a model.

mod selection;

use std::collections::BTreeSet;
use std::fs;
use std::io::Read;
use std::path::PathBuf;

use pomona_common::ModelName;
use pomona_common::protocol::hub_origin::{HubCommit, HubOrigin};
use pomona_store::{SHARD_INDEX, leftover_shards};
use serde_json::Value;
use tokio_util::sync::CancellationToken;
use url::Url;

use super::checksum::{self, Checksum};
use super::download::{Downloads, Opened, RemoteFile, header};
use super::gguf_choice::is_gguf;
use super::source::{HubSource, is_path, url_at};
use super::{
    PullError, Retries, is_plain, is_safetensors, json, stored_name, stray_adapter, tower, without_secrets,
};

const PUBLIC_HUB: &str = "https://huggingface.co";
pub(super) const JSON: &str = "application/json";
/// Files on a page of the hub's tree. A model's summary with as many may be incomplete.
const PAGE_FILES: usize = 1000;
const MAX_PAGES: usize = 100;
/// The fields of a summary or a tree that are read.
const LISTED_FIELDS: [&str; 12] = [
    "sha",
    "private",
    "gated",
    "siblings",
    "rfilename",
    "path",
    "type",
    "size",
    "lfs",
    "sha256",
    "oid",
    "blobId",
];
/// Snapshots of a model in the hub's cache that are searched for a file.
const MAX_SNAPSHOTS: usize = 16;
pub(super) const GATED: &str =
    "the model is gated or private: accept its terms on the hub, and run `hf auth login` or set HF_TOKEN";

pub struct Hub {
    /// Base URL, without a final slash.
    pub endpoint: String,
    /// Token for gated models; only the endpoint's host gets it.
    pub token: Option<String>,
    /// The cache of the hub's own clients, which is only read.
    pub cache: Option<PathBuf>,
    pub retries: Retries,
    /// Larger files are downloaded in ranges of this size.
    pub range_bytes: u64,
}

/// The files that make one model, all of one commit.
pub struct Snapshot {
    /// As [`Hub::recorded_endpoint`].
    endpoint: String,
    pub(super) repository: ModelName,
    pub(super) downloads: Downloads,
    pub(super) files: Vec<HubFile>,
    /// Whether the repository has an adapter beside the model.
    pub(super) has_adapter: bool,
    /// Optional, and perhaps of another repository.
    pub(super) mtp_head: Option<HubFile>,
}

pub(super) struct HubFile {
    pub(super) remote: RemoteFile,
    /// Paths at which the hub's cache may have it.
    pub(super) cached: Vec<PathBuf>,
    /// `None` unless the hub names a commit, and serves it to everybody.
    public: Option<PublicFile>,
    /// Whether its repository is private. A gated one is not.
    pub(super) is_private: bool,
}

struct PublicFile {
    repository: ModelName,
    commit: String,
    path: String,
}

/// The files of a repository at one commit.
pub(super) struct Listing {
    pub(super) repository: ModelName,
    revision: String,
    is_public_commit: bool,
    is_private: bool,
    /// The folder that the paths of `entries` begin in, with its final slash.
    root: String,
    /// The client that was given the list.
    pub(super) downloads: Downloads,
    pub(super) entries: Vec<Entry>,
}

impl Listing {
    pub(super) fn entry(&self, path: &str) -> Option<&Entry> {
        self.entries.iter().find(|entry| entry.path == path)
    }
}

#[derive(Clone)]
pub(super) struct Entry {
    path: String,
    size: Option<u64>,
    checksum: Option<Checksum>,
}

impl Snapshot {
    pub fn repository(&self) -> &ModelName {
        &self.repository
    }

    /// Size of all files, if the hub gives it.
    pub fn bytes(&self) -> Option<u64> {
        let mut sizes = self.all_files().map(|file| file.remote.size);
        sizes.try_fold(0, |sum, size| size?.checked_add(sum))
    }

    /// Makes its downloads end with a token; fails if that is cancelled already.
    pub(crate) fn cancelled_by(mut self, cancel: CancellationToken) -> Result<Self, PullError> {
        self.downloads.cancel = cancel;
        self.downloads.check_cancelled()?;
        Ok(self)
    }

    pub(super) fn all_files(&self) -> impl Iterator<Item = &HubFile> {
        self.files.iter().chain(&self.mtp_head)
    }

    /// Where the hub serves the files without a token. A GGUF file is converted, so no stored byte is the hub's.
    pub(super) fn hub_origin(&self) -> HubOrigin {
        if self.files.iter().any(|file| file.is_private) {
            return HubOrigin::unpublished();
        }
        let is_usable = !self.is_gguf() && self.files.iter().all(|file| file.public.is_some());
        let files = self.all_files().filter(|_| is_usable);

        let mut commits: Vec<HubCommit> = Vec::new();
        for (name, public) in files.filter_map(|file| Some((&file.remote.name, file.public.as_ref()?))) {
            let PublicFile { repository, commit, path } = public;
            let entry = (name.clone(), path.clone());
            match commits.iter_mut().find(|known| known.repository == *repository) {
                Some(known) => known.paths.extend([entry]),
                None => commits.push(HubCommit {
                    repository: repository.clone(),
                    commit: commit.clone(),
                    paths: [entry].into(),
                }),
            }
        }
        HubOrigin { commits, endpoint: Some(self.endpoint.clone()), ..HubOrigin::default() }
    }

    pub(super) fn is_gguf(&self) -> bool {
        self.files.iter().any(|file| is_gguf(&file.remote.name))
    }
}

impl Hub {
    /// Reads the variables and the token file of the hub's own clients.
    pub fn from_environment(variable: &dyn Fn(&str) -> Option<String>) -> Self {
        let text = |name: &str| variable(name).filter(|value| !value.trim().is_empty());
        let path = |name: &str| {
            let path = text(name)?;
            match path.strip_prefix("~/") {
                Some(rest) => Some(PathBuf::from(text("HOME")?).join(rest)),
                None => Some(PathBuf::from(path)),
            }
        };
        let caches = path("XDG_CACHE_HOME").or_else(|| Some(path("HOME")?.join(".cache")));
        let home = path("HF_HOME").or_else(|| Some(caches?.join("huggingface")));
        let in_home = |name: &str| home.as_ref().map(|home| home.join(name));
        let endpoint = text("HF_ENDPOINT").unwrap_or_else(|| PUBLIC_HUB.to_owned());
        let endpoint = endpoint.trim_end_matches('/').to_owned();
        // A login is for the public hub: a mirror gets only a token that the operator names.
        let login = in_home("token").filter(|_| endpoint == PUBLIC_HUB);
        let token = text("HF_TOKEN").or_else(|| text("HUGGING_FACE_HUB_TOKEN")).or_else(|| {
            let opt_out = text("HF_HUB_DISABLE_IMPLICIT_TOKEN").unwrap_or_default().to_ascii_lowercase();
            let file = path("HF_TOKEN_PATH").or(login);
            fs::read_to_string(file.filter(|_| !matches!(opt_out.as_str(), "1" | "true" | "yes" | "on"))?)
                .ok()
        });
        Self {
            endpoint,
            token: token.map(|token| token.trim().to_owned()).filter(|token| !token.is_empty()),
            cache: path("HF_HUB_CACHE").or_else(|| path("HUGGINGFACE_HUB_CACHE")).or_else(|| in_home("hub")),
            retries: Retries::LONG,
            range_bytes: super::RANGE_BYTES,
        }
    }

    /// A hub that gets no token, whatever this machine has. `None` is the public one.
    pub(crate) fn anonymous(endpoint: Option<&str>) -> Self {
        Self::from_environment(&|name| endpoint.filter(|_| name == "HF_ENDPOINT").map(str::to_owned))
    }

    /// The endpoint in one spelling and without a login, since a model's record travels to other machines.
    fn recorded_endpoint(&self) -> String {
        without_secrets(&self.endpoint).trim_end_matches('/').to_owned()
    }

    /// Whether this hub may learn a model's name. A company's hub calls models public that only the company may see.
    pub(crate) fn may_be_asked_for(&self, origin: &HubOrigin) -> bool {
        let source = origin.endpoint.as_deref();
        source.is_some_and(|source| source == PUBLIC_HUB || source == self.recorded_endpoint())
    }

    /// A model's name in a form that a machine with another hub refuses. `None` for a URL, and at the public hub.
    pub fn own_url(&self, source: &str) -> Option<String> {
        let is_own_name = self.endpoint != PUBLIC_HUB && !HubSource::is_url(source);
        is_own_name.then(|| url_at(&self.recorded_endpoint(), source.trim()))
    }

    /// Opens a file for reading from an offset, and gives up soon.
    pub(crate) fn open_file(
        &self,
        segments: &[String],
        from: u64,
        cancel: CancellationToken,
    ) -> Result<Opened<impl Read + use<>>, PullError> {
        let url = self.url(segments.iter().map(String::as_str))?;
        let mut downloads = Downloads::new(self.token.clone(), GATED, Retries::BRIEF);
        downloads.cancel = cancel;
        downloads.open(url.as_str(), from)
    }

    /// Pins the source's revision to a commit, and selects the model's files.
    ///
    /// # Errors
    /// The hub cannot be reached, or has no such model in a format that Pomona reads.
    pub fn snapshot(&self, source: &HubSource) -> Result<Snapshot, PullError> {
        let (listing, mut files) = self.model_files(source)?;
        let has_safetensors = files.iter().any(|file| is_safetensors(&file.remote.name));
        let has_adapter = has_safetensors
            && listing.entries.iter().any(|entry| stray_adapter::is_adapter_file(&entry.path));
        drop_leftovers(&listing.downloads, &mut files)?;
        Ok(Snapshot {
            endpoint: self.recorded_endpoint(),
            files,
            has_adapter,
            mtp_head: has_safetensors.then(|| self.mtp_head(&listing)).flatten(),
            repository: listing.repository,
            downloads: listing.downloads,
        })
    }

    /// Returns the listing of the model's folder, and the files in it that a model is made of.
    pub(super) fn model_files(&self, source: &HubSource) -> Result<(Listing, Vec<HubFile>), PullError> {
        let mut listing = self.listing(source)?;
        let all = std::mem::take(&mut listing.entries);
        let paths: Vec<&str> = all.iter().map(|entry| entry.path.as_str()).collect();
        let selected = selection::select(&paths, source)
            .map_err(|problem| PullError::Damaged { file: source.repository.to_string(), problem })?;
        let below_root = |entry: &Entry| {
            Some(Entry { path: entry.path.strip_prefix(&selected.root)?.to_owned(), ..entry.clone() })
        };
        listing.entries = all.iter().filter_map(below_root).collect();
        listing.root = selected.root;
        let entries = selected.paths.iter().filter_map(|path| listing.entry(path));
        let files = entries.map(|entry| self.file(&listing, entry));
        let files = files.collect::<Result<_, _>>()?;
        Ok((listing, files))
    }

    pub(super) fn listing(&self, source: &HubSource) -> Result<Listing, PullError> {
        let repository = source.repository.clone();
        let (mut downloads, summary) = self.summary(source)?;
        downloads.range_bytes = self.range_bytes;
        let commit = summary["sha"].as_str().and_then(|sha| checksum::hex(sha, 40));
        // A company's hub may need a login, and not say so.
        let is_private = summary["private"] != false;
        // `gated` is false, or names the way of approval.
        let is_restricted = is_private || summary["gated"] == true || summary["gated"].is_string();
        let is_public_commit = commit.is_some() && !is_restricted;
        let revision = commit.unwrap_or_else(|| source.revision.clone());
        let siblings = summary["siblings"].as_array().into_iter().flatten();
        let mut entries: Vec<Entry> = siblings.filter_map(entry).collect();
        // Mirrors list names only.
        let is_complete =
            (1..PAGE_FILES).contains(&entries.len()) && entries.iter().all(|entry| entry.size.is_some());
        if !is_complete && let Some(tree) = self.tree(&downloads, &repository, &revision)? {
            entries = tree;
        }
        Ok(Listing {
            repository,
            revision,
            is_public_commit,
            is_private,
            root: String::new(),
            downloads,
            entries,
        })
    }

    pub(super) fn file(&self, listing: &Listing, entry: &Entry) -> Result<HubFile, PullError> {
        let repository = &listing.repository;
        let path = repository.as_str().split('/').chain(["resolve", &listing.revision]);
        let in_repository = format!("{}{}", listing.root, entry.path);
        let url: String = self.url(path.chain(in_repository.split('/')))?.into();
        Ok(HubFile {
            cached: self.cached(repository, &in_repository, entry.checksum.as_ref()),
            is_private: listing.is_private,
            public: listing.is_public_commit.then(|| PublicFile {
                repository: repository.clone(),
                commit: listing.revision.clone(),
                path: in_repository,
            }),
            remote: RemoteFile {
                name: stored_name(&entry.path).to_owned(),
                size: entry.size.or_else(|| listing.downloads.size(&url)),
                checksum: entry.checksum.clone(),
                url,
            },
        })
    }

    /// Returns the model's summary, and the client that was given it.
    fn summary(&self, source: &HubSource) -> Result<(Downloads, Value), PullError> {
        let mut url = self.api_url(&source.repository, "revision", &source.revision)?;
        url.set_query(Some("blobs=true"));
        let mut downloads = Downloads::new(self.token.clone(), GATED, self.retries);
        let mut response = downloads.listing(url.as_str(), JSON)?;
        // An expired token must not stand in the way of a public model.
        if response.status() == 401 && self.token.is_some() {
            tracing::warn!("the hub rejected the token; continuing without it");
            downloads = Downloads::new(None, GATED, self.retries);
            response = downloads.listing(url.as_str(), JSON)?;
        }
        let failed = |problem: String| PullError::at(url.as_str(), problem);
        match response.status().as_u16() {
            200 => {}
            404 if header(&response, "x-error-code") == Some("RevisionNotFound") => {
                return Err(failed(format!("the model has no revision `{}`", source.revision)));
            }
            403 => return Err(PullError::Forbidden { url: without_secrets(url.as_str()) }),
            401 | 404 => return Err(PullError::NoSuchModel(source.repository.clone())),
            status => return Err(failed(format!("status {status}"))),
        }
        let summary =
            json::fields(response.body(), &LISTED_FIELDS).map_err(|error| failed(error.to_string()))?;
        Ok((downloads, summary))
    }

    /// All pages of the repository's tree; `None` from a mirror without that route.
    fn tree(
        &self,
        downloads: &Downloads,
        repository: &ModelName,
        revision: &str,
    ) -> Result<Option<Vec<Entry>>, PullError> {
        let mut url = self.api_url(repository, "tree", revision)?;
        url.set_query(Some("recursive=true"));
        let mut entries = Vec::new();
        for page in 0..MAX_PAGES {
            let response = downloads.listing(url.as_str(), JSON)?;
            let listed = match json::fields(response.body(), &LISTED_FIELDS) {
                Ok(Value::Array(listed)) if response.status() == 200 => listed,
                _ if page == 0 => return Ok(None),
                _ => {
                    return Err(PullError::at(
                        url.as_str(),
                        format!("status {}, and no list of files", response.status().as_u16()),
                    ));
                }
            };
            entries.extend(listed.iter().filter(|file| file["type"] != "directory").filter_map(entry));
            // Only the link's query is used: mirrors pass on links to the public hub, which must not get their token.
            match header(&response, "link").and_then(next_query) {
                Some(query) => url.set_query(Some(query)),
                None => return Ok(Some(entries)),
            }
        }
        Err(PullError::at(url.as_str(), format!("the list of files has more than {MAX_PAGES} pages")))
    }

    fn api_url(&self, repository: &ModelName, route: &str, revision: &str) -> Result<Url, PullError> {
        let path = ["api", "models"].into_iter().chain(repository.as_str().split('/'));
        self.url(path.chain([route, revision]))
    }

    pub(super) fn url<'a>(&self, segments: impl Iterator<Item = &'a str>) -> Result<Url, PullError> {
        let invalid =
            || PullError::at(&self.endpoint, "HF_ENDPOINT is not a URL like https://huggingface.co");
        let mut url = Url::parse(&self.endpoint).map_err(|_| invalid())?;
        url.path_segments_mut().map_err(|()| invalid())?.pop_if_empty().extend(segments);
        Ok(url)
    }

    fn cached(&self, repository: &ModelName, path: &str, checksum: Option<&Checksum>) -> Vec<PathBuf> {
        let (Some(cache), Some(checksum)) = (&self.cache, checksum) else {
            return Vec::new();
        };
        let folder = cache.join(format!("models--{}", repository.as_folder()));
        let snapshots = fs::read_dir(folder.join("snapshots")).into_iter().flatten().flatten();
        let snapshots = snapshots.take(MAX_SNAPSHOTS).map(|snapshot| snapshot.path().join(path));
        [folder.join("blobs").join(checksum.as_str())].into_iter().chain(snapshots).collect()
    }
}

/// Drops the shards of an earlier upload, so that they are not downloaded.
pub(super) fn drop_leftovers(downloads: &Downloads, files: &mut Vec<HubFile>) -> Result<(), PullError> {
    let url_of = |name: &str| files.iter().find(|file| file.remote.name == name).map(|file| &file.remote.url);
    let names = files.iter().map(|file| file.remote.name.as_str());
    let shards: Vec<&str> = names.filter(|name| is_safetensors(name) && *name != tower::FILE).collect();
    // Nearly all models have one file or one numbered series, and need no further request.
    let counts = shards.iter().map(|name| name.rsplit("-of-").next());
    let Some(url) = url_of(SHARD_INDEX).filter(|_| counts.collect::<BTreeSet<_>>().len() > 1) else {
        return Ok(());
    };
    let index = downloads.listing(url, JSON)?;
    if index.status() != 200 {
        return Err(downloads.refusal(url, index.status().as_u16()));
    }
    let tensors_of = |name: &str| url_of(name).map_or(Ok(None), |url| downloads.tensor_names(url));
    let leftovers = leftover_shards(index.body(), &shards, tensors_of)?;
    let leftovers: Vec<String> = leftovers.into_iter().map(str::to_owned).collect();
    files.retain(|file| !leftovers.contains(&file.remote.name));
    Ok(())
}

/// Reads an entry of a summary or of a tree, which name the same facts differently.
fn entry(file: &Value) -> Option<Entry> {
    let path = file["rfilename"].as_str().or(file["path"].as_str())?;
    let lfs = &file["lfs"];
    let checksum = if lfs.is_object() {
        lfs["sha256"].as_str().or(lfs["oid"].as_str()).and_then(Checksum::sha256)
    } else {
        file["blobId"].as_str().or(file["oid"].as_str()).and_then(Checksum::git_blob)
    };
    (is_path(path) && is_plain(stored_name(path))).then(|| Entry {
        path: path.to_owned(),
        size: lfs["size"].as_u64().or(file["size"].as_u64()),
        checksum,
    })
}

/// The query of the link with `rel="next"` (RFC 8288).
fn next_query(links: &str) -> Option<&str> {
    let mut links = links.split('<').filter_map(|link| link.split_once('>'));
    let (url, _) = links.find(|(_, parameters)| parameters.replace('"', "").contains("rel=next"))?;
    Some(url.split_once('?')?.1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_and_cache_paths_match_hub_clients() {
        let home = tempfile::tempdir().unwrap();
        for (folder, token) in [(".cache/huggingface", "hf_usual\n"), ("moved", "hf_moved")] {
            fs::create_dir_all(home.path().join(folder)).unwrap();
            fs::write(home.path().join(folder).join("token"), token).unwrap();
        }
        let usual = ".cache/huggingface/hub";
        for (set, value, token, cache) in [
            ("HF_TOKEN", "", Some("hf_usual"), usual),
            ("HF_TOKEN", "hf_set", Some("hf_set"), usual),
            ("HF_TOKEN_PATH", "~/moved/token", Some("hf_moved"), usual),
            ("HF_HUB_DISABLE_IMPLICIT_TOKEN", "1", None, usual),
            ("HF_ENDPOINT", "https://huggingface.co/", Some("hf_usual"), usual),
            ("HF_ENDPOINT", "http://huggingface.co", None, usual),
            ("HF_ENDPOINT", "https://mirror.example", None, usual),
            ("HF_HOME", "~/moved", Some("hf_moved"), "moved/hub"),
            ("HF_HUB_CACHE", "~/big", Some("hf_usual"), "big"),
            ("XDG_CACHE_HOME", "~/xdg", None, "xdg/huggingface/hub"),
        ] {
            let hub = Hub::from_environment(&|name| match name {
                "HOME" => Some(home.path().display().to_string()),
                name => (name == set).then(|| value.to_owned()),
            });
            assert_eq!(hub.token.as_deref(), token, "{set}");
            assert_eq!(hub.cache, Some(home.path().join(cache)), "{set}");
        }
    }

    #[test]
    fn a_hub_is_asked_only_for_its_own_models_and_those_of_the_public_hub() {
        let company = "https://hub.example";
        for (source, own, is_asked) in [
            (Some(company), company, true),
            (Some("https://me:secret@HUB.example:443/"), company, true),
            (Some("https://huggingface.co/"), company, true),
            (Some(PUBLIC_HUB), PUBLIC_HUB, true),
            (Some(company), PUBLIC_HUB, false),
            (Some("https://hub.example/team"), company, false),
            (Some("https://hub.example:8443"), company, false),
            (Some("https://huggingface.co.example"), PUBLIC_HUB, false),
            (None, PUBLIC_HUB, false),
        ] {
            let endpoint = source.map(|source| Hub::anonymous(Some(source)).recorded_endpoint());
            let origin = HubOrigin { endpoint, ..HubOrigin::default() };
            assert_eq!(Hub::anonymous(Some(own)).may_be_asked_for(&origin), is_asked, "{source:?} at {own}");
        }
    }
}
