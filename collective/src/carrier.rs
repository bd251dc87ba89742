//! How the data of a group's calls is moved, and how its ranks agree on it.

use crate::call::CallSite;
use crate::communicator::{GroupOptions, Transport};
use crate::error::CollectiveError;
use crate::hosts::Hosts;
use crate::mixed::Mixed;
use crate::shared::Shared;
use crate::tcp::peers::Peers;

/// What moves the data of calls. There are always connections too.
#[derive(Debug)]
pub(crate) enum Carrier {
    /// Only the connections.
    Sockets,
    /// Shared memory: all ranks are on one host.
    Memory(Shared),
    /// Shared memory inside a host, connections between hosts.
    Mixed(Mixed),
}

impl Carrier {
    /// Chooses the same on all ranks: shared memory if there are hosts with several ranks and all
    /// of them can share memory, otherwise connections.
    pub(crate) fn agree(
        peers: &mut Peers,
        options: &GroupOptions,
    ) -> Result<Self, CollectiveError> {
        if peers.world == 1 || options.transport == Transport::Tcp {
            return Ok(Self::Sockets);
        }
        let host = options.host.clone().or_else(this_host);
        let names = peers.exchange_setup(0, host.unwrap_or_default().as_bytes())?;
        let hosts = Hosts::of(&names, peers.rank);
        let only_memory = options.transport == Transport::Shared;
        let reason = if hosts.are_apart() || (only_memory && !hosts.is_one()) {
            "its ranks are on several hosts".to_owned()
        } else {
            match Shared::join(peers, hosts.here())? {
                Ok(shared) if hosts.is_one() => return Ok(Self::Memory(shared)),
                Ok(shared) => return Ok(Self::Mixed(Mixed::new(shared, hosts))),
                Err(reason) => reason,
            }
        };
        if only_memory {
            let message = format!("shared memory was asked for, but {reason}");
            return Err(CollectiveError::InvalidOptions { group: options.group.clone(), message });
        }
        if !hosts.are_apart() {
            let (group, rank) = (&options.group, peers.rank);
            tracing::warn!(%group, rank, %reason, "shared memory cannot be used; using TCP");
        }
        Ok(Self::Sockets)
    }

    /// A collective has ended: shared memory remembers it to compare the next calls.
    pub(crate) fn end_call(&mut self, site: CallSite) {
        match self {
            Self::Sockets => {}
            Self::Memory(shared) => shared.end_call(site),
            Self::Mixed(mixed) => mixed.shared.end_call(site),
        }
    }

    /// Its name.
    pub(crate) fn name(&self) -> &'static str {
        match self {
            Self::Sockets => "tcp",
            Self::Memory(_) => "shm",
            Self::Mixed(_) => "shm+tcp",
        }
    }
}

/// Names this host. Processes with the same name can open each other's descriptors: they run on the
/// same kernel in the same process namespace. Absent if the system does not provide it.
pub fn this_host() -> Option<String> {
    let boot = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
    let namespace = std::fs::read_link("/proc/self/ns/pid").ok()?;
    Some(format!("{} {}", boot.trim(), namespace.display()))
}
