//! Sums in a fixed order: the ranks exchange partials by grouped sends and receives, then each adds
//! them in the order of the tree.
//!
//! Every rank owns a range of the result and gets that range of every partial. The result has the
//! same bits on every rank, for every number of ranks (if summed over lanes), and the same as over
//! TCP, except for the payload of a NaN. If there is no kernel (for a maximum or minimum, for
//! 16-bit floats, or because the driver refused the kernels) the host adds, with the code of the
//! CPU groups.

use crate::buffer::{Buffer, BufferMut};
use crate::call::ReduceOp;
use crate::checks::{check_subtrees, invalid};
use crate::error::CollectiveError;
use crate::nccl::batch::{Pending, Step};
use crate::nccl::calls::check_op;
use crate::nccl::group::NcclGroup;
use crate::nccl::kernel::has_kernel;
use crate::nccl::memory::DeviceBuffer;
use crate::sums::chunk::chunk_range;
use crate::sums::combine::Plan;
use crate::sums::element::{Element, with_element};
use crate::sums::lane_tree::{LaneTree, Subtree};

/// Every rank sums results up to this size completely: that needs one exchange instead of two.
const DIRECT_BYTES: usize = 64 * 1024;
/// How errors name these operations.
const NAME: &str = "a reduction in a fixed order";

/// The sum of one maximal subtree of lanes that a rank owns, on the GPU.
#[derive(Clone, Debug)]
pub struct DevicePartial {
    /// Which lanes.
    pub subtree: Subtree,
    /// Their sum, as long as the result.
    pub data: DeviceBuffer,
}

impl NcclGroup {
    /// Reduces over all ranks in the fixed order of their tree; the result is on every rank.
    ///
    /// # Errors
    /// As for [`Self::run`]; this holds for the next two methods too.
    pub fn all_reduce_ordered(
        &mut self,
        input: &DeviceBuffer,
        output: &DeviceBuffer,
        op: ReduceOp,
    ) -> Result<Pending, CollectiveError> {
        self.ordered(&LaneTree::new(self.world), &[self.own_partial(input)], output, op, false)
    }

    /// Reduces in the fixed order of the ranks' tree; each rank gets its [`chunk_range`].
    pub fn reduce_scatter_ordered(
        &mut self,
        input: &DeviceBuffer,
        output: &DeviceBuffer,
        op: ReduceOp,
    ) -> Result<Pending, CollectiveError> {
        self.ordered(&LaneTree::new(self.world), &[self.own_partial(input)], output, op, true)
    }

    /// Sums over lanes as [`crate::Communicator::reduce_lanes`] does.
    pub fn reduce_lanes(
        &mut self,
        tree: &LaneTree,
        partials: &[DevicePartial],
        output: &DeviceBuffer,
    ) -> Result<Pending, CollectiveError> {
        self.ordered(tree, partials, output, ReduceOp::Sum, false)
    }

    fn own_partial(&self, data: &DeviceBuffer) -> DevicePartial {
        DevicePartial { subtree: Subtree { start: self.rank, len: 1 }, data: data.clone() }
    }

    /// Reduces the partials of all ranks into `output`: the whole result, or with `scatter` this
    /// rank's chunk.
    fn ordered(
        &mut self,
        tree: &LaneTree,
        partials: &[DevicePartial],
        output: &DeviceBuffer,
        op: ReduceOp,
        scatter: bool,
    ) -> Result<Pending, CollectiveError> {
        let (rank, world, element) = (self.rank, self.world, output.element());
        let subtrees: Vec<Subtree> = partials.iter().map(|partial| partial.subtree).collect();
        check_op(NAME, output, op)?;
        check_subtrees(tree, rank, world, &subtrees).or_else(|message| invalid(NAME, message))?;
        let len = if scatter { partials[0].data.len() } else { output.len() };
        let direct = !scatter && output.bytes() <= DIRECT_BYTES;
        let range = |rank| if direct { 0..len } else { chunk_range(len, world, rank) };
        let own = range(rank);
        for DevicePartial { data, .. } in partials {
            if data.element() != element || data.len() != len {
                return invalid(NAME, format!("the partial {data:?} does not fit {output:?}"));
            }
        }
        if scatter && output.len() != own.len() {
            return invalid(NAME, format!("{output:?}, expected a chunk of {}", own.len()));
        }

        // This rank's range of every partial goes into a slot, in the order of the lanes.
        let nodes = tree.owned_by_ranks(world);
        let (count, each) = (nodes.iter().map(Vec::len).sum::<usize>(), own.len());
        let slots = self.scratch(element, count * each)?;
        let slot = |number: usize| slots.slice(number * each..(number + 1) * each);
        let (mut calls, mut steps, mut first) = (self.calls(), Vec::new(), 0);
        for (peer, nodes) in (0..world).zip(&nodes) {
            let numbers = first..first + nodes.len();
            first = numbers.end;
            if peer == rank {
                for (partial, number) in partials.iter().zip(numbers) {
                    let from = partial.data.slice(own.clone())?;
                    steps.push(Step::Copy { from, to: slot(number)? });
                }
                continue;
            }
            for partial in partials {
                calls.push_send(&partial.data.slice(range(peer))?, peer);
            }
            for number in numbers {
                calls.push_recv(&slot(number)?, peer);
            }
        }
        steps.push(Step::Nccl(calls.into_calls()));

        let target = if direct || scatter { output.clone() } else { output.slice(own)? };
        let Some(plan) = Plan::new(tree.root(), &nodes.concat()) else {
            return invalid(NAME, "the partials of all ranks are not all lanes");
        };
        if self.kernels && has_kernel(element, op) {
            let additions = plan.additions();
            if additions.is_empty() {
                steps.push(Step::Copy { from: slot(0)?, to: target.clone() });
            }
            for (index, (left, right)) in additions.iter().enumerate() {
                let (left, right) = (slot(*left)?, slot(*right)?);
                let last = index + 1 == additions.len();
                let into = if last { target.clone() } else { left.clone() };
                steps.push(Step::Sum { into, left, right });
            }
            if op == ReduceOp::Avg {
                steps.push(Step::Divide { buffer: target.clone(), by: world });
            }
        } else {
            self.submit(std::mem::take(&mut steps), None)?.wait()?;
            with_element!(element, T => self.add_on_host::<T>(&plan, &slots, &target, op))?;
        }
        if !direct && !scatter {
            let lens: Vec<usize> = (0..world).map(|rank| range(rank).len()).collect();
            let mut calls = self.calls();
            calls.all_gather_v(&target, output, &lens)?;
            steps.push(Step::Nccl(calls.into_calls()));
        }
        self.submit(steps, None)
    }

    fn add_on_host<T: Element>(
        &mut self,
        plan: &Plan,
        slots: &DeviceBuffer,
        target: &DeviceBuffer,
        op: ReduceOp,
    ) -> Result<(), CollectiveError> {
        let mut values = vec![T::zeroed(); slots.len()];
        self.read(&slots.as_bytes(), BufferMut::U8(bytemuck::cast_slice_mut(&mut values)))?;
        let mut sum = vec![T::zeroed(); target.len()];
        // Not `chunks_exact`: without elements there are still partials, each of them empty.
        let len = target.len();
        let part = |slot: usize| &values[slot * len..(slot + 1) * len];
        let parts: Vec<&[T]> = (0..plan.parts()).map(part).collect();
        plan.run(&parts, &mut sum, op, self.world);
        self.write(&target.as_bytes(), Buffer::U8(bytemuck::cast_slice(&sum)))
    }
}
