//! Decides which state a new generation (set of ranks) resumes from, and which ranks transfer it to
//! which.
//!
//! Each member (rank) publishes an *offer*, which describes the state that it holds. The decision
//! is a pure function of all offers, so every member reaches the same result.
//!
//! After a group breaks, only some members may have finished the current step. The job resumes from
//! the newest step that any member finished, provided that the members together hold that step's
//! whole state. Each member receives an exact copy of whatever it lacks. The stored checkpoint is
//! used only if part of the state is lost or the checkpoint is newer.

pub(crate) mod agreement;
pub(crate) mod member;
pub(crate) mod membership;
pub(crate) mod rank_state;
pub(crate) mod sync_state;

use std::ops::Range;

use api::{Rank, Step};
use collective::chunk_range;
use serde::{Deserialize, Serialize};

use crate::parallel::StateLayout;

/// Describes the training state that a member holds.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct StateOffer {
    /// The number of steps applied, or `None` if the member has no state.
    pub step: Option<Step>,
    /// Whether the member can apply one more step; see
    /// [`crate::recovery::rank_state::PendingUpdate::is_ready`].
    #[serde(rename = "is_ready")]
    pub has_pending_update: bool,
    /// The member's own part, its backup of another rank's (if any), then the parts that it held
    /// previously.
    pub layouts: Vec<Option<StateLayout>>,
    /// The member's host name.
    #[serde(default)]
    pub host: String,
    /// Always true. Without it, a rank of compatibility level 8 does not tell the others whether it
    /// could read its part of a checkpoint.
    #[serde(default)]
    #[serde(rename = "reads_together")]
    pub reports_read_result: bool,
}

impl StateOffer {
    /// Returns whether the member has, or can compute, the state after `step`.
    pub fn can_reach(&self, step: Step) -> bool {
        self.step.is_some_and(|own_step| {
            own_step == step || (self.has_pending_update && own_step.0 + 1 == step.0)
        })
    }
}

/// Elements that a member needs for its new part.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StateTransfer {
    /// The tensor-parallel rank whose buffers hold the elements; see [`StateLayout::tensor_rank`].
    pub tensor_rank: u32,
    /// The range in the flat buffer.
    pub range: Range<usize>,
    /// The sender, which may be the receiver itself.
    pub from: Rank,
    /// The receiver.
    pub to: Rank,
    /// The destination: the receiver's own part (0) or its backup (1).
    pub part: usize,
}

/// Where the state of a generation comes from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StateSource {
    /// The members hold the state in memory.
    Members {
        /// The number of steps applied.
        step: Step,
        /// The transfers to perform, in order.
        transfers: Vec<StateTransfer>,
    },
    /// The checkpoint chosen by the leader.
    Checkpoint(Step),
    /// No state exists, so the job starts from scratch.
    Initial,
}

/// Chooses the state source from all offers, in rank order. `target_layouts` lists the parts that
/// each rank must hold, and `checkpoint_step` is the newest checkpoint's step.
pub fn choose_state_source(
    offers: &[StateOffer],
    target_layouts: &[Vec<StateLayout>],
    checkpoint_step: Option<Step>,
) -> StateSource {
    let newest_step = offers.iter().filter_map(|offer| offer.step).max();
    if let Some(step) = newest_step
        .filter(|step| checkpoint_step.is_none_or(|checkpoint_step| checkpoint_step <= *step))
    {
        let usable_layouts = |offer: &StateOffer| match offer.can_reach(step) {
            true => offer.layouts.clone(),
            false => Vec::new(),
        };
        let held_layouts: Vec<Vec<Option<StateLayout>>> =
            offers.iter().map(usable_layouts).collect();
        if let Some(transfers) = plan_transfers(&held_layouts, target_layouts) {
            return StateSource::Members { step, transfers };
        }
    }

    checkpoint_step.map_or(StateSource::Initial, StateSource::Checkpoint)
}

/// Plans the transfers that give every rank its target layouts, skipping parts that it already
/// holds. Returns `None` if some elements have no holder.
fn plan_transfers(
    held_layouts: &[Vec<Option<StateLayout>>],
    target_layouts: &[Vec<StateLayout>],
) -> Option<Vec<StateTransfer>> {
    let mut edges: Vec<usize> = held_layouts
        .iter()
        .flatten()
        .flatten()
        .flat_map(|layout| layout.ranges().iter().flat_map(|range| [range.start, range.end]))
        .collect();
    edges.sort_unstable();
    edges.dedup();

    let holds = |rank: &usize, tensor_rank: u32, range: &Range<usize>| {
        let mut parts = held_layouts[*rank].iter().flatten();
        parts.any(|held_layout| {
            held_layout.tensor_rank == tensor_rank && held_layout.local_range(range).is_some()
        })
    };

    let mut transfers = Vec::new();
    for (to, parts) in target_layouts.iter().enumerate() {
        for (part, layout) in parts.iter().enumerate() {
            if held_layouts[to]
                .get(part)
                .is_some_and(|held_layout| held_layout.as_ref() == Some(layout))
            {
                continue;
            }
            for range in layout.ranges() {
                // All elements between two adjacent edges have the same holders.
                let later_edges = &edges[edges.partition_point(|edge| *edge <= range.start)..];
                let inner_edges = later_edges.iter().copied().take_while(|edge| *edge < range.end);
                let mut start = range.start;
                for end in inner_edges.chain([range.end]) {
                    let piece = std::mem::replace(&mut start, end)..end;
                    let tensor_rank = layout.tensor_rank;
                    let holders: Vec<usize> = match holds(&to, tensor_rank, &piece) {
                        true => vec![to],
                        false => (0..held_layouts.len())
                            .filter(|rank| holds(rank, tensor_rank, &piece))
                            .collect(),
                    };
                    if holders.is_empty() {
                        return None;
                    }

                    transfers.extend(split_among_holders(&piece, &holders).map(|(from, range)| {
                        StateTransfer { tensor_rank, range, from, to: Rank(to as u32), part }
                    }));
                }
            }
        }
    }
    Some(transfers)
}

/// Splits a range evenly across its holders, so that each sends a share.
fn split_among_holders<'a>(
    range: &'a Range<usize>,
    holders: &'a [usize],
) -> impl Iterator<Item = (Rank, Range<usize>)> + 'a {
    let count = u32::try_from(holders.len()).unwrap_or(u32::MAX);
    let part = move |(index, rank): (u32, &usize)| {
        let part = chunk_range(range.len(), count, index);
        (Rank(*rank as u32), range.start + part.start..range.start + part.end)
    };
    (0..).zip(holders).map(part).filter(|(_, range)| !range.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parts_of(layouts: &[StateLayout]) -> Vec<Option<StateLayout>> {
        layouts.iter().cloned().map(Some).collect()
    }

    /// Parses offers like "3 - 4+": ranks at step 3, without state, and at step 4 with the next
    /// update ready.
    fn parse_offers(text: &str, layouts: &[Vec<StateLayout>]) -> Vec<StateOffer> {
        let offer = |(word, layouts): (&str, &Vec<StateLayout>)| {
            let step = word.trim_end_matches('+').parse().ok().map(Step);
            let layouts = if step.is_some() { parts_of(layouts) } else { Vec::new() };
            StateOffer {
                step,
                has_pending_update: word.ends_with('+'),
                layouts,
                ..StateOffer::default()
            }
        };
        text.split_whitespace().zip(layouts).map(offer).collect()
    }

    /// Formats the decision. "7 0-2 1-2" means: resume at step 7, with transfers from ranks 0 and 1
    /// to rank 2.
    fn describe_decision(
        text: &str,
        layouts: &[Vec<StateLayout>],
        checkpoint_step: Option<u64>,
    ) -> String {
        match choose_state_source(&parse_offers(text, layouts), layouts, checkpoint_step.map(Step))
        {
            StateSource::Members { step, transfers } => {
                let mut pairs: Vec<String> = transfers
                    .iter()
                    .map(|transfer| format!("{}-{}", transfer.from.0, transfer.to.0))
                    .collect();
                pairs.dedup();
                format!("{} {}", step.0, pairs.join(" ")).trim_end().to_owned()
            }
            StateSource::Checkpoint(step) => format!("checkpoint {}", step.0),
            StateSource::Initial => "beginning".into(),
        }
    }

    #[test]
    fn newest_member_state_wins() {
        let cases = [
            // A rank died before or during the reduction: no rank has finished the step.
            ("7 7 -", Some(5), "7 0-2 1-2"),
            // A rank died after the reduction: some finished the step, and the others receive its
            // result.
            ("8 7 8 -", Some(5), "8 0-1 2-1 0-3 2-3"),
            // Two died, and a new process is rank 0 now.
            ("- - 7 7", None, "7 2-0 3-0 2-1 3-1"),
            // No process is new: the group broke although all are alive.
            ("7 7", None, "7"),
            // Ranks that died again while they were joining hold nothing.
            ("- 7 -", Some(5), "7 1-0 1-2"),
            ("- -", Some(5), "checkpoint 5"),
            ("- -", None, "beginning"),
            ("0 -", None, "0 0-1"),
            // A checkpoint is rarely newer than the members' state, but wins if it is.
            ("4 -", Some(5), "checkpoint 5"),
            ("5 -", Some(5), "5 0-1"),
            ("7", Some(5), "7"),
        ];
        for (offers, checkpoint_step, expected) in cases {
            let unsharded =
                vec![vec![StateLayout::from_range(0..100_000)]; offers.split_whitespace().count()];
            assert_eq!(
                describe_decision(offers, &unsharded, checkpoint_step),
                expected,
                "{offers} {checkpoint_step:?}"
            );
        }
    }

    #[test]
    fn sharded_state_survives_while_every_shard_has_a_holder() {
        // Each rank has a third, and a backup of the preceding third.
        let third = |i: usize| StateLayout::from_range(i * 100..i * 100 + 100);
        let thirds: Vec<Vec<StateLayout>> =
            (0..3).map(|i| vec![third(i), third((i + 2) % 3)]).collect();
        let cases = [
            ("7 - 7", Some(5), "7 2-1 0-1"),
            ("7 7 7", Some(5), "7"),
            // Two neighbours died: the part of one of them is lost.
            ("7 - -", Some(5), "checkpoint 5"),
            ("7 - -", None, "beginning"),
            // Rank 1 finished the step, and rank 0 can catch up.
            ("7+ 8 -", Some(5), "8 0-2 1-2"),
            // Rank 0 cannot catch up, so that state is lost.
            ("7 8 -", Some(5), "checkpoint 5"),
        ];
        for (offers, checkpoint_step, expected) in cases {
            assert_eq!(
                describe_decision(offers, &thirds, checkpoint_step),
                expected,
                "{offers} {checkpoint_step:?}"
            );
        }
    }

    #[test]
    fn ranks_of_a_tensor_group_have_different_elements_in_the_same_ranges() {
        let part = |tensor_rank| vec![StateLayout::new(tensor_rank, std::iter::once(0..100))];
        let held_layouts = [part(0), part(1)];
        let target_layouts = [part(1), part(0)];
        let offered_layouts = held_layouts.each_ref().map(|parts| parts_of(parts));
        let transfers = plan_transfers(&offered_layouts, &target_layouts).expect("all is held");
        let ranks: Vec<(u32, u32, u32)> = transfers
            .iter()
            .map(|transfer| (transfer.tensor_rank, transfer.from.0, transfer.to.0))
            .collect();
        assert_eq!(ranks, [(1, 1, 0), (0, 0, 1)]);
        assert_eq!(
            plan_transfers(&[offered_layouts[0].clone(), Vec::new()], &target_layouts),
            None
        );
    }

    #[test]
    fn every_wanted_element_moves_once_from_a_rank_that_has_it() {
        let layouts_between = |edges: &[usize]| -> Vec<Vec<StateLayout>> {
            edges.windows(2).map(|edge| vec![StateLayout::from_range(edge[0]..edge[1])]).collect()
        };
        let held_layouts = layouts_between(&[0, 300, 1000]);
        let target_layouts = layouts_between(&[0, 10, 400, 900, 1000]);
        let mut offered_layouts: Vec<_> =
            held_layouts.iter().map(|parts| parts_of(parts)).collect();
        offered_layouts.resize(target_layouts.len(), Vec::new());

        let transfers = plan_transfers(&offered_layouts, &target_layouts).expect("all is held");
        let transferred_elements: usize =
            transfers.iter().map(|transfer| transfer.range.len()).sum();
        assert_eq!(transferred_elements, 1000);
        for StateTransfer { range, from, to, part, .. } in transfers {
            assert!(held_layouts[from.0 as usize][0].local_range(&range).is_some());
            assert!(target_layouts[to.0 as usize][part].local_range(&range).is_some());
        }
    }
}
