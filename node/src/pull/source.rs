//! The ways in which people name a model of the hub: `OWNER/MODEL`, with a revision or a quantisation, or as a URL.

use pomona_common::ModelName;
use pomona_store::ENCODER_SUBFILES;

use super::gguf_choice::{GgufChoice, is_gguf, stem};
use super::tower;

/// Host names of the public hub.
const HOSTS: [&str; 4] = ["huggingface.co", "www.huggingface.co", "hf.co", "www.hf.co"];
const DEFAULT_REVISION: &str = "main";
/// The scheme of the hub's file system, whose paths follow the name at once.
const FILE_SYSTEM: &str = "hf://";
const OTHER_HUB: &str = "is not a URL of the configured hub";

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HubSource {
    pub(super) repository: ModelName,
    /// A branch, tag or commit.
    pub(super) revision: String,
    pub(super) gguf: Option<GgufChoice>,
    /// The folder of the repository that holds the model; never beside `gguf`.
    pub(super) folder: Option<String>,
}

impl From<ModelName> for HubSource {
    fn from(repository: ModelName) -> Self {
        Self { repository, revision: DEFAULT_REVISION.to_owned(), gguf: None, folder: None }
    }
}

impl HubSource {
    /// Whether the text is a URL, with or without its scheme.
    pub fn is_url(text: &str) -> bool {
        text.contains("://") || text.split_once('/').is_some_and(|(host, _)| HOSTS.contains(&host))
    }

    /// Reads `OWNER/MODEL[@REVISION][:QUANTISATION]`, or the URL of a page or file at the public hub or at `endpoint`.
    ///
    /// # Errors
    /// The text is none of these; the message lists the forms.
    pub fn parse(text: &str, endpoint: &str) -> Result<Self, String> {
        let text = text.trim();
        let shown = || super::without_secrets(text);
        let parsed = if Self::is_url(text) {
            let path = path_at_hub(text, endpoint).ok_or_else(|| {
                format!(
                    "`{}` {OTHER_HUB}: set HF_ENDPOINT to a mirror, or download the file and pull that",
                    shown()
                )
            })?;
            Self::from_url_path(path, text.starts_with(FILE_SYSTEM))
        } else {
            Self::from_name(text)
        };
        parsed.ok_or_else(|| {
            format!(
                "invalid model name `{}`: write OWNER/MODEL, OWNER/MODEL:Q4_K_M, OWNER/MODEL@REVISION or its URL",
                if Self::is_url(text) { shown() } else { text.to_owned() }
            )
        })
    }

    /// Whether a node has refused a source because its own hub is another.
    pub fn means_other_hub(refusal: &str) -> bool {
        refusal.contains(OTHER_HUB)
    }

    fn from_name(text: &str) -> Option<Self> {
        let (text, tag) = text.split_once(':').unwrap_or((text, "latest"));
        let (repository, revision) = text.split_once('@').unwrap_or((text, DEFAULT_REVISION));
        let gguf = match tag {
            "latest" => None,
            tag if tag.is_empty() || !super::is_plain(tag) => return None,
            file if is_gguf(file) => Some(GgufChoice::Path(file.to_owned())),
            tag => Some(GgufChoice::Quantization(tag.to_owned())),
        };
        Some(Self {
            repository: repository.parse().ok()?,
            revision: is_path(revision).then(|| revision.to_owned())?,
            gguf,
            folder: None,
        })
    }

    fn from_url_path(text: &str, is_of_file_system: bool) -> Option<Self> {
        let text = text.split('#').next()?;
        let (path, query) = text.split_once('?').unwrap_or((text, ""));
        let parts: Vec<&str> = path.trim_end_matches('/').split('/').collect();
        let (repository, rest) = parts.split_at(parts.len().min(2));
        if matches!(repository, ["datasets" | "spaces" | "collections", ..]) {
            return None;
        }
        let mut source = Self::from_name(repository.join("/").trim_end_matches(".git"))?;
        let (is_folder, path) = match rest {
            [view @ ("tree" | "blob" | "resolve" | "raw" | "commit"), revision, path @ ..] => {
                source.revision = decoded(revision);
                (*view == "tree", decoded(&path.join("/")))
            }
            path if is_of_file_system => (false, path.join("/")),
            _ => (false, String::new()),
        };
        let folder = if is_folder { &path } else { model_folder(&path) };
        // The hub's page names the file that it shows in its query.
        let mut shown = url::form_urlencoded::parse(query.as_bytes());
        let shown = shown.find(|(key, _)| key == "show_file_info");
        let shown = shown.map_or_default(|(_, file)| file);
        let folder = Some(folder).filter(|folder| !folder.is_empty());
        if is_gguf(&path) {
            source.gguf = Some(GgufChoice::Path(path));
        } else if folder.is_none() && is_gguf(&shown) {
            source.gguf = Some(GgufChoice::Path(shown.into_owned()));
        } else if let Some(folder) = folder.or(Some(model_folder(&shown)).filter(|folder| !folder.is_empty()))
        {
            (source.gguf, source.folder) = (None, Some(folder.to_owned()));
        }
        is_path(&source.revision).then_some(source)
    }

    /// Whether it names another revision than the default one.
    pub fn has_revision(&self) -> bool {
        self.revision != DEFAULT_REVISION
    }

    /// The name in the store. Each GGUF file or folder of a repository has its own, so that they do not replace each other.
    pub fn default_name(&self) -> Option<ModelName> {
        let repository = self.repository.as_str();
        let name = match &self.gguf {
            None => match &self.folder {
                Some(folder) => format!("{repository}-{}", folder.replace('/', "-")),
                None => repository.to_owned(),
            },
            Some(GgufChoice::Path(path)) if is_gguf(path) => {
                let folders = path.trim_end_matches(|c: char| c != '/').replace('/', "-");
                format!("{repository}-{folders}{}", stem(path))
            }
            Some(GgufChoice::Path(tag) | GgufChoice::Quantization(tag)) => {
                format!("{repository}-{}", tag.replace('/', "-"))
            }
        };
        name.parse().ok()
    }
}

/// Writes `OWNER/MODEL[@REVISION][:QUANTISATION]` as a URL of a hub.
pub(super) fn url_at(endpoint: &str, name: &str) -> String {
    let (name, tag) = name.split_at(name.find(':').unwrap_or(name.len()));
    let (repository, revision) = name.split_once('@').unwrap_or((name, DEFAULT_REVISION));
    format!("{endpoint}/{repository}{tag}/tree/{}", revision.replace('/', "%2F"))
}

/// The folder of the model that a linked file or folder belongs to; empty for the top one.
fn model_folder(path: &str) -> &str {
    let mut nested = ENCODER_SUBFILES.iter().map(|(file, _)| *file).chain(tower::PUBLISHED);
    let above =
        nested.find_map(|file| path.strip_suffix(file).filter(|rest| rest.is_empty() || rest.ends_with('/')));
    if let Some(above) = above {
        return above.trim_end_matches('/');
    }
    let (parent, name) = path.rsplit_once('/').unwrap_or(("", path));
    // Folders have dots too, as in `4.5bpw` and `Qwen2.5-7B`.
    let extension = name.rsplit_once('.').map_or("", |(_, extension)| extension);
    let is_file =
        extension.starts_with(|c: char| c.is_ascii_lowercase()) || matches!(name, "LICENSE" | "NOTICE");
    if is_file { parent } else { path }
}

/// Whether a path stays below the folder that it is joined to.
pub(super) fn is_path(path: &str) -> bool {
    !path.split('/').any(|part| matches!(part, "" | "." | ".."))
}

fn path_at_hub<'a>(url: &'a str, endpoint: &str) -> Option<&'a str> {
    let without_scheme = |url: &'a str| url.split_once("://").map_or(url, |(_, rest)| rest);
    let below = |host: &str| without_scheme(url).strip_prefix(host)?.strip_prefix('/');
    let mirror = endpoint.split_once("://").map_or(endpoint, |(_, rest)| rest);
    url.strip_prefix(FILE_SYSTEM).or_else(|| HOSTS.into_iter().chain([mirror]).find_map(below))
}

/// Undoes percent-encoding.
fn decoded(text: &str) -> String {
    // These three mean something in a form, but not in a path.
    let form = text.replace('+', "%2B").replace('&', "%26").replace('=', "%3D");
    url::form_urlencoded::parse(form.as_bytes()).map(|(text, _)| text).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIRROR: &str = "https://mirror.example/hub";

    #[test]
    fn names_and_pasted_urls_give_a_repository_a_revision_and_a_name() {
        for (text, revision, name) in [
            ("o/m", "main", "o/m"),
            ("o/m:latest", "main", "o/m"),
            ("o/m@v1.0", "v1.0", "o/m"),
            ("o/m:Q4_K_M", "main", "o/m-Q4_K_M"),
            ("o/m@refs/pr/2:Q8_0", "refs/pr/2", "o/m-Q8_0"),
            ("hf.co/o/m:UD-Q4_K_XL", "main", "o/m-UD-Q4_K_XL"),
            ("hf://o/m", "main", "o/m"),
            (" https://huggingface.co/o/m/?library=mlx#usage\n", "main", "o/m"),
            ("https://huggingface.co/o/m.git", "main", "o/m"),
            ("https://huggingface.co/o/m/discussions/3", "main", "o/m"),
            ("https://huggingface.co/o/m/tree/refs%2Fpr%2F2", "refs/pr/2", "o/m"),
            ("https://huggingface.co/o/m/tree/main/Q8_0", "main", "o/m-Q8_0"),
            ("huggingface.co/o/m/blob/v2/config.json", "v2", "o/m"),
            ("hf.co/o/m/blob/main/8-bit/config.json", "main", "o/m-8-bit"),
            ("hf.co/o/m/resolve/main/a/4.5bpw/model.safetensors", "main", "o/m-a-4.5bpw"),
            ("hf.co/o/m/blob/main/4.5bpw", "main", "o/m-4.5bpw"),
            ("hf.co/o/m/blob/main/LICENSE", "main", "o/m"),
            ("hf.co/o/m/blob/main/1_Pooling/config.json", "main", "o/m"),
            ("hf.co/o/m/blob/main/a/optiq/optiq_vision.safetensors", "main", "o/m-a"),
            ("hf://o/m@v2/8-bit", "v2", "o/m-8-bit"),
            ("hf://o/m/x.Q8_0.gguf", "main", "o/m-x.Q8_0"),
            (
                "https://hf.co/o/m/resolve/main/a/x-Q4_0-00001-of-00002.gguf?download=true",
                "main",
                "o/m-a-x-Q4_0",
            ),
            ("https://huggingface.co/o/m?show_file_info=x.Q8_0.gguf", "main", "o/m-x.Q8_0"),
            ("https://mirror.example/hub/o/m", "main", "o/m"),
        ] {
            let source = HubSource::parse(text, MIRROR).unwrap();
            assert_eq!(source.repository.as_str(), "o/m", "{text}");
            assert_eq!(source.revision, revision, "{text}");
            assert_eq!(source.default_name().unwrap().as_str(), name, "{text}");
        }
    }

    #[test]
    fn invalid_source_is_rejected_with_a_hint() {
        for (text, hint) in [
            ("https://example.com/o/m", "HF_ENDPOINT"),
            ("https://huggingface.co.example.com/o/m", "HF_ENDPOINT"),
            ("https://huggingface.co/datasets/o/m", "OWNER/MODEL"),
            ("https://huggingface.co/o/m/tree/%2E%2E", "OWNER/MODEL"),
            ("o/m@", "OWNER/MODEL"),
            ("o/m:", "OWNER/MODEL"),
            ("o/m/x", "OWNER/MODEL"),
        ] {
            let refusal = HubSource::parse(text, MIRROR).unwrap_err();
            assert!(refusal.contains(hint), "{text}: {refusal}");
        }
    }

    #[test]
    fn a_name_as_a_url_means_the_same_at_its_hub_and_nothing_at_another() {
        let hub = "https://hub.example:8443/models";
        for name in ["o/m", "o/m:Q4_K_M", "o/m@v2", "o/m@refs/pr/1:m.gguf"] {
            let url = url_at(hub, name);

            assert_eq!(HubSource::parse(&url, hub).unwrap(), HubSource::parse(name, hub).unwrap());
            let refusal = HubSource::parse(&url, "https://huggingface.co").unwrap_err();
            assert!(HubSource::means_other_hub(&refusal), "{refusal}");
        }
    }
}
