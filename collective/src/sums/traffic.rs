//! Counts the bytes that each rank sends in a GPU collective, without running it.
//!
//! Every function takes each rank's host, and returns each rank's bytes. NCCL's own collectives
//! count as one ring that visits the hosts in turn. That gives a host's network traffic to its last
//! rank, whereas NCCL spreads it over several rings, so add up a host's ranks to estimate a time.

use std::iter::Sum;
use std::ops::Add;

use crate::sums::lane_tree::{LaneTree, Subtree};
use crate::sums::scatter::{HostLayout, host_subtrees};

/// Up to this length, skipping the all-gather on one host saves more time than the extra bytes cost.
const MAX_UNSHARDED_LEN: usize = 16 * 1024;
/// The alignment in f32 elements. NCCL is fastest on multiples of 16 bytes.
pub(crate) const ALIGNMENT: usize = 4;

/// Bytes sent to other ranks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Traffic {
    /// Bytes sent to ranks on the sender's host.
    pub inside_hosts: u64,
    /// Bytes sent to ranks on other hosts.
    pub between_hosts: u64,
}

impl Add for Traffic {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self {
            inside_hosts: self.inside_hosts + other.inside_hosts,
            between_hosts: self.between_hosts + other.between_hosts,
        }
    }
}

impl Sum for Traffic {
    fn sum<I: Iterator<Item = Self>>(parts: I) -> Self {
        parts.fold(Self::default(), Add::add)
    }
}

/// Counts [`crate::nccl::NcclGroup::reduce_lanes`] of `len` elements.
pub fn reduce_lanes(tree: &LaneTree, host_ids: &[u32], len: usize) -> Vec<Traffic> {
    let world_size = host_ids.len();
    let shard_len = if spans_hosts(host_ids) {
        padded_shard_len(len, world_size)
    } else {
        single_host_shard_len(len, world_size)
    };
    let remainder_len = len.saturating_sub(shard_len * world_size);

    let subtrees_by_rank = tree.subtrees_by_rank(world_size as u32);
    let scattered = scatter_lanes(tree, &subtrees_by_rank, host_ids, shard_len + remainder_len);
    let gathered = all_gather(host_ids, f32_bytes(shard_len));
    scattered.into_iter().zip(gathered).map(|(scatter, gather)| scatter + gather).collect()
}

/// Counts [`crate::nccl::NcclGroup::scatter_lanes`], or [`crate::scatter_lanes`] on CPUs without
/// the padding of its all-to-all.
pub fn scatter_lanes(
    tree: &LaneTree,
    subtrees_by_rank: &[Vec<Subtree>],
    host_ids: &[u32],
    shard_len: usize,
) -> Vec<Traffic> {
    let world_size = host_ids.len();
    let layout = HostLayout::new(host_ids);
    let mut traffic = vec![Traffic::default(); world_size];

    for host in &layout.hosts {
        let host_sum_count = host_subtrees(tree, subtrees_by_rank, host).len();
        for (&rank, relayed_shards) in host.iter().zip(layout.relayed_shards(host)) {
            let to_relays = subtrees_by_rank[rank].len() * (world_size - relayed_shards.len());
            let to_owners = host_sum_count * (relayed_shards.len() - 1);
            traffic[rank] = Traffic {
                inside_hosts: f32_bytes(to_relays * shard_len),
                between_hosts: f32_bytes(to_owners * shard_len),
            };
        }
    }
    traffic
}

/// Counts NCCL's all-gather, to which each rank contributes `shard_bytes`.
pub fn all_gather(host_ids: &[u32], shard_bytes: u64) -> Vec<Traffic> {
    ring(host_ids, (host_ids.len() as u64 - 1) * shard_bytes)
}

/// Counts NCCL's reduce-scatter, which leaves each rank `shard_len` elements.
pub fn reduce_scatter(host_ids: &[u32], shard_len: usize) -> Vec<Traffic> {
    all_gather(host_ids, f32_bytes(shard_len))
}

/// Counts NCCL's all-reduce of `len` elements.
pub fn all_reduce(host_ids: &[u32], len: usize) -> Vec<Traffic> {
    let world_size = host_ids.len() as u64;
    ring(host_ids, 2 * (world_size - 1) * f32_bytes(len) / world_size)
}

/// Counts a ring in which each rank sends `bytes` to the next one.
fn ring(host_ids: &[u32], bytes: u64) -> Vec<Traffic> {
    let mut traffic = vec![Traffic { inside_hosts: bytes, between_hosts: 0 }; host_ids.len()];
    if spans_hosts(host_ids) {
        for last_rank in HostLayout::new(host_ids).hosts.iter().filter_map(|host| host.last()) {
            traffic[*last_rank] = Traffic { inside_hosts: 0, between_hosts: bytes };
        }
    }
    traffic
}

fn f32_bytes(len: usize) -> u64 {
    (len * size_of::<f32>()) as u64
}

pub(crate) fn spans_hosts(host_ids: &[u32]) -> bool {
    host_ids.iter().any(|host_id| *host_id != host_ids[0])
}

/// Returns the shard length of an ordered sum across hosts, which pads the buffer.
pub(crate) fn padded_shard_len(len: usize, world_size: usize) -> usize {
    len.div_ceil(world_size).next_multiple_of(ALIGNMENT)
}

/// Returns the shard length of an ordered sum on one host, where every rank sums the remainder.
pub(crate) fn single_host_shard_len(len: usize, world_size: usize) -> usize {
    if len <= MAX_UNSHARDED_LEN { 0 } else { len / world_size / ALIGNMENT * ALIGNMENT }
}
