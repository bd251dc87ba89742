//! Finds the stored pieces of tensors that a reader needs, whatever mesh of ranks wrote them. Pure.

use std::collections::{BTreeMap, HashMap};

use api::Rank;

use crate::format::manifest::ShardEntry;
use crate::format::slice::Slice;
use crate::format::{TensorEntry, elements};

/// A part of a wanted piece, and the stored piece that it is read from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Source {
    /// Index of the wanted piece.
    pub want: usize,
    /// Index of the shard, and of the tensor in it.
    pub shard: usize,
    pub tensor: usize,
    /// The part, as a position in the whole tensor.
    pub slice: Slice,
}

/// All stored pieces by tensor and position, as indices of shard and tensor. Pieces with the same
/// position are replicas.
type Pieces<'a> = BTreeMap<&'a str, BTreeMap<Slice, Vec<(usize, usize)>>>;

fn pieces(shards: &[ShardEntry]) -> Pieces<'_> {
    let mut pieces = Pieces::new();
    for (shard, entry) in shards.iter().enumerate() {
        for (tensor, piece) in entry.used_tensors() {
            let places = pieces.entry(piece.name.as_str()).or_default();
            places.entry(piece.place()).or_default().push((shard, tensor));
        }
    }
    pieces
}

/// Checks that two entries describe the same tensor.
fn agree(found: &TensorEntry, expected: &TensorEntry) -> Result<(), String> {
    if (&found.shape, found.dtype) == (&expected.shape, expected.dtype) {
        return Ok(());
    }
    let kind = |entry: &TensorEntry| format!("{:?} {:?}", entry.dtype, entry.shape);
    let (name, found, expected) = (&found.name, kind(found), kind(expected));
    Err(format!("tensor `{name}` has type and shape {found}, expected {expected}"))
}

/// Checks that the stored pieces of every tensor make the whole tensor.
pub(crate) fn check_whole(shards: &[ShardEntry]) -> Result<(), String> {
    for (name, places) in pieces(shards) {
        let mut entries = places.values().flatten().map(|(s, t)| &shards[*s].tensors[*t]);
        let Some(first) = entries.next() else { continue };
        entries.try_for_each(|entry| agree(entry, first))?;
        let slices: Vec<&Slice> = places.keys().collect();
        check_disjoint(name, &slices)?;
        // Disjoint pieces are the whole tensor if they have as many elements.
        let held: u64 = slices.iter().map(|slice| slice.elements()).sum();
        if Some(held) != elements(&first.shape) {
            let mut left = vec![Slice::whole(&first.shape)];
            for slice in slices {
                left = left.iter().flat_map(|rest| rest.without(slice)).collect();
            }
            let slice = left.into_iter().next().unwrap_or_else(|| Slice::whole(&first.shape));
            return Err(format!("{slice} of tensor `{name}` is in no shard"));
        }
    }
    Ok(())
}

/// Checks that no pieces overlap. They are sorted, so a piece is compared only with those after it that
/// begin before its end.
fn check_disjoint(name: &str, slices: &[&Slice]) -> Result<(), String> {
    for (index, first) in slices.iter().enumerate() {
        let end = first.ranges().next().map_or(u64::MAX, |range| range.end);
        let begins_before = |slice: &&&Slice| slice.offset.first().is_none_or(|at| *at < end);
        let mut near = slices[index + 1..].iter().take_while(begins_before);
        if let Some(second) = near.find(|second| first.intersection(second).is_some()) {
            return Err(format!("{first} and {second} of tensor `{name}` overlap"));
        }
    }
    Ok(())
}

/// Finds exactly one source for every wanted element, in shards that [`check_whole`] has accepted.
///
/// Among replicas it prefers the one that the reader's own rank wrote, which may be on the same host;
/// then the shard from which least is read so far; then the next shard after the reader's rank, so that
/// the readers use different ones.
pub(crate) fn sources(
    shards: &[ShardEntry],
    wants: &[TensorEntry],
    reader: Rank,
) -> Result<Vec<Source>, String> {
    let pieces = pieces(shards);
    let mut read: HashMap<usize, u64> = HashMap::new();
    let mut sources = Vec::new();
    for (index, want) in wants.iter().enumerate() {
        let (name, slice) = (want.name.as_str(), want.place());
        let Some(places) = pieces.get(name) else {
            return Err(format!("tensor `{name}` is in no shard"));
        };
        for (shard, tensor) in places.values().flatten() {
            agree(&shards[*shard].tensors[*tensor], want)?;
        }
        if !slice.fits(&want.shape) {
            let shape = &want.shape;
            return Err(format!("{slice} does not lie inside tensor `{name}` of shape {shape:?}"));
        }
        for (place, replicas) in places {
            let Some(common) = place.intersection(&slice) else { continue };
            let preference = |(shard, _): &&(usize, usize)| {
                let count = shards.len() as u64;
                let distance = (*shard as u64 + count - u64::from(reader.0) % count) % count;
                (shards[*shard].rank != reader, read.get(shard).copied().unwrap_or(0), distance)
            };
            let Some((shard, tensor)) = replicas.iter().min_by_key(preference).copied() else {
                continue;
            };
            *read.entry(shard).or_default() += common.elements() * want.dtype.bytes();
            sources.push(Source { want: index, shard, tensor, slice: common });
        }
    }
    Ok(sources)
}

#[cfg(test)]
mod tests {
    use api::job::Compression;

    use super::*;
    use crate::format::Dtype;

    /// A shard that holds these rows of a tensor of 8 rows.
    fn shard(rank: u32, rows: std::ops::Range<u64>) -> ShardEntry {
        ShardEntry {
            rank: Rank(rank),
            key: rank.to_string(),
            bytes: 0,
            stored_bytes: 0,
            blake3: String::new(),
            compression: Compression::None,
            used: None,
            former: Vec::new(),
            tensors: vec![want(rows)],
        }
    }

    fn want(rows: std::ops::Range<u64>) -> TensorEntry {
        TensorEntry::new("w", Dtype::F32, &[8, 2], Some(Slice::cut(&[8, 2], 0, rows)))
    }

    #[test]
    fn readers_prefer_their_own_replica_and_otherwise_use_different_ones() {
        let shards = [0..4, 0..4, 0..4, 4..8].into_iter().enumerate();
        let shards: Vec<ShardEntry> = shards.map(|(r, rows)| shard(r as u32, rows)).collect();
        for (reader, expected) in [(0, [0, 3]), (1, [1, 3]), (2, [2, 3]), (3, [0, 3])] {
            let sources = sources(&shards, &[want(2..6)], Rank(reader)).expect("all is there");
            assert_eq!(sources.iter().map(|s| s.shard).collect::<Vec<_>>(), expected);
            assert_eq!(sources.iter().map(|s| s.slice.elements()).sum::<u64>(), 8);
        }
        // A reader that wrote none of them reads from all.
        let wants = [want(0..1), want(1..2), want(2..3)];
        let sources = sources(&shards[..3], &wants, Rank(4)).expect("all is there");
        assert_eq!(sources.iter().map(|s| s.shard).collect::<Vec<_>>(), [1, 2, 0]);
        assert_eq!(check_whole(&shards), Ok(()));
    }

    #[test]
    fn missing_and_overlapping_parts_are_named() {
        let refused = |shards: &[ShardEntry]| check_whole(shards).expect_err("refused");
        let text = refused(&[shard(0, 0..3), shard(1, 5..8)]);
        assert_eq!(text, "[3:5,0:2] of tensor `w` is in no shard");
        let text = refused(&[shard(0, 0..5), shard(1, 4..8)]);
        assert_eq!(text, "[0:5,0:2] and [4:8,0:2] of tensor `w` overlap");
        let nothing = sources(&[], &[want(0..0)], Rank(0));
        assert_eq!(nothing, Err("tensor `w` is in no shard".into()));
    }
}
