//! Real models of the Hugging Face hub for tests and benchmarks, with weights that are pinned by hash.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use anyhow::ensure;

use crate::commands::{run, sha256};

const WEIGHTS: &str = "model.safetensors";

pub(crate) struct HubModel {
    repository: &'static str,
    folder: &'static str,
    weights_sha256: &'static str,
    /// The files to download, the weights first.
    pub(crate) files: &'static [&'static str],
}

pub(crate) const EMBEDDER: HubModel = HubModel {
    repository: "sentence-transformers/all-MiniLM-L6-v2",
    folder: "all-minilm-l6-v2",
    weights_sha256: "53aa51172d142c89d9012cce15ae4d6cc0ca6895895114379cacb4fab128d9db",
    files: &[
        WEIGHTS,
        "1_Pooling/config.json",
        "config.json",
        "modules.json",
        "sentence_bert_config.json",
        "special_tokens_map.json",
        "tokenizer.json",
        "tokenizer_config.json",
    ],
};

pub(crate) const SMOLVLM: HubModel = HubModel {
    repository: "HuggingFaceTB/SmolVLM-256M-Instruct",
    folder: "smolvlm-256m-instruct",
    weights_sha256: "74dea5904032e5ae99a2e0eef5179e6ac0f1dedc3ab0c7c2a5d4d387c843203e",
    files: &[
        WEIGHTS,
        "chat_template.json",
        "config.json",
        "generation_config.json",
        "special_tokens_map.json",
        "tokenizer.json",
        "tokenizer_config.json",
    ],
};

pub(crate) const GRANITE: HubModel = HubModel {
    repository: "ibm-granite/granite-4.0-350m",
    folder: "granite-4.0-350m",
    weights_sha256: "21bc1ccaf0eb6a8a503addd93cb7422df71129de0a641a5525e4a665813b6dfc",
    files: &[
        WEIGHTS,
        "chat_template.jinja",
        "config.json",
        "generation_config.json",
        "special_tokens_map.json",
        "tokenizer.json",
        "tokenizer_config.json",
    ],
};

pub(crate) const SMOLLM2: HubModel = HubModel {
    repository: "HuggingFaceTB/SmolLM2-360M-Instruct",
    folder: "smollm2-360m-instruct",
    weights_sha256: "e6bffe7435d7ddc10fd3b9a9efd429dafbacb1cb17015fb5562664e7532bf86e",
    files: &[
        WEIGHTS,
        "config.json",
        "generation_config.json",
        "special_tokens_map.json",
        "tokenizer.json",
        "tokenizer_config.json",
    ],
};

/// Reasons and calls tools. The hash is that of the smaller shard, which is read whole.
pub(crate) const SMOLLM3: HubModel = HubModel {
    repository: "HuggingFaceTB/SmolLM3-3B",
    folder: "smollm3-3b",
    weights_sha256: "6c3ad90646457295723e4da5ee8afac47006e20407b122df5174693dd8d68a43",
    files: &[
        "model-00002-of-00002.safetensors",
        "model-00001-of-00002.safetensors",
        "model.safetensors.index.json",
        "chat_template.jinja",
        "config.json",
        "generation_config.json",
        "special_tokens_map.json",
        "tokenizer.json",
        "tokenizer_config.json",
    ],
};

pub(crate) const QWEN_CODER: HubModel = HubModel {
    repository: "Qwen/Qwen2.5-Coder-0.5B-Instruct-GGUF",
    folder: "qwen2.5-coder-0.5b",
    weights_sha256: "1d9614638d18024d0fbb36575a15f1302a3adf044df10345688ec4f6e1c4ff32",
    files: &["qwen2.5-coder-0.5b-instruct-q4_k_m.gguf"],
};

/// Tokenizers of kinds that llama.cpp's vocabularies lack, and published files that an import would write otherwise.
const TOKENIZERS: [HubModel; 10] = [
    HubModel::tokenizer(
        "sentence-transformers/all-MiniLM-L6-v2",
        "tokenizers/all-minilm-l6-v2",
        "be50c3628f2bf5bb5e3a7f17b1f74611b2561a3a27eeab05e5aa30f411572037",
    ),
    HubModel::tokenizer(
        "sentence-transformers/all-mpnet-base-v2",
        "tokenizers/all-mpnet-base-v2",
        "b8be2c30ba5dd723a6d5ee26d013da103d5408d92ddcb23747622f9e48f1d842",
    ),
    HubModel::tokenizer(
        "sentence-transformers/paraphrase-multilingual-MiniLM-L12-v2",
        "tokenizers/paraphrase-multilingual-minilm-l12-v2",
        "2c3387be76557bd40970cec13153b3bbf80407865484b209e655e5e4729076b8",
    ),
    HubModel::tokenizer(
        "google-bert/bert-base-multilingual-cased",
        "tokenizers/bert-base-multilingual-cased",
        "f4a4d5bf7301717e261fafbe26e1eb967f6ba4cb3ae0ab7a29f4642ec229f386",
    ),
    HubModel::tokenizer(
        "FacebookAI/roberta-base",
        "tokenizers/roberta-base",
        "847bbeab6174d66a88898f729d52fa8d355fafe1bea101cf960dd404581df70e",
    ),
    HubModel::tokenizer(
        "FacebookAI/xlm-roberta-base",
        "tokenizers/xlm-roberta-base",
        "a898ea75433890f6610f4e470b8ebeb0c21dce5c8dd61f892eb09eb5919d2e2c",
    ),
    HubModel::tokenizer(
        "ibm-granite/granite-4.0-350m",
        "tokenizers/granite-4.0-350m",
        "e2bad66439538cb4d5a7580680932432ed9ece9d3b8577e675512bdf11599253",
    ),
    HubModel::tokenizer(
        "HuggingFaceTB/SmolLM2-360M-Instruct",
        "tokenizers/smollm2-360m-instruct",
        "9ca9acddb6525a194ec8ac7a87f24fbba7232a9a15ffa1af0c1224fcd888e47c",
    ),
    HubModel::tokenizer(
        "HuggingFaceTB/SmolLM3-3B",
        "tokenizers/smollm3-3b",
        "7b6a500b662a34eb3f0374db856ba4ad7de4c81040571d78dc0d357238930005",
    ),
    HubModel::tokenizer(
        "HuggingFaceTB/SmolVLM-256M-Instruct",
        "tokenizers/smolvlm-256m-instruct",
        "5ece781dc8d2b2f3e2f289ca0ae50b17cfc27dd27bfe7971bb8241e0b964331a",
    ),
];

/// Downloads [`TOKENIZERS`] once, and returns the folder of their folders.
pub(crate) fn tokenizers() -> anyhow::Result<PathBuf> {
    for tokenizer in &TOKENIZERS {
        tokenizer.download()?;
    }
    Ok(crate::target().join("bench/tokenizers"))
}

impl HubModel {
    /// Only the file `tokenizer.json`, which has this hash.
    const fn tokenizer(repository: &'static str, folder: &'static str, sha256: &'static str) -> Self {
        Self { repository, folder, weights_sha256: sha256, files: &["tokenizer.json"] }
    }

    /// Downloads the model once, and returns the file of its weights.
    pub(crate) fn weights(&self) -> anyhow::Result<PathBuf> {
        Ok(self.download()?.join(self.files[0]))
    }

    /// Downloads the model once, and returns its folder.
    pub(crate) fn download(&self) -> anyhow::Result<PathBuf> {
        let folder = crate::target().join("bench").join(self.folder);
        if folder.exists() {
            return Ok(folder);
        }
        let partial = folder.with_added_extension("partial");
        for file in self.files {
            let mut curl = Command::new("curl");
            curl.args(["--fail", "--silent", "--show-error", "--location", "--create-dirs"])
                .args(["--max-time", "600", "--output"])
                .arg(partial.join(file))
                .arg(format!("https://huggingface.co/{}/resolve/main/{file}", self.repository));
            run(&format!("download of {file}"), &mut curl)?;
        }

        let weights = self.files[0];
        let digest = sha256(&fs::read(partial.join(weights))?);
        ensure!(
            digest == self.weights_sha256,
            "{weights} of {} has SHA-256 {digest}, expected {}",
            self.repository,
            self.weights_sha256
        );
        fs::rename(partial, &folder)?;
        Ok(folder)
    }
}
