//! Public keys and their fingerprints.

use pomona_common::KeyPrint;
use rcgen::{KeyPair, PublicKeyData};
use rustls::pki_types::CertificateDer;

use crate::token::sha256;

/// A new key of P-256, which all versions expect. rcgen's default differs between its versions.
pub(crate) fn generate_key() -> Result<KeyPair, rcgen::Error> {
    KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)
}

/// The fingerprint of a certificate's key; `None` when it does not parse.
pub(crate) fn key_print(certificate: &CertificateDer<'_>) -> Option<KeyPrint> {
    let parsed = webpki::EndEntityCert::try_from(certificate).ok()?;
    Some(KeyPrint(sha256(&parsed.subject_public_key_info())))
}

/// A public key as an uncompressed point of P-256.
pub(crate) struct Point<'a>(pub(crate) &'a [u8]);

impl PublicKeyData for Point<'_> {
    fn der_bytes(&self) -> &[u8] {
        self.0
    }

    fn algorithm(&self) -> &'static rcgen::SignatureAlgorithm {
        &rcgen::PKCS_ECDSA_P256_SHA256
    }
}

/// The fingerprint of a key that is given as an uncompressed point of P-256.
pub fn fingerprint_of(public_key: &[u8]) -> KeyPrint {
    KeyPrint(sha256(&Point(public_key).subject_public_key_info()))
}
