//! The exchanges of one group of GPUs.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};

use api_job::Rank;
use cuda::{Buffer, Element, Event, Gpu};

use crate::buffer::ElementType;
use crate::call::{Call as Logged, Operation, ReduceOp};
use crate::checks::invalid;
use crate::error::Outcome;
use crate::nccl::comm::{Call, Comm};
use crate::nccl::exchanges::Exchanges;
use crate::nccl::progress::{Launched, Track};

/// The GPUs of the ranks of a CPU group; cheap to clone. Only the thread that computes may begin exchanges.
///
/// An exchange changes no memory that anything else shares. Each fails if the [`Exchanges`] have failed.
#[derive(Clone)]
pub struct NcclGroup {
    pub(super) exchanges: Exchanges,
    comm: Arc<Comm>,
    track: Arc<Track>,
    pub(super) rank: u32,
    pub(super) world: u32,
    /// The additions of a sum, by its number of lanes.
    pub(super) plans: Arc<Mutex<HashMap<u32, Buffer<u32>>>>,
}

/// An exchange that has been launched. When it is taken or dropped, the GPU computes on only after the exchange.
#[must_use = "the GPU computes nothing beside an exchange that is dropped at once"]
pub struct Pending<T = f32> {
    gpu: Gpu,
    end: Arc<Event>,
    results: Vec<Buffer<T>>,
    /// Whatever else the exchange reads or writes.
    _kept: Box<dyn Send + Sync>,
}

impl<T> Pending<T> {
    /// The results, for work that is enqueued from now on. The host does not wait.
    pub fn take(mut self) -> Vec<Buffer<T>> {
        std::mem::take(&mut self.results)
    }
}

impl<T> Drop for Pending<T> {
    fn drop(&mut self) {
        // Before the buffers are freed. If the GPU has failed, the next call says so.
        let _ = cuda::catch(|| self.gpu.compute().after(&self.end));
    }
}

/// Where a sum goes: into its input, unless something else shares that.
pub(super) fn place_of_sum(input: &Buffer) -> Buffer {
    if input.is_unique() { input.clone() } else { input.gpu().unwritten(input.len()) }
}

/// A sum, for the flight log.
pub(super) fn logged_sum(operation: Operation, len: usize) -> Logged {
    Logged::over(operation, ElementType::F32, len).reducing(ReduceOp::Sum)
}

impl NcclGroup {
    pub(super) fn new(
        exchanges: Exchanges,
        comm: Arc<Comm>,
        track: Track,
        rank: u32,
        world: u32,
    ) -> Self {
        Self { exchanges, comm, track: Arc::new(track), rank, world, plans: Arc::default() }
    }

    /// This process, in this group.
    pub fn rank(&self) -> Rank {
        Rank(self.rank)
    }

    /// Number of processes.
    pub fn world_size(&self) -> u32 {
        self.world
    }

    /// Adds up the buffers of all ranks, in an order that NCCL chooses.
    pub fn all_reduce(&self, input: Buffer) -> Outcome<Pending> {
        let output = place_of_sum(&input);
        let logged = logged_sum(Operation::AllReduce, input.len());
        self.exchange(logged, vec![output.clone()], vec![Call::AllReduce(input, output)])
    }

    /// Puts the equally long buffers of all ranks one after another.
    pub fn all_gather<T: Element>(&self, input: Buffer<T>) -> Outcome<Pending<T>> {
        let output = self.exchanges.gpu().unwritten(input.len() * self.world as usize);
        let logged = Logged::plain(Operation::AllGather);
        self.exchange(logged, vec![output.clone()], vec![Call::AllGather(input, output)])
    }

    /// Sends the i-th of equal parts to rank i, and receives the i-th part from it.
    pub fn all_to_all<T: Element>(&self, input: Buffer<T>) -> Outcome<Pending<T>> {
        let (len, world) = (input.len(), self.world as usize);
        if !len.is_multiple_of(world) {
            return invalid("all_to_all", format!("{len} elements are not {world} equal parts"));
        }
        let output = self.exchanges.gpu().unwritten(len);
        let calls = (0..self.world).flat_map(|peer| {
            let part = len / world * peer as usize..len / world * (peer as usize + 1);
            [Call::Send(input.view(part.clone()), peer), Call::Receive(output.view(part), peer)]
        });
        self.exchange(Logged::plain(Operation::AllToAll), vec![output.clone()], calls.collect())
    }

    /// Sends buffers, and at the same time receives buffers of these lengths, which are the results. Between two ranks,
    /// they arrive in order. The flight log expects that all ranks call it, if only with nothing to do.
    pub fn send_receive<T: Element>(
        &self,
        sends: Vec<(Rank, Buffer<T>)>,
        receives: &[(Rank, usize)],
    ) -> Outcome<Pending<T>> {
        let mut peers = sends.iter().map(|send| send.0).chain(receives.iter().map(|one| one.0));
        if let Some(peer) = peers.find(|peer| peer.0 >= self.world) {
            let message = format!("{peer} is not below the world size of {}", self.world);
            return invalid("send_receive", message);
        }
        let gpu = self.exchanges.gpu();
        let results: Vec<_> = receives.iter().map(|(_, len)| gpu.unwritten(*len)).collect();
        let sends = sends.into_iter().map(|(to, buffer)| Call::Send(buffer, to.0));
        let receives = results.iter().zip(receives);
        let receives = receives.map(|(buffer, (from, _))| Call::Receive(buffer.clone(), from.0));
        let calls = sends.chain(receives).collect();
        self.exchange(Logged::plain(Operation::SendReceive), results, calls)
    }

    fn exchange<T: Element>(
        &self,
        logged: Logged,
        results: Vec<Buffer<T>>,
        calls: Vec<Call<T>>,
    ) -> Outcome<Pending<T>> {
        self.after_compute(logged, results, calls, |calls| self.launch(calls))
    }

    /// Lets `enqueue` add to the stream of the exchanges. It may use only `results` and `kept`, which exist by now.
    pub(super) fn after_compute<T, Kept: Send + Sync + 'static>(
        &self,
        logged: Logged,
        results: Vec<Buffer<T>>,
        kept: Kept,
        enqueue: impl FnOnce(&Kept) -> Outcome<()>,
    ) -> Outcome<Pending<T>> {
        self.exchanges.check()?;
        let gpu = self.exchanges.gpu();
        let ready = gpu.compute().record();
        gpu.exchanges().after(&ready);
        let enqueued = enqueue(&kept);
        let end = Arc::new(gpu.exchanges().record());
        self.exchanges.expect(Launched::new(self.track.clone(), logged, ready, end.clone()));
        // Also after an error, because a part may be in the stream.
        let pending = Pending { gpu, end, results, _kept: Box::new(kept) };
        enqueued.map(|()| pending)
    }

    /// Returns when the calls are in the stream.
    pub(super) fn launch<T: Element>(&self, calls: &[Call<T>]) -> Outcome<()> {
        let begun = self.comm.begin_launch(calls, self.exchanges.gpu().exchanges());
        self.exchanges.complete(&self.comm, begun)
    }
}
