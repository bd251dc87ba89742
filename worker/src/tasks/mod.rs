//! Starts, supervises and stops task processes.
//!
//! - `ledger` lists the tasks and queues their messages for the leader.
//! - `staged` uploads checkpoints that a program has staged in shared memory.
//! - `stopped` detects processes that a signal has suspended.
//! - `descendants` kills the processes that a task has started.
//! - `strays` kills the processes left by a previous run of this worker.

pub(crate) mod agent;
pub(crate) mod app;
pub(crate) mod context;
pub(crate) mod descendants;
pub(crate) mod ledger;
pub(crate) mod memory;
mod plaintext;
pub(crate) mod process;
pub(crate) mod program;
pub(crate) mod run_folder;
pub(crate) mod saved_files;
pub(crate) mod stacks;
pub(crate) mod staged;
pub(crate) mod stopped;
pub(crate) mod strays;
pub(crate) mod task;
pub(crate) mod threads;
pub(crate) mod warm;
