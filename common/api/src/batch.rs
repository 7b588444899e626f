//! The endpoint's part of batch jobs: the `routes` of the Batch and Files APIs, and the `lines` of a job, which run
//! with the code of HTTP requests.

pub(crate) mod lines;
pub(crate) mod routes;
