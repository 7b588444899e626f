//! Serves clients of this machine: `/v1` and the admin socket. A request enters at `backend`, and `ingress` finds its
//! target; what only a coordinator can answer is forwarded.

pub(crate) mod admin_proxy;
pub(crate) mod backend;
pub(crate) mod batch_proxy;
pub(crate) mod ingress;
pub(crate) mod tls;
