//! Chooses whether a built-in model runs on the GPU or the CPU.

use api::protocol::control::ControlSocket;
use api::protocol::session::{RankReport, ServeAssignment};
use cuda::{Gpu, Libraries, Source};

use crate::error::ServeError;

/// Opens the first GPU visible to this process.
///
/// # Errors
/// If there is none, or it cannot be used.
pub fn open_gpu() -> Result<Gpu, ServeError> {
    let gpu = Gpu::open(Libraries::from_environment()?, 0)?;
    // Test the kernel compiler now. A model compiles its kernels while loading, too late to fall
    // back to the CPU.
    gpu.load(&Source { name: "probe", text: "KERNEL probe() {}\n" })?;
    Ok(gpu)
}

/// Opens the replica's GPU, if it was granted one. A host without NVIDIA's libraries falls back to
/// the CPU. Logs which device is used.
pub(crate) fn open_replica_gpu(
    assignment: &ServeAssignment,
    control: &ControlSocket,
) -> Option<Gpu> {
    match (assignment.gpus > 0).then(open_gpu) {
        Some(Ok(gpu)) => {
            println!("the model runs on the GPU ({})", gpu.properties().name);
            return Some(gpu);
        }
        Some(Err(error)) => {
            let text = format!("the model runs on the CPU, not on its GPU: {error}");
            eprintln!("cluster: warning: {text}");
            // Report the warning only for a batch transform. A warning stays on the workload's
            // record, so an endpoint would still show it after this replica is gone.
            if assignment.transform_shard.is_some() {
                let _ = control.report(&RankReport::Warning { text });
            }
        }
        None => println!("the model runs on the CPU"),
    }
    None
}
