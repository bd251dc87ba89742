//! For tests in the repository: stand-ins for NVIDIA's libraries, which compute on the processor (`tests/gpu`).

use std::path::PathBuf;
use std::process::Command;

use crate::{Gpu, Libraries};

/// The folder of the stand-ins, for [`crate::library::FOLDERS_VARIABLE`]. They are built if their source has changed.
pub fn stand_ins() -> PathBuf {
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/gpu/build");
    let built = Command::new("bash").arg(script).output().expect("bash runs");
    assert!(built.status.success(), "{}", String::from_utf8_lossy(&built.stderr));
    String::from_utf8_lossy(&built.stdout).trim().into()
}

/// The first GPU of the stand-ins.
pub fn gpu() -> Gpu {
    let libraries = Libraries::open(vec![stand_ins()]).expect("the stand-ins open");
    Gpu::open(libraries, 0).expect("they have a GPU")
}
