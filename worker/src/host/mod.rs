//! This host: its resources, its health, and notices that it will go away.

pub(crate) mod capabilities;
pub(crate) mod cgroup;
pub(crate) mod diagnostics;
pub(crate) mod folder;
pub(crate) mod gpu_use;
pub(crate) mod health;
pub(crate) mod heap;
pub(crate) mod leave;
pub(crate) mod locked_memory;
pub(crate) mod network;
pub(crate) mod notice;
pub(crate) mod overlay_disk;
pub mod procfs;
pub(crate) mod resources;
pub(crate) mod store_check;
pub(crate) mod usage;
