//! Exchanges between GPUs, over NCCL.
//!
//! The compute thread enqueues all exchanges on one stream, in program order (see `order.rs`). CUDA
//! events synchronize them with the computation, so the host neither waits nor knows whether they
//! succeeded. If any rank aborts, exchanges return garbage, even on ranks that have not learned of
//! the abort. Results are therefore valid only after every rank has synchronized its GPU, passed
//! [`NcclContext::check`], and notified the others.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use api::job::Determinism;
use api::lock;
use collective::nccl::{self, Exchanges, NcclGroup, PendingExchange};
use collective::{CollectiveError, Communicator, SumFormat};
use cuda::{Event, Gpu};
use ops::{Device, FlatBuffer};

use super::peers::Exchange;

/// The longest time allowed without a completed exchange. It is generous because another rank may
/// be compiling, or reading from a slow store.
const STALL_TIMEOUT: Duration = Duration::from_secs(30 * 60);

/// The NCCL state of one rank. It is recreated whenever the job's ranks form a new process group.
pub struct NcclContext {
    exchanges: Exchanges,
    gpu: Gpu,
    determinism: Determinism,
}

/// A rank's connection to the other GPUs of a group.
pub struct NcclConnection {
    group: NcclGroup,
    gpu: Gpu,
    /// Whether sums follow the fixed order described in `data.rs`. Otherwise NCCL picks the fastest
    /// order.
    is_ordered: bool,
    /// The start and end events of each gradient exchange in this step.
    timing_events: Mutex<Vec<(Event, Arc<Event>)>>,
}

/// An exchange on the GPU's stream. When this is dropped, the computation waits for it.
pub struct EnqueuedExchange {
    pending: PendingExchange,
    gpu: Gpu,
    /// The lengths of the results, which are contiguous in one buffer.
    lengths: Vec<usize>,
    /// The elements at the end of the results that the exchange does not produce.
    trailing_zeros: usize,
    /// Set if the exchange is timed.
    end_event: Option<Arc<Event>>,
}

impl NcclContext {
    /// # Errors
    /// Fails if the background thread cannot be started.
    pub fn new(
        library: &nccl::Nccl,
        gpu: Gpu,
        determinism: Determinism,
    ) -> Result<Self, CollectiveError> {
        Ok(Self { exchanges: Exchanges::new(library, gpu, STALL_TIMEOUT)?, gpu, determinism })
    }

    /// Connects a group's GPUs. Every rank in the group must call this.
    ///
    /// # Errors
    /// If NCCL cannot connect them.
    pub fn connect(&self, group: &mut dyn Communicator) -> Result<NcclConnection, CollectiveError> {
        Ok(NcclConnection {
            group: self.exchanges.connect(group)?,
            gpu: self.gpu,
            is_ordered: self.determinism == Determinism::Strict,
            timing_events: Mutex::default(),
        })
    }

    /// Returns an error if any of this rank's exchanges failed or was aborted.
    pub fn check(&self) -> Result<(), CollectiveError> {
        self.exchanges.check()
    }
}

impl NcclConnection {
    /// Enqueues an exchange whose results have the given `lengths`. Inputs in host memory are
    /// uploaded.
    ///
    /// # Errors
    /// If the group has broken.
    pub fn enqueue(
        &self,
        exchange: Exchange,
        mut inputs: Vec<FlatBuffer>,
        lengths: Vec<usize>,
        format: SumFormat,
    ) -> Result<EnqueuedExchange, CollectiveError> {
        let gpu = &self.gpu;
        let group = self.group.clone().with_sum_format(format);
        // NCCL's own reductions would read the words as f32.
        let is_ordered = self.is_ordered || format != SumFormat::F32;
        let rank = group.rank().0 as usize;

        match &exchange {
            Exchange::ScatterLanes(_, subtrees_by_rank) if subtrees_by_rank[rank].is_empty() => {
                // NCCL's reduce-scatter needs a term from every rank.
                let len = inputs[0].len();
                inputs.clear();
                if !is_ordered {
                    inputs.push(FlatBuffer::zeros(len, &Device::Gpu(*gpu)));
                }
            }
            Exchange::SumLanes(..) | Exchange::ScatterLanes(..) if !is_ordered => {
                inputs.split_off(1).into_iter().for_each(|other| inputs[0].accumulate(other));
            }
            // Send a single message, so that NCCL does not split the exchange across kernels.
            Exchange::Swap { .. } => inputs = vec![FlatBuffer::concat(inputs)],
            _ => {}
        }
        let mut inputs: Vec<_> =
            inputs.into_iter().map(|input| input.into_gpu_buffer(*gpu)).collect();

        let carries_gradients = matches!(
            exchange,
            Exchange::SumLanes(..) | Exchange::ScatterLanes(..) | Exchange::AllToAll
        );
        let start_event = carries_gradients.then(|| {
            gpu.communication_stream().wait_for_event(&gpu.compute_stream().record_event());
            gpu.communication_stream().record_timed_event()
        });

        let mut trailing_zeros: usize = 0;
        let pending = match exchange {
            Exchange::Sum | Exchange::SumLanes(..) if !is_ordered => {
                group.all_reduce(inputs.remove(0))
            }
            Exchange::Sum => group.sum(inputs.remove(0)),
            Exchange::SumLanes(tree, _) => group.reduce_lanes(&tree, inputs),
            Exchange::ScatterLanes(..) if !is_ordered => {
                trailing_zeros = lengths.iter().skip(1).sum();
                group.reduce_scatter(inputs.remove(0))
            }
            Exchange::ScatterLanes(tree, subtrees_by_rank) => {
                let shard_len = lengths.first().copied().unwrap_or(0);
                group.scatter_lanes(&tree, &subtrees_by_rank, inputs, shard_len)
            }
            Exchange::Gather => group.all_gather(inputs.remove(0)),
            Exchange::AllToAll => group.all_to_all(inputs.remove(0)),
            Exchange::Swap { to, from, .. } => {
                let sends = inputs.into_iter().filter(|input| !input.is_empty());
                let receive = Some((from, lengths.iter().sum())).filter(|(_, length)| *length > 0);
                group.send_receive(sends.map(|input| (to, input)).collect(), receive.as_slice())
            }
        }?;

        let end_event = start_event.map(|start_event| {
            let end_event = Arc::new(gpu.communication_stream().record_timed_event());
            let mut timing_events = lock(&self.timing_events);
            timing_events.push((start_event, Arc::clone(&end_event)));
            end_event
        });
        Ok(EnqueuedExchange { pending, gpu: *gpu, lengths, trailing_zeros, end_event })
    }

    /// Returns the time spent on gradient exchanges since the last call. The host must have waited
    /// for their results.
    pub fn gradient_time(&self) -> Duration {
        let mut timing_events = lock(&self.timing_events);
        timing_events
            .drain(..)
            .map(|(start_event, end_event)| end_event.elapsed_since(&start_event))
            .sum()
    }
}

impl EnqueuedExchange {
    /// Returns the results without blocking the host. Later computation is ordered after the
    /// exchange.
    pub fn results(self) -> Vec<FlatBuffer> {
        self.end_event.inspect(|end_event| self.gpu.compute_stream().wait_for_event(end_event));
        let received = self.pending.take().into_iter().map(FlatBuffer::from);
        let zeros = FlatBuffer::zeros(self.trailing_zeros, &Device::Gpu(self.gpu));
        let combined = FlatBuffer::concat(received.chain([zeros]));

        let mut offset = 0;
        let view = |length: usize| {
            offset += length;
            combined.view(offset - length..offset)
        };
        self.lengths.into_iter().map(view).collect()
    }
}
