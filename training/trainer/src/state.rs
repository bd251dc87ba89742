//! Everything a step reads and writes: parameters and moments. With the step number this is all
//! that a checkpoint holds: the place in the data and every random key follow from the step.

use std::ops::Range;

use algorithms::{Entry, Table};
use api::{Rank, Step};
use bytemuck::{cast_slice, cast_slice_mut};
use checkpoint::{Dtype, PieceTarget, ReadOptions, Restore, Slice, TensorPiece};
use ops::Flat;

use crate::error::TrainError;
use crate::parallel::{Layout, Part};
use crate::recovery::held::Held;
use crate::train::optimizer::{Optimizer, OptimizerState};

/// What a rank holds of the state of a job after `step` steps.
#[derive(Clone, Debug)]
pub struct TrainState {
    /// Steps applied.
    pub step: Step,
    /// Which elements of the job's state it holds.
    pub layout: Layout,
    /// Parameters, flat.
    pub values: Flat,
    /// Moments, flat.
    pub optimizer: OptimizerState,
}

/// The names of the three buffers in a checkpoint.
const BUFFERS: [&str; 3] = ["model", "optimizer.m", "optimizer.v"];

impl TrainState {
    /// A state of the right size, all 0, on the host.
    pub fn blank(layout: Layout, optimizer: &Optimizer) -> Self {
        let len = layout.len();
        let (values, optimizer) = (vec![0.0; len].into(), optimizer.initial_state(len));
        Self { step: Step(0), layout, values, optimizer }
    }

    /// The state of a new job.
    ///
    /// # Errors
    /// If the weights to start from cannot be read.
    pub fn initial(layout: Layout, held: &Held) -> Result<Self, TrainError> {
        let mut state = Self::blank(layout.clone(), &held.optimizer);
        if let Some(learner) = held.learner() {
            learner.begin(state.values.on_host())?;
            return Ok(state);
        }
        for part in layout.parts(&held.table) {
            let (seed, place) = (held.spec.seed, layout.tensor as usize);
            let values = held.problem().initial(part.entry, seed, place)?;
            state.values.on_host()[part.local].copy_from_slice(&values[part.inside]);
        }
        Ok(state)
    }

    /// Its buffers: parameters, and both moments if the optimiser has them.
    pub fn buffers(&self) -> [&Flat; 3] {
        [&self.values, &self.optimizer.m, &self.optimizer.v]
    }

    /// The same, to change them.
    pub fn buffers_mut(&mut self) -> [&mut Flat; 3] {
        [&mut self.values, &mut self.optimizer.m, &mut self.optimizer.v]
    }

    /// Its tensors, or parts of them, in an order that depends on the model and the layout only.
    pub fn tensors(&self, table: &Table) -> Vec<SavedTensor> {
        let buffers = self.buffers();
        let present = BUFFERS.iter().enumerate().filter(|(index, _)| !buffers[*index].is_empty());
        let mut tensors = Vec::with_capacity(3 * table.entries.len());
        for (buffer, group) in present {
            for part in self.layout.parts(table) {
                let name = format!("{group}.{}", part.entry.spec.name);
                let shape = shape(part.entry);
                let mut end = part.local.start;
                for slice in slices(&part, &shape, self.layout.tensor) {
                    let range = end..end + slice.elements() as usize;
                    end = range.end;
                    let (name, shape) = (name.clone(), shape.clone());
                    let is_first = self.layout.is_first(part.entry);
                    tensors.push(SavedTensor { name, shape, slice, is_first, buffer, range });
                }
            }
        }
        tensors
    }

    /// Calls `save` with the elements of some of [`TrainState::tensors`], in the memory of the host.
    pub fn with_pieces<R>(
        &self,
        tensors: &[SavedTensor],
        save: impl FnOnce(&[TensorPiece<'_>]) -> R,
    ) -> R {
        let view = |tensor: &SavedTensor| self.buffers()[tensor.buffer].view(tensor.range.clone());
        let views: Vec<Flat> = tensors.iter().map(view).map(Flat::into_host).collect();
        let values: Vec<_> = views.iter().map(Flat::read).collect();
        let pieces = tensors.iter().zip(&values).map(|(tensor, values)| TensorPiece {
            name: &tensor.name,
            dtype: Dtype::F32,
            shape: tensor.shape.clone(),
            slice: tensor.slice.clone(),
            data: cast_slice(values),
        });
        save(&pieces.collect::<Vec<_>>())
    }

    /// Fills the state from a checkpoint, whose checksums are all checked. The ranks that wrote it may
    /// have divided the state in another way.
    ///
    /// # Errors
    /// If it cannot be read or is of another model. The contents are undefined then.
    pub fn restore(
        &mut self,
        table: &Table,
        restore: &mut Restore,
        rank: Rank,
    ) -> Result<(), TrainError> {
        let step = restore.manifest().step;
        let tensors = self.tensors(table);
        let is_whole = self.layout.len() == table.len && table.is_whole();
        let mut rests = self.buffers_mut().map(Flat::on_host);
        let mut targets: Vec<PieceTarget<'_>> = Vec::with_capacity(tensors.len());
        for SavedTensor { name, shape, slice, buffer, range, .. } in &tensors {
            let (own, rest) = std::mem::take(&mut rests[*buffer]).split_at_mut(range.len());
            rests[*buffer] = rest;
            let (shape, slice, out) = (shape.clone(), slice.clone(), cast_slice_mut(own));
            targets.push(PieceTarget { name, dtype: Dtype::F32, shape, slice, out });
        }
        let read = if is_whole {
            restore.read_all(&mut targets)
        } else {
            restore.read(&mut targets, &ReadOptions::of(rank)).map(drop)
        };
        read.map_err(|error| TrainError::restore(step, error))?;
        self.step = step;
        Ok(())
    }
}

/// A tensor of a state, or a part of one, as a checkpoint holds it.
#[derive(Clone, Debug)]
pub struct SavedTensor {
    /// `model.…`, `optimizer.m.…` or `optimizer.v.…`.
    pub name: String,
    /// Shape of the whole tensor.
    pub shape: Vec<u64>,
    /// The part that the state has.
    pub slice: Slice,
    /// Whether this is the first rank of the tensor group that has it.
    pub is_first: bool,
    /// Which of the state's buffers has it.
    buffer: usize,
    /// Its elements in the buffer. The tensors of a buffer follow one another.
    pub range: Range<usize>,
}

fn shape(entry: &Entry) -> Vec<u64> {
    entry.spec.shape.iter().map(|extent| *extent as u64).collect()
}

/// The elements of a part as boxes of the whole tensor, in order.
fn slices(part: &Part<'_>, shape: &[u64], tensor: u32) -> Vec<Slice> {
    let (mut slices, mut end) = (Vec::new(), 0);
    for (dimension, range) in part.entry.boxes(tensor as usize) {
        let own = Slice::cut(shape, dimension, range.start as u64..range.end as u64);
        let start = end;
        end += own.elements();
        let within = part.inside.start as u64..(part.inside.end as u64).min(end);
        let within = within.start.max(start) - start..within.end.max(start) - start;
        slices.extend(Slice::of_range(&own.length, within).into_iter().map(|mut slice| {
            slice.offset[dimension] += range.start as u64;
            slice
        }));
    }
    slices
}
