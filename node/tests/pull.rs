//! `model pull` against a mock hub on loopback.

mod causes;
mod encoders;
mod folders;
mod mock;
mod mtp_heads;
mod ngram_tables;
mod pieces;
mod ranges;
mod towers;
mod weights;
mod wheels;

use std::assert_matches;
use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use pomona_common::ModelRecord;
use pomona_node::pull::{
    self, HubSource, PullError, Puller, Retries, partial_downloads, remove_partial_downloads,
};
use serde_json::json;

use self::mock::{Files, Hub, Listing, Request, ranged, response, sha256};

const MODEL: &str = "mlx-community/tiny";
const WEIGHTS: &str = "model.safetensors";
const TEMPLATE: &str = "chat_template.jinja";
/// A tensor that a model may have, of any size.
const SPARE_TENSOR: &str = "model.layers.0.self_attn.rotary_emb.inv_freq";

fn files() -> BTreeMap<String, Vec<u8>> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("engine/tests/tiny/q4");
    let mut files: BTreeMap<String, Vec<u8>> = ["config.json", "model.safetensors"]
        .map(|name| (name.to_owned(), std::fs::read(folder.join(name)).unwrap()))
        .into();
    let tokenizer =
        r#"{"version":"1.0","added_tokens":[],"model":{"type":"BPE","vocab":{"a":0},"merges":[]}}"#;
    files.insert("tokenizer.json".to_owned(), tokenizer.as_bytes().to_vec());
    files.insert(".gitattributes".to_owned(), b"x".to_vec());
    files.insert("../evil.json".to_owned(), b"x".to_vec());
    files
}

fn files_with(name: &str, bytes: impl Into<Vec<u8>>) -> Files {
    let mut files = files();
    files.insert(name.to_owned(), bytes.into());
    files
}

fn stored(models: &Path) -> bool {
    models.join("mlx-community--tiny/model.safetensors").exists()
}

fn is_for_weights(request: &Request) -> bool {
    request.path.starts_with("/files/") && request.path.ends_with(".safetensors")
}

/// A machine with an empty store, and a hub for it.
struct Site {
    model: &'static str,
    hub: Hub,
    client: pull::Hub,
    models: tempfile::TempDir,
    /// The furthest position that the last pull reached in each file.
    received: BTreeMap<String, u64>,
}

impl Site {
    fn new(files: Files) -> Self {
        let hub = Hub::start(files);
        let client = pull::Hub {
            endpoint: hub.endpoint.clone(),
            token: None,
            cache: None,
            retries: Retries {
                initial_delay: Duration::from_millis(1),
                max_delay: Duration::from_millis(1),
                ..Retries::LONG
            },
            range_bytes: pull::RANGE_BYTES,
        };
        Self { model: MODEL, hub, client, models: tempfile::tempdir().unwrap(), received: BTreeMap::new() }
    }

    fn puller(&self) -> Puller {
        Puller { models: self.models.path().to_owned(), ..Puller::default() }
    }

    /// Pulls the model's name with a suffix.
    fn pull(&mut self, suffix: &str) -> Result<ModelRecord, PullError> {
        let source = HubSource::parse(&format!("{}{suffix}", self.model), &self.client.endpoint).unwrap();
        self.received.clear();
        self.puller().pull(
            &self.client.snapshot(&source)?,
            &source.default_name().unwrap(),
            &mut |progress| {
                self.received.insert(progress.file, progress.done);
            },
        )
    }

    fn refusal(&mut self, suffix: &str) -> String {
        let error = self.pull(suffix).expect_err("refused");
        assert!(!stored(self.models.path()));
        format!("{error}: {:?}", std::error::Error::source(&error).map(ToString::to_string))
    }

    /// Fails a pull after 5,000 bytes of the weights.
    fn interrupt(&mut self) {
        let weights = files().remove(WEIGHTS).unwrap();
        self.hub.intercept(move |request| {
            let sent = if request.from.is_none() { 5_000 } else { 0 };
            is_for_weights(request).then(|| ranged(&weights, request, sent))
        });
        let refusal = self.refusal("");
        assert!(refusal.contains("attempts): check the network, and pull again"), "{refusal}");
        self.hub.intercept(|_| None);
        self.hub.take_downloads();
    }

    fn file(&self, name: &str) -> PathBuf {
        self.models.path().join("mlx-community--tiny").join(name)
    }

    fn folders(&self) -> usize {
        fs::read_dir(self.models.path()).unwrap().count()
    }
}

#[test]
fn every_listing_format_pulls_only_model_files() {
    for listing in [Listing::Full, Listing::Tree, Listing::NamesOnly] {
        let mut site = Site::new(files_with("model-2.safetensors", weights::shard(SPARE_TENSOR)));
        site.hub.state().listing = listing;
        assert_eq!(site.pull("").unwrap().context, 512, "{listing:?}");
        assert!(site.file("model-2.safetensors").exists() && site.file(WEIGHTS).exists());
        assert!(!site.file(".gitattributes").exists() && !site.file("headers").exists());
        assert_eq!(site.folders(), 1, "{listing:?}");
    }
}

#[test]
fn weights_are_found_behind_hundreds_of_other_files() {
    let mut files = files();
    files.extend((0..900).map(|i| (format!("logs/{i}.txt"), Vec::new())));
    Site::new(files).pull("").unwrap();
}

#[test]
fn gated_model_needs_the_token_and_other_hosts_never_get_it() {
    let mut site = Site::new(files());
    site.hub.state().listing = Listing::Tree;
    site.hub.intercept(|request| {
        let is_refused = request.path.contains("/resolve/") && request.token.as_deref() != Some("hf_x");
        is_refused.then(|| response("401 Unauthorized", "", b""))
    });
    assert!(site.refusal("").contains("HF_TOKEN"));
    assert_eq!(site.folders(), 0);
    site.client.token = Some("hf_x".to_owned());
    site.pull("").unwrap();
    let mut to_cdn = site.hub.state().requests.clone();
    to_cdn.retain(|request| request.is_to_cdn);
    assert!(!to_cdn.is_empty() && to_cdn.iter().all(|request| request.token.is_none()), "{to_cdn:?}");
}

#[test]
fn a_filters_refusal_names_its_status() {
    let mut site = Site::new(files());
    site.hub.intercept(|_| Some(response("403 Forbidden", "", b"<html>Blocked</html>")));
    let refusal = site.refusal("");
    assert!(refusal.contains("status 403") && !refusal.contains("not found"), "{refusal}");
}

#[test]
fn nothing_is_pulled_beneath_an_unmounted_encrypted_volume() {
    let mut site = Site::new(files());
    let node = tempfile::tempdir().unwrap();
    site.models = tempfile::tempdir_in(&node).unwrap();
    let rented_marker = node.path().join("rented");

    fs::create_dir(node.path().join("models.sparsebundle")).unwrap();
    fs::write(&rented_marker, "").unwrap();
    assert!(site.refusal("").contains("not mounted"));
    assert_eq!(site.folders(), 0);

    fs::remove_file(&rented_marker).unwrap();
    site.pull("").unwrap();
}

#[test]
fn an_expired_token_does_not_stop_a_public_model() {
    let mut site = Site::new(files());
    site.client.token = Some("hf_expired".to_owned());
    site.hub.intercept(|request| request.token.as_ref().map(|_| response("401 Unauthorized", "", b"")));
    site.pull("").unwrap();
}

#[test]
fn pull_survives_listing_and_file_outages() {
    let mut site = Site::new(files());
    site.hub.state().listing = Listing::Tree;
    let mut seen = BTreeMap::<String, u32>::new();
    site.hub.intercept(move |request| {
        let count = seen.entry(request.path.clone()).or_default();
        *count += 1;
        match *count {
            1 if is_for_weights(request) => {
                Some(response("429 Too Many Requests", "ratelimit: \"resolvers\";r=0;t=1\r\n", b""))
            }
            1..=4 => Some(response("503 Service Unavailable", "ratelimit: \"api\";r=99;t=300\r\n", b"")),
            5..=8 => Some(Vec::new()),
            _ => None,
        }
    });
    let began = Instant::now();
    site.pull("").unwrap();
    assert!(began.elapsed() >= Duration::from_secs(1), "the hub asked for that");
}

#[test]
fn repeatedly_interrupted_download_resumes() {
    let mut site = Site::new(files());
    // More pieces than attempts.
    site.hub.state().cut_after = Some(500);
    site.pull("").unwrap();
    let ranges = site.hub.take_downloads().iter().filter(|request| request.from.is_some()).count();
    assert!(ranges > Retries::LONG.attempts as usize, "{ranges}");
}

#[test]
fn download_restarts_without_range_support() {
    let mut site = Site::new(files());
    site.interrupt();
    let weights = files().remove(WEIGHTS).unwrap();
    site.hub.intercept(move |request| is_for_weights(request).then(|| response("200 OK", "", &weights)));
    site.pull("").unwrap();
}

#[test]
fn pull_pins_one_commit_while_the_branch_moves() {
    let mut site = Site::new(files_with(TEMPLATE, "old"));
    site.hub.state().listing = Listing::NamesOnly;
    site.hub.state().next_commit = Some(files_with(TEMPLATE, "new"));
    let first = format!("@{:040}", 0);
    for (suffix, template) in [("", "old"), ("", "new"), (first.as_str(), "old")] {
        site.pull(suffix).unwrap();
        assert_eq!(fs::read_to_string(site.file(TEMPLATE)).unwrap(), template);
    }
    assert!(site.pull("@v9").unwrap_err().to_string().contains("no revision `v9`"));
}

#[test]
fn resumed_pull_never_mixes_revisions() {
    for listing in [Listing::Full, Listing::NamesOnly] {
        let mut site = Site::new(files_with(TEMPLATE, "old"));
        site.hub.state().listing = listing;
        site.interrupt();
        // As an earlier revision would have left them.
        let partial = site.models.path().join("mlx-community--tiny.partial");
        fs::write(partial.join(WEIGHTS), [7; 5_000]).unwrap();
        fs::write(partial.join("model-00009.safetensors"), "gone").unwrap();
        let changed = files_with(TEMPLATE, "Be brief. old");
        site.hub.state().commits.push(changed.clone());
        site.pull("").unwrap();
        for name in [TEMPLATE, WEIGHTS] {
            assert!(fs::read(site.file(name)).unwrap() == changed[name], "{listing:?}: {name}");
        }
        let has_resumed = site.hub.take_downloads().iter().any(|request| request.from.is_some());
        assert_eq!(has_resumed, listing == Listing::Full, "only with a digest");
    }
}

#[test]
fn checksum_mismatch_is_rejected_and_cleaned_up() {
    let weights = files().remove(WEIGHTS).unwrap();
    for (name, bytes, word) in [
        (WEIGHTS, vec![0; weights.len()], "SHA-256"),
        (WEIGHTS, [weights.as_slice(), b"more"].concat(), "larger than"),
        ("config.json", vec![b' '; files()["config.json"].len()], "git object id"),
    ] {
        let mut site = Site::new(files());
        site.hub
            .intercept(move |request| request.path.ends_with(name).then(|| response("200 OK", "", &bytes)));
        let refusal = site.refusal("");
        assert!(refusal.contains(word), "{refusal}");
        assert_eq!(site.folders(), 0, "{word}");
    }
    assert!(Site::new(files()).refusal("-typo").contains("not found on the hub"));
}

#[test]
fn unsupported_model_is_rejected_before_download() {
    let config = String::from_utf8(files().remove("config.json").unwrap()).unwrap();
    let mut untokenized = files();
    untokenized.remove("tokenizer.json");
    for (files, word) in [
        (files_with("config.json", config.replace("llama", "qwen4_exp")), "qwen4_exp"),
        (untokenized, "no tokenizer.json"),
    ] {
        let mut site = Site::new(files);
        let refusal = site.refusal("");
        assert!(refusal.contains(word), "{refusal}");
        assert!(!site.hub.take_downloads().iter().any(is_for_weights));
        assert_eq!(site.folders(), 0);
    }

    let mut site =
        Site::new(files_with("model-2.safetensors", weights::shard("model.layers.0.mlp.up_proj.qweight")));
    let refusal = site.refusal("");
    assert!(refusal.contains("qweight"), "{refusal}");
    assert!(site.received["model-2.safetensors"] < weights::LARGE_BYTES as u64 / 2);
    assert_eq!(site.folders(), 0);
}

#[test]
fn model_exceeding_disk_space_is_rejected_before_download() {
    let mut site = Site::new(files());
    let siblings = files().into_iter().map(|(name, bytes)| {
        let size = if name == WEIGHTS { 1 << 60 } else { bytes.len() };
        json!({ "rfilename": name, "size": size })
    });
    let summary = json!({ "siblings": siblings.collect::<Vec<_>>() }).to_string();
    site.hub.intercept(move |request| {
        request.path.contains("/revision/").then(|| response("200 OK", "", summary.as_bytes()))
    });
    assert_matches!(site.pull(""), Err(PullError::NoDisk { need, free }) if need > 1 << 60 && free > 0);
    assert!(!site.hub.take_downloads().iter().any(is_for_weights));
    assert_eq!(site.folders(), 0);
}

#[test]
fn stale_index_and_sidecar_template_are_accepted() {
    let mut files = files_with("chat_template.json", r#"{"chat_template":"beside"}"#);
    let index = json!({ "weight_map": { "model.norm.weight": "model-00001-of-00002.safetensors" } });
    files.insert("model.safetensors.index.json".to_owned(), index.to_string().into());
    files.insert("model-2.safetensors".to_owned(), weights::shard(SPARE_TENSOR));
    let mut site = Site::new(files);
    site.pull("").unwrap();
    assert_eq!(fs::read_to_string(site.file(TEMPLATE)).unwrap(), "beside");
}

#[test]
fn files_in_the_store_or_the_hubs_cache_are_not_downloaded_again() {
    let cache = tempfile::tempdir().unwrap();
    let (files, repository) = (files(), cache.path().join("models--mlx-community--tiny"));
    for (path, bytes) in [
        (format!("blobs/{}", sha256(&files[WEIGHTS])), files[WEIGHTS].clone()),
        ("snapshots/a/config.json".to_owned(), files["config.json"].clone()),
        ("snapshots/a/tokenizer.json".to_owned(), vec![b' '; files["tokenizer.json"].len()]),
    ] {
        let path = repository.join(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, bytes).unwrap();
    }
    let mut site = Site::new(files);
    let downloads = |site: &mut Site| {
        site.pull("").unwrap();
        site.hub.take_downloads().into_iter().map(|request| request.path).collect::<Vec<_>>()
    };
    site.client.cache = Some(cache.path().to_owned());
    assert_eq!(downloads(&mut site), ["/files/0/tokenizer.json"]);
    site.client.cache = None;
    assert!(downloads(&mut site).is_empty());
    site.hub.state().commits.push(files_with(TEMPLATE, "new"));
    assert_eq!(downloads(&mut site), ["/files/1/chat_template.jinja"]);

    let mut damaged = fs::read(site.file(WEIGHTS)).unwrap();
    *damaged.last_mut().unwrap() ^= 1;
    fs::write(site.file(WEIGHTS), damaged).unwrap();
    assert_eq!(downloads(&mut site), ["/files/1/model.safetensors"]);
    assert_eq!(site.folders(), 1);
}

#[test]
fn a_gguf_file_is_chosen_by_its_quantisation_and_converted_once() {
    let mut site = Site::new(Files::from([
        ("config.json".to_owned(), b"{}".to_vec()),
        ("tiny-Q4_K_M.gguf".to_owned(), weights::gguf("llama", 128, 0)),
        ("Q8_0/tiny-Q8_0.gguf".to_owned(), weights::gguf("llama", 256, 2 << 20)),
        (
            "tiny-Q5_0.gguf".to_owned(),
            [weights::gguf("mamba", 128, 0), vec![0; weights::LARGE_BYTES]].concat(),
        ),
    ]));
    assert!(site.refusal(":Q2_K").contains("tiny-Q4_K_M.gguf"));
    assert!(site.refusal(":Q5_0").contains("mamba"));
    assert!(site.received["tiny-Q5_0.gguf"] < weights::LARGE_BYTES as u64 / 2);
    assert_eq!(site.folders(), 0);

    let record = site.pull(":Q8_0").unwrap();
    assert_eq!((record.name.as_str(), record.context), ("mlx-community/tiny-Q8_0", 256));
    site.hub.take_downloads();
    assert_eq!(site.pull(":Q8_0").unwrap(), record);
    assert!(site.hub.take_downloads().is_empty());
    assert_eq!(site.pull("").unwrap().context, 128);
    assert!(site.file(WEIGHTS).exists() && !site.file("tiny-Q4_K_M.gguf").exists());
    assert_eq!(site.folders(), 2);
}

#[test]
fn partial_downloads_are_listed_resumed_and_removed() {
    let (mut site, name) = (Site::new(files()), MODEL.parse().unwrap());
    let models = site.models.path().to_owned();
    site.interrupt();
    assert_eq!(partial_downloads(&models).into_keys().collect::<Vec<_>>(), [MODEL.parse().unwrap()]);
    site.pull("").unwrap();
    let starts: Vec<_> = site.hub.take_downloads().iter().map(|request| request.from).collect();
    assert_eq!(starts, [Some(5_000)]);
    assert!(partial_downloads(&models).is_empty());

    for kind in ["", ".fetch", ".archive"] {
        fs::create_dir(models.join(format!("mlx-community--tiny{kind}.partial"))).unwrap();
    }
    let running = fs::File::open(models.join("mlx-community--tiny.partial")).unwrap();
    running.lock().unwrap();
    assert_matches!(site.pull(""), Err(PullError::UnderWay(_)));
    assert_matches!(remove_partial_downloads(&models, &name), Err(PullError::UnderWay(_)));
    assert_eq!(site.folders(), 4);
    drop(running);
    assert!(remove_partial_downloads(&models, &name).unwrap().is_some());
    assert_eq!(remove_partial_downloads(&models, &name).unwrap(), None);
    assert!(site.folders() == 1 && stored(&models));
}
