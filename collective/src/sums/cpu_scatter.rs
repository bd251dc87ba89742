//! Runs the reduce-scatter of `scatter.rs` on a CPU process group. Where relays would save no
//! traffic, on one host or with one rank per host, a faster all-to-all replaces them.

use std::collections::BTreeMap;
use std::ops::Range;

use api_job::Rank;

use crate::communicator::Communicator;
use crate::error::{CollectiveError, CollectiveResult};
use crate::sums::combine::ReductionPlan;
use crate::sums::format::SumFormat;
use crate::sums::lane_tree::{LaneTree, Subtree};
use crate::sums::scatter::{
    HostLayout, Message, RowSum, ScatterSchedule, Stage, check_partial_lens, check_subtrees,
};

/// The elements of a partial sum that are reduced at a time. This bounds the scratch memory, and
/// what a rank must store while it is blocked in a send.
const MAX_PIECE_LEN: usize = 1 << 20;
/// The elements of one send inside a host, which fit in a shared-memory mailbox. Ranks that all
/// overfill their mailboxes wait for each other's timers, and copy the data once more.
const MAX_LOCAL_SEND_LEN: usize = 16 << 10;

/// Sums lanes in the order of `tree`, and returns this rank's shard of each sum.
///
/// `subtrees_by_rank` is the same on all ranks. `partials` holds the sums of this rank's subtrees,
/// each with `shard_len` elements for every rank. There is one result for each subtree that
/// [`LaneTree::merge_subtrees`] makes of all ranks' subtrees.
///
/// # Errors
/// If the arguments disagree, or the group breaks.
pub fn scatter_lanes(
    group: &mut dyn Communicator,
    tree: &LaneTree,
    subtrees_by_rank: &[Vec<Subtree>],
    partials: &[&[f32]],
    shard_len: usize,
    format: SumFormat,
) -> Result<Vec<Vec<f32>>, CollectiveError> {
    let rank = group.rank().0 as usize;
    let world_size = group.world_size() as usize;
    check_subtrees(tree, subtrees_by_rank, world_size)?;
    let partial_lens: Vec<usize> = partials.iter().map(|partial| partial.len()).collect();
    check_partial_lens(&partial_lens, subtrees_by_rank[rank].len(), shard_len * world_size)?;

    let host_ids = group.host_ids();
    let host_count = HostLayout::new(&host_ids).hosts.len();
    if host_count == 1 || host_count == world_size {
        return scatter_directly(group, tree, subtrees_by_rank, partials, shard_len, format);
    }

    let schedule = ScatterSchedule::new(tree, subtrees_by_rank, &host_ids, rank)?;
    scatter_through_relays(group, &schedule, partials, shard_len, format)
}

/// Sends every shard straight to its owner. The i-th all-to-all carries each rank's i-th partial
/// sum, or ignored values from a rank that has fewer.
fn scatter_directly(
    group: &mut dyn Communicator,
    tree: &LaneTree,
    subtrees_by_rank: &[Vec<Subtree>],
    partials: &[&[f32]],
    shard_len: usize,
    format: SumFormat,
) -> CollectiveResult<Vec<Vec<f32>>> {
    let world_size = subtrees_by_rank.len();
    let exchange_count = subtrees_by_rank.iter().map(Vec::len).max().unwrap_or(0);
    let sums = plan_direct_sums(tree, subtrees_by_rank);
    let mut results: Vec<Vec<f32>> = sums.iter().map(|_| vec![0f32; shard_len]).collect();

    let max_slot_len = MAX_PIECE_LEN.div_ceil(world_size);
    let mut packed: Vec<f32> = Vec::new();
    let mut received = vec![0f32; exchange_count * world_size * max_slot_len.min(shard_len)];

    for start in (0..shard_len).step_by(max_slot_len) {
        let slot_len = max_slot_len.min(shard_len - start);
        let piece_len = world_size * slot_len;

        for (index, incoming) in received.chunks_mut(piece_len).take(exchange_count).enumerate() {
            let outgoing: &[f32] = match partials.get(index).copied() {
                Some(partial) if slot_len == shard_len => partial,
                Some(partial) => {
                    packed.clear();
                    packed.reserve(piece_len);
                    for shard in partial.chunks(shard_len) {
                        packed.extend_from_slice(&shard[start..][..slot_len]);
                    }
                    packed.as_slice()
                }
                None => {
                    packed.resize(piece_len, 0.0);
                    packed.as_slice()
                }
            };
            group.all_to_all(outgoing.into(), incoming.into())?;
        }

        for (sum, result) in sums.iter().zip(&mut results) {
            let parts: Vec<&[f32]> =
                sum.slots.iter().map(|slot| &received[slot * slot_len..][..slot_len]).collect();
            format.sum(&sum.plan, &parts, &mut result[start..][..slot_len]);
        }
    }
    Ok(results)
}

/// One result of [`scatter_directly`].
struct DirectSum {
    plan: ReductionPlan,
    /// Where each of the plan's parts arrives.
    slots: Vec<usize>,
}

fn plan_direct_sums(tree: &LaneTree, subtrees_by_rank: &[Vec<Subtree>]) -> Vec<DirectSum> {
    let mut slot_by_part: BTreeMap<Subtree, usize> = BTreeMap::new();
    for (rank, subtrees) in subtrees_by_rank.iter().enumerate() {
        for (index, subtree) in subtrees.iter().enumerate() {
            slot_by_part.insert(*subtree, index * subtrees_by_rank.len() + rank);
        }
    }

    let mut sums = Vec::new();
    for root in tree.merge_subtrees(slot_by_part.keys()) {
        let lanes = root.start..root.end();
        let parts: Vec<Subtree> =
            slot_by_part.keys().filter(|part| lanes.contains(&part.start)).copied().collect();
        let slots = parts.iter().map(|part| slot_by_part[part]).collect();
        let plan = ReductionPlan::new(root, &parts).expect("the root consists of these parts");
        sums.push(DirectSum { plan, slots });
    }
    sums
}

fn scatter_through_relays(
    group: &mut dyn Communicator,
    schedule: &ScatterSchedule,
    partials: &[&[f32]],
    shard_len: usize,
    format: SumFormat,
) -> CollectiveResult<Vec<Vec<f32>>> {
    let world_size = group.world_size() as usize;
    let max_slot_len = MAX_PIECE_LEN.div_ceil(world_size);
    let mut scratch = vec![0f32; schedule.slot_count * max_slot_len.min(shard_len)];
    let result_slots = schedule.result_slots();
    let mut results: Vec<Vec<f32>> =
        result_slots.iter().map(|_| Vec::with_capacity(shard_len)).collect();

    for start in (0..shard_len).step_by(max_slot_len) {
        let slot_len = max_slot_len.min(shard_len - start);
        for (partial, packed) in partials.iter().zip(scratch.chunks_mut(world_size * slot_len)) {
            for (shard, slot) in schedule.shard_order.iter().zip(packed.chunks_mut(slot_len)) {
                slot.copy_from_slice(&partial[shard * shard_len + start..][..slot_len]);
            }
        }

        // The first stage stays inside the host, and the second one runs between hosts.
        let max_send_lens = [MAX_LOCAL_SEND_LEN, MAX_PIECE_LEN];
        for (stage, max_send_len) in schedule.stages.iter().zip(max_send_lens) {
            exchange_messages(group, stage, &mut scratch, slot_len, max_send_len)?;
            for sum in &stage.sums {
                add_rows(sum, &mut scratch, slot_len, format);
            }
        }

        for (result, slot) in results.iter_mut().zip(&result_slots) {
            result.extend_from_slice(&scratch[slot * slot_len..][..slot_len]);
        }
    }
    Ok(results)
}

fn exchange_messages(
    group: &mut dyn Communicator,
    stage: &Stage,
    scratch: &mut [f32],
    slot_len: usize,
    max_send_len: usize,
) -> CollectiveResult<()> {
    let rank = group.rank().0 as usize;
    let world_size = group.world_size() as usize;
    let sends_to = |peer: usize| split_messages(&stage.sends, peer, slot_len, max_send_len);
    let receives_from = |peer: usize| split_messages(&stage.receives, peer, slot_len, max_send_len);

    for (send, receive) in sends_to(rank).into_iter().zip(receives_from(rank)) {
        scratch.copy_within(send, receive.start);
    }

    // Both ends of a message handle it in the same turn, so the blocking calls cannot deadlock.
    for distance in 1..world_size {
        let to = (rank + distance) % world_size;
        let from = (rank + world_size - distance) % world_size;
        let sends = sends_to(to);
        let receives = receives_from(from);

        for turn in 0..sends.len().max(receives.len()) {
            if let Some(range) = sends.get(turn) {
                let values = &scratch[range.clone()];
                group.send(values.into(), Rank(to as u32))?;
            }
            if let Some(range) = receives.get(turn) {
                let values = &mut scratch[range.clone()];
                group.recv(values.into(), Rank(from as u32))?;
            }
        }
    }
    Ok(())
}

/// Returns the scratch ranges of the messages for `peer`, each with at most `max_len` elements.
fn split_messages(
    messages: &[Message],
    peer: usize,
    slot_len: usize,
    max_len: usize,
) -> Vec<Range<usize>> {
    let mut ranges = Vec::new();
    for message in messages.iter().filter(|message| message.peer == peer) {
        let end = message.slots.end * slot_len;
        let starts = (message.slots.start * slot_len..end).step_by(max_len);
        ranges.extend(starts.map(|start| start..end.min(start + max_len)));
    }
    ranges
}

fn add_rows(sum: &RowSum, scratch: &mut [f32], slot_len: usize, format: SumFormat) {
    let rows = &mut scratch[sum.first_row.start * slot_len..];
    let row_len = sum.first_row.len() * slot_len;

    for &(left, right) in &sum.additions {
        let (earlier_rows, later_rows) = rows.split_at_mut(right * row_len);
        let totals = &mut earlier_rows[left * row_len..][..row_len];
        format.add(totals, &later_rows[..row_len]);
    }
}
