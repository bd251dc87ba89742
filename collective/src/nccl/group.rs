//! Collectives on one group of GPUs. An *exchange* is one launched NCCL operation.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};

use api_job::Rank;
use cuda::{Buffer, Element, Event, Gpu};

use crate::buffer::ElementType;
use crate::call::{CallSignature as Logged, Operation, ReduceOp};
use crate::checks::invalid_call;
use crate::error::CollectiveResult;
use crate::nccl::comm::{NcclCall, NcclComm};
use crate::nccl::exchanges::Exchanges;
use crate::nccl::gpu_schedule::{DEFAULT_PIECE_LEN, ScheduleCache};
use crate::nccl::progress::{GroupFlightLog, LaunchedExchange};
use crate::sums::format::SumFormat;

/// The GPU counterpart of a CPU group. Cheap to clone. Only the compute thread may launch
/// exchanges.
///
/// An exchange never modifies a buffer that has other references. All exchanges fail once this
/// rank's [`Exchanges`] has failed.
#[derive(Clone)]
pub struct NcclGroup {
    pub(super) exchanges: Exchanges,
    comm: Arc<NcclComm>,
    flight_log: Arc<GroupFlightLog>,
    pub(super) rank: u32,
    pub(super) world_size: u32,
    /// Cached addition orders for deterministic sums, keyed by the number of lanes (slices of the
    /// batch).
    pub(super) addition_plans: Arc<Mutex<HashMap<u32, Buffer<u32>>>>,
    /// Each rank's host.
    pub(super) host_ids: Arc<[u32]>,
    pub(super) schedules: Arc<Mutex<ScheduleCache>>,
    /// See [`DEFAULT_PIECE_LEN`].
    pub(super) piece_len: usize,
    /// How the ordered sums read their buffers.
    pub(super) sum_format: SumFormat,
}

/// A launched exchange. Taking or dropping it makes the compute stream wait for the exchange.
#[must_use = "dropping an exchange immediately prevents it from overlapping with GPU compute"]
pub struct PendingExchange<T = f32> {
    gpu: Gpu,
    done_event: Arc<Event>,
    results: Vec<Buffer<T>>,
    /// Keeps alive the other buffers that the exchange uses.
    _keep_alive: Box<dyn Send + Sync>,
}

impl<T> PendingExchange<T> {
    /// Returns the results, which are valid for work enqueued afterwards. Does not block the host.
    pub fn take(mut self) -> Vec<Buffer<T>> {
        std::mem::take(&mut self.results)
    }
}

impl<T> Drop for PendingExchange<T> {
    fn drop(&mut self) {
        // Make the compute stream wait for the exchange before its buffers are freed. Errors are
        // ignored here: if the GPU has failed, the next call reports it.
        let _ = cuda::catch(|| self.gpu.compute_stream().wait_for_event(&self.done_event));
    }
}

/// Returns the input buffer for an in-place sum, or a new buffer if the input is shared.
pub(super) fn sum_output_buffer(input: &Buffer) -> Buffer {
    if input.is_unique() { input.clone() } else { input.gpu().alloc_uninit(input.len()) }
}

/// Describes a sum for the flight recorder, the log of recent operations.
pub(super) fn describe_sum(operation: Operation, len: usize) -> Logged {
    Logged::with_elements(operation, ElementType::F32, len).with_reduction(ReduceOp::Sum)
}

impl NcclGroup {
    pub(super) fn new(
        exchanges: Exchanges,
        comm: Arc<NcclComm>,
        flight_log: GroupFlightLog,
        rank: u32,
        host_ids: Vec<u32>,
    ) -> Self {
        Self {
            exchanges,
            comm,
            flight_log: Arc::new(flight_log),
            rank,
            world_size: host_ids.len() as u32,
            addition_plans: Arc::default(),
            host_ids: host_ids.into(),
            schedules: Arc::default(),
            piece_len: DEFAULT_PIECE_LEN,
            sum_format: SumFormat::F32,
        }
    }

    /// Returns this process's rank in the group.
    pub fn rank(&self) -> Rank {
        Rank(self.rank)
    }

    /// Returns the number of processes.
    pub fn world_size(&self) -> u32 {
        self.world_size
    }

    /// Adds up the buffers of all ranks, in an order that NCCL chooses.
    pub fn all_reduce(&self, input: Buffer) -> CollectiveResult<PendingExchange> {
        let output = sum_output_buffer(&input);
        let log_entry = describe_sum(Operation::AllReduce, input.len());
        self.start_exchange(
            log_entry,
            vec![output.clone()],
            vec![NcclCall::AllReduce(input, output)],
        )
    }

    /// Adds up the buffers of all ranks, in an order that NCCL chooses, and gives rank i the i-th of
    /// equal parts.
    pub fn reduce_scatter(&self, input: Buffer) -> CollectiveResult<PendingExchange> {
        let shard_len = self.equal_part_len("reduce_scatter", input.len())?;
        let output: Buffer = self.exchanges.gpu().alloc_uninit(shard_len);
        let log_entry = describe_sum(Operation::ReduceScatter, input.len());
        self.start_exchange(
            log_entry,
            vec![output.clone()],
            vec![NcclCall::ReduceScatter(input, output)],
        )
    }

    /// Concatenates the buffers of all ranks, which must have equal lengths.
    pub fn all_gather<T: Element>(&self, input: Buffer<T>) -> CollectiveResult<PendingExchange<T>> {
        let output = self.exchanges.gpu().alloc_uninit(input.len() * self.world_size as usize);
        let log_entry = Logged::without_data(Operation::AllGather);
        self.start_exchange(
            log_entry,
            vec![output.clone()],
            vec![NcclCall::AllGather(input, output)],
        )
    }

    /// Splits `input` into equal parts, sends part i to rank i, and receives part i from it.
    pub fn all_to_all<T: Element>(&self, input: Buffer<T>) -> CollectiveResult<PendingExchange<T>> {
        let len = input.len();
        let part_len = self.equal_part_len("all_to_all", len)?;

        let output = self.exchanges.gpu().alloc_uninit(len);
        let calls = (0..self.world_size).flat_map(|peer| {
            let part = part_len * peer as usize..part_len * (peer as usize + 1);
            [
                NcclCall::Send(input.view(part.clone()), peer),
                NcclCall::Receive(output.view(part), peer),
            ]
        });
        self.start_exchange(
            Logged::without_data(Operation::AllToAll),
            vec![output.clone()],
            calls.collect(),
        )
    }

    /// Sends buffers while receiving buffers of the given lengths, which become the results.
    /// Messages between two ranks arrive in order.
    ///
    /// Every rank must call this, even with nothing to transfer, because the flight recorder
    /// numbers it as a collective.
    pub fn send_receive<T: Element>(
        &self,
        sends: Vec<(Rank, Buffer<T>)>,
        receives: &[(Rank, usize)],
    ) -> CollectiveResult<PendingExchange<T>> {
        let mut peers =
            sends.iter().map(|send| send.0).chain(receives.iter().map(|receive| receive.0));
        if let Some(peer) = peers.find(|peer| peer.0 >= self.world_size) {
            let message = format!("{peer} is not below the world size of {}", self.world_size);
            return invalid_call("send_receive", message);
        }

        let gpu = self.exchanges.gpu();
        let results: Vec<_> = receives.iter().map(|(_, len)| gpu.alloc_uninit(*len)).collect();
        let sends = sends.into_iter().map(|(to, buffer)| NcclCall::Send(buffer, to.0));
        let receives = results.iter().zip(receives);
        let receives =
            receives.map(|(buffer, (from, _))| NcclCall::Receive(buffer.clone(), from.0));
        let calls = sends.chain(receives).collect();
        self.start_exchange(Logged::without_data(Operation::SendReceive), results, calls)
    }

    fn equal_part_len(&self, call: &str, len: usize) -> CollectiveResult<usize> {
        let world_size = self.world_size as usize;
        if !len.is_multiple_of(world_size) {
            let message = format!("{len} elements cannot be split into {world_size} equal parts");
            return invalid_call(call, message);
        }
        Ok(len / world_size)
    }

    fn start_exchange<T: Element>(
        &self,
        log_entry: Logged,
        results: Vec<Buffer<T>>,
        calls: Vec<NcclCall<T>>,
    ) -> CollectiveResult<PendingExchange<T>> {
        self.enqueue_after_compute(log_entry, results, calls, |calls| self.launch(calls))
    }

    /// Calls `enqueue` to add work to the communication stream, after all compute so far. That work
    /// may use only `results` and `resources`, which are already allocated.
    pub(super) fn enqueue_after_compute<T, Resources: Send + Sync + 'static>(
        &self,
        log_entry: Logged,
        results: Vec<Buffer<T>>,
        resources: Resources,
        enqueue: impl FnOnce(&Resources) -> CollectiveResult<()>,
    ) -> CollectiveResult<PendingExchange<T>> {
        self.exchanges.check()?;

        let gpu = self.exchanges.gpu();
        let inputs_ready = gpu.compute_stream().record_event();
        gpu.communication_stream().wait_for_event(&inputs_ready);

        let enqueue_result = enqueue(&resources);
        let done_event = Arc::new(gpu.communication_stream().record_event());
        self.exchanges.track_exchange(LaunchedExchange::new(
            self.flight_log.clone(),
            log_entry,
            inputs_ready,
            done_event.clone(),
        ));

        // Create the handle even on error. Some work may already be in the stream, and dropping the
        // handle orders later compute after that work.
        let pending =
            PendingExchange { gpu, done_event, results, _keep_alive: Box::new(resources) };
        enqueue_result.map(|()| pending)
    }

    /// Blocks until the calls are enqueued in the stream.
    pub(super) fn launch<T: Element>(&self, calls: &[NcclCall<T>]) -> CollectiveResult<()> {
        let stream = self.exchanges.gpu().communication_stream();
        stream.traced(
            || self.comm.describe(calls),
            || self.exchanges.wait_until_ready(&self.comm, self.comm.start_launch(calls, stream)),
        )
    }
}
