//! The leader role of a coordinator: feeds inputs to the state machine in `coordinator_core` and
//! executes its decisions.

pub(crate) mod adopt;
pub(crate) mod attempts;
mod changed_data;
pub(crate) mod commands;
pub(crate) mod cost;
pub(crate) mod epoch;
pub(crate) mod gc;
mod hub_tokens;
pub(crate) mod leader_loop;
pub(crate) mod leadership;
pub(crate) mod secrets;
pub(crate) mod shared_store;
pub(crate) mod tasks;
pub(crate) mod term;
pub(crate) mod watch;
