//! One rank of a job: the step loop, its parallelism, optimisers, data order and checkpoints.
//!
//! It decides nothing about placement or generations; it does what its assignment says and reports.
//! The numeric promise of the project lives here: the final weights depend on the job, not on the
//! number of ranks or on how often they died.
//!
//! The ranks form a mesh of pipeline stages, data-parallel groups and tensor groups (`parallel/mesh.rs`). Checkpoints and models
//! always describe whole tensors, so a job can continue on another mesh. If no other rank has the same part of the state, a rank
//! on another host keeps a copy. That keeper applies the gradient as the owner does, so no step copies the state.

mod channels;
pub mod check;
mod checkpoints;
mod data_plane;
mod device;
mod error;
mod parallel;
mod rank;
mod recovery;
mod self_test;
mod settings;
mod state;
#[cfg(test)]
mod testing;
mod train;

pub use channels::localize_selected;
pub use data_plane::{DataPlaneError, tcp_options};
pub use device::ON_PROCESSOR;
pub use error::TrainError;
pub use rank::run_rank;
pub use self_test::run_self_test;
pub use train::End;

// Every operation allocates and frees tensors. The system's allocator returns large ones to the
// kernel each time, and the kernel has to zero the memory again. It is chosen here because the
// crate of the program is not optimised.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;
