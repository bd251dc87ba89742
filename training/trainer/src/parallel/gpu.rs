//! Exchanges between GPUs, over NCCL.
//!
//! The computing thread enqueues them all on one stream, in the order of its program (see [`super::order`]). Events order
//! them against the computation, so the host does not wait, and does not know whether they have succeeded. If any rank
//! aborts, exchanges end with arbitrary numbers, also on ranks that have not heard of the abort yet. So results count only
//! after every rank has waited for its GPU, has passed [`Nccl::check`], and has told the others.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use api::job::Determinism;
use api::lock;
use collective::nccl::{self, Exchanges, NcclGroup, Pending};
use collective::{CollectiveError, Communicator};
use cuda::{Event, Gpu};
use ops::Flat;

use super::peers::Exchange;

/// The longest time in which no exchange may end. Another rank may be compiling, or reading from a slow store.
const DEADLINE: Duration = Duration::from_secs(30 * 60);

/// NCCL for one rank and generation.
pub struct Nccl {
    exchanges: Exchanges,
    gpu: Gpu,
    determinism: Determinism,
}

/// A rank's connection to the other GPUs of a group.
pub struct Connection {
    group: NcclGroup,
    gpu: Gpu,
    /// Whether sums have the order of the tree. If not, NCCL chooses the fastest one.
    is_ordered: bool,
    /// The begin and the end of each exchange of gradients in this step.
    timed: Mutex<Vec<(Event, Arc<Event>)>>,
}

/// An exchange on the GPU's stream. When this is dropped, the computation waits for it.
pub struct Enqueued {
    pending: Pending,
    gpu: Gpu,
    /// Of the results, which follow one another in one buffer.
    lengths: Vec<usize>,
    /// If it is timed.
    end: Option<Arc<Event>>,
}

impl Nccl {
    /// # Errors
    /// If its thread cannot be started.
    pub fn new(
        library: &nccl::Nccl,
        gpu: Gpu,
        determinism: Determinism,
    ) -> Result<Self, CollectiveError> {
        Ok(Self { exchanges: Exchanges::new(library, gpu, DEADLINE)?, gpu, determinism })
    }

    /// Connects the GPUs of a group. All of its ranks call this.
    ///
    /// # Errors
    /// If NCCL cannot connect them.
    pub fn connect(&self, group: &mut dyn Communicator) -> Result<Connection, CollectiveError> {
        Ok(Connection {
            group: self.exchanges.connect(group)?,
            gpu: self.gpu,
            is_ordered: self.determinism == Determinism::Strict,
            timed: Mutex::default(),
        })
    }

    /// An error if an exchange of this rank has failed or was aborted.
    pub fn check(&self) -> Result<(), CollectiveError> {
        self.exchanges.check()
    }
}

impl Connection {
    /// Enqueues an exchange whose results have these lengths. Inputs in the memory of the host are uploaded.
    ///
    /// # Errors
    /// If the group has broken.
    pub fn begin(
        &self,
        exchange: Exchange,
        mut inputs: Vec<Flat>,
        lengths: Vec<usize>,
    ) -> Result<Enqueued, CollectiveError> {
        let Self { group, gpu, is_ordered, .. } = self;
        match exchange {
            Exchange::SumLanes(..) if !is_ordered => {
                inputs.split_off(1).into_iter().for_each(|other| inputs[0].accumulate(other));
            }
            // One message, so that NCCL has nothing to divide among several kernels.
            Exchange::Swap { .. } => inputs = vec![Flat::joined(inputs)],
            _ => {}
        }
        let mut inputs: Vec<_> = inputs.into_iter().map(|input| input.into_buffer(*gpu)).collect();
        let begin = matches!(exchange, Exchange::SumLanes(..) | Exchange::AllToAll).then(|| {
            gpu.exchanges().after(&gpu.compute().record());
            gpu.exchanges().record_time()
        });
        let pending = match exchange {
            Exchange::Sum | Exchange::SumLanes(..) if !is_ordered => {
                group.all_reduce(inputs.remove(0))
            }
            Exchange::Sum => group.sum(inputs.remove(0)),
            Exchange::SumLanes(tree, _) => group.reduce_lanes(&tree, inputs),
            Exchange::Gather => group.all_gather(inputs.remove(0)),
            Exchange::AllToAll => group.all_to_all(inputs.remove(0)),
            Exchange::Swap { to, from, .. } => {
                let sends = inputs.into_iter().filter(|input| !input.is_empty());
                let receive = Some((from, lengths.iter().sum())).filter(|(_, length)| *length > 0);
                group.send_receive(sends.map(|input| (to, input)).collect(), receive.as_slice())
            }
        }?;
        let end = begin.map(|begin| {
            let end = Arc::new(gpu.exchanges().record_time());
            let mut timed = lock(&self.timed);
            timed.push((begin, Arc::clone(&end)));
            end
        });
        Ok(Enqueued { pending, gpu: *gpu, lengths, end })
    }

    /// How long the exchanges of gradients took since the last call. The host must have waited for their results.
    pub fn gradient_time(&self) -> Duration {
        let mut timed = lock(&self.timed);
        timed.drain(..).map(|(begin, end)| end.since(&begin)).sum()
    }
}

impl Enqueued {
    /// Its results. What is computed from now on runs after it; the host does not wait.
    pub fn results(self) -> Vec<Flat> {
        self.end.inspect(|end| self.gpu.compute().after(end));
        let (all, mut end) = (Flat::joined(self.pending.take().into_iter().map(Flat::from)), 0);
        let view = |length: usize| {
            end += length;
            all.view(end - length..end)
        };
        self.lengths.into_iter().map(view).collect()
    }
}
