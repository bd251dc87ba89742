//! Tells a replica that its model is being downloaded or converted, which extends its start
//! deadline. `serve/src/engine.rs` reads the messages.

use std::os::fd::RawFd;
use std::path::PathBuf;

use nix::sys::socket::{MsgFlags, send};

use crate::exec::ExecError;
use crate::exec::cache::{EntryRecipe, HostCache};
use crate::exec::growth::watch_growth;

/// Holds the descriptor of the socket to the replica.
const SOCKET_VARIABLE: &str = "COHORT_SOCKET";

/// Calls [`HostCache::ensure_and_pin`], and reports `activity` while the entry grows. This includes
/// the wait for another replica that is creating the same entry.
pub(super) fn ensure_with_progress(
    cache: &HostCache,
    name: &str,
    recipe: &EntryRecipe,
    activity: &str,
) -> Result<PathBuf, ExecError> {
    let folder = cache.0.join(name);
    if !folder.exists() {
        eprintln!("cluster: {activity}");
    }
    watch_growth(&[&folder], || report(activity), || cache.ensure_and_pin(name, recipe))
}

fn report(activity: &str) {
    let socket = std::env::var(SOCKET_VARIABLE).ok().and_then(|text| text.parse::<RawFd>().ok());
    let Some(socket) = socket else { return };

    let json = serde_json::Value::from(activity).to_string();
    let message = [&(json.len() as u32).to_le_bytes()[..], json.as_bytes()].concat();
    // If the replica is gone, this process is about to be killed.
    let _ = send(socket, &message, MsgFlags::MSG_NOSIGNAL);
}
