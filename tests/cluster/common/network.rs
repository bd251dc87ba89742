//! A network namespace for a test. It has only loopback, and no route to any other host.

use std::fs::File;
use std::process::Command;

use nix::sched::{CloneFlags, setns, unshare};

use super::run;

/// The thread returns to its former network when this is dropped.
pub struct OwnNetwork(File);

/// Moves this thread, and the threads and processes that it starts from now on, into a new network. Call it first in a test
/// that runs tasks with `--strict`. `None`: that needs root, and the test is skipped.
pub fn own_network() -> Option<OwnNetwork> {
    let former = File::open("/proc/thread-self/ns/net").expect("a network namespace");
    if let Err(error) = unshare(CloneFlags::CLONE_NEWNET) {
        eprintln!("SKIPPED: cannot create a network namespace, which needs root: {error}");
        return None;
    }
    let network = OwnNetwork(former);
    network.ip("link set lo up");
    Some(network)
}

impl OwnNetwork {
    /// Gives this network another address, such as that of a mock of a metadata service.
    pub fn add_address(&self, address: &str) {
        let usable_at_once = if address.contains(':') { " nodad" } else { "" };
        self.ip(&format!("address add {address} dev lo{usable_at_once}"));
    }

    fn ip(&self, line: &str) {
        run(Command::new("ip").args(line.split(' '))).expect_code(0);
    }
}

impl Drop for OwnNetwork {
    fn drop(&mut self) {
        // The next test may get the same thread.
        let _ = setns(&self.0, CloneFlags::CLONE_NEWNET);
    }
}
