//! The short name of everything in a model's files that decides its answers.

use pomona_common::protocol::control::TextBundle;
use pomona_common::{ModelDigests, SamplingDefaults, hex};
use serde_json::json;
use sha2::{Digest, Sha256};

const BYTES: usize = 5;

/// Covers the weights with an adapter, the tokenizer, the template, the special tokens and the model's own sampling.
/// Equal files give the same one on every machine and under every name. Records keep it, so its inputs never change.
pub fn fingerprint(digests: &ModelDigests, text: &TextBundle, sampling: &SamplingDefaults) -> String {
    // No encoder samples.
    let sampling = digests.task().is_chat().then_some(sampling);
    let files = [&digests.weights, &digests.tokenizer, &digests.template];
    let parts = json!([files, text.stop_tokens, text.bos_token, text.eos_token, text.add_bos, sampling]);
    format!("fp_{}", hex::encode(&Sha256::digest(parts.to_string())[..BYTES]))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    type Version = (ModelDigests, TextBundle, SamplingDefaults);

    #[test]
    fn each_part_of_a_version_changes_its_fingerprint() {
        let changes: [fn(&mut Version); 7] = [
            |_| {},
            |(digests, ..)| digests.weights.push('a'),
            |(digests, ..)| digests.tokenizer.push('a'),
            |(digests, ..)| digests.template.push('a'),
            |(_, text, _)| text.stop_tokens.push(7),
            |(_, text, _)| text.add_bos = true,
            |(.., sampling)| sampling.set("temperature", 0.6).unwrap(),
        ];
        let fingerprints = changes.map(|change| {
            let mut version = Version::default();
            change(&mut version);
            fingerprint(&version.0, &version.1, &version.2)
        });
        assert_eq!(fingerprints[0], "fp_b9ff6aadbd");
        assert_eq!(BTreeSet::from(fingerprints).len(), changes.len());
    }
}
