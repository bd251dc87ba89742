//! The interface of a process group.
//!
//! Calls block. Every rank must make the same calls in the same order, from one thread. Messages
//! are part of that order: it is an error if a rank comes to a collective while a peer still has to
//! send or receive an earlier message. Such an error may go unnoticed if the collective needs no
//! data from that peer; programs must not rely on it. Calls that differ, the death of a peer and an
//! abort are errors. After an error the group cannot be used any more, and every later call returns
//! the same error; a new group (of a new generation) replaces it.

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
    /// Only shared memory: a group that spans hosts or cannot share memory is refused.
    Shared,
    /// Only TCP, also on one host.
    Tcp,
}

/// What a rank needs to join a group.
#[derive(Clone, Debug)]
pub struct GroupOptions {
    /// The job.
    pub job: Name,
    /// Which of the job's groups: `world`, `data`, `pipeline` …
    pub group: String,
    /// The generation of the gang; peers of another one are refused.
    pub generation: Generation,
    /// This process.
    pub rank: Rank,
    /// Number of processes.
    pub world_size: u32,
    /// Only the ranks of this generation know it: with it they prove that they belong to the group.
    pub secret: Secret,
    /// How long to wait for all peers.
    pub connect_timeout: Duration,
    /// How ranks on one host reach each other.
    pub transport: Transport,
    /// Names this host; ranks with the same name try to share memory. Absent: the name consists of
    /// the kernel's boot id and the process namespace.
    pub host: Option<String>,
}

/// A subgroup.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Group {
    /// Its name in logs and errors.
    pub name: String,
    /// Its members, as ranks of the parent group in ascending order.
    pub ranks: Vec<u32>,
}

/// The sum of one subtree of lanes that a rank owns.
#[derive(Clone, Copy, Debug)]
pub struct Partial<'a> {
    /// Which lanes.
    pub subtree: Subtree,
    /// Their sum, as long as the result.
    pub data: Buffer<'a>,
}

/// A process group.
pub trait Communicator: Send {
    /// This process, in this group.
    fn rank(&self) -> Rank;

    /// Number of processes.
    fn world_size(&self) -> u32;

    /// The generation of the gang.
    fn generation(&self) -> Generation;

    /// The name of the group.
    fn name(&self) -> &str;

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

    /// Returns when every rank has called it.
    fn barrier(&mut self) -> Result<(), CollectiveError>;

    /// Gathers small data of any length: every rank gets the data of all, in rank order.
    ///
    /// A rank can send at most 4 MiB, and at most 256 MiB divided by the world size.
    fn gather_bytes(&mut self, mine: &[u8]) -> Result<Vec<Vec<u8>>, CollectiveError>;

    /// Sums over all lanes in the order of `tree`. The result is on every rank, and has the same
    /// bits for every number of ranks from 1 to the number of lanes.
    ///
    /// `partials` are the sums of this rank's subtrees ([`LaneTree::owned_subtrees`] of its
    /// [`LaneTree::lanes_of`]) in lane order, each as long as `output`.
    fn reduce_lanes(
        &mut self,
        tree: &LaneTree,
        partials: &[Partial<'_>],
        output: BufferMut<'_>,
    ) -> Result<(), CollectiveError>;

    /// Forms subgroups with their own connections. All ranks call it, each with the subgroup that
    /// it belongs to. The failure of a subgroup does not affect this group, and an abort of this
    /// group does not abort its subgroups: keep their handles too.
    fn subgroup(&mut self, group: &Group) -> Result<Box<dyn Communicator>, CollectiveError>;

    /// Ends blocked calls, from any thread.
    fn abort_handle(&self) -> AbortHandle;

    /// The log of its calls, and the job's ranks of its members.
    fn flight(&self) -> (&FlightRecorder, &[Rank]);
}
