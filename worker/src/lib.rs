//! The worker, one on each host. It starts ranks, replicas and commands as processes, saves their
//! output, reports how they end, and cleans up after a former run of itself.
//!
//! All decisions are the leading coordinator's, and no tensor or GPU library is used here. While no
//! coordinator can be reached, the ranks continue to run.
//!
//! It keeps important reports until the leader has committed them. It exchanges JSON lines with a rank over a socket, the rank's
//! standard input; when that closes, the rank exits. The metric points of a process are one numbered stream, like its log: a hole
//! in the numbers or a missing end marker is a gap, which readers state.

#![deny(unsafe_code)]

mod credentials;
mod descriptors;
mod error;
mod exec;
mod host;
pub mod offload;
mod output;
mod paths;
mod prometheus;
mod provenance;
mod rules;
mod session;
mod setup;
mod stores;
mod tasks;
mod tenant;
mod tracking;
mod worker;
mod working;

pub use api::terminal::plain;
pub use error::WorkerError;
pub use exec::{
    ExecError, Executor, Filled, PythonSupport, fill_folder, is_mpi, python_support, requirements,
    start_on_host,
};
pub use host::health::{GpuTestError, SelfTestError, test_first_gpu};
pub use host::heap::keep_heap_small;
pub use host::locked_memory::LockedMemory;
pub use host::network::nccl_environment;
pub use host::procfs;
pub use provenance::code::{IGNORE_FILE, source_files};
pub use tasks::app::has_issued_keys;
pub use tasks::program::standalone::Standalone;
pub use tenant::built_in::confine;
pub use worker::{Worker, WorkerOptions};
pub use working::{ContestedFile, keep_best_files};
