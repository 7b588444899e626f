//! Gathers what an invitation says: this coordinator's URL, its root certificate, and a model for agents.

use std::net::{Ipv4Addr, SocketAddr};

use pomona_admin::invitation::{self as api, Invitation};
use pomona_admin::tools::{Target, Tool, is_chat_model};
use pomona_api::Backend;
use pomona_cluster_config::{HttpEndpoint, TlsConfig, TlsSource};
use pomona_common::policy::key::KeyTerms;
use pomona_link::https::{Certificates, local_name, own_addresses};

use super::{Admin, AdminCaller, AdminError, Routes, keys, unavailable};
use crate::coordinators::address::reachable;

const CLOSED: &str =
    "It works once `pomona listen --http --tls` on the coordinator's machine has opened the endpoint.";
const PLAIN: &str =
    "Traffic is not encrypted. After `pomona listen --http --tls`, rotate the key for a new invitation.";
const OWN_CERTIFICATE: &str = "It has no root certificate: your colleague's machine has to trust yours.";
const NO_ADDRESS: &str = "The coordinator's machine has no address that others reach: connect it to a network, and rotate the key.";
const PUBLIC_ADDRESS: &str = "The cluster's certificate does not cover this public address: set `tls.certificate` and `tls.key`, restart, and rotate the key.";
const NO_MODEL: &str =
    "It sets up no coding agent, because this key has no chat model. Once it has one, rotate the key.";

/// What the endpoint presents once it is open.
#[derive(Debug, PartialEq, Eq)]
enum Certificate {
    None,
    Cluster,
    /// The operator's own, for these names.
    Own(Vec<String>),
}

struct Facts {
    is_open: bool,
    address: SocketAddr,
    /// Whether the cluster's certificate covers the address.
    is_private: bool,
    /// A Mac's name below `.local`, which outlasts its address.
    bonjour: Option<String>,
    certificate: Certificate,
}

pub(super) fn routes() -> Routes {
    Routes::new().add(&api::INVITATION, invitation)
}

async fn invitation(admin: AdminCaller, [key]: [String; 1], (): ()) -> Result<Invitation, AdminError> {
    let (state, id) = keys::find(&admin, &key).await?;
    let (served, tls) = (admin.listening.http(), admin.tls.clone());
    let facts = tokio::task::spawn_blocking(move || Facts::gather(served, &tls));
    let facts = facts.await.map_err(unavailable)?;
    let root = match facts.certificate {
        Certificate::Cluster => {
            Some(admin.authority.https_root(&admin.authority_folder).map_err(unavailable)?)
        }
        Certificate::None | Certificate::Own(_) => None,
    };
    let (origin, mut notes) = facts.origin();
    notes.extend(root.as_ref().and_then(|_| Tool::OpenCode.address_warning(&origin)).map(str::to_owned));
    let target = target(&admin, &state.keys.keys[&id].terms, &origin).await;
    notes.extend(match &target {
        Some(target) => Tool::Claude.context_warning(&target.model, target.context),
        None => Some(NO_MODEL.to_owned()),
    });
    Ok(Invitation { block: api::block(&origin, root.as_deref(), target.as_ref()), notes })
}

/// The key's best model for Claude Code, whose prompts are the longest.
async fn target(admin: &Admin, terms: &KeyTerms, origin: &str) -> Option<Target> {
    let backend = &*admin.backend;
    let (mut models, loaded) = (backend.models(), backend.loaded(None));
    models.retain(|model| {
        terms.allow_model(&model.name)
            && is_chat_model(model.name.as_str(), model.known_task())
            && !backend.is_declined(&model.name, None)
    });
    let sized =
        models.iter().map(|model| (model, backend.usable_context(model, None).unwrap_or(model.context)));
    let (model, context) = sized.max_by_key(|(model, context)| {
        (
            *context > Tool::Claude.first_prompt_tokens(),
            loaded.contains(&model.name),
            *context >= Tool::Claude.working_context(),
            model.weight_bytes,
        )
    })?;
    let has_vision = pomona_api::sees(backend, model).await;
    Some(Target { origin: origin.to_owned(), model: model.name.to_string(), context, has_vision })
}

impl Facts {
    /// An endpoint opens only after its first key exists, so a closed one counts as `listen --http --tls` will leave it.
    fn gather((listens, has_tls): (SocketAddr, bool), tls: &TlsConfig) -> Self {
        let is_open = !listens.ip().is_loopback();
        let listens = if is_open { listens } else { (Ipv4Addr::UNSPECIFIED, listens.port()).into() };
        let address = reachable(listens, None);
        let certificate = match tls.source_of(HttpEndpoint::Coordinator) {
            _ if is_open && !has_tls => Certificate::None,
            // The endpoint falls back in the same way.
            Some(TlsSource::Files { certificate, key }) => Certificates::read(certificate, key)
                .map_or(Certificate::Cluster, |own| Certificate::Own(own.hosts())),
            Some(TlsSource::Cluster) | None => Certificate::Cluster,
        };
        // The name stands for every interface, and certificates have it only in ASCII.
        let bonjour =
            pomona_probe::bonjour_name().filter(|name| listens.ip().is_unspecified() && name.is_ascii());
        let is_private = own_addresses().contains(&address.ip());
        Self { is_open, address, is_private, bonjour: bonjour.and_then(local_name), certificate }
    }

    /// The URL without `/v1`, and what the operator should know about it.
    fn origin(&self) -> (String, Vec<String>) {
        let (scheme, name, note) = match &self.certificate {
            Certificate::None => ("http", self.bonjour.as_ref(), Some(PLAIN)),
            Certificate::Cluster => {
                let is_covered = self.is_private || self.bonjour.is_some();
                ("https", self.bonjour.as_ref(), (!is_covered).then_some(PUBLIC_ADDRESS))
            }
            Certificate::Own(names) => {
                let name = names.iter().find(|name| !name.starts_with('*') && *name != "localhost");
                ("https", name, Some(OWN_CERTIFICATE))
            }
        };
        let origin = match name {
            Some(name) => format!("{scheme}://{name}:{}", self.address.port()),
            None => format!("{scheme}://{}", self.address),
        };
        let is_offline = name.is_none() && self.address.ip().is_loopback();
        let notes = [(!self.is_open).then_some(CLOSED), is_offline.then_some(NO_ADDRESS), note];
        (origin, notes.into_iter().flatten().map(str::to_owned).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_url_is_one_that_the_certificate_covers() {
        let own =
            || Certificate::Own(["*.example.com", "localhost", "ai.example.com"].map(String::from).into());
        let mac = Some("desk.local");
        for (address, bonjour, certificate, origin, notes) in [
            ("10.0.0.2:7711", mac, Certificate::Cluster, "https://desk.local:7711", &[][..]),
            ("10.0.0.2:7711", None, Certificate::Cluster, "https://10.0.0.2:7711", &[]),
            ("[fd00::2]:7711", None, Certificate::None, "http://[fd00::2]:7711", &[PLAIN]),
            ("10.0.0.2:443", mac, own(), "https://ai.example.com:443", &[OWN_CERTIFICATE]),
            ("203.0.113.5:7711", None, Certificate::Cluster, "https://203.0.113.5:7711", &[PUBLIC_ADDRESS]),
            ("127.0.0.1:7711", None, Certificate::Cluster, "https://127.0.0.1:7711", &[NO_ADDRESS]),
        ] {
            let facts = Facts {
                is_open: true,
                address: address.parse().unwrap(),
                is_private: !address.starts_with("203."),
                bonjour: bonjour.map(str::to_owned),
                certificate,
            };
            assert_eq!(facts.origin().0, origin);
            assert_eq!(facts.origin().1, notes);
            assert_eq!(Facts { is_open: false, ..facts }.origin().1[0], CLOSED);
        }
    }
}
