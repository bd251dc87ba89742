//! Exchanges flat buffers among the ranks of one group.
//!
//! CPU ranks use shared memory or TCP, and GPU ranks use NCCL. Both sum in the same order, unless a
//! GPU job has opted out of bitwise determinism.

use std::time::Duration;

use api::Rank;
use collective::{
    CollectiveError, CollectiveQueue, Communicator, CommunicatorGuard, LaneTree, PartialSum,
    ReduceOp, Subtree, WorkHandle,
};
use ops::{Device, FlatBuffer};

use super::gpu::{EnqueuedExchange, NcclConnection, NcclContext};

/// The maximum number of elements per message. This is small enough that two ranks can send each
/// other a message at the same time without blocking.
const MAX_MESSAGE_LEN: usize = 1 << 20;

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
    OnThread(WorkHandle<Vec<FlatBuffer>>),
    OnGpu(EnqueuedExchange),
}

impl PendingExchange {
    /// Returns the result buffers and the exchange's duration. On a GPU only the compute stream
    /// waits, so neither the duration nor success is known yet.
    ///
    /// # Errors
    /// If the group has broken.
    pub fn wait(self) -> Result<(Vec<FlatBuffer>, Duration), CollectiveError> {
        match self {
            Self::OnThread(work) => work.wait(),
            Self::OnGpu(enqueued) => Ok((enqueued.results(), Duration::ZERO)),
        }
    }
}

/// The ranks of one group.
pub struct PeerGroup {
    queue: CollectiveQueue,
    ranks: usize,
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
        let connection =
            nccl.filter(|_| ranks > 1).map(|nccl| nccl.connect(&mut *group)).transpose()?;
        Ok(Self { queue: CollectiveQueue::start(group)?, ranks, connection, device: *device })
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
        let lengths = self.result_lengths(&exchange, &inputs);
        Ok(match &self.connection {
            Some(connection) => {
                PendingExchange::OnGpu(connection.enqueue(exchange, inputs, lengths)?)
            }
            None => PendingExchange::OnThread(
                self.queue.submit(move |group| exchange.run_on_host(group, inputs, &lengths)),
            ),
        })
    }

    /// Runs an exchange whose result is needed immediately.
    ///
    /// # Errors
    /// If the group breaks.
    pub fn run(&self, exchange: Exchange, inputs: Vec<FlatBuffer>) -> ExchangeResult {
        let lengths = self.result_lengths(&exchange, &inputs);
        match &self.connection {
            Some(connection) => Ok(connection.enqueue(exchange, inputs, lengths)?.results()),
            None => exchange.run_on_host(&mut *self.lock(), inputs, &lengths),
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

impl Exchange {
    fn run_on_host(
        self,
        group: &mut dyn Communicator,
        mut inputs: Vec<FlatBuffer>,
        lengths: &[usize],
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
                // Reduce in chunks, because a group retains memory for its largest call.
                for message in inputs[0].host_slice_mut().chunks_mut(MAX_MESSAGE_LEN) {
                    group.all_reduce(message.into(), ReduceOp::Sum)?;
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
                        data: part[range.clone()].into(),
                    });
                    sum.resize(range.len(), 0f32);
                    group.reduce_lanes(&tree, &partials.collect::<Vec<_>>(), (&mut sum).into())?;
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
