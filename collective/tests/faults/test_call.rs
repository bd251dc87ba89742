//! One call with random arguments, which are the same on every rank.

use chaos::Random;
use collective::{
    BufferMut, CallSignature, CollectiveError, Communicator, ElementType, LaneTree, NumberedCall,
    Operation, PartialSum, ReduceOp, chunk_range,
};

/// The largest group that a case uses.
pub const MAX_WORLD_SIZE: u32 = 5;
const MAX_SMALL_BYTES: u64 = 4 << 10;
/// Large payloads exceed the capacity of both the shared memory and the socket buffers.
const MIN_LARGE_BYTES: u64 = 256 << 10;
const MAX_LARGE_BYTES: u64 = 8 << 20;
/// Limit on one rank's input to `gather_bytes`.
const MAX_GATHER_BYTES: usize = 4 << 20;
/// Number of leaves in the reduction tree of a `reduce_lanes` call.
const LANES: u32 = 8;

/// All operations. `Recv` is not listed, because `run_collectively` pairs each `send` with a
/// `recv`.
pub const OPERATIONS: [Operation; 9] = [
    Operation::AllReduce,
    Operation::ReduceScatter,
    Operation::AllGather,
    Operation::AllToAll,
    Operation::Broadcast,
    Operation::Send,
    Operation::Barrier,
    Operation::ReduceLanes,
    Operation::GatherBytes,
];

/// A call and its arguments.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TestCall {
    pub operation: Operation,
    pub element: ElementType,
    /// The element count, as error messages show it.
    pub len: usize,
    pub reduce: ReduceOp,
    /// The broadcast root, or the peer of a `send` or `recv`.
    pub root: u32,
}

impl TestCall {
    pub fn generate(operation: Operation, world_size: u32, rng: &mut Random) -> Self {
        let element = rng.pick(&ElementType::ALL);
        let bytes = match rng.below(2) {
            0 => 1 + rng.below(MAX_SMALL_BYTES),
            _ => MIN_LARGE_BYTES + rng.below(MAX_LARGE_BYTES - MIN_LARGE_BYTES),
        };
        let mut len = (bytes as usize / element.bytes()).max(1);
        if operation == Operation::AllToAll {
            len = len.next_multiple_of(world_size as usize);
        }

        let reduce = rng.pick(&[ReduceOp::Sum, ReduceOp::Max, ReduceOp::Min]);
        let root = rng.below(world_size.into()) as u32;
        Self { operation, element, len, reduce, root }
    }

    /// Formats the call as an error message would, if it were the group's first call.
    pub fn describe(&self) -> String {
        let Self { operation, element, len, reduce, root } = *self;
        let has_no_elements = matches!(operation, Operation::Barrier | Operation::GatherBytes);
        let is_reduction = matches!(operation, Operation::AllReduce | Operation::ReduceScatter);

        let call = CallSignature {
            operation,
            element: (!has_no_elements).then_some(element),
            reduce: match operation {
                Operation::ReduceLanes => Some(ReduceOp::Sum),
                _ => is_reduction.then_some(reduce),
            },
            detail: if operation == Operation::ReduceLanes { LANES } else { root },
            count: if has_no_elements { 0 } else { len as u64 },
        };
        NumberedCall { call, number: 0 }.to_string()
    }

    /// Runs the call in a form that all ranks can make together: a `send` becomes a ring exchange.
    pub fn run_collectively(
        &self,
        communicator: &mut dyn Communicator,
        buffers: &mut CallBuffers,
    ) -> Result<(), CollectiveError> {
        if self.operation != Operation::Send {
            return self.run(communicator, buffers);
        }

        let rank = communicator.rank().0;
        let world_size = communicator.world_size();
        let next = (rank + 1) % world_size;
        let previous = (rank + world_size - 1) % world_size;
        Self { root: next, ..*self }.run(communicator, buffers)?;
        Self { operation: Operation::Recv, root: previous, ..*self }.run(communicator, buffers)
    }

    /// Makes exactly this call.
    pub fn run(
        &self,
        communicator: &mut dyn Communicator,
        buffers: &mut CallBuffers,
    ) -> Result<(), CollectiveError> {
        match self.element {
            ElementType::F32 => self.run_typed::<f32>(communicator, buffers),
            ElementType::F64 => self.run_typed::<f64>(communicator, buffers),
            ElementType::I64 => self.run_typed::<i64>(communicator, buffers),
            ElementType::U8 => self.run_typed::<u8>(communicator, buffers),
            ElementType::Bf16 => self.run_typed::<half::bf16>(communicator, buffers),
            ElementType::F16 => self.run_typed::<half::f16>(communicator, buffers),
            ElementType::I32 => self.run_typed::<i32>(communicator, buffers),
        }
    }

    fn run_typed<T: bytemuck::Pod>(
        &self,
        communicator: &mut dyn Communicator,
        buffers: &mut CallBuffers,
    ) -> Result<(), CollectiveError>
    where
        for<'a> &'a [T]: Into<collective::Buffer<'a>>,
        for<'a> &'a mut [T]: Into<BufferMut<'a>>,
    {
        let rank = communicator.rank();
        let world_size = communicator.world_size();
        let len = self.len;
        let op = self.reduce;
        let root = api_job::Rank(self.root);
        let chunk_len = chunk_range(len, world_size, rank.0).len();
        let (input, output) = buffers.elements::<T>();

        match self.operation {
            Operation::AllReduce => communicator.all_reduce((&mut output[..len]).into(), op),
            Operation::ReduceScatter => communicator.reduce_scatter(
                input[..len].into(),
                (&mut output[..chunk_len]).into(),
                op,
            ),
            Operation::AllGather => {
                communicator.all_gather(input[..chunk_len].into(), (&mut output[..len]).into())
            }
            Operation::AllToAll => {
                communicator.all_to_all(input[..len].into(), (&mut output[..len]).into())
            }
            Operation::Broadcast => communicator.broadcast((&mut output[..len]).into(), root),
            Operation::Send => communicator.send(input[..len].into(), root),
            Operation::Recv => communicator.recv((&mut output[..len]).into(), root),
            Operation::Barrier => communicator.barrier(),
            Operation::ReduceLanes => {
                let tree = LaneTree::new(LANES);
                let partials: Vec<PartialSum<'_>> = tree
                    .owned_subtrees(tree.lanes_of(rank.0, world_size))
                    .into_iter()
                    .map(|subtree| PartialSum { subtree, data: input[..len].into() })
                    .collect();
                communicator.reduce_lanes(&tree, &partials, (&mut output[..len]).into())
            }
            Operation::GatherBytes => {
                let bytes: &[u8] = bytemuck::cast_slice(&input[..len]);
                let byte_count = bytes.len().min(MAX_GATHER_BYTES);
                communicator.gather_bytes(&bytes[..byte_count]).map(|_| ())
            }
            Operation::Leave | Operation::Join | Operation::SendReceive => unreachable!("no call"),
        }
    }
}

/// The buffers of a rank. They are all zeros, because these tests do not check results.
pub struct CallBuffers {
    input: Vec<u64>,
    output: Vec<u64>,
}

impl CallBuffers {
    pub fn new() -> Self {
        // Leave headroom for lengths that are rounded up or extended by a mismatch case.
        let words = (MAX_LARGE_BYTES as usize + (64 << 10)) / size_of::<u64>();
        Self { input: vec![0; words], output: vec![0; words] }
    }

    fn elements<T: bytemuck::Pod>(&mut self) -> (&[T], &mut [T]) {
        (bytemuck::cast_slice(&self.input), bytemuck::cast_slice_mut(&mut self.output))
    }
}
