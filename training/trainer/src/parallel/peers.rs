//! Exchanges flat buffers among the ranks of one group.
//!
//! CPU ranks use shared memory or TCP, and GPU ranks use NCCL. Both sum in the same order, unless a
//! GPU job has opted out of bitwise determinism.

use std::collections::HashSet;
use std::time::Duration;

use api::Rank;
use api::job::GradientPrecision;
use collective::{
    CollectiveError, CollectiveQueue, Communicator, CommunicatorGuard, LaneTree, PartialSum,
    Protocol, ReduceOp, Subtree, SumFormat, WorkHandle,
};
use ops::{Device, FlatBuffer};

use super::blocked::count_as_blocked;
use super::gpu::{EnqueuedExchange, NcclConnection, NcclContext};

/// The maximum number of elements per message. This is small enough that two ranks can send each
/// other a message at the same time without blocking.
const MAX_MESSAGE_LEN: usize = 1 << 20;

/// The maximum number of elements in one all-reduce between hosts. The link idles for half a round
/// trip after each, so they must be long.
const MAX_NETWORK_SUM_LEN: usize = 1 << 24;

/// The buffers that an exchange has filled.
type ExchangeResult = Result<Vec<FlatBuffer>, CollectiveError>;

/// A collective operation. Unless noted otherwise, it takes one buffer and returns one.
#[derive(Debug)]
pub enum Exchange {
    /// Adds up the buffers of all ranks.
    Sum,
    /// Sums all lanes (fixed groups of microbatches; see `data.rs`). Takes one partial sum for each
    /// subtree of lanes that this rank computed.
    SumLanes(LaneTree, Vec<Subtree>),
    /// Sums lanes, and gives each rank only its shard. Lists the subtrees of every rank in the
    /// group, which need not cover the tree.
    ///
    /// Takes one partial sum for each of this rank's subtrees, with an equally long shard for every
    /// rank. A rank without subtrees passes one buffer of that length, whose values are ignored.
    /// Returns one shard for each subtree that [`LaneTree::merge_subtrees`] makes of all of them.
    /// With relaxed determinism on GPUs, the first shard holds the whole sum and the others zeros.
    ScatterLanes(LaneTree, Vec<Vec<Subtree>>),
    /// Concatenates the equal-length buffers of all ranks. Bits are copied unchanged, so an element
    /// may also hold two bf16 values.
    Gather,
    /// Sends the i-th part to rank i, and receives the i-th part from it.
    AllToAll,
    /// Sends any number of buffers to one rank, and receives buffers of these lengths from another one.
    Swap { to: Rank, from: Rank, lengths: Vec<usize> },
}

/// An exchange in flight.
pub enum PendingExchange {
    OnThread {
        work: WorkHandle<Vec<FlatBuffer>>,
        spans_hosts: bool,
    },
    OnGpu(EnqueuedExchange),
    /// An exchange of bf16 pairs, and the lengths of its unpacked results.
    Packed(Box<Self>, Vec<usize>),
}

impl PendingExchange {
    /// Returns the result buffers and the exchange's duration. On a GPU only the compute stream
    /// waits, so neither the duration nor success is known yet.
    ///
    /// # Errors
    /// If the group has broken.
    pub fn wait(self) -> Result<(Vec<FlatBuffer>, Duration), CollectiveError> {
        match self {
            Self::OnThread { work, spans_hosts } => count_as_blocked(spans_hosts, || work.wait()),
            Self::OnGpu(enqueued) => Ok((enqueued.results(), Duration::ZERO)),
            Self::Packed(exchange, lengths) => {
                let (words, duration) = exchange.wait()?;
                let unpack =
                    |(words, len): (FlatBuffer, usize)| words.unpack_bf16().into_f32().view(0..len);
                Ok((words.into_iter().zip(lengths).map(unpack).collect(), duration))
            }
        }
    }
}

/// The ranks of one group.
pub struct PeerGroup {
    queue: CollectiveQueue,
    ranks: usize,
    spans_hosts: bool,
    /// Set if several ranks use GPUs. All buffers then go through NCCL, even host ones, so that all
    /// ranks take the same path.
    connection: Option<NcclConnection>,
    /// This rank's compute device.
    pub device: Device,
}

impl PeerGroup {
    /// Wraps a communicator. With `nccl`, also connects the ranks' GPUs.
    ///
    /// # Errors
    /// If NCCL cannot connect them.
    pub fn new(
        mut group: Box<dyn Communicator>,
        device: &Device,
        nccl: Option<&NcclContext>,
    ) -> Result<Self, CollectiveError> {
        let ranks = group.world_size() as usize;
        let spans_hosts = host_count(&*group) > 1;
        let connection =
            nccl.filter(|_| ranks > 1).map(|nccl| nccl.connect(&mut *group)).transpose()?;
        Ok(Self {
            queue: CollectiveQueue::start(group)?,
            ranks,
            spans_hosts,
            connection,
            device: *device,
        })
    }

    /// Returns whether the ranks are on several hosts.
    pub fn spans_hosts(&self) -> bool {
        self.spans_hosts
    }

    /// Returns the exchange queue, for submitting small host-side collectives.
    pub fn queue(&self) -> &CollectiveQueue {
        &self.queue
    }

    /// Waits for all exchanges, then gives exclusive access to the communicator for small host-side
    /// collectives.
    pub fn lock(&self) -> CommunicatorGuard<'_> {
        self.queue.lock_when_idle()
    }

    /// Starts an exchange that overlaps with computation and runs after all earlier ones.
    ///
    /// # Errors
    /// If the group has broken.
    pub fn start_exchange(
        &self,
        exchange: Exchange,
        inputs: Vec<FlatBuffer>,
    ) -> Result<PendingExchange, CollectiveError> {
        self.start(exchange, inputs, SumFormat::F32)
    }

    /// Like [`Self::start_exchange`], but sends and sums the values in `precision`.
    ///
    /// # Errors
    /// If the group has broken.
    pub fn start_gradient_exchange(
        &self,
        exchange: Exchange,
        inputs: Vec<FlatBuffer>,
        precision: GradientPrecision,
    ) -> Result<PendingExchange, CollectiveError> {
        if precision == GradientPrecision::F32 {
            return self.start_exchange(exchange, inputs);
        }

        let lengths = self.result_lengths(&exchange, &inputs);
        let pack = |values: FlatBuffer| {
            let padding = FlatBuffer::zeros(values.len() % 2, &self.device);
            FlatBuffer::concat([values, padding]).pack_bf16()
        };
        let words = inputs.into_iter().map(pack).collect();
        let pending = self.start(exchange, words, SumFormat::Bf16Pairs)?;
        Ok(PendingExchange::Packed(Box::new(pending), lengths))
    }

    fn start(
        &self,
        exchange: Exchange,
        inputs: Vec<FlatBuffer>,
        format: SumFormat,
    ) -> Result<PendingExchange, CollectiveError> {
        let lengths = self.result_lengths(&exchange, &inputs);
        Ok(match &self.connection {
            Some(connection) => {
                PendingExchange::OnGpu(connection.enqueue(exchange, inputs, lengths, format)?)
            }
            None => PendingExchange::OnThread {
                work: self
                    .queue
                    .submit(move |group| exchange.run_on_host(group, inputs, &lengths, format)),
                spans_hosts: self.spans_hosts,
            },
        })
    }

    /// Runs an exchange whose result is needed immediately.
    ///
    /// # Errors
    /// If the group breaks.
    pub fn run(&self, exchange: Exchange, inputs: Vec<FlatBuffer>) -> ExchangeResult {
        let lengths = self.result_lengths(&exchange, &inputs);
        match &self.connection {
            Some(connection) => {
                Ok(connection.enqueue(exchange, inputs, lengths, SumFormat::F32)?.results())
            }
            None => count_as_blocked(self.spans_hosts, || {
                exchange.run_on_host(&mut *self.lock(), inputs, &lengths, SumFormat::F32)
            }),
        }
    }

    /// See [`NcclConnection::gradient_time`].
    pub fn gradient_time(&self) -> Duration {
        self.connection.as_ref().map_or(Duration::ZERO, NcclConnection::gradient_time)
    }

    fn result_lengths(&self, exchange: &Exchange, inputs: &[FlatBuffer]) -> Vec<usize> {
        match exchange {
            Exchange::Swap { lengths, .. } => lengths.clone(),
            Exchange::Gather => vec![inputs[0].len() * self.ranks],
            Exchange::ScatterLanes(tree, subtrees_by_rank) => {
                let sum_count = tree.merge_subtrees(subtrees_by_rank.iter().flatten()).len();
                vec![inputs[0].len() / self.ranks; sum_count]
            }
            _ => vec![inputs[0].len()],
        }
    }
}

/// Returns whether a plain all-reduce sums in the same order as `tree`. If so it is faster, because
/// it works in place.
fn all_reduce_matches_tree(tree: &LaneTree, ranks: u32) -> bool {
    tree.lanes().is_multiple_of(ranks) && (tree.lanes() / ranks).is_power_of_two()
}

fn host_count(group: &dyn Communicator) -> usize {
    group.host_ids().into_iter().collect::<HashSet<u32>>().len()
}

/// Returns the most elements of one in-place all-reduce.
fn max_sum_len(group: &dyn Communicator) -> usize {
    // Ranks that share a host retain memory for their largest call.
    let has_one_rank_per_host = host_count(group) == group.world_size() as usize;
    if has_one_rank_per_host && group.protocol() == Protocol::Hierarchical {
        MAX_NETWORK_SUM_LEN
    } else {
        MAX_MESSAGE_LEN
    }
}

impl Exchange {
    fn run_on_host(
        self,
        group: &mut dyn Communicator,
        mut inputs: Vec<FlatBuffer>,
        lengths: &[usize],
        format: SumFormat,
    ) -> ExchangeResult {
        if group.world_size() == 1 {
            return Ok(inputs);
        }

        let zeroed_outputs = || lengths.iter().map(|len| vec![0f32; *len]).collect::<Vec<_>>();
        let mut outputs = match self {
            Self::Sum | Self::SumLanes(..) | Self::ScatterLanes(..) => Vec::new(),
            _ => zeroed_outputs(),
        };

        match self {
            Self::Sum => {
                group.all_reduce(inputs[0].host_slice_mut().into(), ReduceOp::Sum)?;
                return Ok(inputs);
            }
            Self::SumLanes(tree, _) if all_reduce_matches_tree(&tree, group.world_size()) => {
                for message in inputs[0].host_slice_mut().chunks_mut(max_sum_len(group)) {
                    group.all_reduce(format.view_mut(message), ReduceOp::Sum)?;
                }
                return Ok(inputs);
            }
            // The sum replaces the first input piece by piece, so that the gradients are in memory only once.
            Self::SumLanes(tree, subtrees) => {
                let mut parts: Vec<_> = inputs.iter_mut().map(FlatBuffer::host_slice_mut).collect();
                let mut sum = Vec::new();
                for start in (0..lengths[0]).step_by(MAX_MESSAGE_LEN) {
                    let range = start..lengths[0].min(start + MAX_MESSAGE_LEN);
                    let partials = subtrees.iter().zip(&parts).map(|(&subtree, part)| PartialSum {
                        subtree,
                        data: format.view(&part[range.clone()]),
                    });
                    sum.resize(range.len(), 0f32);
                    group.reduce_lanes(
                        &tree,
                        &partials.collect::<Vec<_>>(),
                        format.view_mut(&mut sum),
                    )?;
                    parts[0][range].copy_from_slice(&sum);
                }
                inputs.truncate(1);
                return Ok(inputs);
            }
            Self::ScatterLanes(tree, subtrees_by_rank) => {
                let shard_len = inputs[0].len() / group.world_size() as usize;
                if subtrees_by_rank[group.rank().0 as usize].is_empty() {
                    inputs.clear();
                }

                let values: Vec<_> = inputs.iter().map(FlatBuffer::read).collect();
                let partials: Vec<&[f32]> = values.iter().map(|partial| &**partial).collect();
                outputs = collective::scatter_lanes(
                    group,
                    &tree,
                    &subtrees_by_rank,
                    &partials,
                    shard_len,
                    format,
                )?;
            }
            Self::Gather => {
                group.all_gather((&*inputs[0].read()).into(), (&mut outputs[0]).into())?
            }
            Self::AllToAll => {
                group.all_to_all((&*inputs[0].read()).into(), (&mut outputs[0]).into())?
            }
            Self::Swap { to, from, .. } => {
                let inputs: Vec<_> = inputs.iter().map(FlatBuffer::read).collect();
                let mut incoming =
                    outputs.iter_mut().flat_map(|output| output.chunks_mut(MAX_MESSAGE_LEN));
                for message in inputs.iter().flat_map(|input| input.chunks(MAX_MESSAGE_LEN)) {
                    group.send(message.into(), to)?;
                    incoming.next().map_or(Ok(()), |buffer| group.recv(buffer.into(), from))?;
                }
                incoming.try_for_each(|buffer| group.recv(buffer.into(), from))?;
            }
        }

        Ok(outputs.into_iter().map(FlatBuffer::from).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Formats a node's sum as a fully parenthesized expression over the ranks that own the
    /// `leaves`.
    fn format_sum(node: Subtree, leaves: &[Vec<Subtree>]) -> String {
        match (leaves.iter().position(|subtrees| subtrees.contains(&node)), node.children()) {
            (None, Some((a, b))) => {
                format!("({} + {})", format_sum(a, leaves), format_sum(b, leaves))
            }
            (rank, _) => format!("{rank:?}"),
        }
    }

    #[test]
    fn an_all_reduce_is_used_only_if_it_adds_in_the_same_order() {
        assert!(all_reduce_matches_tree(&LaneTree::new(12), 3));
        for ranks in 2..=16 {
            let order = |tree: LaneTree| {
                let subtrees_of = |rank| tree.owned_subtrees(tree.lanes_of(rank, ranks));
                format_sum(tree.root(), &(0..ranks).map(subtrees_of).collect::<Vec<_>>())
            };
            for tree in
                (ranks..=64).map(LaneTree::new).filter(|tree| all_reduce_matches_tree(tree, ranks))
            {
                assert_eq!(order(tree), order(LaneTree::new(ranks)), "{tree:?}");
            }
        }
    }
}
