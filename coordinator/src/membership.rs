//! Who belongs to the cluster: the certificate authority, joins and renewals, and the nodes that a restore affects.

pub(crate) mod admission;
pub(crate) mod authority;
pub(crate) mod certificate;
pub(crate) mod epoch;
pub(crate) mod former_node;
pub(crate) mod joining;
pub(crate) mod unknown_node;
