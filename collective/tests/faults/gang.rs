//! Controls the rank processes of a group (the gang) from the test. Each group that they form has a
//! new generation number.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use collective::Transport;

use crate::message::{RankCommand, RankReport, monotonic_now};
use crate::network::VirtualNetwork;
use crate::plan::transport_name;
use crate::process::RankProcess;

pub struct TestGang {
    /// Ordered by rank.
    pub members: Vec<RankProcess>,
    /// The shared memory inodes of all groups so far.
    pub segment_inodes: BTreeSet<u64>,
    transport: Transport,
    /// The most descriptors that any rank has needed for a group.
    max_descriptors: usize,
}

impl TestGang {
    /// Starts the ranks, each in its own namespace if there is a network.
    pub fn start(world_size: u32, transport: Transport, network: Option<&VirtualNetwork>) -> Self {
        let start = |rank| match network {
            None => RankProcess::start(None, IpAddr::V4(Ipv4Addr::LOCALHOST)),
            Some(network) => {
                RankProcess::start(Some(&network.namespace(rank)), VirtualNetwork::address(rank))
            }
        };
        let mut members: Vec<RankProcess> = (0..world_size).map(start).collect();
        members.iter_mut().for_each(RankProcess::wait_until_ready);
        Self { members, segment_inodes: BTreeSet::new(), transport, max_descriptors: 0 }
    }

    /// Forms the next group; returns how long each rank took.
    pub fn form_group(&mut self, generation: u64) -> Vec<Duration> {
        let peers = self.listen();
        (0..self.members.len()).for_each(|rank| self.join(generation, rank, &peers));
        self.wait_until_formed()
    }

    /// Forms the next group while a rank from an older generation tries to join.
    pub fn form_group_rejecting_stale_rank(
        &mut self,
        stale_process: &mut RankProcess,
        generation: u64,
        stale_generation: u64,
    ) {
        let peers = self.listen();
        let mut stale_peers = peers.clone();
        let stale_rank = peers.len() - 1;
        stale_peers[stale_rank] = stale_process.listen();

        // Only rank 0 starts, so that the group is still forming when the stale rank is rejected.
        self.join(generation, 0, &peers);
        stale_process.send(&form_command(
            stale_generation,
            stale_rank,
            &stale_peers,
            self.transport,
        ));
        match stale_process.receive() {
            RankReport::FormFailed { error } => {
                let was_rejected = error
                    .contains(&format!("generation g{stale_generation}, expected g{generation}"));
                assert!(was_rejected, "{error}");
            }
            report => panic!("a stale rank is in the group: {report:?}"),
        }

        (1..self.members.len()).for_each(|rank| self.join(generation, rank, &peers));
        self.wait_until_formed();
    }

    /// Runs an all-reduce, whose result the ranks check.
    pub fn check_all_reduce(&mut self) {
        self.members.iter_mut().for_each(|rank| rank.send(&RankCommand::Sum));
        for rank in &self.members {
            let report = rank.receive();
            assert!(matches!(report, RankReport::Summed), "{report:?}");
        }
    }

    /// Sends an abort to all ranks, as the coordinator would; returns the time.
    pub fn abort(&mut self, reason: &str) -> Duration {
        let aborted_at = monotonic_now();
        let command = RankCommand::Abort { reason: reason.to_owned() };
        self.members.iter_mut().for_each(|rank| rank.send(&command));
        aborted_at
    }

    /// Makes all ranks leave the group, and checks that they leak nothing.
    pub fn leave(&mut self) {
        self.members.iter_mut().for_each(|rank| rank.send(&RankCommand::Leave));
        for rank in &mut self.members {
            let report = rank.receive();
            assert!(matches!(report, RankReport::Left), "{report:?}");
            rank.assert_no_leaks();
        }
    }

    fn listen(&mut self) -> Vec<SocketAddr> {
        self.members.iter_mut().map(RankProcess::listen).collect()
    }

    fn join(&mut self, generation: u64, rank: usize, peers: &[SocketAddr]) {
        self.members[rank].send(&form_command(generation, rank, peers, self.transport));
    }

    /// Waits until all ranks have formed the group, and checks its transport and resource use.
    fn wait_until_formed(&mut self) -> Vec<Duration> {
        let (expected_transport, expected_segments) = match (self.transport, self.members.len()) {
            (_, 1) | (Transport::Tcp, _) => ("tcp", 0),
            (Transport::Shared, _) | (Transport::Auto, 2) => ("shm", 1),
            // `Auto` simulates two ranks per host. Each host has one shared memory segment, even a
            // host with a single rank.
            (Transport::Auto, ranks) => ("shm+tcp", ranks.div_ceil(2)),
        };

        let mut formation_times = Vec::new();
        for rank in &self.members {
            match rank.receive() {
                RankReport::Formed { elapsed: formation_time, transport } => {
                    assert_eq!(transport, expected_transport);
                    formation_times.push(formation_time);
                }
                report => panic!("expected a group, found {report:?}"),
            }
        }

        let is_first_group = self.max_descriptors == 0;
        let mut segment_inodes = BTreeSet::new();
        for rank in &mut self.members {
            let snapshot = rank.snapshot_resources();
            let descriptors = rank.group_descriptor_count(&snapshot);
            assert!(
                is_first_group || descriptors <= self.max_descriptors,
                "descriptors leak: {snapshot:?}"
            );
            self.max_descriptors = self.max_descriptors.max(descriptors);
            segment_inodes.extend(snapshot.segments);
        }

        assert_eq!(segment_inodes.len(), expected_segments, "one piece of memory per host");
        assert!(self.segment_inodes.is_disjoint(&segment_inodes), "a new group has new memory");
        self.segment_inodes.extend(segment_inodes);
        formation_times
    }
}

fn form_command(
    generation: u64,
    rank: usize,
    peers: &[SocketAddr],
    transport: Transport,
) -> RankCommand {
    let transport = transport_name(transport).to_owned();
    RankCommand::Form { generation, rank: rank as u32, peers: peers.to_vec(), transport }
}
