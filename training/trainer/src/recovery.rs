//! Which state a new generation continues from, and which ranks send it to which.
//!
//! A pure decision. Every member gathers the offers of all, and so decides the same. When a group
//! broke, some members may have finished the current step and others not. The newest step that a
//! member has finished is the job's, if the members together have the whole state of it. What a member
//! lacks it receives, bit for bit, from those who have it. The checkpoint in the store is used only if
//! a part of the state is lost, or if the checkpoint is newer.

pub(crate) mod agreement;
pub(crate) mod held;
pub(crate) mod member;
pub(crate) mod place;
pub(crate) mod settle;

use std::ops::Range;

use api::{Rank, Step};
use collective::chunk_range;
use serde::{Deserialize, Serialize};

use crate::parallel::Layout;

/// What a member has of the job's state.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Offer {
    /// Steps applied; none if it has no state.
    pub step: Option<Step>,
    /// It can apply one step more; see [`crate::recovery::held::Update::is_ready`].
    pub is_ready: bool,
    /// Its own part, its copy of another one if it has one, and then parts that it had before.
    pub layouts: Vec<Option<Layout>>,
    /// Names its host.
    #[serde(default)]
    pub host: String,
    /// Whether it tells the others if it could read its part of a checkpoint. Ranks up to release a4043d3 do not.
    #[serde(default)]
    pub reads_together: bool,
}

impl Offer {
    /// Whether it has, or can compute, the state after `step`.
    pub fn reaches(&self, step: Step) -> bool {
        self.step.is_some_and(|own| own == step || (self.is_ready && own.0 + 1 == step.0))
    }
}

/// Elements that a member needs for its new part.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Move {
    /// Whose flat buffers; see [`Layout::tensor`].
    pub tensor: u32,
    /// Which elements of them.
    pub range: Range<usize>,
    /// Who has them; this may be the member itself.
    pub from: Rank,
    /// Who needs them.
    pub to: Rank,
    /// For which of its parts: its own (0) or its copy (1).
    pub part: usize,
}

/// Where the state of a generation comes from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Origin {
    /// Members have it.
    Members {
        /// Steps applied to it.
        step: Step,
        /// What they send each other, in this order.
        moves: Vec<Move>,
    },
    /// The checkpoint that the leader named.
    Checkpoint(Step),
    /// There is none, and the job begins.
    Beginning,
}

/// Decides over the offers, in rank order. `wanted` are the parts that each rank is to have;
/// `recorded` is the step of the newest checkpoint.
pub fn origin(offers: &[Offer], wanted: &[Vec<Layout>], recorded: Option<Step>) -> Origin {
    let newest = offers.iter().filter_map(|offer| offer.step).max();
    if let Some(step) = newest.filter(|step| recorded.is_none_or(|recorded| recorded <= *step)) {
        let held = |offer: &Offer| match offer.reaches(step) {
            true => offer.layouts.clone(),
            false => Vec::new(),
        };
        let held: Vec<Vec<Option<Layout>>> = offers.iter().map(held).collect();
        if let Some(moves) = moves(&held, wanted) {
            return Origin::Members { step, moves };
        }
    }
    recorded.map_or(Origin::Beginning, Origin::Checkpoint)
}

/// What has to move so that every rank has what it wants; none if nobody has some of it. A rank that
/// has a part already needs nothing for it.
fn moves(held: &[Vec<Option<Layout>>], wanted: &[Vec<Layout>]) -> Option<Vec<Move>> {
    let mut edges: Vec<usize> = held
        .iter()
        .flatten()
        .flatten()
        .flat_map(|layout| layout.ranges().iter().flat_map(|range| [range.start, range.end]))
        .collect();
    edges.sort_unstable();
    edges.dedup();
    let has = |rank: &usize, tensor: u32, range: &Range<usize>| {
        let mut parts = held[*rank].iter().flatten();
        parts.any(|held| held.tensor == tensor && held.local(range).is_some())
    };
    let mut moves = Vec::new();
    for (to, parts) in wanted.iter().enumerate() {
        for (part, layout) in parts.iter().enumerate() {
            if held[to].get(part).is_some_and(|held| held.as_ref() == Some(layout)) {
                continue;
            }
            for range in layout.ranges() {
                // Between two edges, the same ranks have all elements.
                let inside = edges.iter().copied().filter(|e| range.start < *e && *e < range.end);
                let mut start = range.start;
                for end in inside.chain([range.end]) {
                    let piece = std::mem::replace(&mut start, end)..end;
                    let tensor = layout.tensor;
                    let holders: Vec<usize> = match has(&to, tensor, &piece) {
                        true => vec![to],
                        false => (0..held.len()).filter(|rank| has(rank, tensor, &piece)).collect(),
                    };
                    if holders.is_empty() {
                        return None;
                    }
                    moves.extend(divided(&piece, &holders).map(|(from, range)| Move {
                        tensor,
                        range,
                        from,
                        to: Rank(to as u32),
                        part,
                    }));
                }
            }
        }
    }
    Some(moves)
}

/// Cuts a range into one part per holder, so that each sends its own.
fn divided<'a>(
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

    fn parts_of(layouts: &[Layout]) -> Vec<Option<Layout>> {
        layouts.iter().cloned().map(Some).collect()
    }

    /// "3 - 4+": ranks that have step 3, nothing, and step 4 with the next one ready.
    fn offers(text: &str, layouts: &[Vec<Layout>]) -> Vec<Offer> {
        let offer = |(word, layouts): (&str, &Vec<Layout>)| {
            let step = word.trim_end_matches('+').parse().ok().map(Step);
            let layouts = if step.is_some() { parts_of(layouts) } else { Vec::new() };
            Offer { step, is_ready: word.ends_with('+'), layouts, ..Offer::default() }
        };
        text.split_whitespace().zip(layouts).map(offer).collect()
    }

    fn decided(text: &str, layouts: &[Vec<Layout>], recorded: Option<u64>) -> String {
        match origin(&offers(text, layouts), layouts, recorded.map(Step)) {
            Origin::Members { step, moves } => {
                let mut pairs: Vec<String> =
                    moves.iter().map(|m| format!("{}-{}", m.from.0, m.to.0)).collect();
                pairs.dedup();
                format!("{} {}", step.0, pairs.join(" ")).trim_end().to_owned()
            }
            Origin::Checkpoint(step) => format!("checkpoint {}", step.0),
            Origin::Beginning => "beginning".into(),
        }
    }

    #[test]
    fn the_newest_state_of_any_member_is_the_jobs() {
        let table = [
            // A rank died before or during the reduction: no rank has finished the step.
            ("7 7 -", Some(5), "7 0-2 1-2"),
            // After it: some have finished the step, and the others receive its result.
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
            // A checkpoint is normally not newer than the state of a member. If it is, it is the
            // job's state.
            ("4 -", Some(5), "checkpoint 5"),
            ("5 -", Some(5), "5 0-1"),
            ("7", Some(5), "7"),
        ];
        for (offers, recorded, expected) in table {
            let whole = vec![vec![Layout::of(0..100_000)]; offers.split_whitespace().count()];
            assert_eq!(decided(offers, &whole, recorded), expected, "{offers} {recorded:?}");
        }
    }

    #[test]
    fn a_divided_state_survives_as_long_as_every_part_has_a_holder() {
        // Each rank has a third, and a copy of the third before it.
        let third = |i: usize| Layout::of(i * 100..i * 100 + 100);
        let thirds: Vec<Vec<Layout>> = (0..3).map(|i| vec![third(i), third((i + 2) % 3)]).collect();
        let table = [
            ("7 - 7", Some(5), "7 2-1 0-1"),
            ("7 7 7", Some(5), "7"),
            // Two neighbours died: the part of one of them is lost.
            ("7 - -", Some(5), "checkpoint 5"),
            ("7 - -", None, "beginning"),
            // One has finished the step, and the others can do so too.
            ("7+ 8 -", Some(5), "8 0-2 1-2"),
            // They cannot, so that state is lost.
            ("7 8 -", Some(5), "checkpoint 5"),
        ];
        for (offers, recorded, expected) in table {
            assert_eq!(decided(offers, &thirds, recorded), expected, "{offers} {recorded:?}");
        }
    }

    #[test]
    fn ranks_of_a_tensor_group_have_different_elements_in_the_same_ranges() {
        let part = |tensor| vec![Layout::new(tensor, std::iter::once(0..100))];
        let (held, wanted) = ([part(0), part(1)], [part(1), part(0)]);
        let offered = held.each_ref().map(|parts| parts_of(parts));
        let moves = moves(&offered, &wanted).expect("all is held");
        let ranks: Vec<(u32, u32, u32)> =
            moves.iter().map(|m| (m.tensor, m.from.0, m.to.0)).collect();
        assert_eq!(ranks, [(1, 1, 0), (0, 0, 1)]);
        assert_eq!(super::moves(&[offered[0].clone(), Vec::new()], &wanted), None);
    }

    #[test]
    fn every_wanted_element_moves_once_from_a_rank_that_has_it() {
        let cut = |edges: &[usize]| -> Vec<Vec<Layout>> {
            edges.windows(2).map(|edge| vec![Layout::of(edge[0]..edge[1])]).collect()
        };
        let (held, wanted) = (cut(&[0, 300, 1000]), cut(&[0, 10, 400, 900, 1000]));
        let mut offered: Vec<_> = held.iter().map(|parts| parts_of(parts)).collect();
        offered.resize(wanted.len(), Vec::new());
        let moves = moves(&offered, &wanted).expect("all is held");
        let moved: usize = moves.iter().map(|m| m.range.len()).sum();
        assert_eq!(moved, 1000);
        for Move { range, from, to, part, .. } in moves {
            assert!(held[from.0 as usize][0].local(&range).is_some());
            assert!(wanted[to.0 as usize][part].local(&range).is_some());
        }
    }
}
