//! Test helpers that load the mock NVIDIA libraries from `tests/gpu`, which compute on the CPU.

use std::path::PathBuf;
use std::process::Command;

use crate::{Gpu, Libraries};

/// Builds the mock libraries if their source has changed, and returns their directory for
/// [`crate::library::LIBRARY_DIRS_ENV_VAR`].
pub fn mock_library_dir() -> PathBuf {
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/gpu/build");
    let output = Command::new("bash").arg(script).output().expect("bash runs");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8_lossy(&output.stdout).trim().into()
}

/// Opens the first mock GPU.
pub fn mock_gpu() -> Gpu {
    let libraries = Libraries::open(vec![mock_library_dir()]).expect("the mock libraries load");
    Gpu::open(libraries, 0).expect("the mock libraries report a GPU")
}
