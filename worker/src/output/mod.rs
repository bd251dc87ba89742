//! Forwards task output and reports to the leader and the store.

pub(crate) mod archive;
pub(crate) mod capture;
pub(crate) mod flight;
pub(crate) mod hardware_error;
pub(crate) mod last_error;
pub(crate) mod lines;
pub(crate) mod metrics;
pub(crate) mod spool;
pub(crate) mod tail;
mod warnings;
