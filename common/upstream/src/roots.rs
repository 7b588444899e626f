//! The authorities that HTTPS trusts by default: in pulls, at `--url` and at clouds. QUIC trusts only the cluster's.

use std::env;
use std::path::Path;
use std::sync::Once;

use rustls_native_certs::load_certs_from_paths;
use tokio_rustls::rustls::pki_types::CertificateDer;
use webpki_root_certs::TLS_SERVER_ROOT_CERTS;

const FILE_VARIABLE: &str = "SSL_CERT_FILE";
const FOLDER_VARIABLE: &str = "SSL_CERT_DIR";
/// The system's store on Linux.
const SYSTEM_FOLDER: &str = "/etc/ssl/certs";

/// Mozilla's roots, the system's, and those in `SSL_CERT_FILE` and `SSL_CERT_DIR`. Reading them is slow, so call this
/// only for a connection with TLS. Some may not parse.
pub fn trusted_roots() -> Vec<CertificateDer<'static>> {
    let mut roots = TLS_SERVER_ROOT_CERTS.to_vec();
    if cfg!(not(target_os = "macos")) {
        roots.extend(load_certs_from_paths(None, Some(Path::new(SYSTEM_FOLDER))).certs);
    }
    #[cfg(target_os = "macos")]
    roots.extend(keychain_roots());

    for folder in env::split_paths(&env::var_os(FOLDER_VARIABLE).unwrap_or_default()) {
        roots.extend(load_certs_from_paths(None, Some(&folder)).certs);
    }
    if let Some(file) = env::var_os(FILE_VARIABLE).filter(|file| !file.is_empty()) {
        roots.extend(roots_in(Path::new(&file)));
    }
    roots.sort_unstable_by(|one, other| one[..].cmp(&other[..]));
    roots.dedup();
    roots
}

fn roots_in(path: &Path) -> Vec<CertificateDer<'static>> {
    static WARNING: Once = Once::new();
    let roots = load_certs_from_paths(Some(path), None).certs;
    if roots.is_empty() {
        WARNING.call_once(|| {
            tracing::warn!(?path, "{FILE_VARIABLE} has no readable certificate, and is ignored")
        });
    }
    roots
}

/// The authorities that an administrator trusts, read once. A user's own settings also hold exceptions for single hosts,
/// such as a printer, which security-framework reports as trust for all hosts.
#[cfg(target_os = "macos")]
fn keychain_roots() -> Vec<CertificateDer<'static>> {
    use security_framework::trust_settings::TrustSettingsForCertificate::{TrustAsRoot, TrustRoot};
    use security_framework::trust_settings::{Domain, TrustSettings};

    static ROOTS: std::sync::LazyLock<Vec<CertificateDer<'static>>> = std::sync::LazyLock::new(|| {
        let settings = TrustSettings::new(Domain::Admin);
        // No setting means trust.
        let trusted = settings.iter().into_iter().flatten().filter(|certificate| {
            matches!(
                settings.tls_trust_settings_for_certificate(certificate),
                Ok(None | Some(TrustRoot | TrustAsRoot))
            )
        });
        trusted.map(|certificate| CertificateDer::from(certificate.to_der())).collect()
    });
    ROOTS.clone()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mozillas_roots_and_the_systems_both_count() {
        let roots = trusted_roots();
        let folder = cfg!(not(target_os = "macos")).then_some(Path::new(SYSTEM_FOLDER));
        let installed = load_certs_from_paths(None, folder).certs;
        assert!(TLS_SERVER_ROOT_CERTS.iter().chain(&installed).all(|root| roots.contains(root)));
    }
}
