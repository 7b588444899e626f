//! The authorities that HTTPS trusts by default: in pulls, at `--url` and at clouds. QUIC trusts only the cluster's.

use std::env;
use std::path::Path;
use std::sync::Once;

use rustls_native_certs::{load_certs_from_paths, load_native_certs};
use tokio_rustls::rustls::pki_types::CertificateDer;
use webpki_root_certs::TLS_SERVER_ROOT_CERTS;

const FILE_VARIABLE: &str = "SSL_CERT_FILE";
const FOLDER_VARIABLE: &str = "SSL_CERT_DIR";
/// The system's store on Linux.
const SYSTEM_FOLDER: &str = "/etc/ssl/certs";

/// Mozilla's roots, the system's, and those in `SSL_CERT_FILE` and `SSL_CERT_DIR`. Each call reads them anew, so a
/// running node's next pull knows an authority that was just installed. Some may not parse.
pub fn trusted_roots() -> Vec<CertificateDer<'static>> {
    let mut roots = TLS_SERVER_ROOT_CERTS.to_vec();
    roots.extend(load_native_certs().certs);

    // With either variable the crate skips the system's store. Shells often set one for Python.
    let file = env::var_os(FILE_VARIABLE);
    if file.is_some() || env::var_os(FOLDER_VARIABLE).is_some() {
        roots.extend(load_certs_from_paths(None, Some(Path::new(SYSTEM_FOLDER))).certs);
        #[cfg(target_os = "macos")]
        roots.extend(keychain_roots());
    }

    if let Some(file) = file.filter(|file| !file.is_empty()) {
        warn_if_unusable(Path::new(&file));
    }
    roots.sort_unstable_by(|one, other| one[..].cmp(&other[..]));
    roots.dedup();
    roots
}

fn warn_if_unusable(path: &Path) {
    static WARNING: Once = Once::new();
    WARNING.call_once(|| {
        if load_certs_from_paths(Some(path), None).certs.is_empty() {
            tracing::warn!(?path, "{FILE_VARIABLE} has no readable certificate, and is ignored");
        }
    });
}

/// Selects as `rustls-native-certs` does: the first domain that names a certificate decides, and no setting means trust.
#[cfg(target_os = "macos")]
fn keychain_roots() -> Vec<CertificateDer<'static>> {
    use security_framework::trust_settings::TrustSettingsForCertificate::{TrustAsRoot, TrustRoot};
    use security_framework::trust_settings::{Domain, TrustSettings};

    let mut verdicts = std::collections::BTreeMap::new();
    for settings in [Domain::User, Domain::Admin, Domain::System].map(TrustSettings::new) {
        for certificate in settings.iter().into_iter().flatten() {
            let trust = settings.tls_trust_settings_for_certificate(&certificate);
            let is_trusted = matches!(trust, Ok(None | Some(TrustRoot | TrustAsRoot)));
            verdicts.entry(certificate.to_der()).or_insert(is_trusted);
        }
    }

    let trusted = verdicts.into_iter().filter(|(_, is_trusted)| *is_trusted);
    trusted.map(|(der, _)| CertificateDer::from(der)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mozillas_roots_and_the_systems_both_count() {
        let roots = trusted_roots();
        let installed = load_certs_from_paths(None, Some(Path::new(SYSTEM_FOLDER))).certs;
        assert!(TLS_SERVER_ROOT_CERTS.iter().chain(&installed).all(|root| roots.contains(root)));
    }
}
