//! An endpoint's certificates with their key, parsed and checked.

use std::fs;
use std::io::{self, Read};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use pomona_common::{KeyPrint, limits};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;

use super::advice;
use super::error::TlsError;
use crate::public_key::key_print;
use crate::tls::provider;

/// The year 10000, after every date of X.509.
const END_OF_TIME: Duration = Duration::from_hours(70389528);
/// First byte of a certificate or a key in DER.
const DER_SEQUENCE: u8 = 0x30;

/// What an endpoint presents.
#[derive(Debug)]
pub struct Certificates {
    by_name: Arc<CertifiedKey>,
    /// For clients that connect to an address, and so send no server name.
    by_address: Arc<CertifiedKey>,
}

impl Certificates {
    /// Reads a chain and its key.
    ///
    /// # Errors
    /// A file is unreadable or incomplete, or the two do not belong together.
    pub fn read(certificate: &Path, key: &Path) -> Result<Self, TlsError> {
        Self::of_chain(&read_file(certificate)?, &read_file(key)?)
    }

    /// Reads the file in which a node keeps what the cluster issued.
    ///
    /// # Errors
    /// The file is missing or damaged.
    pub fn read_issued(path: &Path) -> Result<Self, TlsError> {
        Self::of_issued(&read_file(path)?)
    }

    pub(super) fn of_chain(chain: &[u8], key: &[u8]) -> Result<Self, TlsError> {
        advice::check_formats(chain, key)?;
        let pair = pair(parse(chain)?, key)?;
        Ok(Self { by_name: pair.clone(), by_address: pair })
    }

    /// Parses a key followed by the two certificates of `Authority::certify_endpoint`.
    pub(super) fn of_issued(pem: &[u8]) -> Result<Self, TlsError> {
        let [by_name, by_address] = <[CertificateDer<'static>; 2]>::try_from(parse(pem)?)
            .map_err(|all| TlsError::NotIssued(format!("{} certificates instead of two", all.len())))?;
        Ok(Self { by_name: pair(vec![by_name], pem)?, by_address: pair(vec![by_address], pem)? })
    }

    /// The DNS names of the certificate.
    pub fn hosts(&self) -> Vec<String> {
        let hosts = |leaf: webpki::EndEntityCert<'_>| leaf.valid_dns_names().map(str::to_owned).collect();
        self.leaf().map_or_default(hosts)
    }

    /// The end of its validity, in seconds since 1970.
    pub fn expires_s(&self) -> Option<u64> {
        // webpki reveals the date only in this error, and checks it before it looks for an issuer.
        let (at, usage) = (UnixTime::since_unix_epoch(END_OF_TIME), webpki::KeyUsage::server_auth());
        let leaf = self.leaf()?;
        match leaf.verify_for_usage(&[], &[], &[], at, usage, None, None).err()? {
            webpki::Error::CertExpired { not_after, .. } => Some(not_after.as_secs()),
            _ => None,
        }
    }

    fn leaf(&self) -> Option<webpki::EndEntityCert<'_>> {
        webpki::EndEntityCert::try_from(self.by_name.cert.first()?).ok()
    }
}

impl ResolvesServerCert for Certificates {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(match hello.server_name() {
            Some(_) => self.by_name.clone(),
            None => self.by_address.clone(),
        })
    }
}

/// The fingerprint of a certificate's public key, which the roots of all coordinators share.
pub fn key_fingerprint(pem: &str) -> Option<KeyPrint> {
    key_print(&CertificateDer::from_pem_slice(pem.as_bytes()).ok()?)
}

pub(super) fn read_file(path: &Path) -> Result<Vec<u8>, TlsError> {
    let read = || -> io::Result<Vec<u8>> {
        // Opening a pipe would block.
        let metadata = fs::metadata(path)?;
        if !metadata.is_file() || metadata.len() > limits::TLS_FILE_BYTES {
            let why = format!("not a regular file of at most {} bytes", limits::TLS_FILE_BYTES);
            return Err(io::Error::other(why));
        }
        let mut bytes = Vec::new();
        let mut file = fs::File::open(path)?.take(limits::TLS_FILE_BYTES);
        file.read_to_end(&mut bytes)?;
        Ok(bytes)
    };
    read().map_err(|error| TlsError::Read { path: path.to_owned(), cause: error.to_string() })
}

fn is_der(file: &[u8]) -> bool {
    file.first() == Some(&DER_SEQUENCE) && !advice::contains(file, b"-----BEGIN")
}

/// Editors on Windows write the mark, which would hide the first section of a PEM file.
fn without_bom(file: &[u8]) -> &[u8] {
    file.strip_prefix("\u{feff}".as_bytes()).unwrap_or(file)
}

fn parse(file: &[u8]) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    if is_der(file) {
        return Ok(vec![CertificateDer::from(file.to_vec())]);
    }
    let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(without_bom(file)).collect();
    match chain {
        Ok(chain) if chain.is_empty() => Err(advice::no_certificate(file)),
        Ok(chain) => Ok(chain),
        Err(_) => {
            Err(TlsError::Certificate("the file is cut off or damaged; give a complete PEM file".into()))
        }
    }
}

fn parse_key(file: &[u8]) -> Result<PrivateKeyDer<'static>, TlsError> {
    let key = if is_der(file) {
        PrivateKeyDer::try_from(file.to_vec()).ok()
    } else {
        PrivateKeyDer::from_pem_slice(without_bom(file)).ok()
    };
    key.ok_or_else(|| advice::no_key(file))
}

/// An authority's key, given by mistake, must not make its certificate the server's.
fn has_issued_another(certificate: &CertificateDer<'_>, chain: &[CertificateDer<'_>]) -> bool {
    let Ok(issuer) = webpki::EndEntityCert::try_from(certificate) else {
        return false;
    };
    for der in chain {
        if let Ok(other) = webpki::EndEntityCert::try_from(der)
            && other.issuer() == issuer.subject()
            && other.subject() != issuer.subject()
        {
            return true;
        }
    }
    false
}

/// The server's certificate is the one with the key, wherever it is in the chain.
fn pair(mut chain: Vec<CertificateDer<'static>>, key: &[u8]) -> Result<Arc<CertifiedKey>, TlsError> {
    let key = parse_key(key)?;
    let signer = provider().key_provider.load_private_key(key.clone_key());
    let signer = signer.map_err(|_| advice::unusable_key(key.secret_der()))?;
    if let Some(public_key) = signer.public_key()
        && let Some(at) = chain.iter().position(|der| advice::contains(der, &public_key))
        && !has_issued_another(&chain[at], &chain)
    {
        // This also orders the issuers of a chain that begins with its root.
        chain[..=at].reverse();
    }
    if let Some(leaf) = chain.first() {
        advice::check_leaf(leaf)?;
    }
    let pair = CertifiedKey::new(chain, signer);
    pair.keys_match().map_err(|_| TlsError::Mismatch)?;
    Ok(Arc::new(pair))
}
