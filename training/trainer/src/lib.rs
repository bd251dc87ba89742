//! Runs one rank of a training job: the step loop, parallelism, optimisers, data order and
//! checkpoints.
//!
//! This crate does not decide placement or generations (a job's successive sets of ranks); it
//! follows its assignment and reports back. It provides Cohort's determinism guarantee: the final
//! weights depend on the job, not on the number of ranks or how often they failed.
//!
//! The ranks form a mesh of pipeline stages, data-parallel groups and tensor groups
//! (`parallel/mesh.rs`). Checkpoints and models always describe whole tensors, so a job can resume
//! on a different mesh. If only one rank holds some part of the state, a rank on another host keeps
//! a backup. The backup rank applies the same gradient as the owner, so the state is never copied
//! during a step.

mod channels;
pub mod check;
mod checkpoints;
mod data_plane;
mod device;
mod earlier_files;
mod error;
mod parallel;
mod rank;
mod recovery;
mod scan;
mod self_test;
mod settings;
mod startup;
mod state;
#[cfg(test)]
mod testing;
mod train;

pub use channels::{localize_channels, open_task, open_task_with_cache, read_channels};
pub use data_plane::{DataPlaneError, tcp_options};
pub use device::USE_CPU_HINT;
pub use error::TrainError;
pub use parallel::step_traffic;
pub use rank::run_rank;
pub use scan::{ScanOptions, ScanReport, scan_data};
pub use self_test::run_self_test;
pub use train::TrainOutcome;

// Use mimalloc, because every operation allocates and frees tensors. The system allocator returns
// large allocations to the kernel, which must then zero the memory again. The allocator is declared
// in this crate so that its calls are optimised in a development build, too.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;
