//! Collects what each microbatch contributes to a step, sums it over the ranks, and applies it.
//!
//! Each microbatch is one lane of a [`LaneTree`], so sums do not depend on the number of ranks. A
//! rank adds its own lanes on its device. Only sums between ranks pass through host memory.

use std::collections::{BTreeMap, BTreeSet};

use burn::module::{Module, ModuleMapper, ModuleVisitor, Param};
use burn::optim::GradientsParams;
use burn::tensor::{DType, Element, Gradients, Tensor, TensorData};
use collective::{Buffer, BufferMut, Communicator, LaneTree, PartialSum, ProcessGroup, Subtree};

use crate::error::{Error, Result};
use crate::parameters::{Parameter, Role};

/// Flattened tensors without autodiff, by the position of their parameter.
pub(crate) type FlatTensors = BTreeMap<usize, Tensor<1>>;

pub(crate) fn add(sums: &mut FlatTensors, addends: FlatTensors) {
    for (position, addend) in addends {
        let sum = match sums.remove(&position) {
            Some(sum) => sum + addend,
            None => addend,
        };
        sums.insert(position, sum);
    }
}

/// Half precision would lose small addends, so sums use at least 32 bits.
fn sum_dtype(parameters: &[Parameter]) -> DType {
    if parameters.iter().any(|it| it.dtype == DType::F64) { DType::F64 } else { DType::F32 }
}

/// Takes the gradients of the trainable parameters. Unused parameters have no entry.
pub(crate) fn take_gradients(
    module: &impl Module,
    parameters: &[Parameter],
    gradients: Gradients,
) -> FlatTensors {
    Collector::collect(module, parameters, Some(gradients))
}

/// Returns the current values of the running states.
pub(crate) fn running_states(module: &impl Module, parameters: &[Parameter]) -> FlatTensors {
    if !parameters.iter().any(|parameter| parameter.role == Role::Running) {
        return FlatTensors::new();
    }

    // A forward pass only queues its update of a running state, and `valid` applies the queue.
    Collector::collect(&module.valid(), parameters, None)
}

/// Overwrites the running states in `tensors`, and returns the rest in the optimizer's form.
pub(crate) fn distribute<M: Module>(
    module: &mut M,
    parameters: &[Parameter],
    tensors: FlatTensors,
) -> GradientsParams {
    let mut distributor =
        Distributor { parameters, position: 0, tensors, gradients: GradientsParams::new() };
    if !distributor.tensors.is_empty() {
        *module = module.clone().map(&mut distributor);
    }
    distributor.gradients
}

struct Collector<'a> {
    parameters: &'a [Parameter],
    position: usize,
    dtype: DType,
    /// `None` to collect the running states instead of the gradients.
    gradients: Option<Gradients>,
    tensors: FlatTensors,
}

impl<'a> Collector<'a> {
    fn collect(
        module: &impl Module,
        parameters: &'a [Parameter],
        gradients: Option<Gradients>,
    ) -> FlatTensors {
        let dtype = sum_dtype(parameters);
        let mut collector =
            Self { parameters, position: 0, dtype, gradients, tensors: FlatTensors::new() };
        module.visit(&mut collector);
        collector.tensors
    }
}

impl ModuleVisitor for Collector<'_> {
    fn visit_float<const D: usize>(&mut self, param: &Param<Tensor<D>>) {
        let parameter = &self.parameters[self.position];
        let tensor = match (parameter.role, &mut self.gradients) {
            (Role::Trainable, Some(gradients)) => param.base().grad_remove(gradients),
            (Role::Running, None) => Some(param.base()),
            _ => None,
        };

        if let Some(tensor) = tensor {
            let flat: Tensor<1> = tensor.without_autodiff().reshape([parameter.length]);
            self.tensors.insert(self.position, flat.cast(self.dtype));
        }
        self.position += 1;
    }
}

struct Distributor<'a> {
    parameters: &'a [Parameter],
    position: usize,
    tensors: FlatTensors,
    gradients: GradientsParams,
}

impl ModuleMapper for Distributor<'_> {
    fn map_float<const D: usize>(&mut self, param: Param<Tensor<D>>) -> Param<Tensor<D>> {
        let position = self.position;
        self.position += 1;
        let Some(flat) = self.tensors.remove(&position) else { return param };

        let parameter = &self.parameters[position];
        let tensor: Tensor<D> = flat.cast(parameter.dtype).reshape(param.base().shape());
        if parameter.role == Role::Trainable {
            self.gradients.register(param.id, tensor);
            return param;
        }

        param.map(|old| match old.gradient_checkpointing_strategy() {
            Some(strategy) => tensor.autodiff().with_gradient_checkpointing_strategy(strategy),
            None => tensor,
        })
    }
}

/// One rank's part in a sum over all lanes.
pub(crate) struct Reduction<'a> {
    pub(crate) parameters: &'a [Parameter],
    pub(crate) tree: LaneTree,
    /// The positions for which any rank has a tensor.
    pub(crate) positions: BTreeSet<usize>,
    pub(crate) partial_sums: Vec<(Subtree, FlatTensors)>,
}

impl Reduction<'_> {
    /// Returns the sums. `peers` is `None` if this rank has all lanes.
    pub(crate) fn run(mut self, peers: Option<&mut ProcessGroup>) -> Result<FlatTensors> {
        match peers.filter(|_| !self.positions.is_empty()) {
            None => Ok(self.partial_sums.pop().map(|(_, sums)| sums).unwrap_or_default()),
            Some(peers) if sum_dtype(self.parameters) == DType::F64 => self.exchange::<f64>(peers),
            Some(peers) => self.exchange::<f32>(peers),
        }
    }

    fn exchange<E: SumElement>(self, peers: &mut ProcessGroup) -> Result<FlatTensors> {
        let Self { parameters, tree, positions, partial_sums } = self;
        let length: usize = positions.iter().map(|position| parameters[*position].length).sum();

        let mut inputs = Vec::new();
        for (subtree, mut tensors) in partial_sums {
            let mut values: Vec<E> = Vec::with_capacity(length);
            for position in &positions {
                match tensors.remove(position).map(|tensor| tensor.into_data()) {
                    Some(data) => {
                        values.extend_from_slice(data.as_slice::<E>().map_err(Error::record)?);
                    }
                    None => values.resize(values.len() + parameters[*position].length, E::NEUTRAL),
                }
            }
            inputs.push((subtree, values));
        }

        let partials: Vec<PartialSum<'_>> = inputs
            .iter()
            .map(|(subtree, values)| PartialSum { subtree: *subtree, data: E::input(values) })
            .collect();
        let mut output = vec![E::NEUTRAL; length];
        peers.reduce_lanes(&tree, &partials, E::output(&mut output)).map_err(Error::collective)?;
        drop(inputs);

        let dtype = sum_dtype(parameters);
        let mut sums = FlatTensors::new();
        for position in positions.into_iter().rev() {
            let parameter = &parameters[position];
            let values = output.split_off(output.len() - parameter.length);
            let data = TensorData::new(values, [parameter.length]);
            sums.insert(position, Tensor::from_data(data, (&parameter.device, dtype)));
        }
        Ok(sums)
    }
}

trait SumElement: Element + Copy {
    /// Negative zero, the only addend that leaves every bit of every number unchanged.
    const NEUTRAL: Self;

    fn input(values: &[Self]) -> Buffer<'_>;
    fn output(values: &mut [Self]) -> BufferMut<'_>;
}

impl SumElement for f32 {
    const NEUTRAL: Self = -0.0;

    fn input(values: &[Self]) -> Buffer<'_> {
        Buffer::F32(values)
    }

    fn output(values: &mut [Self]) -> BufferMut<'_> {
        BufferMut::F32(values)
    }
}

impl SumElement for f64 {
    const NEUTRAL: Self = -0.0;

    fn input(values: &[Self]) -> Buffer<'_> {
        Buffer::F64(values)
    }

    fn output(values: &mut [Self]) -> BufferMut<'_> {
        BufferMut::F64(values)
    }
}
