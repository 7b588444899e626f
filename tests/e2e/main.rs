//! A cluster of one, end to end: real processes, the real model, real clients.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::print_stdout,
    reason = "a test"
)]

mod accept;
mod addresses;
mod adopted;
mod agent_cases;
mod agents;
mod aliases;
mod alone;
mod api;
mod backups;
mod batches;
mod bench;
mod capacity;
mod clients;
mod cloud;
mod command;
mod coordinators;
mod crash;
mod crowd;
mod deadlines;
mod defaults;
mod destinations;
mod dial_back;
mod disk_cache;
mod disk_full;
mod embedding_clients;
mod embeddings;
mod fallback;
mod families;
mod fill;
mod finishing_time;
mod first_model;
mod frozen;
mod gates;
mod golden;
mod image_clients;
mod images;
mod install;
mod join;
mod journeys;
mod keys;
mod kv_transfer;
mod launch;
mod lease;
mod litellm;
mod main_job;
mod metal_paths;
mod model_search;
mod model_settings;
mod monitoring;
mod node_add;
mod offload;
mod ollama_clients;
mod operators;
mod overview;
mod own_models;
mod page;
mod placement;
#[cfg(any(target_os = "linux", clippy))]
mod power_cut;
mod protocols;
mod pulls;
mod qwen3_reranker;
mod remedies;
mod rendezvous;
mod rented;
mod report;
mod resume;
mod roles;
mod sampling;
mod selftest;
mod service;
mod settings;
mod sleep;
mod slo;
mod spans;
mod stages;
mod stand_ins;
mod standby;
mod status;
mod step_failure;
mod sticky;
mod stop;
mod switch;
mod telemetry;
mod tiny;
mod tls;
mod tool_clients;
mod updates;
mod upkeep;
mod vectors;
mod weights;
