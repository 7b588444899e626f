//! The batch jobs of all owners, without their contents.

use std::cmp::Reverse;

use pomona_common::policy::spending::IngressId;
use pomona_common::{BatchId, BatchOwner, ModelName, NodeId};
use pomona_decide::{ClusterState, FilePurpose, JobRecord};
use pomona_ledger::Tokens;
use serde::{Deserialize, Serialize};

use crate::{Access, Endpoint, Route, shell_word};

/// Batch jobs with their progress, machines and usage: unfinished ones first, then the newest.
pub const LIST: Endpoint<(), Vec<ListedJob>> = Endpoint::get("/admin/v1/batches", Access::Operator);
/// Cancels any owner's job.
pub const CANCEL: Endpoint<(), ListedJob, 1> =
    Endpoint::post("/admin/v1/batches/{id}/cancellation", Access::Operator);
/// The jobs and files that revoking a node would delete.
pub const OF_NODE: Endpoint<(), BatchData, 1> =
    Endpoint::get("/admin/v1/nodes/{node}/batches", Access::OwnNode);

pub(crate) const ROUTES: &[Route] = &[LIST.route, CANCEL.route, OF_NODE.route];

/// Key of a job's metadata under which `pomona batch run` names the file that it converted and uploaded.
pub const FILE_NAME_KEY: &str = "pomona_file";

/// The response to the removal of a key, a node or a coordinator.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Removal {
    pub changed: bool,
    #[serde(default, skip_serializing_if = "BatchData::is_empty")]
    pub deleted: BatchData,
    /// Passed from a coordinator to the node on its machine.
    #[serde(default, skip_serializing_if = "BatchData::is_empty")]
    pub kept: BatchData,
}

/// The jobs and uploaded files of some owners.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct BatchData {
    pub jobs: Vec<ListedJob>,
    pub uploads: usize,
}

impl BatchData {
    /// Lists the jobs oldest first.
    pub fn of(state: &ClusterState, is_owner: impl Fn(BatchOwner) -> bool) -> Self {
        let mut jobs = Vec::from_iter(&state.batches.jobs);
        jobs.retain(|(_, job)| is_owner(job.spec.owner));
        jobs.sort_by_key(|(_, job)| job.number);
        let files = state.batches.files.values();
        let uploads = files.filter(|file| file.purpose == FilePurpose::Batch && is_owner(file.owner));
        Self {
            jobs: jobs
                .into_iter()
                .map(|(id, job)| listed(state, *id, job, JobProgress::default()))
                .collect::<Vec<_>>(),
            uploads: uploads.count(),
        }
    }

    pub fn is_empty(&self) -> bool {
        self.jobs.is_empty() && self.uploads == 0
    }
}

/// Times are in seconds since 1970.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ListedJob {
    pub id: String,
    /// The name of its key, or of the machine at which it was submitted without one.
    pub owner: String,
    pub has_key: bool,
    pub endpoint: String,
    /// `None` unless all lines name the same model.
    pub model: Option<ModelName>,
    /// The name of the file given to `pomona batch run`, or else of the uploaded input while that exists.
    pub input: Option<String>,
    pub status: String,
    /// Why an unfinished job makes no progress.
    pub waiting: Option<String>,
    /// Why a running job is no faster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub speed_limit: Option<String>,
    /// `None` while it has no rate.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub estimated_end_s: Option<u64>,
    /// What ends before the job does.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub end_warning: Option<String>,
    /// Whether an unfinished job stays on `model`, whatever its lines' name for it means now.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub keeps_model: bool,
    /// Why it failed.
    pub error: Option<String>,
    pub created_s: u64,
    pub expires_s: u64,
    pub ended_s: Option<u64>,
    pub lines: u32,
    pub succeeded: u32,
    pub failed: u32,
    /// The busiest first.
    pub machines: Vec<JobMachine>,
    pub tokens: Tokens,
    /// `None` if no energy was measured.
    pub joules: Option<f64>,
    /// Part of `joules` on machines that are not rented, which is paid for by the kWh.
    pub own_joules: Option<f64>,
    /// Tokens of the lines that `joules` covers.
    pub metered_tokens: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobMachine {
    pub node: NodeId,
    pub name: String,
    pub lines: u32,
}

/// A coordinator's observations of a job, as in [`ListedJob`].
#[derive(Debug, Clone, Default)]
pub struct JobProgress {
    pub waiting: Option<String>,
    pub speed_limit: Option<String>,
    pub estimated_end_s: Option<u64>,
    pub keeps_model: bool,
}

impl JobProgress {
    /// Warns if the job's estimated end is after its expiry, or after the lease of a Mac that has worked on it.
    pub fn end_warning(&self, state: &ClusterState, job: &JobRecord) -> Option<String> {
        let end_s = self.estimated_end_s?;
        let expiry = (end_s > job.spec.expires_s).then(|| {
            "it expires before its end, and its remaining lines get no answers: add a Mac".to_owned()
        });

        let leases = state.leases.of_nodes.iter();
        let ending = leases.filter(|(node, lease)| {
            !lease.evicting && lease.ends_s < end_s && job.totals.lines_by_node.contains_key(*node)
        });
        let names: Vec<_> = ending.map(|(node, _)| state.node_name(*node)).collect();
        let lease = names.first().map(|first| {
            format!(
                "it outlasts the lease of {}, and is slower from then on: an operator extends a lease with `pomona node \
                 lease {} --hours N`",
                names.join(" and "),
                shell_word(first)
            )
        });

        expiry.into_iter().chain(lease).reduce(|expiry, lease| format!("{expiry}; {lease}"))
    }
}

/// The response of [`LIST`].
pub fn list(state: &ClusterState, progress: impl Fn(&JobRecord) -> JobProgress) -> Vec<ListedJob> {
    let mut jobs = Vec::from_iter(&state.batches.jobs);
    jobs.sort_by_key(|(_, job)| (job.status.has_ended(), Reverse(job.number)));
    jobs.into_iter().map(|(id, job)| listed(state, *id, job, progress(job))).collect()
}

pub fn listed(state: &ClusterState, id: BatchId, job: &JobRecord, progress: JobProgress) -> ListedJob {
    let (spec, totals) = (&job.spec, &job.totals);
    let input = spec.input_file.and_then(|id| state.batches.files.get(&id));
    let input = spec.metadata.get(FILE_NAME_KEY).or(input.map(|file| &file.name));
    let error = job.errors.first().map(|error| match error.line {
        Some(line) => format!("line {line}: {}", error.message),
        None => error.message.clone(),
    });
    ListedJob {
        id: id.public(spec.dialect),
        owner: owner_name(state, spec.owner).unwrap_or_default(),
        has_key: spec.owner.key().is_some(),
        endpoint: spec.endpoint.path().to_owned(),
        model: spec.model.clone(),
        input: input.cloned(),
        status: job.status.as_str().to_owned(),
        end_warning: progress.end_warning(state, job),
        waiting: progress.waiting,
        speed_limit: progress.speed_limit,
        estimated_end_s: progress.estimated_end_s,
        keeps_model: progress.keeps_model,
        error,
        created_s: spec.created_s,
        expires_s: spec.expires_s,
        ended_s: job.times.ended_s,
        lines: spec.lines,
        succeeded: totals.succeeded,
        failed: totals.failed,
        machines: machines(state, job),
        tokens: Tokens {
            prompt: totals.prompt_tokens,
            cached: totals.cached_tokens,
            completion: totals.completion_tokens,
        },
        joules: totals.joules,
        own_joules: totals.own_joules,
        metered_tokens: totals.metered_tokens,
    }
}

pub fn owner_name(state: &ClusterState, owner: BatchOwner) -> Option<String> {
    Some(match owner {
        BatchOwner::Key(key) => state.keys.keys.get(&key)?.name.clone(),
        BatchOwner::Keyless(IngressId::Node(node)) => state.node_name(node),
        BatchOwner::Keyless(IngressId::Coordinator(number)) => state.coordinators.get(&number)?.name.clone(),
    })
}

pub fn machines(state: &ClusterState, job: &JobRecord) -> Vec<JobMachine> {
    let machines = job.totals.lines_by_node.iter().map(|(&node, &lines)| {
        // A rented machine is often gone by the morning.
        let former = state.revoked.get(&node).map(|former| former.name.clone());
        let name = former.unwrap_or_else(|| state.node_name(node));
        JobMachine { node, name, lines }
    });
    let mut machines: Vec<_> = machines.collect();
    machines.sort_by_key(|machine| Reverse(machine.lines));
    machines
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use pomona_common::{BatchDialect, BatchEndpoint, BlobDigest, BlobRef, ClusterId};
    use pomona_decide::{BatchCommand, Command, JobError, JobSpec, Lease, NewJob, Reply, apply};
    use serde_json::json;

    use super::*;

    const LAPTOP: NodeId = NodeId::from_bits(1);
    const MINI: NodeId = NodeId::from_bits(2);

    /// A job that both machines have worked on, and one that has failed. Both expire at 90.
    fn with_jobs() -> ClusterState {
        let (laptop, mini, now_s) = (LAPTOP, MINI, 5);
        let admit = |id, name: &str| Command::AdmitNode { id, name: name.into(), now_s };
        let create = |number, input| {
            let spec = JobSpec {
                owner: BatchOwner::Keyless(IngressId::Node(laptop)),
                dialect: BatchDialect::Anthropic,
                endpoint: BatchEndpoint::Messages,
                input_file: None,
                lines: 10,
                model: None,
                metadata: BTreeMap::from([(FILE_NAME_KEY.to_owned(), "reviews.csv".to_owned())]),
                created_s: now_s,
                expires_s: 90,
                output_expires_after_s: None,
            };
            let id = BatchId::from_bits(number);
            Command::from(BatchCommand::CreateJob(NewJob { id, spec, input }))
        };
        let input = BlobRef { digest: BlobDigest([1; 32]), bytes: 9 };
        let error =
            JobError { code: "invalid".into(), message: "not JSON".into(), param: None, line: Some(3) };
        let mut state = ClusterState::default();
        for command in [
            Command::Found(ClusterId::from_bits(1)),
            admit(laptop, "laptop"),
            admit(mini, "mini"),
            create(1, Ok(input)),
            create(2, Err(vec![error])),
        ] {
            assert_eq!(apply(&mut state, &command), Reply::Done);
        }
        let totals = &mut state.batches.jobs.get_mut(&BatchId::from_bits(1)).unwrap().totals;
        totals.lines_by_node = [(laptop, 1), (mini, 3)].into();
        state
    }

    #[test]
    fn only_an_end_after_the_expiry_or_a_working_macs_lease_gets_a_warning() {
        let mut state = with_jobs();
        for node in [MINI, NodeId::from_bits(3)] {
            state.leases.of_nodes.insert(node, Lease::until(60, 1));
        }
        let warning = |estimated_end_s| {
            let progress = JobProgress { estimated_end_s, ..JobProgress::default() };
            list(&state, |_| progress.clone()).remove(0).end_warning.unwrap_or_default()
        };

        assert_eq!([warning(None), warning(Some(60))], ["", ""]);
        assert!(warning(Some(90)).starts_with("it outlasts the lease of mini, and is slower"));
        assert!(warning(Some(91)).starts_with("it expires") && warning(Some(91)).contains("lease mini"));
    }

    #[test]
    fn jobs_are_listed_with_names_and_without_unmeasured_values() {
        let mut state = with_jobs();
        assert_eq!(apply(&mut state, &Command::RevokeNode { node: MINI, now_s: 5 }), Reply::Done);

        let jobs = serde_json::to_value(list(&state, |_| JobProgress::default())).unwrap();
        for (pointer, expected) in [
            ("/0/id", json!(format!("msgbatch_{:032x}", 1))),
            ("/0/input", json!("reviews.csv")),
            ("/0/owner", json!("laptop")),
            ("/0/machines/0/name", json!("mini")),
            ("/0/joules", json!(null)),
            ("/1/error", json!("line 3: not JSON")),
        ] {
            assert_eq!(jobs.pointer(pointer), Some(&expected), "{pointer}");
        }
    }
}
