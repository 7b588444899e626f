//! What this node knows of its cluster: coordinators, neighbours, its own credentials, API keys and instructions.
//! Sessions write it, and the other rooms read it.

pub(crate) mod coordinators;
pub(crate) mod credentials;
pub(crate) mod instructions;
pub(crate) mod keys;
pub(crate) mod neighbours;
pub(crate) mod removals;
