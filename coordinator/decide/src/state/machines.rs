//! Tells which node and coordinator share a machine, and so the batch jobs of callers without a key.

use std::cmp::Reverse;

use pomona_common::policy::key::KeyTerms;
use pomona_common::policy::spending::IngressId;
use pomona_common::{BatchId, BatchOwner, FileId, MachineRole, NodeId, Pools};

use super::ClusterState;
use crate::records::batch_jobs::JobRecord;
use crate::records::batches::FileRecord;

impl ClusterState {
    /// The coordinator that joined under a node's id, or else the founder for a node without a key.
    pub fn coordinator_beside(&self, node: NodeId) -> Option<u64> {
        let joined_as = |id: Option<NodeId>| {
            let mut coordinators = self.coordinators.iter();
            let found = coordinators.find(|(_, record)| record.joined_as.map(|(joined, _)| joined) == id);
            found.map(|(number, _)| *number)
        };
        let is_keyless = self.nodes.get(&node)?.key.is_none();
        let is_founders = is_keyless && !self.former_coordinators.contains(&node);
        joined_as(Some(node)).or_else(|| joined_as(None).filter(|_| is_founders))
    }

    /// The node on a coordinator's machine, if its endpoint serves batches.
    pub fn node_beside(&self, number: u64) -> Option<NodeId> {
        let name = &self.coordinators.get(&number)?.name;
        let beside = self.nodes.iter().filter(|(id, record)| {
            record.role != MachineRole::Rented && self.coordinator_beside(**id) == Some(number)
        });
        // Versions up to 0.3.0 did not record which nodes removed coordinators left behind.
        let best = beside.min_by_key(|(_, record)| (record.name != *name, record.joined_s));
        best.map(|(id, _)| *id)
    }

    /// The node on the machine that submitted a job. A key says nothing about its machine.
    pub fn job_origin(&self, owner: BatchOwner) -> Option<NodeId> {
        match owner {
            BatchOwner::Keyless(IngressId::Node(node)) => Some(node),
            BatchOwner::Keyless(IngressId::Coordinator(number)) => self.node_beside(number),
            BatchOwner::Key(_) => None,
        }
    }

    /// The terms of the key that submitted a job.
    pub fn job_terms(&self, owner: BatchOwner) -> Option<&KeyTerms> {
        Some(&self.keys.keys.get(&owner.key()?)?.terms)
    }

    /// The kinds of machine that a job's lines may use.
    pub fn job_pools(&self, owner: BatchOwner) -> Pools {
        self.job_terms(owner).map_or_default(KeyTerms::reach)
    }

    /// The owner of what a caller creates now. Both endpoints of one machine give the same one.
    pub fn batch_owner(&self, caller: BatchOwner) -> BatchOwner {
        if let BatchOwner::Keyless(IngressId::Node(node)) = caller
            && let Some(number) = self.coordinator_beside(node)
        {
            return BatchOwner::Keyless(IngressId::Coordinator(number));
        }
        caller
    }

    /// A machine that became a coordinator still has records under its node's id.
    fn is_same_owner(&self, caller: BatchOwner, owner: BatchOwner) -> bool {
        caller == owner || self.batch_owner(caller) == self.batch_owner(owner)
    }

    /// Finds a file that this caller may see, and that has not expired.
    pub fn file_for(&self, caller: BatchOwner, id: FileId, now_s: u64) -> Option<&FileRecord> {
        let file = self.batches.files.get(&id);
        file.filter(|file| self.is_same_owner(caller, file.owner) && now_s < file.expires_s)
    }

    pub fn job_for(&self, caller: BatchOwner, id: BatchId) -> Option<&JobRecord> {
        let job = self.batches.jobs.get(&id);
        job.filter(|job| self.is_same_owner(caller, job.spec.owner))
    }

    /// Lists the files that [`Self::file_for`] finds, newest first.
    pub fn files_for(&self, caller: BatchOwner, now_s: u64) -> Vec<(FileId, &FileRecord)> {
        let ids = self.batches.files.keys();
        let mut files: Vec<_> =
            ids.filter_map(|id| Some((*id, self.file_for(caller, *id, now_s)?))).collect();
        files.sort_by_key(|(_, file)| Reverse(file.number));
        files
    }

    /// Lists the jobs that this caller may see, newest first.
    pub fn jobs_for(&self, caller: BatchOwner) -> Vec<(BatchId, &JobRecord)> {
        let ids = self.batches.jobs.keys();
        let mut jobs: Vec<_> = ids.filter_map(|id| Some((*id, self.job_for(caller, *id)?))).collect();
        jobs.sort_by_key(|(_, job)| Reverse(job.number));
        jobs
    }
}
