//! A network namespace for a test. It has only loopback, and no route to any other host.

use std::fs::File;
use std::process::Command;

use nix::sched::{CloneFlags, setns, unshare};

use super::run;

/// Moves the thread back to its previous network namespace on drop.
pub struct NetworkNamespaceGuard(File);

/// Moves this thread, and all threads and processes that it starts later, into a new network
/// namespace. Call this first in a test that runs tasks after `cluster roles on --strict`. Returns
/// `None` without root, in which case the test is skipped.
pub fn enter_network_namespace() -> Option<NetworkNamespaceGuard> {
    let previous_namespace = File::open("/proc/thread-self/ns/net").expect("a network namespace");
    if let Err(error) = unshare(CloneFlags::CLONE_NEWNET) {
        eprintln!("SKIPPED: cannot create a network namespace, which needs root: {error}");
        return None;
    }

    let network = NetworkNamespaceGuard(previous_namespace);
    network.run_ip("link set lo up");
    Some(network)
}

impl NetworkNamespaceGuard {
    /// Adds an IP address to this namespace, for example for a mock metadata service.
    pub fn add_address(&self, address: &str) {
        // Skipping duplicate address detection makes an IPv6 address usable immediately.
        let nodad_flag = if address.contains(':') { " nodad" } else { "" };
        self.run_ip(&format!("address add {address} dev lo{nodad_flag}"));
    }

    fn run_ip(&self, args: &str) {
        run(Command::new("ip").args(args.split(' '))).expect_code(0);
    }
}

impl Drop for NetworkNamespaceGuard {
    fn drop(&mut self) {
        // The next test may get the same thread.
        let _ = setns(&self.0, CloneFlags::CLONE_NEWNET);
    }
}
