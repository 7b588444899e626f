//! Why a certificate or a key cannot be used, and the way out. The TLS library only says that it does not parse.
//!
//! The commands are for OpenSSL and for the LibreSSL of macOS alike.

use rustls::pki_types::CertificateDer;

use super::error::TlsError;

/// RSA, because LibreSSL writes new elliptic keys with explicit parameters. Apple's clients require the key usage.
const NEW_PAIR: &str = "ask your authority for a new certificate, or sign one yourself, with this machine's name for \
    HOST: openssl req -x509 -newkey rsa:2048 -nodes -days 365 -subj /CN=HOST -addext subjectAltName=DNS:HOST \
    -addext extendedKeyUsage=serverAuth -keyout new-key.pem -out new-cert.pem";
const SUPPORTED_KEYS: &str = "RSA of 2048 to 4096 bits, P-256, P-384 and Ed25519 work";
const SWAPPED: &str = "check that tls.certificate and tls.key are not swapped";

// Object identifiers in DER, with their tag and length.
const PRIME_FIELD: &[u8] = b"\x06\x07\x2a\x86\x48\xce\x3d\x01\x01";
const PKCS7_DATA: &[u8] = b"\x06\x09\x2a\x86\x48\x86\xf7\x0d\x01\x07\x01";
const PKCS7_SIGNED_DATA: &[u8] = b"\x06\x09\x2a\x86\x48\x86\xf7\x0d\x01\x07\x02";
const PBES2: &[u8] = b"\x06\x09\x2a\x86\x48\x86\xf7\x0d\x01\x05\x0d";
/// An RSA key's version 0, and the tag of the modulus that follows it.
const BEFORE_MODULUS: &[u8] = b"\x02\x01\x00\x02";

pub(super) fn contains(bytes: &[u8], part: &[u8]) -> bool {
    after(bytes, part).is_some()
}

fn after<'a>(bytes: &'a [u8], part: &[u8]) -> Option<&'a [u8]> {
    let at = bytes.windows(part.len()).position(|window| window == part)?;
    Some(&bytes[at + part.len()..])
}

/// Refuses the formats that must be converted first.
pub(super) fn check_formats(chain: &[u8], key: &[u8]) -> Result<(), TlsError> {
    if contains(chain, b"BEGIN PKCS7") || contains(chain, PKCS7_SIGNED_DATA) {
        let form = if contains(chain, b"BEGIN") { "PEM" } else { "DER" };
        return Err(TlsError::Certificate(format!(
            "the file is PKCS#7; convert it: openssl pkcs7 -print_certs -inform {form} -in FILE -out new-cert.pem"
        )));
    }
    let pkcs12 = "the file is PKCS#12 (.p12, .pfx); convert it, and give the result as both certificate and key: \
        openssl pkcs12 -nodes -in FILE -out new.pem";
    if contains(chain, PKCS7_DATA) {
        return Err(TlsError::Certificate(pkcs12.into()));
    }
    if contains(key, PKCS7_DATA) {
        return Err(TlsError::Key(pkcs12.into()));
    }
    let is_encrypted_pem = contains(key, b"BEGIN ENCRYPTED") || contains(key, b"4,ENCRYPTED");
    if is_encrypted_pem || contains(key, PBES2) {
        let command = if is_encrypted_pem { "pkey" } else { "pkcs8 -inform DER" };
        return Err(TlsError::Key(format!(
            "it has a password; write a copy without one: openssl {command} -in FILE -out new-key.pem"
        )));
    }
    Ok(())
}

pub(super) fn no_certificate(file: &[u8]) -> TlsError {
    let advice = if contains(file, b"CERTIFICATE REQUEST") {
        "it is a signing request, so give the certificate that your authority issued for it"
    } else if contains(file, b"PRIVATE KEY") {
        SWAPPED
    } else {
        "give a PEM or DER file of the server's certificate"
    };
    TlsError::Certificate(format!("the file has no certificate; {advice}"))
}

pub(super) fn no_key(file: &[u8]) -> TlsError {
    let advice = if contains(file, b"BEGIN CERTIFICATE") && !contains(file, b"PRIVATE KEY") {
        SWAPPED
    } else {
        "give a PEM or DER file in PKCS#8, PKCS#1 or SEC1"
    };
    TlsError::Key(format!("the file has no complete private key; {advice}"))
}

/// For a key in DER that the library refused.
pub(super) fn unusable_key(key: &[u8]) -> TlsError {
    let cause = match rsa_bits(key) {
        _ if contains(key, PRIME_FIELD) => "its curve has explicit parameters instead of a name".to_owned(),
        Some(bits) if !(2048..=4096).contains(&bits) => format!("it is RSA of {bits} bits"),
        _ => "it is damaged, or of another kind".to_owned(),
    };
    TlsError::Key(format!("{cause} ({SUPPORTED_KEYS}); {NEW_PAIR}"))
}

/// Refuses a server's certificate that clients would refuse, whatever its key.
pub(super) fn check_leaf(leaf: &CertificateDer<'_>) -> Result<(), TlsError> {
    let cause = match webpki::EndEntityCert::try_from(leaf) {
        Err(webpki::Error::UnsupportedCertVersion) => {
            "it is of X.509 version 1 or 2, and clients need the host names that only version 3 has"
                .to_owned()
        }
        Err(error) => format!("it is damaged, or has a form that is not supported ({error})"),
        Ok(_) if contains(leaf, PRIME_FIELD) => {
            "its curve has explicit parameters instead of a name, which clients refuse".to_owned()
        }
        Ok(_) => return Ok(()),
    };
    Err(TlsError::Certificate(format!("{cause}; {NEW_PAIR}")))
}

fn rsa_bits(key: &[u8]) -> Option<usize> {
    let bytes = match *after(key, BEFORE_MODULUS)? {
        [0x82, high, low, ..] => u16::from_be_bytes([high, low]),
        [0x81, length, ..] | [length @ 0..=0x7f, ..] => u16::from(length),
        _ => return None,
    };
    // The modulus begins with a zero, which keeps it positive.
    Some(usize::from(bytes).saturating_sub(1) * 8)
}
