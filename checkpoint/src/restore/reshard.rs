//! Maps the tensor pieces that a reader requests to stored pieces, regardless of how they were
//! sharded. Performs no I/O.

use std::collections::{BTreeMap, HashMap};

use api::Rank;

use crate::format::manifest::ShardEntry;
use crate::format::slice::Slice;
use crate::format::{TensorEntry, element_count};

/// A part of a requested piece, and the stored piece to read it from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PieceSource {
    /// The index of the requested piece.
    pub target_index: usize,
    /// Index of the shard, and of the tensor in it.
    pub shard: usize,
    pub tensor: usize,
    /// The part, as a position in the whole tensor.
    pub slice: Slice,
}

/// Maps tensor name and slice to (shard, tensor) indices. Pieces with the same slice are replicas.
type PieceIndex<'a> = BTreeMap<&'a str, BTreeMap<Slice, Vec<(usize, usize)>>>;

fn index_pieces(shards: &[ShardEntry]) -> PieceIndex<'_> {
    let mut pieces = PieceIndex::new();
    for (shard, entry) in shards.iter().enumerate() {
        for (tensor, piece) in entry.used_tensors() {
            let replicas_by_slice = pieces.entry(piece.name.as_str()).or_default();
            replicas_by_slice.entry(piece.stored_slice()).or_default().push((shard, tensor));
        }
    }
    pieces
}

/// Checks that two entries describe the same tensor.
fn check_same_type(actual: &TensorEntry, expected: &TensorEntry) -> Result<(), String> {
    if (&actual.shape, actual.dtype) == (&expected.shape, expected.dtype) {
        return Ok(());
    }
    let describe_type = |entry: &TensorEntry| format!("{:?} {:?}", entry.dtype, entry.shape);
    let name = &actual.name;
    let actual = describe_type(actual);
    let expected = describe_type(expected);
    Err(format!("tensor `{name}` has type and shape {actual}, expected {expected}"))
}

/// Checks that the stored pieces of every tensor cover it exactly.
pub(crate) fn check_coverage(shards: &[ShardEntry]) -> Result<(), String> {
    for (name, replicas_by_slice) in index_pieces(shards) {
        let mut entries =
            replicas_by_slice.values().flatten().map(|(s, t)| &shards[*s].tensors[*t]);
        let Some(first) = entries.next() else { continue };
        entries.try_for_each(|entry| check_same_type(entry, first))?;

        let slices: Vec<&Slice> = replicas_by_slice.keys().collect();
        check_disjoint(name, &slices)?;

        // Disjoint pieces cover the tensor if their element counts add up.
        let stored_elements: u64 = slices.iter().map(|slice| slice.elements()).sum();
        if Some(stored_elements) != element_count(&first.shape) {
            let mut uncovered = vec![Slice::whole(&first.shape)];
            for slice in slices {
                uncovered = uncovered.iter().flat_map(|rest| rest.subtract(slice)).collect();
            }
            let slice = uncovered.into_iter().next().unwrap_or_else(|| Slice::whole(&first.shape));
            return Err(format!("{slice} of tensor `{name}` is in no shard"));
        }
    }
    Ok(())
}

/// Checks that no pieces overlap. The slices are sorted by offset. Each slice therefore needs to be
/// compared only with the later slices that start before it ends in the first dimension.
fn check_disjoint(name: &str, slices: &[&Slice]) -> Result<(), String> {
    for (index, first) in slices.iter().enumerate() {
        let end = first.ranges().next().map_or(u64::MAX, |range| range.end);
        let begins_before = |slice: &&&Slice| slice.offset.first().is_none_or(|at| *at < end);
        let mut candidates = slices[index + 1..].iter().take_while(begins_before);
        if let Some(second) = candidates.find(|second| first.intersection(second).is_some()) {
            return Err(format!("{first} and {second} of tensor `{name}` overlap"));
        }
    }
    Ok(())
}

/// Finds exactly one source for every requested element. The shards must be all or some of those
/// that have passed [`check_coverage`].
///
/// If several shards hold the same piece, the shard written by the reader's rank is preferred,
/// since it may be on the same host. The next choice is the shard read least so far. Remaining ties
/// go to the first shard after the reader's rank, which spreads readers across the shards.
pub(crate) fn find_sources(
    shards: &[ShardEntry],
    requested_pieces: &[TensorEntry],
    reader: Rank,
) -> Result<Vec<PieceSource>, String> {
    let pieces = index_pieces(shards);
    let mut bytes_by_shard: HashMap<usize, u64> = HashMap::new();
    let mut sources = Vec::new();
    for (index, request) in requested_pieces.iter().enumerate() {
        let name = request.name.as_str();
        let slice = request.stored_slice();
        let Some(replicas_by_slice) = pieces.get(name) else {
            return Err(format!("tensor `{name}` is in no shard"));
        };
        for (shard, tensor) in replicas_by_slice.values().flatten() {
            check_same_type(&shards[*shard].tensors[*tensor], request)?;
        }
        if !slice.fits(&request.shape) {
            let shape = &request.shape;
            return Err(format!("{slice} does not lie inside tensor `{name}` of shape {shape:?}"));
        }

        let mut found_elements = 0;
        for (stored_slice, replicas) in replicas_by_slice {
            let Some(common) = stored_slice.intersection(&slice) else { continue };
            let preference = |(shard, _): &&(usize, usize)| {
                let count = shards.len() as u64;
                let distance = (*shard as u64 + count - u64::from(reader.0) % count) % count;
                (
                    shards[*shard].rank != reader,
                    bytes_by_shard.get(shard).copied().unwrap_or(0),
                    distance,
                )
            };
            let Some((shard, tensor)) = replicas.iter().min_by_key(preference).copied() else {
                continue;
            };
            *bytes_by_shard.entry(shard).or_default() += common.elements() * request.dtype.bytes();
            found_elements += common.elements();
            sources.push(PieceSource { target_index: index, shard, tensor, slice: common });
        }
        if found_elements != slice.elements() {
            return Err(format!("its shards do not cover {slice} of tensor `{name}` exactly"));
        }
    }
    Ok(sources)
}

#[cfg(test)]
mod tests {
    use api::job::Compression;

    use super::*;
    use crate::format::Dtype;

    /// Returns a shard that holds `rows` of an 8-row tensor.
    fn shard(rank: u32, rows: std::ops::Range<u64>) -> ShardEntry {
        ShardEntry {
            rank: Rank(rank),
            key: rank.to_string(),
            bytes: 0,
            stored_bytes: 0,
            blake3: String::new(),
            compression: Compression::None,
            used_indices: None,
            reused_shards: Vec::new(),
            tensors: vec![row_slice(rows)],
        }
    }

    fn row_slice(rows: std::ops::Range<u64>) -> TensorEntry {
        TensorEntry::new("w", Dtype::F32, &[8, 2], Some(Slice::along_dimension(&[8, 2], 0, rows)))
    }

    #[test]
    fn readers_prefer_their_own_replica_and_otherwise_use_different_ones() {
        let shards = [0..4, 0..4, 0..4, 4..8].into_iter().enumerate();
        let shards: Vec<ShardEntry> = shards.map(|(r, rows)| shard(r as u32, rows)).collect();
        for (reader, expected) in [(0, [0, 3]), (1, [1, 3]), (2, [2, 3]), (3, [0, 3])] {
            let sources =
                find_sources(&shards, &[row_slice(2..6)], Rank(reader)).expect("all is there");
            assert_eq!(sources.iter().map(|s| s.shard).collect::<Vec<_>>(), expected);
            assert_eq!(sources.iter().map(|s| s.slice.elements()).sum::<u64>(), 8);
        }

        // A reader that wrote none of the replicas spreads its reads over all of them.
        let requested_pieces = [row_slice(0..1), row_slice(1..2), row_slice(2..3)];
        let sources = find_sources(&shards[..3], &requested_pieces, Rank(4)).expect("all is there");
        assert_eq!(sources.iter().map(|s| s.shard).collect::<Vec<_>>(), [1, 2, 0]);
        assert_eq!(check_coverage(&shards), Ok(()));
    }

    #[test]
    fn missing_and_overlapping_parts_are_reported() {
        let coverage_error = |shards: &[ShardEntry]| check_coverage(shards).expect_err("refused");
        let message = coverage_error(&[shard(0, 0..3), shard(1, 5..8)]);
        assert_eq!(message, "[3:5,0:2] of tensor `w` is in no shard");
        let message = coverage_error(&[shard(0, 0..5), shard(1, 4..8)]);
        assert_eq!(message, "[0:5,0:2] and [4:8,0:2] of tensor `w` overlap");
        let result = find_sources(&[], &[row_slice(0..0)], Rank(0));
        assert_eq!(result, Err("tensor `w` is in no shard".into()));
    }
}
