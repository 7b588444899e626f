//! What happens in the cluster, and what has happened: the audit logs, the usage ledger, the nodes' histories, and
//! the soft state that the dashboard shows. Other rooms write here, and the admin API reads.

pub(crate) mod audit;
pub(crate) mod flows;
pub(crate) mod job_paces;
pub(crate) mod job_waits;
pub(crate) mod ledger;
pub(crate) mod presence;
pub(crate) mod recent;
pub(crate) mod telemetry;
