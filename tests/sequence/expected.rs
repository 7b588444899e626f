//! The cluster as its operator expects it after each step. Pure.

use std::collections::BTreeMap;

use crate::step::{Kind, MODELS, Step};

pub(crate) type Limit = (&'static str, u64);

/// Keeps a key's jobs running through several steps.
const FIRST_LIMIT: Limit = ("concurrency", 12);
const LIMITS: [Limit; 3] = [("concurrency", 8), ("requests_per_minute", 600), ("tokens_per_minute", 50_000)];

/// A machine's part in the cluster. Each one runs a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Part {
    Coordinator,
    FormerCoordinator,
    Rack,
    Laptop,
    /// A laptop with an operator's grant.
    Operator,
    Rented,
}

impl Part {
    pub(crate) fn operates(self) -> bool {
        matches!(self, Self::Coordinator | Self::Operator)
    }
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Status {
    #[default]
    Absent,
    Wanted,
    /// Removed after the backup that was restored: the catalogue may list it. Also a model whose machines are down.
    Unknown,
}

#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Model {
    pub(crate) status: Status,
    pub(crate) version: usize,
    /// The machine of the last pull, the only one that is sure to store this version.
    pub(crate) source: usize,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct Key {
    /// Position of its secret among all that were shown.
    pub(crate) secret: usize,
    /// The limit that was set last.
    pub(crate) limit: Limit,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct Job {
    pub(crate) model: usize,
    /// The machine whose endpoint took it, and its owner if it has no key.
    pub(crate) machine: usize,
    pub(crate) key: Option<usize>,
    pub(crate) is_cancelled: bool,
    /// False once a machine was out of reach, or without a second one that is no laptop: the job then has one copy.
    has_two_copies: bool,
}

#[derive(Debug, Clone, Default)]
pub(crate) struct Expected {
    pub(crate) machines: BTreeMap<usize, Part>,
    pub(crate) away: Option<usize>,
    pub(crate) drained: Option<usize>,
    pub(crate) models: [Model; MODELS.len()],
    pub(crate) keys: BTreeMap<usize, Key>,
    pub(crate) jobs: BTreeMap<usize, Job>,
    /// The machine of the last backup, and the cluster at that time. A change of members outdates it.
    pub(crate) backup: Option<(usize, Box<Self>)>,
    pub(crate) has_lost_disk: bool,
    pub(crate) machine_count: usize,
    pub(crate) secret_count: usize,
    job_count: usize,
}

impl Expected {
    /// One machine with the first model.
    pub(crate) fn founded() -> Self {
        let mut expected = Self::default();
        expected.add(Part::Coordinator);
        expected.pull(0, 0);
        expected
    }

    /// The machines that are not away, and have such a part.
    pub(crate) fn present(&self, has_part: impl Fn(Part) -> bool) -> Vec<usize> {
        let mut present = Vec::new();
        for (&machine, &part) in &self.machines {
            if self.away != Some(machine) && has_part(part) {
                present.push(machine);
            }
        }
        present
    }

    /// The present machines that are not rented.
    pub(crate) fn team(&self) -> Vec<usize> {
        self.present(|part| part != Part::Rented)
    }

    pub(crate) fn is_coordinator(&self, machine: usize) -> bool {
        self.machines.get(&machine) == Some(&Part::Coordinator)
    }

    pub(crate) fn coordinator_count(&self) -> usize {
        let parts = self.machines.values();
        parts.filter(|&&part| part == Part::Coordinator).count()
    }

    /// The coordinators whose loss ends the quorum. Of two, either may be the only voter.
    pub(crate) fn majority_with(&self, coordinator: usize) -> Vec<usize> {
        let mut majority = self.present(|part| part == Part::Coordinator);
        majority.sort_by_key(|&other| other != coordinator);
        majority.truncate(2);
        majority
    }

    /// The cluster while these machines are down.
    pub(crate) fn without(&self, down: &[usize]) -> Self {
        let mut rest = self.clone();
        rest.machines.retain(|machine, _| !down.contains(machine));
        for model in &mut rest.models {
            if down.contains(&model.source) || self.drained.is_some() {
                model.status = Status::Unknown;
            }
        }
        rest
    }

    pub(crate) fn wanted_models(&self) -> Vec<usize> {
        let models = 0..MODELS.len();
        models.filter(|&model| self.models[model].status == Status::Wanted).collect::<Vec<_>>()
    }

    pub(crate) fn must_answer(&self, model: usize) -> bool {
        let model = self.models[model];
        model.status == Status::Wanted && self.away != Some(model.source)
    }

    /// Whether an answer of this model that is running at the step must reach its end.
    pub(crate) fn keeps_answer(&self, step: &Step, model: usize) -> bool {
        if step.kind == Kind::RemoveModel {
            return step.subject != model;
        }
        if !step.kind.interrupts() {
            return true;
        }
        let has_other_node = step.subject != self.models[model].source && self.drained.is_none();
        let ends_all = matches!(step.kind, Kind::KillAll | Kind::CutPower);
        has_other_node && !ends_all && !self.is_coordinator(step.subject)
    }

    pub(crate) fn apply(&mut self, step: &Step) {
        let subject = step.subject;
        match step.kind {
            Kind::PullNew | Kind::PullChanged => self.pull(subject, step.at),
            Kind::RemoveModel => self.models[subject].status = Status::Absent,
            Kind::AddRack => self.add(Part::Rack),
            Kind::AddLaptop => self.add(Part::Laptop),
            Kind::AddOperator => self.add(Part::Operator),
            Kind::AddRented => self.add(Part::Rented),
            Kind::AddCoordinator => self.add(Part::Coordinator),
            Kind::Promote => self.set_part(subject, Part::Coordinator),
            Kind::Move => self.set_part(subject, Part::FormerCoordinator),
            Kind::Drain => self.drained = Some(subject),
            Kind::Uncordon => self.drained = None,
            Kind::Evict => {
                self.machines.remove(&subject);
                self.drained = None;
            }
            Kind::Backup => {
                self.backup = None;
                self.backup = Some((step.at, Box::new(self.clone())));
            }
            Kind::Restore => self.restore(),
            Kind::CreateKey => self.issue_secret(subject, FIRST_LIMIT),
            Kind::RotateKey => self.issue_secret(subject, self.keys[&subject].limit),
            Kind::LimitKey => self.keys.get_mut(&subject).unwrap().limit = step.choose(&LIMITS).unwrap(),
            Kind::RevokeKey => {
                self.keys.remove(&subject);
                self.jobs.retain(|_, job| job.key != Some(subject));
            }
            Kind::SwitchOff | Kind::FallAsleep => self.away = Some(subject),
            Kind::Return => self.away = None,
            Kind::Submit | Kind::SubmitWithKey => self.submit(step),
            Kind::Cancel => self.jobs.get_mut(&subject).unwrap().is_cancelled = true,
            Kind::PullUnchanged
            | Kind::PullBroken
            | Kind::PullWithoutGrant
            | Kind::Restart
            | Kind::Kill
            | Kind::KillAll
            | Kind::Freeze
            | Kind::Mistake
            | Kind::CommandWithoutGrant
            | Kind::LoseQuorum
            | Kind::JumpClock
            | Kind::CutPower
            | Kind::FillDisk
            | Kind::GoPrivate
            | Kind::FormerCoordinator
            | Kind::Stall
            | Kind::FailGpu
            | Kind::RecoveredCopy
            | Kind::LoseDatabases
            | Kind::FreezeEngine
            | Kind::CutFollower
            | Kind::SignalCommand => {}
        }
        if step.kind.changes_members() {
            self.backup = None;
        }
        if step.kind.interrupts() {
            for job in self.jobs.values_mut() {
                job.has_two_copies = false;
            }
        }
    }

    fn pull(&mut self, model: usize, source: usize) {
        self.models[model] =
            Model { status: Status::Wanted, version: self.models[model].version + 1, source };
    }

    fn add(&mut self, part: Part) {
        self.set_part(self.machine_count, part);
        self.machine_count += 1;
    }

    fn set_part(&mut self, machine: usize, part: Part) {
        self.machines.insert(machine, part);
    }

    fn issue_secret(&mut self, key: usize, limit: Limit) {
        let secret = self.secret_count;
        self.keys.insert(key, Key { secret, limit });
        self.secret_count += 1;
    }

    fn submit(&mut self, step: &Step) {
        let keys: Vec<_> = self.keys.keys().copied().collect();
        let job = Job {
            model: step.subject,
            machine: step.at,
            key: step.choose(&keys).filter(|_| step.kind == Kind::SubmitWithKey),
            is_cancelled: false,
            has_two_copies: self.away.is_none()
                && self.present(|part| matches!(part, Part::Coordinator | Part::Rack)).len() > 1,
        };
        self.jobs.insert(self.job_count, job);
        self.job_count += 1;
    }

    /// The only coordinator goes back to the backup; one of several catches up. The wanted models are pulled again.
    fn restore(&mut self) {
        let (machine, backup) = self.backup.take().unwrap();
        self.has_lost_disk = true;
        for model in &mut self.models {
            model.source = machine;
        }
        if self.coordinator_count() > 1 {
            self.jobs.retain(|_, job| job.has_two_copies);
            return;
        }
        self.jobs.retain(|number, _| backup.jobs.get(number).is_some_and(|job| job.has_two_copies));
        for (model, former) in self.models.iter_mut().zip(backup.models) {
            if model.status == Status::Absent && former.status == Status::Wanted {
                model.status = Status::Unknown;
            }
        }
        let latest = std::mem::replace(&mut self.keys, backup.keys);
        // Another of the team's machines remembers the revocations, and the leader repeats them.
        if self.team().len() > 1 {
            self.keys.retain(|key, _| latest.contains_key(key));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn after(steps: &[(Kind, usize)]) -> Expected {
        let mut expected = Expected::founded();
        for &(kind, subject) in steps {
            expected.apply(&Step { kind, at: 0, subject, variant: 0 });
        }
        expected
    }

    #[test]
    fn only_the_sole_coordinator_goes_back_to_its_backup() {
        for (second, jobs, secret) in [(Kind::AddRack, vec![0], 0), (Kind::AddCoordinator, vec![0, 1], 1)] {
            let expected = after(&[
                (second, 1),
                (Kind::CreateKey, 0),
                (Kind::Submit, 0),
                (Kind::Backup, 0),
                (Kind::Submit, 0),
                (Kind::RotateKey, 0),
                (Kind::PullChanged, 0),
                (Kind::Restore, 0),
            ]);
            assert_eq!(expected.jobs.keys().copied().collect::<Vec<_>>(), jobs);
            assert_eq!(expected.keys[&0].secret, secret);
            assert_eq!(expected.models[0].version, 2);
        }
    }

    #[test]
    fn a_restore_revives_a_revoked_key_only_if_no_machine_of_the_team_remembers() {
        for (second, keys) in [(Kind::AddRack, 0), (Kind::AddRented, 1)] {
            let steps = [
                (second, 1),
                (Kind::CreateKey, 0),
                (Kind::Backup, 0),
                (Kind::RevokeKey, 0),
                (Kind::Restore, 0),
            ];
            assert_eq!(after(&steps).keys.len(), keys);
        }
    }

    #[test]
    fn a_revocation_ends_only_the_jobs_of_its_key() {
        let expected =
            after(&[(Kind::CreateKey, 0), (Kind::SubmitWithKey, 0), (Kind::Submit, 0), (Kind::RevokeKey, 0)]);
        assert_eq!(expected.jobs.keys().copied().collect::<Vec<_>>(), [1]);
    }
}
