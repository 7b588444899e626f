//! `pomona tls`: what clients of the endpoints trust.

use pomona_cluster_config::Config;

use crate::arguments::TlsCommand;
use crate::client::admin;
use crate::terminal::tables;

const HOW_TO_TRUST: &str = "\
Save this as pomona.crt, and trust it on each client:
  macOS    sudo security add-trusted-cert -d -p ssl -k /Library/Keychains/System.keychain pomona.crt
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
    }
    Ok(())
}
