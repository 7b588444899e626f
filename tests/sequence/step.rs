//! The steps of a sequence.

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Kind {
    PullNew,
    PullChanged,
    PullUnchanged,
    /// A new version with a truncated weight file.
    PullBroken,
    /// A changed model, on a machine that is not an operator's.
    PullWithoutGrant,
    RemoveModel,
    AddRack,
    AddLaptop,
    AddOperator,
    AddRented,
    AddCoordinator,
    /// A node's machine becomes a coordinator.
    Promote,
    Move,
    Drain,
    Uncordon,
    Evict,
    Backup,
    /// The machine of the backup loses its disk, and is restored.
    Restore,
    CreateKey,
    RotateKey,
    LimitKey,
    RevokeKey,
    Restart,
    Kill,
    KillAll,
    /// A machine stands still until it is declared lost.
    Freeze,
    SwitchOff,
    FallAsleep,
    Return,
    Submit,
    SubmitWithKey,
    Cancel,
    /// An operator's command that must be refused.
    Mistake,
    CommandWithoutGrant,
    /// Most coordinators are killed, and started again.
    LoseQuorum,
    /// A machine's clock jumps, and is corrected.
    JumpClock,
    /// All machines die at once, and lose the files that they never synced.
    CutPower,
    /// A machine's disk fills up, and gets room again.
    FillDisk,
    /// An owner declines the team, and uses two private models that do not fit together.
    GoPrivate,
    /// A further coordinator is removed or given up while it is off, misses a revocation, and starts again.
    FormerCoordinator,
    /// A machine stands still for some seconds, while a client asks at another one.
    Stall,
    /// A backup gets a signal, and is repeated.
    SignalCommand,
    /// A machine's GPU runs out of memory at one long prompt, and works again.
    FailGpu,
    /// A coordinator's backup is recovered without a network, and that copy then connects to the cluster.
    RecoveredCopy,
    /// A coordinator's databases are deleted or damaged, so it refuses to start until it is restored.
    LoseDatabases,
    /// A machine's engine stands still until `doctor` names it, while its node runs.
    FreezeEngine,
    /// A coordinator, if possible a follower, loses its link for longer than an election's timeout.
    CutFollower,
}

/// The kinds that every plan has once. Each ends with its remedy, so it changes nothing that an operator expects.
pub(crate) const FAULTS: [Kind; 13] = [
    Kind::LoseQuorum,
    Kind::JumpClock,
    Kind::CutPower,
    Kind::FillDisk,
    Kind::GoPrivate,
    Kind::FormerCoordinator,
    Kind::Stall,
    Kind::SignalCommand,
    Kind::FailGpu,
    Kind::RecoveredCopy,
    Kind::LoseDatabases,
    Kind::FreezeEngine,
    Kind::CutFollower,
];

/// Every other kind with its weight in a draw. Kinds that need an earlier step weigh more.
pub(crate) const KINDS: [(Kind, usize); 34] = [
    (Kind::PullNew, 3),
    (Kind::PullChanged, 7),
    (Kind::PullUnchanged, 2),
    (Kind::PullBroken, 2),
    (Kind::PullWithoutGrant, 3),
    (Kind::RemoveModel, 2),
    (Kind::AddRack, 1),
    (Kind::AddLaptop, 1),
    (Kind::AddOperator, 2),
    (Kind::AddRented, 3),
    (Kind::AddCoordinator, 4),
    (Kind::Promote, 3),
    (Kind::Move, 9),
    (Kind::Drain, 3),
    (Kind::Uncordon, 15),
    (Kind::Evict, 9),
    (Kind::Backup, 5),
    (Kind::Restore, 18),
    (Kind::CreateKey, 1),
    (Kind::RotateKey, 2),
    (Kind::LimitKey, 2),
    (Kind::RevokeKey, 2),
    (Kind::Restart, 2),
    (Kind::Kill, 2),
    (Kind::KillAll, 1),
    (Kind::Freeze, 1),
    (Kind::SwitchOff, 2),
    (Kind::FallAsleep, 2),
    (Kind::Return, 12),
    (Kind::Submit, 1),
    (Kind::SubmitWithKey, 1),
    (Kind::Cancel, 2),
    (Kind::Mistake, 3),
    (Kind::CommandWithoutGrant, 2),
];

impl Kind {
    pub(crate) fn is_pull(self) -> bool {
        matches!(
            self,
            Self::PullNew
                | Self::PullChanged
                | Self::PullUnchanged
                | Self::PullBroken
                | Self::PullWithoutGrant
        )
    }

    pub(crate) fn changes_members(self) -> bool {
        matches!(
            self,
            Self::AddRack
                | Self::AddLaptop
                | Self::AddOperator
                | Self::AddRented
                | Self::AddCoordinator
                | Self::Promote
                | Self::Move
                | Self::Evict
        )
    }

    /// Whether the step ends or freezes the processes of its subject.
    pub(crate) fn interrupts(self) -> bool {
        matches!(
            self,
            Self::Promote
                | Self::Move
                | Self::Evict
                | Self::Restore
                | Self::Restart
                | Self::Kill
                | Self::KillAll
                | Self::Freeze
                | Self::SwitchOff
                | Self::FallAsleep
                | Self::LoseQuorum
                | Self::CutPower
                | Self::GoPrivate
                | Self::FormerCoordinator
                | Self::Stall
                | Self::FailGpu
                | Self::RecoveredCopy
                | Self::LoseDatabases
                | Self::CutFollower
        )
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Step {
    pub(crate) kind: Kind,
    /// The machine that runs the command, or whose endpoint is called.
    pub(crate) at: usize,
    /// The number of the model, machine, key or job that the step acts on.
    pub(crate) subject: usize,
    /// A random number for the remaining choices, such as a limit or an endpoint.
    pub(crate) variant: usize,
}

impl Step {
    pub(crate) fn choose<T: Clone>(&self, choices: &[T]) -> Option<T> {
        choices.get(self.variant % choices.len().max(1)).cloned()
    }
}

pub(crate) const MODELS: [&str; 2] = ["alpha", "beta"];

pub(crate) fn machine_name(machine: usize) -> String {
    format!("m{machine}")
}

pub(crate) fn key_name(key: usize) -> String {
    format!("key{key}")
}
