//! Places and replaces replica groups: sets of processes that hold one copy of a sharded model
//! between them (`cluster run --group-size N`).
//!
//! A group's processes start together and stay together for life. In every generation, group `g`
//! is the ranks `g * N .. (g + 1) * N`, so the record needs no further state. A group that has lost
//! a process is useless, and its other processes are killed.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::num::NonZeroU32;

use api::ids::{Name, Rank};
use api::records::Placement;
use api::spec::command::{
    CommandSpec, GROUP_ADDRESS_VARIABLE, GROUP_RANK_VARIABLE, GROUP_SIZE_VARIABLE,
};

use super::Leader;
use super::free_resources::{lowest_unused, place_gang};
use super::index::Job;
use crate::decision::{Millis, Rejection};

/// Checks that the ranks and the spares consist of whole groups.
pub(super) fn validate_group_size(spec: &CommandSpec) -> Result<(), Rejection> {
    let Some(text) = spec.environment.get(GROUP_SIZE_VARIABLE) else { return Ok(()) };
    let Ok(size) = text.parse().map(NonZeroU32::get) else {
        return Err(Rejection::Invalid(format!(
            "{GROUP_SIZE_VARIABLE} is `{text:.20}`, expected a number of at least 1"
        )));
    };

    let counts =
        [("ranks", spec.ranks.min()), ("ranks", spec.ranks.max()), ("spares", spec.spares())];
    match counts.into_iter().find(|(_, count)| !count.is_multiple_of(size)) {
        None => Ok(()),
        Some((flag, count)) => Err(Rejection::Invalid(format!(
            "the group size {size} does not divide the number of {flag}, {count}: set --{flag} to a \
             multiple of {size}"
        ))),
    }
}

/// Tells a process its position in its group, and where the group meets.
pub(super) fn set_group_variables(spec: &mut CommandSpec, position: usize, address: SocketAddr) {
    spec.environment.insert(GROUP_RANK_VARIABLE.into(), position.to_string());
    spec.environment.insert(GROUP_ADDRESS_VARIABLE.into(), address.to_string());
}

/// Takes the slots for one group, and returns the worker of each process.
///
/// The group gets as few workers as possible. It avoids `used_workers` if it can, so that a lost
/// host does not take several copies of the model with it.
pub(super) fn take_group_slots(
    free_slots: &mut BTreeMap<Name, u32>,
    used_workers: &BTreeSet<&Name>,
    group_size: usize,
) -> Option<Vec<Name>> {
    let mut unused_slots = free_slots.clone();
    unused_slots.retain(|worker, _| !used_workers.contains(worker));

    let size = group_size as u32;
    let candidates = [place_gang(&unused_slots, size), place_gang(free_slots, size)];
    let group = candidates
        .into_iter()
        .flatten()
        .min_by_key(|group| group.chunk_by(|left, right| left.worker == right.worker).count())?;

    for placement in &group {
        *free_slots.get_mut(&placement.worker)? -= 1;
    }
    Some(group.into_iter().map(|placement| placement.worker).collect())
}

/// Builds a gang from the whole groups in `processes`, followed by as many new groups as fit on the
/// free slots, up to `world_size`.
pub(super) fn build_grouped_gang(
    processes: &[Placement],
    free_slots: &BTreeMap<Name, u32>,
    world_size: usize,
    group_size: usize,
) -> Vec<Placement> {
    let mut free_slots = free_slots.clone();
    let mut gang: Vec<Placement> = processes.iter().take(world_size).cloned().collect();

    while gang.len() + group_size <= world_size {
        let used_workers = gang.iter().map(|placement| &placement.worker).collect();
        let Some(workers) = take_group_slots(&mut free_slots, &used_workers, group_size) else {
            break;
        };

        for worker in workers {
            let local_processes = gang.iter().filter(|placement| placement.worker == worker);
            let local_ranks = local_processes.map(|placement| placement.local_rank).collect();
            gang.push(Placement::new(Rank(0), worker, lowest_unused(&local_ranks)));
        }
    }

    for (placement, rank) in gang.iter_mut().zip(0..) {
        placement.rank = Rank(rank);
    }
    gang
}

/// Drops the placements whose group is incomplete. They must be in the order of their ranks.
pub(super) fn whole_groups(placements: &[Placement], group_size: usize) -> Vec<Placement> {
    let group_of = |placement: &Placement| placement.rank.0 as usize / group_size;
    let groups = placements.chunk_by(|left, right| group_of(left) == group_of(right));
    groups.filter(|group| group.len() == group_size).flatten().cloned().collect()
}

impl Leader {
    /// Has the live processes of broken groups killed, to free their slots. Returns when the leader
    /// learned of the latest such group, if there is one.
    pub(super) fn dissolve_broken_groups(
        &mut self,
        job: Job<'_>,
        survivors: &[Placement],
    ) -> Option<Millis> {
        if job.group_size() == 1 {
            return None;
        }

        let gang = self.gangs.get_mut(&job.id)?;
        let surviving_ranks = survivors.iter().map(|placement| placement.rank);
        let settled_ranks: BTreeSet<Rank> =
            gang.terminated_ranks().chain(surviving_ranks).collect();
        for placement in job.gang() {
            if !settled_ranks.contains(&placement.rank) {
                gang.record_group_loss(placement, self.now);
            }
        }

        let dissolved = gang.outcomes.iter().filter(|outcome| outcome.has_lost_group);
        dissolved.map(|outcome| outcome.observed_at).max()
    }

    /// Returns whether a process of a broken group has yet to free its slot.
    pub(super) fn is_dissolving_group(&self, job: Job<'_>) -> bool {
        let outcomes = self.gangs.get(&job.id).into_iter().flat_map(|gang| &gang.outcomes);
        outcomes
            .filter(|outcome| outcome.has_lost_group)
            .filter_map(|outcome| job.gang().get(outcome.rank.0 as usize))
            .any(|placement| self.workers.task(&job, placement).is_some())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Tries every cluster of three workers with up to five slots each.
    #[test]
    fn groups_fill_the_slots_and_are_split_only_if_necessary() {
        let names: [Name; 3] = ["w1", "w2", "w3"].map(|name| name.parse().expect("a name"));
        for cluster in 0..216_u32 {
            let slots = [cluster % 6, cluster / 6 % 6, cluster / 36];
            let free_slots: BTreeMap<Name, u32> = names.iter().cloned().zip(slots).collect();

            for size in 2..=4_u32 {
                let gang = build_grouped_gang(&[], &free_slots, 24, size as usize);
                assert_eq!(gang.len() as u32, slots.iter().sum::<u32>() / size * size);

                let devices: BTreeSet<_> =
                    gang.iter().map(|it| (&it.worker, it.local_rank)).collect();
                assert_eq!(devices.len(), gang.len());
                assert!(gang.iter().all(|it| it.local_rank < free_slots[&it.worker]));

                let unsplit_count = gang
                    .chunks(size as usize)
                    .filter(|group| group.iter().all(|it| it.worker == group[0].worker))
                    .count();
                assert_eq!(unsplit_count as u32, slots.iter().map(|it| it / size).sum::<u32>());
            }
        }
    }
}
