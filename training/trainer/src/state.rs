//! The training state: parameters and optimiser moments. Together with the step number, this is all
//! that a checkpoint holds, because the data position and every random key are derived from the
//! step.

use std::ops::Range;

use algorithms::{ParamEntry, ParamTable};
use api::{Rank, Step};
use bytemuck::{cast_slice, cast_slice_mut};
use checkpoint::{
    CheckpointReader, Dtype, PieceTarget, ReadOptions, SharedMemoryPiece, Slice, TensorPiece,
};
use cuda::{Download, Gpu};
use ops::{Device, FlatBuffer};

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
        Self::zeroed_on(&Device::Cpu, layout, optimizer)
    }

    /// Creates an all-zero state on `device`.
    pub fn zeroed_on(device: &Device, layout: StateLayout, optimizer: &Optimizer) -> Self {
        let len = layout.len();
        let values = FlatBuffer::zeros(len, device);
        let optimizer = optimizer.initial_state(len, device);
        Self { step: Step(0), layout, values, optimizer }
    }

    /// Creates the initial state of a new job. A network's is created on the rank's device.
    ///
    /// # Errors
    /// If the weights to start from cannot be read.
    pub fn initial(layout: StateLayout, rank_state: &RankState) -> Result<Self, TrainError> {
        if let Some(learner) = rank_state.learner() {
            let mut state = Self::zeroed(layout, &rank_state.optimizer);
            learner.initialize_state(state.values.host_slice_mut())?;
            return Ok(state);
        }

        let mut state = Self::zeroed_on(&rank_state.device, layout.clone(), &rank_state.optimizer);
        let seed = rank_state.spec.seed;
        let tensor_rank = layout.tensor_rank as usize;
        let problem = rank_state.problem();
        for param in layout.param_slices(&rank_state.table) {
            let ParamSlice { entry, param_range, local_range } = param;
            if let Some(values) = state.values.gpu_buffer() {
                let out = values.view(local_range);
                problem.write_initial_range(entry, seed, tensor_rank, param_range, &out)?;
            } else {
                let values = problem.initial_range(entry, seed, tensor_rank, param_range)?;
                state.values.host_slice_mut()[local_range].copy_from_slice(&values);
            }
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

    /// Calls `save` with views of `tensors`, a subset of [`TrainState::tensors`].
    pub fn with_pieces<R>(
        &self,
        tensors: &[SavedTensor],
        save: impl FnOnce(&[TensorPiece<'_>]) -> R,
    ) -> R {
        let view = |tensor: &SavedTensor| self.buffers()[tensor.buffer].view(tensor.range.clone());
        let views: Vec<FlatBuffer> = tensors.iter().map(view).collect();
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

    /// Starts to copy `tensors` from `gpu` to the host, and returns where each will be. Training
    /// can continue at once: only the next update waits for the copy.
    pub fn start_download(
        &self,
        gpu: Gpu,
        tensors: Vec<SavedTensor>,
    ) -> (Vec<SharedMemoryPiece>, Download) {
        let mut pieces = Vec::with_capacity(tensors.len());
        let mut views = Vec::with_capacity(tensors.len());
        let mut offset = 0;
        for SavedTensor { name, shape, slice, buffer, range, .. } in tensors {
            pieces.push(SharedMemoryPiece::new(name, Dtype::F32, shape, slice, offset));
            offset += range.len() * size_of::<f32>();
            views.push(self.buffers()[buffer].view(range).into_gpu_buffer(gpu));
        }
        (pieces, gpu.start_download(&views))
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
        let tensors = self.tensors(table);
        let is_whole = self.layout.len() == table.len && table.is_unsharded();
        let partial_read = (!is_whole).then(|| ReadOptions::for_rank(rank));

        if let Some(gpu) = self.values.gpu() {
            // Later checkpoints reuse this memory, if they have the same size.
            let bytes = self.buffers().map(|buffer| buffer.len() * size_of::<f32>());
            let mut memory = gpu.pinned_memory(bytes.iter().sum());
            let (values, moments) = memory.as_mut().split_at_mut(bytes[0]);
            let (m, v) = moments.split_at_mut(bytes[1]);
            Self::read_tensors(reader, &tensors, [values, m, v], partial_read)?;

            let mut start = 0;
            for (buffer, len) in self.buffers_mut().into_iter().zip(bytes) {
                // Free the old buffer first, because both may not fit.
                drop(std::mem::take(buffer));
                *buffer = memory.upload::<f32>(start..start + len).into();
                start += len;
            }
        } else {
            let buffers = self.buffers_mut().map(|buffer| cast_slice_mut(buffer.host_slice_mut()));
            Self::read_tensors(reader, &tensors, buffers, partial_read)?;
        }

        self.step = reader.manifest().step;
        Ok(())
    }

    /// Reads `tensors` into the bytes of the state's buffers. Without `partial_read`, they must be
    /// the whole checkpoint.
    fn read_tensors(
        reader: &mut CheckpointReader,
        tensors: &[SavedTensor],
        mut remaining: [&mut [u8]; 3],
        partial_read: Option<ReadOptions>,
    ) -> Result<(), TrainError> {
        let mut targets: Vec<PieceTarget<'_>> = Vec::with_capacity(tensors.len());
        for SavedTensor { name, shape, slice, buffer, range, .. } in tensors {
            let bytes = range.len() * size_of::<f32>();
            let (out, rest) = std::mem::take(&mut remaining[*buffer]).split_at_mut(bytes);
            remaining[*buffer] = rest;
            let shape = shape.clone();
            let slice = slice.clone();
            targets.push(PieceTarget { name, dtype: Dtype::F32, shape, slice, out });
        }

        let result = match partial_read {
            Some(options) => reader.read(&mut targets, &options).map(drop),
            None => reader.read_all(&mut targets),
        };
        result.map_err(|error| TrainError::restore(reader.manifest().step, error))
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
