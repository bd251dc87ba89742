//! The ranks of one group, and the exchanges of flat buffers among them.
//!
//! Processors exchange them through shared memory or TCP, GPUs through NCCL. Both add in the same order, unless a job on
//! GPUs needs no equal bits.

use std::time::Duration;

use api::Rank;
use collective::{
    CollectiveError, Communicator, LaneTree, Partial, Queue, ReduceOp, Subtree, Turn, Work,
};
use ops::{Device, Flat};

use super::gpu::{Connection, Enqueued, Nccl};

/// Elements of one message. Two ranks can send each other more than this at the same time without waiting.
const MESSAGE: usize = 1 << 20;

/// The buffers that an exchange has filled.
type Outcome = Result<Vec<Flat>, CollectiveError>;

/// What all ranks of a group do together. Unless it says otherwise, it takes one buffer and returns one.
#[derive(Debug)]
pub enum Exchange {
    /// Adds up the buffers of all ranks.
    Sum,
    /// Adds up all lanes. Takes one buffer for each of these subtrees, which are those of this rank.
    SumLanes(LaneTree, Vec<Subtree>),
    /// Puts the equally long buffers of all ranks one after another.
    Gather,
    /// Sends the i-th part to rank i, and receives the i-th part from it.
    AllToAll,
    /// Sends any number of buffers to one rank, and receives buffers of these lengths from another one.
    Swap { to: Rank, from: Rank, lengths: Vec<usize> },
}

/// An exchange that has begun.
pub enum Begun {
    OnThread(Work<Vec<Flat>>),
    OnGpu(Enqueued),
}

impl Begun {
    /// The buffers that it has filled, and how long it ran. On a GPU only the computation waits for it, and nothing is
    /// known about its time or its success yet.
    ///
    /// # Errors
    /// If the group has broken.
    pub fn wait(self) -> Result<(Vec<Flat>, Duration), CollectiveError> {
        match self {
            Self::OnThread(work) => work.wait(),
            Self::OnGpu(enqueued) => Ok((enqueued.results(), Duration::ZERO)),
        }
    }
}

/// The ranks of one group.
pub struct Peers {
    queue: Queue,
    ranks: usize,
    /// If several ranks compute on GPUs. All buffers then go through it, wherever they are, so that the ranks agree.
    connection: Option<Connection>,
    /// Where this rank computes.
    pub device: Device,
}

impl Peers {
    /// Takes over a group. Ranks that have `nccl` also connect their GPUs.
    ///
    /// # Errors
    /// If NCCL cannot connect them.
    pub fn new(
        mut group: Box<dyn Communicator>,
        device: &Device,
        nccl: Option<&Nccl>,
    ) -> Result<Self, CollectiveError> {
        let ranks = group.world_size() as usize;
        let connection =
            nccl.filter(|_| ranks > 1).map(|nccl| nccl.connect(&mut *group)).transpose()?;
        Ok(Self { queue: Queue::start(group)?, ranks, connection, device: *device })
    }

    /// The queue of the exchanges, for small data of the host.
    pub fn queue(&self) -> &Queue {
        &self.queue
    }

    /// Waits for all exchanges, and then gives access to the group for small data of the host.
    pub fn turn(&self) -> Turn<'_> {
        self.queue.turn()
    }

    /// Begins an exchange beside the computation, after those that were begun before.
    ///
    /// # Errors
    /// If the group has broken.
    pub fn begin(&self, exchange: Exchange, inputs: Vec<Flat>) -> Result<Begun, CollectiveError> {
        let lengths = self.lengths(&exchange, &inputs);
        Ok(match &self.connection {
            Some(connection) => Begun::OnGpu(connection.begin(exchange, inputs, lengths)?),
            None => Begun::OnThread(
                self.queue.submit(move |group| exchange.on_host(group, inputs, &lengths)),
            ),
        })
    }

    /// Runs an exchange that the computation needs at once.
    ///
    /// # Errors
    /// If the group breaks.
    pub fn run(&self, exchange: Exchange, inputs: Vec<Flat>) -> Outcome {
        let lengths = self.lengths(&exchange, &inputs);
        match &self.connection {
            Some(connection) => Ok(connection.begin(exchange, inputs, lengths)?.results()),
            None => exchange.on_host(&mut *self.turn(), inputs, &lengths),
        }
    }

    /// See [`Connection::gradient_time`].
    pub fn gradient_time(&self) -> Duration {
        self.connection.as_ref().map_or(Duration::ZERO, Connection::gradient_time)
    }

    /// Those of an exchange's results.
    fn lengths(&self, exchange: &Exchange, inputs: &[Flat]) -> Vec<usize> {
        match exchange {
            Exchange::Swap { lengths, .. } => lengths.clone(),
            Exchange::Gather => vec![inputs[0].len() * self.ranks],
            _ => vec![inputs[0].len()],
        }
    }
}

/// Whether an all-reduce adds in the order of `tree`. It is then the faster way, because it works in place.
fn adds_like_ranks(tree: &LaneTree, ranks: u32) -> bool {
    tree.lanes().is_multiple_of(ranks) && (tree.lanes() / ranks).is_power_of_two()
}

impl Exchange {
    fn on_host(
        self,
        group: &mut dyn Communicator,
        mut inputs: Vec<Flat>,
        lengths: &[usize],
    ) -> Outcome {
        if group.world_size() == 1 {
            return Ok(inputs);
        }
        let blank = || lengths.iter().map(|len| vec![0f32; *len]).collect::<Vec<_>>();
        let mut outputs =
            if let Self::Sum | Self::SumLanes(..) = self { Vec::new() } else { blank() };
        match self {
            Self::Sum => {
                group.all_reduce(inputs[0].on_host().into(), ReduceOp::Sum)?;
                return Ok(inputs);
            }
            Self::SumLanes(tree, _) if adds_like_ranks(&tree, group.world_size()) => {
                // In messages, because a group keeps memory for its longest call.
                for message in inputs[0].on_host().chunks_mut(MESSAGE) {
                    group.all_reduce(message.into(), ReduceOp::Sum)?;
                }
                return Ok(inputs);
            }
            // The sum replaces the first input piece by piece, so that the gradients are in memory only once.
            Self::SumLanes(tree, subtrees) => {
                let mut parts: Vec<_> = inputs.iter_mut().map(Flat::on_host).collect();
                let mut sum = Vec::new();
                for start in (0..lengths[0]).step_by(MESSAGE) {
                    let range = start..lengths[0].min(start + MESSAGE);
                    let partials = subtrees.iter().zip(&parts).map(|(&subtree, part)| Partial {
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
            Self::Gather => {
                group.all_gather((&*inputs[0].read()).into(), (&mut outputs[0]).into())?
            }
            Self::AllToAll => {
                group.all_to_all((&*inputs[0].read()).into(), (&mut outputs[0]).into())?
            }
            Self::Swap { to, from, .. } => {
                let inputs: Vec<_> = inputs.iter().map(Flat::read).collect();
                let mut incoming = outputs.iter_mut().flat_map(|output| output.chunks_mut(MESSAGE));
                for message in inputs.iter().flat_map(|input| input.chunks(MESSAGE)) {
                    group.send(message.into(), to)?;
                    incoming.next().map_or(Ok(()), |place| group.recv(place.into(), from))?;
                }
                incoming.try_for_each(|place| group.recv(place.into(), from))?;
            }
        }
        Ok(outputs.into_iter().map(Flat::from).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Writes a node's sum as a formula of the ranks that own the `leaves`, with all brackets.
    fn sum(node: Subtree, leaves: &[Vec<Subtree>]) -> String {
        match (leaves.iter().position(|own| own.contains(&node)), node.children()) {
            (None, Some((a, b))) => format!("({} + {})", sum(a, leaves), sum(b, leaves)),
            (rank, _) => format!("{rank:?}"),
        }
    }

    #[test]
    fn an_all_reduce_is_used_only_if_it_adds_in_the_same_order() {
        assert!(adds_like_ranks(&LaneTree::new(12), 3));
        for ranks in 2..=16 {
            let order = |tree: LaneTree| {
                let own = |rank| tree.owned_subtrees(tree.lanes_of(rank, ranks));
                sum(tree.root(), &(0..ranks).map(own).collect::<Vec<_>>())
            };
            for tree in (ranks..=64).map(LaneTree::new).filter(|tree| adds_like_ranks(tree, ranks))
            {
                assert_eq!(order(tree), order(LaneTree::new(ranks)), "{tree:?}");
            }
        }
    }
}
