//! Maps a group's ranks to hosts, and decides which ranks communicate across hosts.
//!
//! The ranks of a host should have consecutive numbers. Otherwise each consecutive run counts as a
//! separate host.
//!
//! A *rail* consists of the i-th rank of every host, and these ranks communicate with each other.
//! The number of rails is the smallest number of ranks on any host. Each rail carries an equal
//! share of a buffer.

use std::ops::Range;

use crate::sums::chunk::chunk_range;

/// The hosts of a group, in rank order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct HostTopology {
    /// The ranks of each host.
    pub rank_ranges: Vec<Range<u32>>,
    /// The index of this rank's host.
    pub host_index: usize,
    /// This rank's index within its host.
    pub local_rank: u32,
    /// Number of rails.
    pub rail_count: u32,
}

impl HostTopology {
    /// Builds the topology from each rank's host name. A rank with an empty name is alone on its
    /// host.
    ///
    /// # Panics
    /// Panics if `rank` is out of range.
    pub(crate) fn from_host_names(names: &[Vec<u8>], rank: u32) -> Self {
        let mut rank_ranges: Vec<Range<u32>> = Vec::new();
        for (rank, name) in names.iter().enumerate() {
            let is_same_host = rank > 0 && !name.is_empty() && *name == names[rank - 1];
            match rank_ranges.last_mut() {
                Some(rank_range) if is_same_host => rank_range.end += 1,
                _ => rank_ranges.push(rank as u32..rank as u32 + 1),
            }
        }

        let host_index = rank_ranges
            .iter()
            .position(|rank_range| rank_range.contains(&rank))
            .expect("a rank has a host");
        let local_rank = rank - rank_ranges[host_index].start;
        let rail_count = rank_ranges.iter().map(Range::len).min().unwrap_or(1) as u32;
        Self { rank_ranges, host_index, local_rank, rail_count }
    }

    /// Returns the ranks on this host.
    pub(crate) fn local_ranks(&self) -> Range<u32> {
        self.rank_ranges[self.host_index].clone()
    }

    /// Returns whether all ranks are on one host.
    pub(crate) fn is_single_host(&self) -> bool {
        self.rank_ranges.len() == 1
    }

    /// Returns whether no two ranks share a host.
    pub(crate) fn has_one_rank_per_host(&self) -> bool {
        self.rank_ranges.iter().all(|rank_range| rank_range.len() == 1)
    }

    /// Returns this rank's rail, if it is on one.
    pub(crate) fn rail(&self) -> Option<u32> {
        (self.local_rank < self.rail_count).then_some(self.local_rank)
    }

    /// Returns, for each rank, its host index if it is a peer on this rank's rail.
    pub(crate) fn rail_peer_hosts(&self) -> Vec<Option<usize>> {
        let world_size = self.rank_ranges.last().map_or(0, |rank_range| rank_range.end);
        let mut peer_hosts = vec![None; world_size as usize];
        if let Some(rail) = self.rail() {
            for (host, rank_range) in
                self.rank_ranges.iter().enumerate().filter(|(host, _)| *host != self.host_index)
            {
                peer_hosts[(rank_range.start + rail) as usize] = Some(host);
            }
        }
        peer_hosts
    }

    /// Returns the part of `len` elements that each local rank exchanges with other hosts.
    pub(crate) fn shares(&self, len: usize) -> Vec<Range<usize>> {
        let share = |local_rank| match local_rank < self.rail_count {
            true => chunk_range(len, self.rail_count, local_rank),
            false => len..len,
        };
        (0..self.local_ranks().len() as u32).map(share).collect()
    }

    /// Returns the range that a host's ranks own when `len` elements are split into one chunk per
    /// rank.
    pub(crate) fn host_region(&self, host: usize, len: usize) -> Range<usize> {
        let world_size = self.rank_ranges.last().map_or(0, |rank_range| rank_range.end);
        let rank_range = &self.rank_ranges[host];
        chunk_range(len, world_size, rank_range.start).start
            ..chunk_range(len, world_size, rank_range.end - 1).end
    }
}

/// Numbers the ranks' hosts by first appearance. A rank with an empty name is alone on its host.
pub(crate) fn number_hosts(names: &[Vec<u8>]) -> Vec<u32> {
    let mut hosts: Vec<&Vec<u8>> = Vec::new();
    let mut host_ids = Vec::new();
    for name in names {
        let known_host = hosts.iter().position(|host| !name.is_empty() && *host == name);
        host_ids.push(known_host.unwrap_or(hosts.len()) as u32);
        if known_host.is_none() {
            hosts.push(name);
        }
    }
    host_ids
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses one host name per rank, separated by spaces. `-` stands for an empty name.
    fn parse_host_names(text: &str) -> Vec<Vec<u8>> {
        text.split(' ').map(|name| name.trim_matches('-').as_bytes().to_vec()).collect()
    }

    #[test]
    fn hosts_are_numbered_by_first_appearance() {
        assert_eq!(number_hosts(&parse_host_names("b b - a b - a")), [0, 0, 1, 2, 0, 3, 2]);
    }

    #[test]
    fn groups_ranks_by_host_and_smallest_host_sets_rail_count() {
        let hosts = HostTopology::from_host_names(&parse_host_names("a a a b b c c"), 3);
        assert_eq!(
            hosts,
            HostTopology {
                rank_ranges: vec![0..3, 3..5, 5..7],
                host_index: 1,
                local_rank: 0,
                rail_count: 2
            }
        );
        assert_eq!(hosts.local_ranks(), 3..5);
        assert_eq!(
            hosts.rail_peer_hosts(),
            [Some(0), None, None, None, None, Some(2), None],
            "the first rank of each other host"
        );
        assert!(!hosts.is_single_host() && !hosts.has_one_rank_per_host());

        let third_rank_topology =
            HostTopology::from_host_names(&parse_host_names("a a a b b c c"), 2);
        assert_eq!(
            (third_rank_topology.rail(), third_rank_topology.rail_peer_hosts()),
            (None, vec![None; 7])
        );
        assert_eq!(third_rank_topology.shares(5), [0..3, 3..5, 5..5]);
        assert_eq!(third_rank_topology.host_region(1, 14), 6..10);
    }

    #[test]
    fn unnamed_and_non_adjacent_ranks_count_as_separate_hosts() {
        assert!(
            HostTopology::from_host_names(&parse_host_names("- - -"), 1).has_one_rank_per_host()
        );
        assert!(HostTopology::from_host_names(&parse_host_names("a a"), 1).is_single_host());
        assert_eq!(
            HostTopology::from_host_names(&parse_host_names("a b a"), 2).rank_ranges,
            [0..1, 1..2, 2..3]
        );
        assert_eq!(
            HostTopology::from_host_names(&parse_host_names("a"), 0).rank_ranges,
            std::slice::from_ref(&(0..1))
        );
    }
}
