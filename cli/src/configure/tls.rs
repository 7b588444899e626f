//! `pomona tls`: what clients of the endpoints trust.

use pomona_cluster_config::Config;

use crate::arguments::TlsCommand;
use crate::client::admin;
use crate::terminal::tables;

const HOW_TO_TRUST: &str = "\
Save this as pomona.crt, and trust it for one command at a time:
  Node     NODE_EXTRA_CA_CERTS=pomona.crt
  Python   SSL_CERT_FILE=pomona.crt (replaces the default roots: set it only for that program)
  curl     --cacert pomona.crt";

pub(crate) fn run(config: &Config, command: &TlsCommand, json: bool) -> anyhow::Result<()> {
    let TlsCommand::Root = command;
    let reply = admin::reply(config, &pomona_admin::tls::ROOT, [], &())?;
    if json {
        tables::print_json(&reply.json);
    } else {
        tables::say(reply.value.certificate.trim_end());
        tables::inform(HOW_TO_TRUST);
        if let Some(fingerprint) = pomona_link::https::key_fingerprint(&reply.value.certificate) {
            tables::inform(&format!("SHA-256 of its public key: {fingerprint}"));
        }
    }
    Ok(())
}
