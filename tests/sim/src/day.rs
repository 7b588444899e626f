//! A working day of a team: eight laptops with a person each and four Mac minis, under Pomona and under others.
//! With coding agents, the team has Macs of several chips, and versions of Pomona's own rules are compared.

pub mod agents;
pub mod capacity;
mod case;
pub mod conversation;
pub mod figures;
pub mod fleet;
pub mod kept;
pub mod load;
pub mod mixed;
pub mod people;
pub mod report;
mod run;
pub mod traces;
pub mod turns;

pub use case::Case;
pub use run::run;
