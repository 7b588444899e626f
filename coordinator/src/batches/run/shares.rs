//! Shares the lines in flight among owners, and among the jobs of each owner.

use std::collections::BTreeMap;

use pomona_common::{BatchId, BatchOwner, ModelName, Pools, limits};

/// The nodes that a line may run on. Jobs with the same destination share one window.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Destination {
    /// `None` if the model does not exist.
    pub(super) model: Option<ModelName>,
    pub(super) pools: Pools,
}

/// A job's request to start its next line.
#[derive(Debug, Clone)]
pub(super) struct Demand {
    pub(super) owner: BatchOwner,
    pub(super) destination: Destination,
    /// Lines that the destination takes at once.
    pub(super) window: u32,
    /// Lines that all jobs may run at once.
    pub(super) cluster_limit: u32,
    /// Lines that the owner may run at once.
    pub(super) owner_limit: u32,
    pub(super) bytes: u64,
}

#[derive(Debug)]
struct Share {
    /// The latest one.
    demand: Demand,
    is_waiting: bool,
    lines: u32,
    bytes: u64,
    /// Number of its latest start among those of all jobs.
    last_start: u64,
}

#[derive(Debug, Default)]
pub(super) struct Shares {
    jobs: BTreeMap<BatchId, Share>,
    starts: u64,
}

impl Shares {
    /// Records a job's demand, and counts the line as started if it is that job's turn.
    pub(super) fn try_start(&mut self, id: BatchId, demand: Demand) -> bool {
        let share = self.jobs.entry(id).or_insert_with(|| Share {
            demand: demand.clone(),
            is_waiting: true,
            lines: 0,
            bytes: 0,
            last_start: 0,
        });
        (share.demand, share.is_waiting) = (demand, true);
        let is_next = self.next_job() == Some(id);
        if let Some(share) = self.jobs.get_mut(&id).filter(|_| is_next) {
            self.starts += 1;
            share.last_start = self.starts;
            share.lines += 1;
            share.bytes += share.demand.bytes;
        }
        is_next
    }

    /// Records that a job has no line to start now.
    pub(super) fn withdraw(&mut self, id: BatchId) {
        self.jobs.entry(id).and_modify(|share| share.is_waiting = false);
    }

    pub(super) fn release(&mut self, id: BatchId, bytes: u64) {
        if let Some(share) = self.jobs.get_mut(&id) {
            share.lines = share.lines.saturating_sub(1);
            share.bytes = share.bytes.saturating_sub(bytes);
        }
    }

    pub(super) fn remove(&mut self, id: BatchId) {
        self.jobs.remove(&id);
    }

    /// The job that may start a line: of the owner with the fewest lines, the job with the fewest. A job whose line does
    /// not fit in memory is passed over if it has its part of that memory. Otherwise the others wait, so that it does
    /// not starve.
    pub(super) fn next_job(&self) -> Option<BatchId> {
        let lines = self.lines(|_| true);
        let in_flight: u64 = self.jobs.values().map(|share| share.bytes).sum();
        let fits =
            |share: &Share| lines == 0 || in_flight + share.demand.bytes <= limits::JOB_BYTES_IN_FLIGHT;

        let active = self.jobs.values().filter(|share| share.is_waiting || share.lines > 0).count() as u64;
        let lacks_its_part = |share: &Share| {
            share.lines == 0 || (share.bytes + share.demand.bytes) * active <= limits::JOB_BYTES_IN_FLIGHT
        };

        let waiting = self.jobs.iter().filter(|(_, share)| share.is_waiting);
        let eligible = waiting.filter(|(_, share)| fits(share) || lacks_its_part(share));
        let (_, id, does_fit) =
            eligible.filter_map(|(id, share)| Some((self.rank(share, lines)?, *id, fits(share)))).min()?;
        does_fit.then_some(id)
    }

    /// Sort key of a job; `None` if its window or a limit is full.
    fn rank(&self, share: &Share, all_lines: u32) -> Option<(u32, u64, u32, u64)> {
        let demand = &share.demand;
        let of_owner = self.lines(|other| other.owner == demand.owner);
        let at_destination = self.lines(|other| other.destination == demand.destination);
        let owned = self.jobs.values().filter(|other| other.demand.owner == demand.owner);
        let owner_start = owned.map(|other| other.last_start).max().unwrap_or(0);
        let has_room = at_destination < demand.window
            && of_owner < demand.owner_limit
            && all_lines < demand.cluster_limit;
        has_room.then_some((of_owner, owner_start, share.lines, share.last_start))
    }

    fn lines(&self, counts: impl Fn(&Demand) -> bool) -> u32 {
        let counted = self.jobs.values().filter(|share| counts(&share.demand));
        counted.map(|share| share.lines).sum()
    }
}

#[cfg(test)]
mod tests {
    use pomona_common::KeyId;

    use super::*;

    fn demand(key: u128, window: u32) -> Demand {
        Demand {
            owner: BatchOwner::Key(KeyId::from_bits(key)),
            destination: Destination { model: None, pools: Pools::default() },
            window,
            cluster_limit: 900,
            owner_limit: u32::MAX,
            bytes: 1,
        }
    }

    fn id(job: usize) -> BatchId {
        BatchId::from_bits(job as u128)
    }

    /// Starts lines until no job can, and returns the number that each one started.
    fn fill(shares: &mut Shares, demands: &[Demand]) -> Vec<u32> {
        let mut started = vec![0; demands.len()];
        for _ in 0..1000 {
            for (job, demand) in demands.iter().enumerate() {
                started[job] += u32::from(shares.try_start(id(job), demand.clone()));
            }
        }
        assert_eq!(shares.next_job(), None);
        started
    }

    #[test]
    fn owners_share_a_window_equally_whatever_their_number_of_jobs() {
        let demands = [demand(1, 12), demand(1, 12), demand(1, 12), demand(2, 12)];
        assert_eq!(fill(&mut Shares::default(), &demands), [2, 2, 2, 6]);
    }

    #[test]
    fn a_later_job_gets_the_slots_that_come_free() {
        let (mut shares, demands) = (Shares::default(), [demand(1, 10), demand(2, 10)]);
        assert_eq!(fill(&mut shares, &demands[..1]), [10]);
        assert_eq!(fill(&mut shares, &demands), [0, 0]);
        (0..7).for_each(|_| shares.release(id(0), 1));
        assert_eq!(fill(&mut shares, &demands), [2, 5]);
        shares.remove(id(0));
        assert_eq!(shares.next_job(), Some(id(1)));
        shares.withdraw(id(1));
        assert_eq!(shares.next_job(), None);
    }

    #[test]
    fn owners_take_turns_at_a_single_slot() {
        let (mut shares, demands) = (Shares::default(), [demand(1, 1), demand(1, 1), demand(2, 1)]);
        let mut order = Vec::new();
        for _ in 0..6 {
            let job = fill(&mut shares, &demands).iter().position(|lines| *lines == 1);
            shares.release(id(job.unwrap()), 1);
            order.extend(job);
        }
        assert_eq!(order, [0, 2, 1, 2, 0, 2]);
    }

    #[test]
    fn each_model_has_its_own_window_within_the_limits() {
        let mut demands = [demand(1, 4), demand(2, 10), demand(3, 10)];
        demands[0].destination.model = Some("other".parse().unwrap());
        demands[1].owner_limit = 2;
        assert_eq!(fill(&mut Shares::default(), &demands), [4, 2, 8]);
        let all = fill(&mut Shares::default(), &[demand(1, u32::MAX)]);
        assert_eq!(all, [900]);
    }

    #[test]
    fn a_line_beyond_the_memory_bound_runs_alone() {
        let (mut shares, mut demands) = (Shares::default(), [demand(1, 10), demand(2, 10)]);
        demands[0].bytes = limits::JOB_BYTES_IN_FLIGHT / 3;
        demands[1].bytes = limits::JOB_BYTES_IN_FLIGHT * 2;
        assert_eq!(fill(&mut shares, &demands[..1]), [3]);
        for expected in [[0, 0], [0, 0], [0, 0], [0, 1]] {
            assert_eq!(fill(&mut shares, &demands), expected);
            shares.release(id(0), demands[0].bytes);
        }
    }

    #[test]
    fn a_job_of_large_lines_gets_its_part_of_the_memory_from_smaller_ones() {
        let (mut shares, mut demands) = (Shares::default(), [demand(1, 500), demand(2, 500)]);
        demands[0].bytes = limits::JOB_BYTES_IN_FLIGHT / 64;
        demands[1].bytes = limits::JOB_BYTES_IN_FLIGHT / 16;
        assert_eq!(fill(&mut shares, &demands[..1]), [64]);
        assert_eq!(fill(&mut shares, &demands), [0, 0]);

        for _ in 0..64 {
            shares.release(id(0), demands[0].bytes);
            fill(&mut shares, &demands);
        }
        assert_eq!([0, 1].map(|job| shares.jobs[&id(job)].lines), [32, 8]);
    }

    #[test]
    fn a_job_of_large_lines_leaves_the_other_slots_to_small_ones() {
        let (mut shares, mut demands) = (Shares::default(), [demand(1, 90), demand(2, 90)]);
        demands[0].bytes = limits::JOB_BYTES_IN_FLIGHT * 2 / 5;
        assert_eq!(fill(&mut shares, &demands), [2, 88]);

        shares.release(id(0), demands[0].bytes);
        assert_eq!(fill(&mut shares, &demands), [1, 0]);
    }
}
