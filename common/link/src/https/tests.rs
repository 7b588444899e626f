use std::assert_matches;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use pomona_common::{ClusterId, NodeId, limits};
use rcgen::CertificateParams;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use tokio::io::duplex;
use tokio::time::sleep;
use tokio_rustls::TlsConnector;

use super::{Certificates, Names, Tls, TlsError, local_name};
use crate::public_key::generate_key;
use crate::{Authority, Role};

/// Longer than every interval and back-off. The tests' clock is paused.
const A_WHILE: Duration = Duration::from_mins(1);

/// Connects in memory; `name` is only what the client verifies.
async fn connect(tls: &Tls, root: &str, name: &'static str) -> Result<(), String> {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_slice(root.as_bytes()).unwrap()).unwrap();
    let config = ClientConfig::builder_with_provider(crate::tls::provider())
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots)
        .with_no_client_auth();
    let (client, server) = duplex(1 << 16);
    let client = TlsConnector::from(Arc::new(config)).connect(ServerName::try_from(name).unwrap(), client);
    let (client, _server) = tokio::join!(Box::pin(client), Box::pin(tls.accept(server)));
    client.map(drop).map_err(|error| format!("{error:?}"))
}

fn self_signed() -> (String, String) {
    let key = generate_key().unwrap();
    let params = CertificateParams::new(vec!["ai.test".to_owned()]).unwrap();
    (params.self_signed(&key).unwrap().pem(), key.serialize_pem())
}

fn write(folder: &Path, certificate: &str, key: &str) -> (PathBuf, PathBuf) {
    let paths = (folder.join("tls.crt"), folder.join("tls.key"));
    fs::write(&paths.0, certificate).unwrap();
    fs::write(&paths.1, key).unwrap();
    paths
}

fn authority(folder: &Path) -> Arc<Authority> {
    Arc::new(Authority::open_or_create(folder, ClusterId::from_bits(1)).unwrap())
}

async fn issued_for(folder: &Path, names: Names) -> Tls {
    let authority = authority(folder);
    let request =
        move |key: Vec<u8>| std::future::ready(Ok(authority.certify_endpoint(&names, &key).unwrap()));
    let tls = Tls::from_coordinator(folder.join("https.pem"), request);
    sleep(A_WHILE).await;
    tls
}

fn addresses<const N: usize>(all: [&str; N]) -> [IpAddr; N] {
    all.map(|address| address.parse().unwrap())
}

#[test]
fn invalid_files_are_refused_with_their_cause() {
    let folder = tempfile::tempdir().unwrap();
    let ((certificate, key), (other, other_key)) = (self_signed(), self_signed());
    let cut_chain = format!("{certificate}{}", &other[..200]);
    for (certificate, key, cause) in [
        (certificate.as_str(), other_key.as_str(), "does not match its key"),
        (&certificate[..200], key.as_str(), "cut off"),
        (cut_chain.as_str(), key.as_str(), "cut off"),
        (key.as_str(), key.as_str(), "has no certificate"),
        (certificate.as_str(), &key[..100], "no complete private key"),
    ] {
        let (certificate, key) = write(folder.path(), certificate, key);
        let error = Certificates::read(&certificate, &key).unwrap_err().to_string();
        assert!(error.contains(cause), "{error}");
    }
    let not_a_file = Certificates::read(folder.path(), folder.path());
    assert_matches!(not_a_file, Err(TlsError::Read { .. }));
}

#[tokio::test(start_paused = true)]
async fn files_are_reloaded_only_as_a_matching_pair() {
    let folder = tempfile::tempdir().unwrap();
    let ((old, old_key), (new, new_key)) = (self_signed(), self_signed());
    let (certificate, key) = write(folder.path(), &old, &old_key);
    let tls = Tls::from_files(&certificate, &key).unwrap();
    for (certificate, key, served, other) in [
        (&new[..200], &old_key, &old, &new),
        (&new[..], &old_key, &old, &new),
        (&new[..], &new_key, &new, &old),
    ] {
        write(folder.path(), certificate, key);
        sleep(A_WHILE).await;
        assert_eq!(connect(&tls, served, "ai.test").await, Ok(()));
        assert!(connect(&tls, other, "ai.test").await.is_err());
    }
}

#[tokio::test(start_paused = true)]
async fn a_reload_orders_a_chain_and_ignores_a_certificate_of_version_1() {
    let folder = tempfile::tempdir().unwrap();
    let ((old, old_key), (new, new_key)) = (self_signed(), self_signed());
    let (certificate, key) = write(folder.path(), &old, &old_key);
    let tls = Tls::from_files(&certificate, &key).unwrap();
    let version_1 = include_str!("../../tests/certificates/version-1.crt");
    let its_key = include_str!("../../tests/certificates/p256.key");
    let (reversed, marked) = (format!("{old}{new}"), format!("\u{feff}{old}"));
    for (certificate, key, served) in [
        (version_1, its_key, &old),
        (reversed.as_str(), new_key.as_str(), &new),
        (marked.as_str(), old_key.as_str(), &old),
    ] {
        write(folder.path(), certificate, key);
        sleep(A_WHILE).await;
        assert_eq!(connect(&tls, served, "ai.test").await, Ok(()));
    }
}

#[tokio::test(start_paused = true)]
async fn a_replaced_symbolic_link_is_followed() {
    let folder = tempfile::tempdir().unwrap();
    let (live, next) = (folder.path().join("live.pem"), folder.path().join("next.pem"));
    let publish = |name: &str| {
        let ((certificate, key), archived) = (self_signed(), folder.path().join(name));
        fs::write(&archived, key + &certificate).unwrap();
        std::os::unix::fs::symlink(archived, &next).unwrap();
        fs::rename(&next, &live).unwrap();
        certificate
    };
    publish("1.pem");
    let tls = Tls::from_files(&live, &live).unwrap();
    let renewed = publish("2.pem");
    sleep(A_WHILE).await;
    assert_eq!(connect(&tls, &renewed, "ai.test").await, Ok(()));
}

#[tokio::test(start_paused = true)]
async fn the_root_of_one_coordinator_verifies_what_another_issued() {
    let (first, second) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let tls = Tls::from_authority(authority(first.path()), vec!["studio".into()]).unwrap();
    for name in ["cluster", "ca.crt", "ca.key"] {
        fs::copy(first.path().join(name), second.path().join(name)).unwrap();
    }
    let root = authority(second.path()).https_root(second.path()).unwrap();
    assert_eq!(connect(&tls, &root, "studio.local").await, Ok(()));
}

#[tokio::test(start_paused = true)]
async fn issued_certificates_verify_for_their_names_only_and_survive_a_restart() {
    let folder = tempfile::tempdir().unwrap();
    let root = authority(folder.path()).https_root(folder.path()).unwrap();
    assert_eq!(authority(folder.path()).https_root(folder.path()).unwrap(), root);
    let names = Names::new(Some("Mini-1"), addresses(["10.0.0.7", "203.0.113.7"]));
    drop(issued_for(folder.path(), names).await);

    let file = folder.path().join("https.pem");
    let stored = Certificates::read_issued(&file).unwrap();
    assert_eq!(stored.hosts(), ["mini-1.local", "localhost"]);
    let left_s = stored.expires_s().unwrap() - pomona_clocks::wall_s();
    assert_eq!(left_s.div_ceil(24 * 3600), 7);

    let tls = Tls::from_coordinator(file, |_| std::future::ready(Err("no coordinator".to_owned())));
    sleep(A_WHILE).await;
    for name in ["mini-1.local", "localhost", "10.0.0.7", "127.0.0.1", "::1"] {
        assert_eq!(connect(&tls, &root, name).await, Ok(()), "{name}");
    }
    for name in ["studio.local", "10.0.0.8", "203.0.113.7"] {
        assert!(connect(&tls, &root, name).await.is_err(), "{name}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_root_does_not_vouch_for_public_sites_even_if_its_key_signs_them() {
    let folder = tempfile::tempdir().unwrap();
    let root = authority(folder.path()).https_root(folder.path()).unwrap();
    let names = Names { hosts: vec!["example.com".to_owned()], addresses: addresses(["203.0.113.7"]).into() };
    let tls = issued_for(folder.path(), names).await;
    for name in ["example.com", "203.0.113.7"] {
        let error = connect(&tls, &root, name).await.unwrap_err();
        assert!(error.contains("NameConstraintViolation"), "{error}");
    }
}

#[tokio::test(start_paused = true)]
async fn certificates_of_endpoints_and_of_members_are_not_interchangeable() {
    let folder = tempfile::tempdir().unwrap();
    let authority = authority(folder.path());
    let root = authority.https_root(folder.path()).unwrap();
    let member = authority.issue(Role::Node(NodeId::from_bits(7))).unwrap();
    let (certificate, key) = write(folder.path(), &member.certificate_pem, &member.key_pem);
    let of_member = Tls::from_files(&certificate, &key).unwrap();
    let of_endpoint = Tls::from_authority(authority, vec!["studio".into()]).unwrap();
    assert_eq!(connect(&of_endpoint, &root, "studio.local").await, Ok(()));
    for (tls, root) in [(&of_member, &root), (&of_endpoint, &member.authority_pem)] {
        let error = connect(tls, root, "studio.local").await.unwrap_err();
        assert!(error.contains("UnknownIssuer"), "{error}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_silent_handshake_times_out_without_delaying_others() {
    let folder = tempfile::tempdir().unwrap();
    let authority = authority(folder.path());
    let root = authority.https_root(folder.path()).unwrap();
    let tls = Tls::from_authority(authority, vec!["studio".into()]).unwrap();
    let (_silent, socket) = duplex(64);
    let began = tokio::time::Instant::now();
    let other = async { (connect(&tls, &root, "localhost").await, began.elapsed()) };
    let (silent, (other, waited)) = tokio::join!(Box::pin(tls.accept(socket)), Box::pin(other));
    assert_eq!(silent.err().map(|error| error.kind()), Some(io::ErrorKind::TimedOut));
    assert!(other.is_ok() && waited < limits::TLS_HANDSHAKE_TIMEOUT);
}

#[test]
fn machine_names_become_one_label_below_local() {
    for (machine, name) in [
        ("Anns-Mac.local", Some("anns-mac.local")),
        ("www.example.com", Some("www.local")),
        ("rack 3_a!", Some("rack-3-a.local")),
        ("*", None),
        (".local", None),
    ] {
        assert_eq!(local_name(machine).as_deref(), name, "{machine}");
    }
}
