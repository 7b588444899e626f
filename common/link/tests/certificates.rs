//! Certificates and keys as `openssl` writes them. They are for `ai.test`, and the password is `test`.

use std::path::Path;

use pomona_link::https::{Certificates, TlsError};

fn read(certificate: &str, key: &str) -> Result<Certificates, TlsError> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/certificates");
    Certificates::read(&folder.join(certificate), &folder.join(key))
}

#[test]
fn der_and_a_chain_that_begins_with_its_root_are_read() {
    for (certificate, key) in
        [("p256.crt", "p256.key"), ("root-first.crt", "p256.key"), ("p256.crt.der", "p256.key.der")]
    {
        assert_eq!(read(certificate, key).unwrap().hosts(), ["ai.test"]);
    }
}

#[test]
fn unusable_files_get_their_cause_and_the_way_out() {
    let new = "-addext subjectAltName=";
    let both = "with-encrypted-key.pem";
    for (certificate, key, cause, advice) in [
        ("version-1.crt", "p256.key", "version 1", new),
        ("explicit.crt", "explicit.key", "explicit parameters", new),
        ("explicit.crt", "p256.key", "explicit parameters", new),
        ("p256.crt", "rsa-1024.key", "RSA of 1024 bits", new),
        ("p256.crt", "p521.key", "another kind", "P-384"),
        ("p256.crt", "encrypted.key", "password", "openssl pkey"),
        ("p256.crt", "encrypted.key.der", "password", "-inform DER"),
        (both, both, "password", "openssl pkey"),
        ("bundle.p12", "bundle.p12", "PKCS#12", "openssl pkcs12"),
        ("chain.p7b", "p256.key", "PKCS#7", "-inform PEM"),
        ("leaf-first.crt", "root.key", "does not match", "issued for"),
        ("request.csr", "p256.key", "signing request", "authority"),
        ("p256.key", "p256.crt", "no certificate", "swapped"),
        ("p256.crt", "p256.crt", "no complete private key", "swapped"),
    ] {
        let error = read(certificate, key).unwrap_err().to_string();
        assert!(error.contains(cause) && error.contains(advice), "{certificate} {key}: {error}");
    }
}
