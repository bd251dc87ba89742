//! Validates a call's arguments against each other and the group. An invalid call is rejected
//! before anything is sent.

use api_job::Rank;

use crate::buffer::{Buffer, BufferMut};
use crate::call::{CallSignature, NumberedCall, ReduceOp};
use crate::communicator::PartialSum;
use crate::error::{CollectiveError, CollectiveResult};
use crate::sums::chunk::chunk_range;
use crate::sums::element::Element;
use crate::sums::lane_tree::{LaneTree, Subtree};
use crate::tcp::peers::PeerMesh;

pub(crate) fn invalid_call<R>(
    call: impl ToString,
    message: impl Into<String>,
) -> CollectiveResult<R> {
    Err(CollectiveError::InvalidCall { call: call.to_string(), message: message.into() })
}

/// Rejects an average of integers.
pub(crate) fn check_average(numbered_call: NumberedCall) -> CollectiveResult<()> {
    match numbered_call.call {
        CallSignature { element: Some(element), reduce: Some(ReduceOp::Avg), .. }
            if !element.is_float() =>
        {
            invalid_call(
                numbered_call,
                format!("an average of {element} would be rounded: use floats, or a sum"),
            )
        }
        _ => Ok(()),
    }
}

pub(crate) fn typed_input<'a, T: Element>(
    numbered_call: NumberedCall,
    input: Buffer<'a>,
) -> CollectiveResult<&'a [T]> {
    let actual = input.element();
    match T::view(input) {
        Some(data) => Ok(data),
        None => {
            invalid_call(numbered_call, format!("the input holds {actual}, the output {}", T::TYPE))
        }
    }
}

pub(crate) fn typed_output<'a, T: Element>(
    numbered_call: NumberedCall,
    output: BufferMut<'a>,
) -> CollectiveResult<&'a mut [T]> {
    let actual = output.element();
    match T::view_mut(output) {
        Some(data) => Ok(data),
        None => {
            invalid_call(numbered_call, format!("the output holds {actual}, the input {}", T::TYPE))
        }
    }
}

/// Checks that a buffer is as long as this rank's chunk of `len` elements.
pub(crate) fn check_chunk(
    peers: &PeerMesh,
    numbered_call: NumberedCall,
    buffer_name: &str,
    actual: usize,
    len: usize,
) -> CollectiveResult<()> {
    let expected = chunk_range(len, peers.world_size, peers.rank).len();
    if actual != expected {
        let rank = Rank(peers.rank);
        return invalid_call(
            numbered_call,
            format!(
                "the {buffer_name} holds {actual} elements, expected {expected}: the chunk of {rank}"
            ),
        );
    }
    Ok(())
}

pub(crate) fn check_peer(
    peers: &PeerMesh,
    numbered_call: NumberedCall,
    peer: Rank,
) -> CollectiveResult<()> {
    if peer.0 >= peers.world_size {
        return invalid_call(
            numbered_call,
            format!("{peer} is not below the world size of {}", peers.world_size),
        );
    }
    if numbered_call.call.operation.is_point_to_point() && peer.0 == peers.rank {
        return invalid_call(numbered_call, format!("{peer} is this rank itself"));
    }
    Ok(())
}

/// Checks that this rank passes one sum of `len` elements for each subtree of lanes that it owns. A
/// lane is a fixed slice of the global batch.
pub(crate) fn check_partials(
    peers: &PeerMesh,
    numbered_call: NumberedCall,
    tree: &LaneTree,
    partials: &[PartialSum<'_>],
    len: usize,
) -> CollectiveResult<()> {
    let subtrees: Vec<Subtree> = partials.iter().map(|partial| partial.subtree).collect();
    check_subtrees(tree, peers.rank, peers.world_size, &subtrees)
        .or_else(|message| invalid_call(numbered_call, message))?;

    for partial in partials {
        if partial.data.len() != len {
            return invalid_call(
                numbered_call,
                format!(
                    "the partial sum of lanes {} has {} elements, but the output has {len}",
                    partial.subtree,
                    partial.data.len()
                ),
            );
        }
    }
    Ok(())
}

/// Checks that `actual` lists exactly the subtrees that the rank owns.
fn check_subtrees(
    tree: &LaneTree,
    rank: u32,
    world_size: u32,
    actual: &[Subtree],
) -> Result<(), String> {
    let lanes = tree.lanes();
    if world_size > lanes {
        return Err(format!("{world_size} ranks share {lanes} lanes: expected a lane per rank"));
    }

    let expected = tree.owned_subtrees(tree.lanes_of(rank, world_size));
    if actual == expected {
        return Ok(());
    }

    let [actual, expected] = [actual, expected.as_slice()]
        .map(|subtrees| subtrees.iter().map(ToString::to_string).collect::<Vec<_>>().join(", "));
    Err(format!("found partial sums for lanes `{actual}`, expected `{expected}`"))
}

pub(crate) fn check_equal_lengths(
    numbered_call: NumberedCall,
    input_len: usize,
    output_len: usize,
) -> CollectiveResult<()> {
    if input_len != output_len {
        return invalid_call(
            numbered_call,
            format!("the input has {input_len} elements, but the output has {output_len}"),
        );
    }
    Ok(())
}
