//! Searches the hub's models, and reads what is needed to judge one before a pull.

use pomona_common::ModelName;
use serde_json::Value;

use super::download::Downloads;
use super::hub::{GATED, Hub, JSON, drop_leftovers};
use super::{HubSource, PullError, json};

/// Published configurations have at most some hundred kilobytes, with a quantisation for each layer.
const MAX_CONFIG_BYTES: usize = 4 << 20;
/// Results that are read, whatever a mirror sends. Some have names that a pull would refuse.
const MAX_RESULTS: usize = 1000;

/// A model in the results of a search.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Hit {
    pub name: ModelName,
    /// Downloads in the last 30 days.
    pub downloads: Option<u64>,
    /// The hub's name of its task, such as `text-generation`.
    pub pipeline: Option<String>,
}

/// The files that a pull would download.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Preview {
    /// `None` if the hub does not give every size.
    pub bytes: Option<u64>,
    pub config: PreviewConfig,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PreviewConfig {
    /// The contents of `config.json`.
    Json(Vec<u8>),
    /// It is in the header of a GGUF file.
    Gguf,
    /// The hub withholds it until the model's terms are accepted.
    Gated,
}

impl Hub {
    /// Lists the most downloaded models whose names have these words, and that have this tag.
    ///
    /// # Errors
    /// The hub cannot be reached, or has no search.
    pub fn search(&self, words: &str, tag: Option<&str>, limit: usize) -> Result<Vec<Hit>, PullError> {
        let mut url = self.url(["api", "models"].into_iter())?;
        url.query_pairs_mut()
            .append_pair("search", words)
            .extend_pairs(tag.map(|tag| ("filter", tag)))
            .append_pair("sort", "downloads")
            .append_pair("limit", &limit.to_string());
        let get = |token| Downloads::new(token, GATED, self.retries).listing(url.as_str(), JSON);
        let mut response = get(self.token.clone())?;
        // An expired token must not hide public models.
        if response.status() == 401 && self.token.is_some() {
            response = get(None)?;
        }
        match json::first_items(response.body(), &["id", "downloads", "pipeline_tag"], MAX_RESULTS) {
            Ok(Value::Array(listed)) if response.status() == 200 => {
                Ok(listed.iter().filter_map(hit).take(limit).collect())
            }
            _ => Err(PullError::at(
                &self.endpoint,
                format!("status {}, and no list of models", response.status().as_u16()),
            )),
        }
    }

    /// Reads the size and the configuration of a model, without its weights.
    ///
    /// # Errors
    /// As [`Hub::snapshot`].
    pub fn preview(&self, name: &ModelName) -> Result<Preview, PullError> {
        let (listing, mut files) = self.model_files(&HubSource::from(name.clone()))?;
        // A gated model withholds its index, and is still shown.
        let _ = drop_leftovers(&listing.downloads, &mut files);
        let files: Vec<_> = files.into_iter().map(|file| file.remote).collect();
        let bytes = files.iter().try_fold(0, |sum, file| file.size?.checked_add(sum));
        let Some(file) = files.iter().find(|file| file.name == "config.json") else {
            let config = PreviewConfig::Gguf;
            return Ok(Preview { bytes, config });
        };
        let response = listing.downloads.listing(&file.url, JSON)?;
        let config = match response.status().as_u16() {
            200 if response.body().len() <= MAX_CONFIG_BYTES => PreviewConfig::Json(response.into_body()),
            200 => return Err(PullError::at(&file.url, "the file is too large")),
            401 | 403 => PreviewConfig::Gated,
            status => return Err(PullError::at(&file.url, format!("status {status}"))),
        };
        Ok(Preview { bytes, config })
    }
}

/// Skips a name that a pull would refuse.
fn hit(listed: &Value) -> Option<Hit> {
    Some(Hit {
        name: listed["id"].as_str()?.parse().ok()?,
        downloads: listed["downloads"].as_u64(),
        pipeline: listed["pipeline_tag"].as_str().map(str::to_owned),
    })
}
