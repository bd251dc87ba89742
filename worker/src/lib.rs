//! The worker, which runs once per host. It starts ranks (training processes), serving replicas and
//! user commands, saves their output, reports how they exit, and cleans up after its own previous
//! run.
//!
//! The leading coordinator makes all decisions, and this crate uses no tensor or GPU library. Ranks
//! keep running while no coordinator is reachable.
//!
//! The worker retains important reports until the leader has committed them. It exchanges JSON
//! lines with each rank over a socket that is the rank's standard input, and the rank exits when
//! that socket closes. Each process's log lines and metric points carry sequence numbers and finish
//! with an end marker, so readers can detect missing data.

#![deny(unsafe_code)]

mod binary;
mod credentials;
mod descriptors;
mod error;
mod exec;
mod file_copy;
mod host;
mod model_server;
pub mod offload;
mod output;
mod paths;
mod prometheus;
mod provenance;
mod rules;
mod session;
mod setup;
mod snapshots;
mod stores;
mod tasks;
mod tenant;
mod tracking;
mod worker;
mod working;

pub use api::terminal::strip_escapes;
pub use binary::copy::{add_binary_to_code, binary_build_id, is_burn_program};
pub use binary::header::is_binary;
pub use error::WorkerError;
pub use exec::arguments::{is_shell, shell_script_index};
pub use exec::{
    DownloadReport, ExecError, Executor, PythonSupport, check_python_support, download_packages,
    is_mpi, read_requirement_files, serve_channels, start_on_host,
};
pub use host::capabilities::{print_missing_capabilities, probe_capabilities};
pub use host::health::{GpuTestError, SelfTestError, test_first_gpu};
pub use host::heap::keep_heap_small;
pub use host::locked_memory::LockedMemory;
pub use host::network::nccl_environment;
pub use host::procfs;
pub use host::resources::detect_local_resources;
pub use model_server::{MODEL_SERVER_FILE, parse_model_server};
pub use provenance::code::{IGNORE_FILE, source_files};
pub use tasks::app::has_issued_keys;
pub use tasks::program::standalone::StandaloneWorkspace;
pub use tenant::built_in::confine;
pub use worker::{Worker, WorkerOptions};
pub use working::{ContestedFile, keep_best_files};
