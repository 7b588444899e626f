//! Issues the root that clients trust, and the certificates of endpoints.

use std::fs;
use std::path::Path;

use parking_lot::Mutex;
use rcgen::{
    BasicConstraints, CertificateParams, CidrSubnet, DistinguishedName, DnType, ExtendedKeyUsagePurpose,
    GeneralSubtree, IsCa, Issuer, KeyPair, KeyUsagePurpose, NameConstraints, SanType, SerialNumber,
};
use time::{Duration, OffsetDateTime};

use super::names::{DOMAINS, NETWORKS, Names};
use crate::authority::Authority;
use crate::error::{LinkError, certificate_error};
use crate::files::write_private;
use crate::public_key::Point;

const ROOT_VALIDITY: Duration = Duration::days(3650);
/// A node serves this long without a coordinator. Clients check no revocation, so a revoked node does too.
const LEAF_VALIDITY: Duration = Duration::days(7);
/// Clients' clocks are not under the cluster's control.
const CLOCK_SKEW: Duration = Duration::hours(1);
/// An uncompressed point of P-256 is the byte 4 and two coordinates.
const POINT_BYTES: usize = 65;

impl Authority {
    /// The root that clients of the endpoints trust, as PEM. It is kept in `folder`, so that it is the same each time.
    /// The roots of a cluster's coordinators are interchangeable.
    ///
    /// # Errors
    /// The folder cannot be written.
    pub fn https_root(&self, folder: &Path) -> Result<String, LinkError> {
        static CREATION: Mutex<()> = Mutex::new(());
        let _creation = CREATION.lock();
        let path = folder.join(format!("https-root-{}.crt", self.cluster()));
        if let Ok(root) = fs::read_to_string(&path) {
            return Ok(root);
        }
        let root = self.root_parameters()?.self_signed(&self.key()?);
        let root = root.map_err(certificate_error)?.pem();
        write_private(&path, &root)?;
        Ok(root)
    }

    /// Certifies an endpoint's key, a point of P-256. Returns two certificates as PEM: for its names, then for its
    /// addresses. A verifier without support for constraints on addresses can still accept the first.
    ///
    /// # Errors
    /// The key has another form, or the system gives no randomness.
    pub fn certify_endpoint(&self, names: &Names, public_key: &[u8]) -> Result<String, LinkError> {
        if public_key.len() != POINT_BYTES || public_key.first() != Some(&4) {
            let why = "the public key is not an uncompressed point of P-256";
            return Err(LinkError::Certificate(why.into()));
        }
        let issuer = Issuer::new(self.root_parameters()?, self.key()?);
        let host = |host: &String| host.clone().try_into().map(SanType::DnsName);
        let hosts: Result<Vec<SanType>, rcgen::Error> = names.hosts.iter().map(host).collect();
        let addresses = names.addresses.iter().copied().map(SanType::IpAddress);
        let mut pem = String::new();
        for subject_alt_names in [hosts.map_err(certificate_error)?, addresses.collect()] {
            let mut params = parameters("Pomona endpoint", LEAF_VALIDITY)?;
            params.subject_alt_names = subject_alt_names;
            params.is_ca = IsCa::ExplicitNoCa;
            params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
            params.use_authority_key_identifier_extension = true;
            let certificate = params.signed_by(&Point(public_key), &issuer);
            pem.push_str(&certificate.map_err(certificate_error)?.pem());
        }
        Ok(pem)
    }

    fn key(&self) -> Result<KeyPair, LinkError> {
        KeyPair::from_pem(self.key_pem()).map_err(certificate_error)
    }

    /// The subject must never change: clients find the root by it.
    fn root_parameters(&self) -> Result<CertificateParams, LinkError> {
        let mut params = parameters(&format!("Pomona HTTPS {}", self.cluster()), ROOT_VALIDITY)?;
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let domains = DOMAINS.map(|domain| GeneralSubtree::DnsName(domain.to_owned()));
        let networks = NETWORKS.map(|(network, prefix)| {
            GeneralSubtree::IpAddress(CidrSubnet::from_addr_prefix(network, prefix))
        });
        params.name_constraints = Some(NameConstraints {
            permitted_subtrees: domains.into_iter().chain(networks).collect(),
            excluded_subtrees: Vec::new(),
        });
        Ok(params)
    }
}

fn parameters(common_name: &str, validity: Duration) -> Result<CertificateParams, LinkError> {
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, common_name);
    let now = OffsetDateTime::from(pomona_clocks::wall());
    // Valid also if a recent jump forward turns out to be wrong.
    let earliest = std::time::Duration::from_secs(pomona_clocks::earliest_s());
    params.not_before = OffsetDateTime::UNIX_EPOCH + earliest - CLOCK_SKEW;
    params.not_after = now + validity;
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    let mut serial = [0; 16];
    getrandom::fill(&mut serial).map_err(|error| LinkError::Certificate(error.to_string()))?;
    serial[0] &= 0x7f;
    params.serial_number = Some(SerialNumber::from(serial.to_vec()));
    Ok(params)
}
