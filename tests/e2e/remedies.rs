//! Each test makes a state, takes the remedy out of what is printed, runs it, and sees the warning go.
//! `remedies/README.md` lists every warning with its test, or with the reason why it has none.

mod callers;
mod coordinators;
mod copied_macs;
mod copies;
mod former_coordinators;
mod inventory;
mod job_storage;
mod local_network;
mod lost_state;
mod machine;
mod models;
mod network;
mod nodes;
mod replicas;
mod services;
mod warning;
