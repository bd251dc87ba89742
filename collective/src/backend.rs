//! Negotiates the transport that carries a group's data.

use crate::call::NumberedCall;
use crate::communicator::{GroupOptions, Protocol, Transport};
use crate::error::CollectiveError;
use crate::hosts::{HostTopology, number_hosts};
use crate::mixed::MixedTransport;
use crate::shared::SharedMemory;
use crate::tcp::peers::PeerMesh;

/// The transport that carries a group's data. The TCP connections stay open in every case.
#[derive(Debug)]
pub(crate) enum TransportBackend {
    /// TCP only.
    Tcp,
    /// Shared memory: all ranks are on one host.
    SharedMemory(SharedMemory),
    /// Shared memory within a host, and TCP between hosts.
    Mixed(MixedTransport),
}

impl TransportBackend {
    /// Picks the same transport on all ranks. Ranks on the same host use shared memory, provided
    /// that this works on every host with several ranks. Otherwise all ranks use TCP.
    pub(crate) fn negotiate(
        peers: &mut PeerMesh,
        options: &GroupOptions,
    ) -> Result<Self, CollectiveError> {
        peers.protocol = options.protocol;
        let is_tcp_only = options.transport == Transport::Tcp;
        if peers.world_size == 1 || (is_tcp_only && options.protocol == Protocol::Flat) {
            return Ok(Self::Tcp);
        }

        let host = options.host.clone().or_else(local_host_id);
        // Round 0 of the setup exchange collects every rank's host id.
        let host_names = peers.exchange_setup(0, host.unwrap_or_default().as_bytes())?;
        peers.host_ids = number_hosts(&host_names);
        if is_tcp_only {
            return Ok(Self::Tcp);
        }

        let hosts = HostTopology::from_host_names(&host_names, peers.rank);
        let requires_shared_memory = options.transport == Transport::Shared;
        let fallback_reason = if hosts.has_one_rank_per_host()
            || (requires_shared_memory && !hosts.is_single_host())
        {
            "its ranks are on several hosts".to_owned()
        } else {
            match SharedMemory::join(peers, hosts.local_ranks())? {
                Ok(shared) if hosts.is_single_host() => return Ok(Self::SharedMemory(shared)),
                Ok(shared) => return Ok(Self::Mixed(MixedTransport::new(shared, hosts))),
                Err(reason) => reason,
            }
        };

        if requires_shared_memory {
            let message = format!("shared memory was requested, but {fallback_reason}");
            return Err(CollectiveError::InvalidOptions { group: options.group.clone(), message });
        }
        if !hosts.has_one_rank_per_host() {
            let group = &options.group;
            let rank = peers.rank;
            tracing::warn!(%group, rank, reason = %fallback_reason, "shared memory cannot be used; using TCP");
        }
        Ok(Self::Tcp)
    }

    /// Records a finished collective in the history that shared memory uses to detect mismatched
    /// calls.
    pub(crate) fn finish_call(&mut self, call: NumberedCall) {
        match self {
            Self::Tcp => {}
            Self::SharedMemory(shared) => shared.finish_call(call),
            Self::Mixed(mixed) => mixed.shared.finish_call(call),
        }
    }

    pub(crate) fn name(&self) -> &'static str {
        match self {
            Self::Tcp => "tcp",
            Self::SharedMemory(_) => "shm",
            Self::Mixed(_) => "shm+tcp",
        }
    }
}

/// Returns an ID for this host, or `None` if the system does not provide one. Processes with the
/// same ID share a kernel and a PID namespace, so they can open each other's file descriptors.
///
/// Processes with different values of `COHORT_HOST_LABEL` get different IDs. Tests and benchmarks
/// set it for each worker, so that workers on one machine count as separate hosts.
pub fn local_host_id() -> Option<String> {
    let boot_id = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
    let namespace = std::fs::read_link("/proc/self/ns/pid").ok()?;
    let host_id = format!("{} {}", boot_id.trim(), namespace.display());

    match std::env::var("COHORT_HOST_LABEL") {
        Ok(label) => Some(format!("{host_id} {label}")),
        Err(_) => Some(host_id),
    }
}
