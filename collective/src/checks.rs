//! Checks that the arguments of a call fit each other and the group. A wrong call is refused before
//! anything is sent.

use api_job::Rank;

use crate::buffer::{Buffer, BufferMut};
use crate::call::{Call, CallSite, ReduceOp};
use crate::communicator::Partial;
use crate::error::{CollectiveError, Outcome};
use crate::sums::chunk::chunk_range;
use crate::sums::element::Element;
use crate::sums::lane_tree::{LaneTree, Subtree};
use crate::tcp::peers::Peers;

pub(crate) fn invalid<R>(call: impl ToString, message: impl Into<String>) -> Outcome<R> {
    Err(CollectiveError::InvalidCall { call: call.to_string(), message: message.into() })
}

/// Only floats can be averaged.
pub(crate) fn check_average(site: CallSite) -> Outcome<()> {
    match site.call {
        Call { element: Some(element), reduce: Some(ReduceOp::Avg), .. } if !element.is_float() => {
            invalid(site, format!("an average of {element} would be rounded: use floats, or a sum"))
        }
        _ => Ok(()),
    }
}

pub(crate) fn typed<'a, T: Element>(site: CallSite, input: Buffer<'a>) -> Outcome<&'a [T]> {
    let found = input.element();
    match T::view(input) {
        Some(data) => Ok(data),
        None => invalid(site, format!("the input holds {found}, the output {}", T::TYPE)),
    }
}

pub(crate) fn typed_mut<'a, T: Element>(
    site: CallSite,
    output: BufferMut<'a>,
) -> Outcome<&'a mut [T]> {
    let found = output.element();
    match T::view_mut(output) {
        Some(data) => Ok(data),
        None => invalid(site, format!("the output holds {found}, the input {}", T::TYPE)),
    }
}

/// The buffer must be as long as this rank's chunk.
pub(crate) fn check_chunk(
    peers: &Peers,
    site: CallSite,
    what: &str,
    found: usize,
    len: usize,
) -> Outcome<()> {
    let expected = chunk_range(len, peers.world, peers.rank).len();
    if found != expected {
        let rank = Rank(peers.rank);
        return invalid(
            site,
            format!("the {what} holds {found} elements, expected {expected}: the chunk of {rank}"),
        );
    }
    Ok(())
}

pub(crate) fn check_peer(peers: &Peers, site: CallSite, peer: Rank) -> Outcome<()> {
    if peer.0 >= peers.world {
        return invalid(site, format!("{peer} is not below the world size of {}", peers.world));
    }
    if site.call.operation.is_point_to_point() && peer.0 == peers.rank {
        return invalid(site, format!("{peer} is this rank itself"));
    }
    Ok(())
}

pub(crate) fn check_partials(
    peers: &Peers,
    site: CallSite,
    tree: &LaneTree,
    partials: &[Partial<'_>],
    len: usize,
) -> Outcome<()> {
    let subtrees: Vec<Subtree> = partials.iter().map(|partial| partial.subtree).collect();
    check_subtrees(tree, peers.rank, peers.world, &subtrees)
        .or_else(|message| invalid(site, message))?;
    for partial in partials {
        if partial.data.len() != len {
            return invalid(
                site,
                format!(
                    "the partial of lanes {} holds {} elements, the output {len}",
                    partial.subtree,
                    partial.data.len()
                ),
            );
        }
    }
    Ok(())
}

/// Partials of these subtrees must be those that the rank owns; the error says what is wrong.
fn check_subtrees(tree: &LaneTree, rank: u32, world: u32, found: &[Subtree]) -> Result<(), String> {
    let lanes = tree.lanes();
    if world > lanes {
        return Err(format!("{world} ranks share {lanes} lanes: expected a lane per rank"));
    }
    let expected = tree.owned_subtrees(tree.lanes_of(rank, world));
    if found == expected {
        return Ok(());
    }
    let [found, expected] = [found, expected.as_slice()]
        .map(|subtrees| subtrees.iter().map(ToString::to_string).collect::<Vec<_>>().join(", "));
    Err(format!("partials of lanes `{found}`, expected `{expected}`"))
}

/// Input and output must have the same length.
pub(crate) fn check_equal(site: CallSite, input: usize, output: usize) -> Outcome<()> {
    if input != output {
        return invalid(site, format!("the input holds {input} elements, the output {output}"));
    }
    Ok(())
}
