//! Verdicts of acceptance runs, tickets and monthly reports. Pure: values in, documents out.
#![forbid(unsafe_code)]

pub mod acceptance;
mod costs;
pub mod document;
pub mod finance;
pub mod gate_ticket;
pub mod options;
pub mod prices;
pub mod sheet;
pub mod ticket;
