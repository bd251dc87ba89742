//! Random tensors and device meshes, and functions that save and read their pieces.

use crate::support::{XorShiftRng, manifest_info, saver_options};
use api::job::Compression;
use api::{Rank, Step};
use checkpoint::{
    CheckpointReader, CheckpointSaver, Dtype, PieceTarget, ReadOptions, ReadStats, RestoreError,
    Slice, TensorPiece,
};

const DTYPES: [Dtype; 7] =
    [Dtype::F64, Dtype::F32, Dtype::F16, Dtype::BF16, Dtype::I64, Dtype::I32, Dtype::U8];
const MAX_RANKS: u64 = 16;

pub struct Tensor {
    pub name: String,
    pub dtype: Dtype,
    pub shape: Vec<u64>,
    pub data: Vec<u8>,
}

impl Tensor {
    pub fn random(rng: &mut XorShiftRng, index: usize) -> Self {
        let dims = rng.next() % 5;
        // The first three tensors are large, as in a model. The rest are small, and some are empty.
        let extent = |rng: &mut XorShiftRng| match (index < 3, rng.next() % 8) {
            // The base extent for 1 to 4 dimensions, chosen to give roughly 100,000 elements.
            (true, _) => [100_000, 400, 50, 18][dims.max(1) as usize - 1] + rng.next() % 40,
            (false, 0) => 0,
            (false, 1 | 2) => 1,
            (false, _) => 1 + rng.next() % 12,
        };
        let shape: Vec<u64> = match (index < 3, dims) {
            (true, 0) => vec![extent(rng)],
            _ => (0..dims).map(|_| extent(rng)).collect(),
        };

        let dtype = DTYPES[(rng.next() % 7) as usize];
        let bytes = shape.iter().product::<u64>() * dtype.bytes();
        let data = (0..bytes.div_ceil(8)).flat_map(|_| rng.next().to_le_bytes());
        let data = data.take(bytes as usize).collect();
        Self { name: format!("t{index}"), dtype, shape, data }
    }

    /// Returns the bytes within `slice`.
    pub fn slice_bytes(&self, slice: &Slice) -> Vec<u8> {
        let runs = checkpoint::StridedCopy::between(slice, &Slice::whole(&self.shape), slice);
        let element_bytes = self.dtype.bytes();
        let length = (runs.length * element_bytes) as usize;
        let run = |(offset, _): (u64, u64)| {
            self.data[(offset * element_bytes) as usize..][..length].to_vec()
        };
        runs.iter().flat_map(run).collect()
    }
}

/// The pieces that each rank holds, as `(tensor index, slice)` pairs.
pub type PiecesByRank = Vec<Vec<(usize, Slice)>>;

/// A device mesh with four axes: `data` replicates, `zero` shards flattened tensors (ZeRO),
/// `tensor` shards each tensor along one dimension, and `pipeline` distributes tensors over stages.
#[derive(Debug)]
pub struct Mesh {
    pub data: u64,
    pub zero: u64,
    pub tensor: u64,
    pub pipeline: u64,
    /// Whether ZeRO shards one flat buffer of all a stage's tensors, instead of each tensor
    /// separately.
    pub is_one_buffer: bool,
}

impl Mesh {
    pub fn random(rng: &mut XorShiftRng) -> Self {
        loop {
            let mut random_axis_size = || 1 + rng.next() % [1, 2, 4, 16][(rng.next() % 4) as usize];
            let mesh = Self {
                data: random_axis_size(),
                zero: random_axis_size(),
                tensor: random_axis_size(),
                pipeline: random_axis_size(),
                is_one_buffer: rng.next().is_multiple_of(2),
            };
            if mesh.data * mesh.zero * mesh.tensor * mesh.pipeline <= MAX_RANKS {
                return mesh;
            }
        }
    }

    /// Shards every tensor at random, and returns each rank's pieces.
    pub fn shard_tensors(&self, tensors: &[Tensor], rng: &mut XorShiftRng) -> PiecesByRank {
        // For each tensor: its pipeline stage, the dimension to shard (if any), and the shard
        // boundaries.
        let cuts: Vec<(u64, Option<usize>, Vec<u64>)> = tensors
            .iter()
            .map(|tensor| {
                let stage = rng.next() % self.pipeline;
                let dims = tensor.shape.len() as u64;
                let dim =
                    (dims > 0 && !rng.next().is_multiple_of(4)).then(|| rng.next() % dims.max(1));
                let extent = dim.map_or(0, |dim| tensor.shape[dim as usize]);
                (stage, dim.map(|dim| dim as usize), cut_points(extent, self.tensor, rng))
            })
            .collect();

        let mut pieces_by_rank = PiecesByRank::new();
        for _ in 0..self.data {
            for zero_rank in 0..self.zero {
                for tensor_rank in 0..self.tensor {
                    for stage in 0..self.pipeline {
                        let local_pieces = tensors.iter().zip(&cuts).enumerate();
                        let local_pieces = local_pieces
                            .filter(|(_, (_, (tensor_stage, ..)))| *tensor_stage == stage);
                        let local_pieces =
                            local_pieces.map(|(index, (t, (_, dim, points)))| match dim {
                                Some(dim) => {
                                    let points = &points[tensor_rank as usize..];
                                    (
                                        index,
                                        Slice::along_dimension(
                                            &t.shape,
                                            *dim,
                                            points[0]..points[1],
                                        ),
                                    )
                                }
                                None => (index, Slice::whole(&t.shape)),
                            });
                        pieces_by_rank
                            .push(self.zero_shard(&local_pieces.collect::<Vec<_>>(), zero_rank));
                    }
                }
            }
        }
        pieces_by_rank
    }

    /// Returns one rank's shard along the ZeRO axis.
    fn zero_shard(&self, local_pieces: &[(usize, Slice)], zero_rank: u64) -> Vec<(usize, Slice)> {
        if self.zero == 1 {
            return local_pieces.to_vec();
        }

        let total: u64 = local_pieces.iter().map(|(_, slice)| slice.elements()).sum();
        let mut offset = 0;
        let mut share = Vec::new();
        for (index, slice) in local_pieces {
            let elements = slice.elements();
            let (start, end) = if self.is_one_buffer {
                let boundary = |rank: u64| {
                    (total * rank / self.zero).clamp(offset, offset + elements) - offset
                };
                (boundary(zero_rank), boundary(zero_rank + 1))
            } else {
                (elements * zero_rank / self.zero, elements * (zero_rank + 1) / self.zero)
            };
            offset += elements;
            if elements == 0 {
                share.push((*index, slice.clone()));
            }
            for mut piece in Slice::from_flat_range(&slice.length, start..end) {
                piece
                    .offset
                    .iter_mut()
                    .zip(&slice.offset)
                    .for_each(|(piece_offset, base)| *piece_offset += base);
                share.push((*index, piece));
            }
        }
        share
    }
}

/// Returns boundaries that split `extent` into equal or random parts.
fn cut_points(extent: u64, parts: u64, rng: &mut XorShiftRng) -> Vec<u64> {
    let mut points: Vec<u64> = match rng.next() % 2 {
        0 => (1..parts).map(|part| extent * part / parts).collect(),
        _ => (1..parts).map(|_| rng.next() % (extent + 1)).collect(),
    };
    points.extend([0, extent]);
    points.sort_unstable();
    points
}

/// Saves the pieces that the ranks hold. With `with_replicas`, a replicated piece is written by
/// every rank that holds it. Otherwise it is written once.
pub fn save_pieces(
    store: &store::Store,
    tensors: &[Tensor],
    pieces_by_rank: &PiecesByRank,
    with_replicas: bool,
    compression: Compression,
) -> api::protocol::events::CheckpointInfo {
    let mut writers_by_tensor: Vec<Vec<(Rank, Slice)>> = vec![Vec::new(); tensors.len()];
    for (rank, pieces) in pieces_by_rank.iter().enumerate() {
        for (tensor, slice) in pieces {
            writers_by_tensor[*tensor].push((Rank(rank as u32), slice.clone()));
        }
    }

    // A manifest allows identical pieces, but no partial overlaps. Overlapping elements are
    // therefore assigned to one writer.
    let may_be_replicated = |pieces: &[(Rank, Slice)]| {
        pieces
            .iter()
            .all(|(_, a)| pieces.iter().all(|(_, b)| a == b || a.intersection(b).is_none()))
    };
    for share in
        writers_by_tensor.iter_mut().filter(|share| !with_replicas || !may_be_replicated(share))
    {
        for (rank, slice) in std::mem::take(share) {
            // Subtract the parts that already have a writer. For an empty tensor, this leaves only
            // the first piece.
            let mut unwritten = vec![slice];
            for (_, assigned) in share.iter() {
                unwritten = unwritten.iter().flat_map(|rest| rest.subtract(assigned)).collect();
            }
            share.extend(unwritten.into_iter().map(|part| (rank, part)));
        }
    }

    let world_size = pieces_by_rank.len() as u32;
    let mut savers: Vec<CheckpointSaver> = Vec::new();
    for rank in 0..world_size {
        let rank_pieces = tensors.iter().zip(&writers_by_tensor).flat_map(|(tensor, share)| {
            let rank_pieces = share.iter().filter(|(writer, _)| *writer == Rank(rank));
            rank_pieces.map(move |(_, slice)| (tensor, slice, tensor.slice_bytes(slice)))
        });
        let rank_pieces: Vec<(&Tensor, &Slice, Vec<u8>)> = rank_pieces.collect();
        let pieces: Vec<TensorPiece<'_>> = rank_pieces
            .iter()
            .map(|(tensor, slice, data)| {
                let Tensor { name, dtype, shape, .. } = tensor;
                let shape = shape.clone();
                let slice = (*slice).clone();
                TensorPiece { name, dtype: *dtype, shape, slice, data }
            })
            .collect();

        let options = saver_options(rank, world_size, compression);
        let mut saver = CheckpointSaver::with_store(store.clone(), options).expect("up");
        saver.stage_pieces(Step(1), &pieces).expect("stages");
        savers.push(saver);
    }

    let shards: Result<Vec<_>, _> = savers.iter_mut().map(|s| s.wait_shard(Step(1))).collect();
    savers[0].commit(Step(1), shards.expect("written"), manifest_info());
    savers[0].wait_committed(Step(1)).expect("committed")
}

/// Reads one rank's pieces, compares them with the originals, and returns the read statistics.
pub fn read_and_compare(
    reader: &mut CheckpointReader,
    tensors: &[Tensor],
    pieces: &[(usize, Slice)],
    rank: u32,
    context: &str,
) -> Result<ReadStats, RestoreError> {
    let length =
        |(tensor, slice): &(usize, Slice)| slice.elements() * tensors[*tensor].dtype.bytes();
    let mut buffers: Vec<Vec<u8>> = pieces.iter().map(|p| vec![0xaa; length(p) as usize]).collect();
    let mut targets: Vec<PieceTarget<'_>> = pieces
        .iter()
        .zip(&mut buffers)
        .map(|((tensor, slice), out)| {
            let Tensor { name, dtype, shape, .. } = &tensors[*tensor];
            PieceTarget { name, dtype: *dtype, shape: shape.clone(), slice: slice.clone(), out }
        })
        .collect();

    let stats = reader.read(&mut targets, &ReadOptions::for_rank(Rank(rank)))?;
    for ((tensor, slice), out) in pieces.iter().zip(buffers) {
        assert!(
            out == tensors[*tensor].slice_bytes(slice),
            "{context}: {slice} of tensor {tensor} differs"
        );
    }
    Ok(stats)
}
