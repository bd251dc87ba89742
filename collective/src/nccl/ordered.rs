//! Sums in the order of the lanes' tree, in three launches.
//!
//! Every rank gets its part of every partial, adds them up, and the ranks gather the parts. So a rank moves as many bytes
//! as in a ring. The parts are equal: what remains is added up by every rank, and so is all of a short buffer.

use std::ops::Range;

use cuda::{Buffer, Grid, Source};

use crate::call::Operation;
use crate::checks::invalid;
use crate::error::Outcome;
use crate::nccl::comm::Call;
use crate::nccl::group::{NcclGroup, Pending, logged_sum, place_of_sum};
use crate::queue::lock;
use crate::sums::combine::Plan;
use crate::sums::lane_tree::LaneTree;

/// The kernel of the sums.
pub static SOURCE: Source = cuda::source!("ordered_sum.cu");

/// Up to so many elements, saving the second exchange is worth more than the bytes.
const SHORT: usize = 16 * 1024;
/// NCCL is fastest on multiples of 16 bytes.
const ALIGNMENT: usize = 4;

impl NcclGroup {
    /// Adds up the buffers of all ranks as [`crate::Communicator::all_reduce`] does.
    pub fn sum(&self, input: Buffer) -> Outcome<Pending> {
        self.reduce_lanes(&LaneTree::new(self.world), vec![input])
    }

    /// Adds up all lanes as [`crate::Communicator::reduce_lanes`] does. `partials` are the sums of this rank's subtrees.
    pub fn reduce_lanes(&self, tree: &LaneTree, partials: Vec<Buffer>) -> Outcome<Pending> {
        let (gpu, rank, world) = (self.exchanges.gpu(), self.rank as usize, self.world as usize);
        let owned = tree.owned_by_ranks(self.world);
        let lens: Vec<usize> = partials.iter().map(Buffer::len).collect();
        if self.world > tree.lanes() {
            let message =
                format!("{world} ranks share {} lanes: expected a lane per rank", tree.lanes());
            return invalid("reduce_lanes", message);
        }
        if lens.len() != owned[rank].len() || lens.iter().any(|len| *len != lens[0]) {
            let count = owned[rank].len();
            let message =
                format!("partials of {lens:?} elements, expected {count} equally long ones");
            return invalid("reduce_lanes", message);
        }
        let (len, nodes, output) = (lens[0], owned.concat(), place_of_sum(&partials[0]));
        let additions = (lock(&self.plans).entry(tree.lanes()))
            .or_insert_with(|| {
                let plan = Plan::new(tree.root(), &nodes).expect("the ranks own all lanes");
                let pairs = plan.additions().into_iter();
                gpu.upload(&pairs.flat_map(|(a, b)| [a as u32, b as u32]).collect::<Vec<_>>())
            })
            .clone();

        let each = if len <= SHORT { 0 } else { len / world / ALIGNMENT * ALIGNMENT };
        let (part, rest) = (|rank: usize| rank * each..(rank + 1) * each, each * world..len);
        // A row of the scratch memory holds this rank's part and the rest of one partial.
        let width = each + rest.len();
        let stride = width.next_multiple_of(ALIGNMENT);
        let scratch = self.exchanges.scratch(nodes.len() * stride);
        let (mut calls, mut rows) = (Vec::new(), (0..).map(|row| row * stride));
        for (peer, subtrees) in (0..self.world).zip(&owned) {
            for partial in &partials {
                let send = |range: Range<usize>| Call::Send(partial.view(range), peer);
                calls.extend([part(peer as usize), rest.clone()].map(send));
            }
            for row in rows.by_ref().take(subtrees.len()) {
                let receive = |range: Range<usize>| Call::Receive(scratch.view(range), peer);
                calls.extend([row..row + each, row + each..row + width].map(receive));
            }
        }
        let kept = (calls, scratch, additions);
        let logged = logged_sum(Operation::ReduceLanes, len).with_detail(tree.lanes());
        self.after_compute(logged, vec![output.clone()], kept, |(calls, scratch, additions)| {
            self.launch(calls)?;
            let (own, count) = (output.view(part(rank)), additions.len() / 2);
            gpu.exchanges().launch(
                &SOURCE,
                "ordered_sum",
                Grid::each(width),
                &[
                    &**scratch,
                    &stride,
                    &width,
                    additions,
                    &count,
                    &own,
                    &each,
                    &output.view(rest.clone()),
                ],
            );
            self.launch(&[Call::AllGather(own, output.view(0..rest.start))])
        })
    }
}
