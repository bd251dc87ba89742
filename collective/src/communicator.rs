//! The interface of a process group.
//!
//! Calls block. Every rank must make the same calls in the same order, from one thread.
//! Point-to-point messages are part of that order: entering a collective while a peer still has to
//! send or receive an earlier message is an error. Such a collective may happen to succeed if it
//! needs no data from that peer, but callers must not rely on this.
//!
//! Mismatched calls, a peer's death and an abort all fail the group permanently, and every later
//! call returns the same error. The job then forms a new group with a new *generation* number.

use std::time::Duration;

use api_job::{Generation, Name, Rank, Secret};

use crate::abort::AbortHandle;
use crate::buffer::{Buffer, BufferMut};
use crate::call::ReduceOp;
use crate::error::CollectiveError;
use crate::flight::FlightRecorder;
use crate::sums::lane_tree::{LaneTree, Subtree};

/// How ranks on one host reach each other.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Transport {
    /// Shared memory if possible, otherwise TCP.
    #[default]
    Auto,
    /// Only shared memory. A group that spans hosts or cannot share memory is rejected.
    Shared,
    /// Only TCP, even within a host.
    Tcp,
}

/// How the ranks exchange data. All ranks of a group must use the same protocol. Results have the
/// same bits with each.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Protocol {
    /// Every rank connects to every other. The buffers are smaller, so a job falls back to this
    /// protocol after a GPU has run out of memory.
    Flat,
    /// Exchanges follow the hosts, and the ranks of a large group connect only to the peers that
    /// they use. A reduction over TCP keeps enough data in flight to fill a link with a long round
    /// trip.
    #[default]
    Hierarchical,
}

/// The settings that a rank needs to join a group.
#[derive(Clone, Debug)]
pub struct GroupOptions {
    /// The job.
    pub job: Name,
    /// The group's name within the job, such as `world`, `data` or `pipeline`.
    pub group: String,
    /// The job's generation. Peers from other generations are rejected.
    pub generation: Generation,
    /// This process's rank.
    pub rank: Rank,
    /// Number of processes.
    pub world_size: u32,
    /// The secret that proves membership. Only this generation's ranks know it.
    pub secret: Secret,
    /// How long to wait for all peers.
    pub connect_timeout: Duration,
    /// How ranks on one host reach each other.
    pub transport: Transport,
    /// Identifies this host. Ranks with the same value try to share memory. Defaults to
    /// [`crate::local_host_id`].
    pub host: Option<String>,
    /// The version of the exchanges. Subgroups inherit it.
    pub protocol: Protocol,
}

/// The name and members of a subgroup.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct SubgroupSpec {
    /// The name used in logs and errors.
    pub name: String,
    /// The members, as ranks of the parent group in ascending order.
    pub ranks: Vec<u32>,
}

/// The sum of some of a rank's lanes. A lane is a fixed slice of the global batch. Lanes are added
/// in a fixed binary tree, and a partial sum covers one subtree.
#[derive(Clone, Copy, Debug)]
pub struct PartialSum<'a> {
    /// The lanes that were summed.
    pub subtree: Subtree,
    /// The sum, with the same length as the result.
    pub data: Buffer<'a>,
}

/// A process group.
pub trait Communicator: Send {
    /// Returns this process's rank in the group.
    fn rank(&self) -> Rank;

    /// Returns the number of processes in the group.
    fn world_size(&self) -> u32;

    /// Returns the job generation that the group belongs to.
    fn generation(&self) -> Generation;

    /// Returns the group's name.
    fn name(&self) -> &str;

    /// Returns the version of the exchanges, which is the same on all members.
    fn protocol(&self) -> Protocol;

    /// Returns each member's host, numbered by first appearance. The result is the same on all
    /// members. A member whose host is unknown counts as a host of its own, as do all members of a
    /// group with [`Protocol::Flat`] and [`Transport::Tcp`].
    fn host_ids(&self) -> Vec<u32>;

    /// Reduces `buffer` over all ranks, in place; the result has the same bits on every rank.
    /// The order is that of a [`LaneTree`] with one lane per rank.
    ///
    /// # Errors
    /// See [`CollectiveError`]; this is the same for every method below.
    fn all_reduce(&mut self, buffer: BufferMut<'_>, op: ReduceOp) -> Result<(), CollectiveError>;

    /// Reduces `input` over all ranks; each gets its own chunk of the result.
    ///
    /// `output` is as long as this rank's [`crate::chunk_range`] of `input`.
    fn reduce_scatter(
        &mut self,
        input: Buffer<'_>,
        output: BufferMut<'_>,
        op: ReduceOp,
    ) -> Result<(), CollectiveError>;

    /// Copies every rank's chunk into `output`, on every rank.
    ///
    /// `input` is as long as this rank's [`crate::chunk_range`] of `output`.
    fn all_gather(
        &mut self,
        input: Buffer<'_>,
        output: BufferMut<'_>,
    ) -> Result<(), CollectiveError>;

    /// Sends the p-th part of `input` to rank p, and receives the p-th part of `output` from rank
    /// p. Both buffers have the same length, which must be a multiple of the world size; all parts
    /// are equal.
    fn all_to_all(
        &mut self,
        input: Buffer<'_>,
        output: BufferMut<'_>,
    ) -> Result<(), CollectiveError>;

    /// Copies `root`'s buffer to every rank.
    fn broadcast(&mut self, buffer: BufferMut<'_>, root: Rank) -> Result<(), CollectiveError>;

    /// Sends to one rank, which must call [`Communicator::recv`] with the same type and length.
    ///
    /// Returns when the buffer can be reused, which may be before the peer has received it. Two
    /// ranks can send up to 256 MiB to each other at the same time: a rank that is blocked in a
    /// send stores what it receives meanwhile.
    fn send(&mut self, buffer: Buffer<'_>, to: Rank) -> Result<(), CollectiveError>;

    /// Receives what `from` sends to this rank.
    fn recv(&mut self, buffer: BufferMut<'_>, from: Rank) -> Result<(), CollectiveError>;

    /// Blocks until every rank has reached the barrier.
    fn barrier(&mut self) -> Result<(), CollectiveError>;

    /// Gathers a small, variable-length payload from each rank. Every rank gets all payloads, in
    /// rank order.
    ///
    /// A rank can send at most 4 MiB, and at most 256 MiB divided by the world size.
    fn gather_bytes(&mut self, local_bytes: &[u8]) -> Result<Vec<Vec<u8>>, CollectiveError>;

    /// Sums over all lanes in the order of `tree`. The result is on every rank, and has the same
    /// bits for every number of ranks from 1 to the number of lanes.
    ///
    /// `partials` holds the sums of this rank's subtrees in lane order, each as long as `output`.
    /// To list the subtrees, pass the result of [`LaneTree::lanes_of`] to
    /// [`LaneTree::owned_subtrees`].
    fn reduce_lanes(
        &mut self,
        tree: &LaneTree,
        partials: &[PartialSum<'_>],
        output: BufferMut<'_>,
    ) -> Result<(), CollectiveError>;

    /// Forms subgroups with their own connections. Every rank calls this with its own subgroup.
    ///
    /// The failure of a subgroup does not affect this group. Aborting this group does not abort its
    /// subgroups either, so keep each subgroup's abort handle too.
    fn subgroup(&mut self, group: &SubgroupSpec) -> Result<Box<dyn Communicator>, CollectiveError>;

    /// Returns a handle that can abort blocked calls from any thread.
    fn abort_handle(&self) -> AbortHandle;

    /// Returns the recorder that logs the group's recent operations, and each member's rank in the
    /// job.
    fn flight_recorder(&self) -> (&FlightRecorder, &[Rank]);
}
