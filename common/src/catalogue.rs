//! Models as the cluster knows them.

use serde::{Deserialize, Serialize};

use crate::encoder_spec::ModelTask;
use crate::id::ModelName;
use crate::limits;

/// Length of a SHA-256 digest in hex.
pub(crate) const DIGEST_CHARS: usize = 64;

/// SHA-256 digests, in hex, of what gives token ids their meaning and an answer its content.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ModelDigests {
    /// Digest of all weight files and `config.json`. An encoder's digest begins with its task, as in `rerank:`.
    pub weights: String,
    /// Digest of the file `tokenizer.json`.
    pub tokenizer: String,
    /// Digest of the chat template.
    pub template: String,
}

/// Prefix of the digests of models on other programs' servers.
const ADOPTED_PREFIX: &str = "adopted:";
/// Prefix of the digest of weights that include a LoRA adapter.
const ADAPTER_PREFIX: &str = "lora:";
/// End of the digest of a reranker that answers `yes` or `no`.
const YES_NO_SUFFIX: &str = ":yes-no";
/// Precedes the mebibytes of a model's n-gram table at the end of its digest.
const TABLE_MARK: &str = ":table-";

impl ModelDigests {
    /// Digests of a model on another program's server. Its files are out of reach, so only its name identifies it:
    /// `digest` is the name's SHA-256 in hex.
    pub fn adopted(digest: &str) -> Self {
        let room = DIGEST_CHARS - ADOPTED_PREFIX.len();
        Self {
            weights: format!("{ADOPTED_PREFIX}{}", digest.get(..room).unwrap_or(digest)),
            ..Self::default()
        }
    }

    /// Marks the digest of an encoder's weights with its task: the stored form of records has no field for that.
    pub fn of_weights(task: ModelTask, digest: &str) -> String {
        match task {
            ModelTask::Chat => digest.to_owned(),
            task => format!("{task}:{digest}").chars().take(DIGEST_CHARS).collect(),
        }
    }

    /// As [`ModelDigests::of_weights`], for a reranker that answers `yes` or `no`.
    pub fn of_yes_no_weights(digest: &str) -> String {
        let marked = Self::of_weights(ModelTask::Rerank, digest);
        let start: String = marked.chars().take(DIGEST_CHARS - YES_NO_SUFFIX.len()).collect();
        start + YES_NO_SUFFIX
    }

    /// Whether the model is a reranker that answers yes or no.
    pub fn is_yes_no(&self) -> bool {
        self.weights.ends_with(YES_NO_SUFFIX)
    }

    /// Marks the digest of a fine-tune: the stored form of records has no field for that.
    pub fn of_weights_with_adapter(digest: &str) -> String {
        ADAPTER_PREFIX.chars().chain(digest.chars()).take(DIGEST_CHARS).collect()
    }

    pub fn has_adapter(&self) -> bool {
        self.weights.starts_with(ADAPTER_PREFIX)
    }

    /// Marks the digest of a chat model's weights with the size of its n-gram table, which stays on disk.
    pub fn of_weights_with_table(digest: &str, table_bytes: u64) -> String {
        let suffix = format!("{TABLE_MARK}{}", table_bytes.div_ceil(1 << 20));
        digest.chars().take(DIGEST_CHARS - suffix.len()).collect::<String>() + &suffix
    }

    /// Bytes of the model's n-gram table, rounded up to a mebibyte.
    pub fn table_bytes(&self) -> Option<u64> {
        let mebibytes: u32 = self.weights.rsplit_once(TABLE_MARK)?.1.parse().ok()?;
        Some(u64::from(mebibytes) << 20)
    }

    /// The model's task. Adopted servers do not tell theirs, so their models count as chat models.
    pub fn task(&self) -> ModelTask {
        let mark = self.weights.split_once(':').map(|(mark, _)| mark);
        let mut tasks = ModelTask::ENCODERS.into_iter();
        tasks.find(|task| Some(task.as_str()) == mark).unwrap_or_default()
    }

    /// Whether another program's server has it, which takes and returns text.
    pub fn is_adopted(&self) -> bool {
        self.weights.starts_with(ADOPTED_PREFIX)
    }

    /// Whether an engine that has loaded one can answer for the other. It never sees the chat template.
    pub fn loads_like(&self, other: &Self) -> bool {
        self.weights == other.weights && self.tokenizer == other.tokenizer
    }

    pub(crate) fn is_plausible(&self) -> bool {
        let digests = [&self.weights, &self.tokenizer, &self.template];
        digests.iter().all(|digest| digest.len() <= DIGEST_CHARS)
    }
}

impl ModelRecord {
    pub fn task(&self) -> ModelTask {
        self.digests.task()
    }

    /// Bytes that its weights take on a disk.
    pub fn disk_bytes(&self) -> u64 {
        self.weight_bytes.saturating_add(self.digests.table_bytes().unwrap_or(0))
    }

    /// Whether both have the same name and digests.
    pub fn is_same_version(&self, other: &Self) -> bool {
        self.name == other.name && self.digests == other.digests
    }

    /// Whether this is another model than `served`, and no new version or fine-tune of it. Trainers save a tokenizer
    /// with other bytes, so another tokenizer counts only beside another number of weights.
    pub fn is_unrelated_to(&self, served: &Self) -> bool {
        let has_adapter = self.digests.has_adapter() || served.digests.has_adapter();
        let is_other_size = !has_adapter && self.dequantized_bytes != served.dequantized_bytes;
        self.known_task() != served.known_task()
            || self.kv_bytes_per_token != served.kv_bytes_per_token
            || (self.digests.tokenizer != served.digests.tokenizer && is_other_size)
    }

    pub fn drops_adapter_of(&self, served: &Self) -> bool {
        served.digests.has_adapter() && !self.digests.has_adapter()
    }

    /// The task for listings: `None` for an adopted server's model.
    pub fn known_task(&self) -> Option<ModelTask> {
        (!self.digests.is_adopted()).then(|| self.task())
    }

    /// Whether the model can draft: a chat model whose weights Pomona has, without an n-gram table.
    pub fn can_draft(&self) -> bool {
        self.known_task() == Some(ModelTask::Chat) && self.digests.table_bytes().is_none()
    }

    /// Whether the engine ignores `kv_bits`, as it does for sparse attention. The record shows that only by the n-gram
    /// table, which all such models have.
    pub fn ignores_kv_bits(&self) -> bool {
        self.digests.table_bytes().is_some()
    }

    /// Whether digests and sizes are possible: the sender may be wrong.
    pub fn is_plausible(&self) -> bool {
        let sizes = [self.weight_bytes, self.dequantized_bytes];
        self.digests.is_plausible() && sizes.iter().all(|size| *size <= 8 * limits::MODEL_BYTES)
    }
}

/// A model of the catalogue.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ModelRecord {
    /// Its name, what clients send as `model`.
    pub name: ModelName,
    pub digests: ModelDigests,
    /// Bytes of its weight files, without an n-gram table.
    pub weight_bytes: u64,
    /// Bytes of its weights as 32-bit floats: what a back end takes that dequantises.
    pub dequantized_bytes: u64,
    /// Bytes of KV cache for one token at two bytes a number; a CPU back end takes twice that. 0 for encoders
    /// and adopted models.
    pub kv_bytes_per_token: u64,
    /// Longest prompt and answer together, in tokens; of an encoder, the longest input.
    pub context: u32,
    /// Time in seconds since 1970.
    pub created_s: u64,
}
