//! The training state: parameters and optimiser moments. Together with the step number, this is all
//! that a checkpoint holds, because the data position and every random key are derived from the
//! step.

use std::ops::Range;

use algorithms::{ParamEntry, ParamTable};
use api::{Rank, Step};
use bytemuck::{cast_slice, cast_slice_mut};
use checkpoint::{CheckpointReader, Dtype, PieceTarget, ReadOptions, Slice, TensorPiece};
use ops::FlatBuffer;

use crate::error::TrainError;
use crate::parallel::{ParamSlice, StateLayout};
use crate::recovery::rank_state::RankState;
use crate::train::optimizer::{Optimizer, OptimizerState};

/// A rank's part of the training state after `step` steps.
#[derive(Clone, Debug)]
pub struct TrainState {
    /// Steps applied.
    pub step: Step,
    /// The elements that this part covers.
    pub layout: StateLayout,
    /// Parameters, flat.
    pub values: FlatBuffer,
    /// Moments, flat.
    pub optimizer: OptimizerState,
}

/// The names of the three buffers in a checkpoint.
const BUFFER_NAMES: [&str; 3] = ["model", "optimizer.m", "optimizer.v"];

impl TrainState {
    /// Creates an all-zero state in host memory.
    pub fn zeroed(layout: StateLayout, optimizer: &Optimizer) -> Self {
        let len = layout.len();
        let values = vec![0.0; len].into();
        let optimizer = optimizer.initial_state(len);
        Self { step: Step(0), layout, values, optimizer }
    }

    /// Creates the initial state of a new job.
    ///
    /// # Errors
    /// If the weights to start from cannot be read.
    pub fn initial(layout: StateLayout, rank_state: &RankState) -> Result<Self, TrainError> {
        let mut state = Self::zeroed(layout.clone(), &rank_state.optimizer);
        if let Some(learner) = rank_state.learner() {
            learner.initialize_state(state.values.host_slice_mut())?;
            return Ok(state);
        }

        for param in layout.param_slices(&rank_state.table) {
            let seed = rank_state.spec.seed;
            let tensor_rank = layout.tensor_rank as usize;
            let problem = rank_state.problem();
            let values =
                problem.initial_range(param.entry, seed, tensor_rank, param.param_range)?;
            state.values.host_slice_mut()[param.local_range].copy_from_slice(&values);
        }
        Ok(state)
    }

    /// Returns the parameters and both moments. Moments that the optimiser does not use are empty.
    pub fn buffers(&self) -> [&FlatBuffer; 3] {
        [&self.values, &self.optimizer.m, &self.optimizer.v]
    }

    /// Returns the parameters and both moments, mutably.
    pub fn buffers_mut(&mut self) -> [&mut FlatBuffer; 3] {
        [&mut self.values, &mut self.optimizer.m, &mut self.optimizer.v]
    }

    /// Lists the held tensors or tensor slices, in an order that depends only on the model and the
    /// layout.
    pub fn tensors(&self, table: &ParamTable) -> Vec<SavedTensor> {
        let buffers = self.buffers();
        let nonempty_buffers =
            BUFFER_NAMES.iter().enumerate().filter(|(index, _)| !buffers[*index].is_empty());

        let mut tensors = Vec::with_capacity(3 * table.entries.len());
        for (buffer, group) in nonempty_buffers {
            for param in self.layout.param_slices(table) {
                let name = format!("{group}.{}", param.entry.spec.name);
                let shape = full_shape(param.entry);
                let mut end = param.local_range.start;
                for slice in checkpoint_slices(&param, &shape, self.layout.tensor_rank) {
                    let range = end..end + slice.elements() as usize;
                    end = range.end;
                    let name = name.clone();
                    let shape = shape.clone();
                    let is_first_holder = self.layout.is_first_holder(param.entry);
                    tensors.push(SavedTensor {
                        name,
                        shape,
                        slice,
                        is_first_holder,
                        buffer,
                        range,
                    });
                }
            }
        }
        tensors
    }

    /// Calls `save` with host-memory views of `tensors`, a subset of [`TrainState::tensors`].
    pub fn with_pieces<R>(
        &self,
        tensors: &[SavedTensor],
        save: impl FnOnce(&[TensorPiece<'_>]) -> R,
    ) -> R {
        let view = |tensor: &SavedTensor| self.buffers()[tensor.buffer].view(tensor.range.clone());
        let views: Vec<FlatBuffer> = tensors.iter().map(view).map(FlatBuffer::into_host).collect();
        let values: Vec<_> = views.iter().map(FlatBuffer::read).collect();

        let pieces = tensors.iter().zip(&values).map(|(tensor, values)| TensorPiece {
            name: &tensor.name,
            dtype: Dtype::F32,
            shape: tensor.shape.clone(),
            slice: tensor.slice.clone(),
            data: cast_slice(values),
        });
        save(&pieces.collect::<Vec<_>>())
    }

    /// Loads the state from a checkpoint, verifying all checksums. The checkpoint may have been
    /// sharded differently.
    ///
    /// # Errors
    /// Fails if the checkpoint is unreadable or belongs to another model. The state's contents are
    /// then undefined.
    pub fn restore(
        &mut self,
        table: &ParamTable,
        reader: &mut CheckpointReader,
        rank: Rank,
    ) -> Result<(), TrainError> {
        let step = reader.manifest().step;
        let tensors = self.tensors(table);
        let is_whole = self.layout.len() == table.len && table.is_unsharded();

        let mut remaining = self.buffers_mut().map(FlatBuffer::host_slice_mut);
        let mut targets: Vec<PieceTarget<'_>> = Vec::with_capacity(tensors.len());
        for SavedTensor { name, shape, slice, buffer, range, .. } in &tensors {
            let (destination, rest) =
                std::mem::take(&mut remaining[*buffer]).split_at_mut(range.len());
            remaining[*buffer] = rest;
            let shape = shape.clone();
            let slice = slice.clone();
            let out = cast_slice_mut(destination);
            targets.push(PieceTarget { name, dtype: Dtype::F32, shape, slice, out });
        }

        let result = if is_whole {
            reader.read_all(&mut targets)
        } else {
            reader.read(&mut targets, &ReadOptions::for_rank(rank)).map(drop)
        };
        result.map_err(|error| TrainError::restore(step, error))?;
        self.step = step;
        Ok(())
    }
}

/// A tensor or tensor slice, as stored in a checkpoint.
#[derive(Clone, Debug)]
pub struct SavedTensor {
    /// `model.…`, `optimizer.m.…` or `optimizer.v.…`.
    pub name: String,
    /// Shape of the whole tensor.
    pub shape: Vec<u64>,
    /// The slice that this state holds.
    pub slice: Slice,
    /// Whether this is the first rank in its tensor group to hold the slice.
    pub is_first_holder: bool,
    /// The index of the state buffer that holds the slice.
    buffer: usize,
    /// The slice's range in that buffer. A buffer's tensors are contiguous.
    pub range: Range<usize>,
}

fn full_shape(entry: &ParamEntry) -> Vec<u64> {
    entry.spec.shape.iter().map(|extent| *extent as u64).collect()
}

/// Expresses a parameter range as rectangular slices of the whole tensor, in order.
fn checkpoint_slices(param: &ParamSlice<'_>, shape: &[u64], tensor_rank: u32) -> Vec<Slice> {
    let mut slices = Vec::new();
    let mut end = 0;
    // With tensor parallelism, a rank stores one or more regions of the tensor back to back.
    // Intersect the parameter range with each region.
    for (dimension, range) in param.entry.slices(tensor_rank as usize) {
        let region = Slice::along_dimension(shape, dimension, range.start as u64..range.end as u64);
        let start = end;
        end += region.elements();
        let overlap = param.param_range.start as u64..(param.param_range.end as u64).min(end);
        let overlap = overlap.start.max(start) - start..overlap.end.max(start) - start;
        slices.extend(Slice::from_flat_range(&region.length, overlap).into_iter().map(
            |mut slice| {
                slice.offset[dimension] += range.start as u64;
                slice
            },
        ));
    }
    slices
}
