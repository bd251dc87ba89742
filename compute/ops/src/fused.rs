//! Registers hand-written forward and backward passes with burn's autodiff.
//!
//! The training engine can *lend* a weight, so that the graph holds only a placeholder and the
//! values are supplied for each pass. The engine can also *defer* a weight's gradient, to compute
//! it later. See `matrices.rs`.

use std::fmt::Debug;

use burn::backend::autodiff::NodeId;
use burn::backend::autodiff::checkpoint::base::Checkpointer;
use burn::backend::autodiff::checkpoint::strategy::NoCheckpointing;
use burn::backend::autodiff::grads::Gradients;
use burn::backend::autodiff::ops::{Backward, Ops, OpsKind};
use burn::backend::flex::FlexTensor;
use burn::backend::tensor::FloatTensor;
use burn::backend::{Autodiff, Flex};
use burn::tensor::{Tensor, TensorData};
use cuda::{Buffer, Gpu};

use crate::flat::FlatBuffer;
use crate::gpu::{self, GradientFlag};
use crate::matrices::{self, is_deferred};

type TrackedTensor = FloatTensor<Autodiff<Flex>>;

/// A differentiable operation with `N` inputs and one output.
pub(crate) trait FusedOp<const N: usize>: Clone + Debug + Send + 'static {
    /// State saved for the backward pass.
    type Saved: Clone + Debug + Send + 'static;

    /// Returns the output and the saved state. If `save_for_backward` is false, no backward pass
    /// follows and nothing needs saving.
    fn forward(
        &self,
        inputs: &[FlexTensor; N],
        save_for_backward: bool,
    ) -> (FlexTensor, Self::Saved);

    /// Returns each input's gradient, in that input's shape. `needs_gradient` says which of them
    /// will be used.
    fn backward(
        &self,
        saved: Self::Saved,
        gradient: FlexTensor,
        needs_gradient: [bool; N],
    ) -> [Option<FlexTensor>; N];

    /// Returns the saved weight matrix, if any. `backward` must not read it to compute the weight's
    /// own gradient, because the matrix is released when that gradient is deferred.
    fn saved_weight(_saved: &mut Self::Saved) -> Option<&mut FlexTensor> {
        None
    }

    /// Returns a slot that receives the GPU gradient that the first input has accumulated so far.
    /// An operation that provides the slot must add its contents to that input's gradient in
    /// `backward`.
    fn accumulated_gradient(_saved: &mut Self::Saved) -> Option<&mut Option<FlexTensor>> {
        None
    }

    /// Returns a slot that receives the sum of the weight's earlier gradients, if the weight's
    /// gradient is deferred. An operation that provides the slot returns the new sum as the gradient.
    fn weight_gradient_sum(_saved: &mut Self::Saved) -> Option<&mut Option<Buffer>> {
        None
    }

    /// Runs the part of the backward pass that all input gradients share.
    fn prepare_backward(&mut self, _saved: &mut Self::Saved, _gradient: &mut FlexTensor) {}
}

/// An input tensor with its number of dimensions erased from the type.
pub(crate) enum OpInput {
    Tracked(Box<TrackedTensor>),
    Untracked(FlexTensor),
}

impl OpInput {
    /// Returns the GPU that holds the values, if any.
    pub(crate) fn gpu(&self) -> Option<Gpu> {
        let gpu_values = match self {
            Self::Untracked(tensor) => gpu::find_values(tensor),
            Self::Tracked(tensor) => gpu::find_values(tensor.primitive())
                .or_else(|| gpu::find_values(&matrices::lent_values(tensor.id())?)),
        };
        gpu_values.map(|buffer| buffer.gpu())
    }
}

/// Erases the number of dimensions of a tensor.
pub(crate) fn op_input<const D: usize>(tensor: Tensor<D>) -> OpInput {
    if tensor.is_autodiff() {
        let tracked_tensor =
            tensor.try_into_primitive::<Autodiff<Flex>>().expect("burn has no other backend here");
        OpInput::Tracked(Box::new(tracked_tensor))
    } else {
        OpInput::Untracked(
            tensor.try_into_primitive::<Flex>().expect("burn has no other backend here"),
        )
    }
}

/// An operation in the autodiff graph.
#[derive(Debug)]
struct FusedNode<O> {
    op: O,
    /// For each input on a GPU, whether it has received a gradient yet.
    gradient_flags: Vec<Option<GradientFlag>>,
    /// The lent weight, if any. burn does not list a frozen weight among the node's parents.
    lent_node: Option<NodeId>,
}

impl<O: FusedOp<N>, const N: usize> Backward<Flex, N> for FusedNode<O> {
    type State = O::Saved;

    fn backward(
        self,
        ops: Ops<Self::State, N>,
        gradients: &mut Gradients,
        _checkpointer: &mut Checkpointer,
    ) {
        let mut gradient = contiguous(gradients.consume::<Flex>(&ops.node));
        let Self { mut op, gradient_flags, lent_node } = self;
        let mut saved = ops.state;
        let lent_weight = lent_node.and_then(matrices::lent_values);
        if let (Some(lent_weight), Some(matrix)) = (lent_weight, O::saved_weight(&mut saved)) {
            *matrix = lent_weight;
        }
        op.prepare_backward(&mut saved, &mut gradient);

        // For each deferred weight, store a closure that computes its gradient later.
        let mut needs_gradient = ops.parents.each_ref().map(Option::is_some);
        for (index, parent) in ops.parents.iter().enumerate() {
            let Some(parent) = parent.as_ref().filter(|parent| is_deferred(parent.id)) else {
                continue;
            };
            needs_gradient[index] = false;
            let op = op.clone();
            let mut saved = saved.clone();
            let gradient = gradient.clone();
            O::saved_weight(&mut saved).into_iter().for_each(release_tensor);
            let compute_gradient = move |mut sum: FlatBuffer| {
                if let Some((slot, gpu)) = O::weight_gradient_sum(&mut saved).zip(sum.gpu()) {
                    *slot = Some(std::mem::take(&mut sum).into_gpu_buffer(gpu));
                }
                let needs_gradient = std::array::from_fn(|other| other == index);
                let gradient =
                    op.backward(saved, gradient, needs_gradient).into_iter().nth(index).flatten();
                let gradient = gradient.expect("the wanted gradient");
                sum.accumulate(Tensor::<1>::from_primitive::<Flex>(gradient).into());
                sum
            };
            matrices::store_deferred_gradient(parent.id, Box::new(compute_gradient));
        }

        if !needs_gradient.contains(&true) {
            return;
        }

        // If the first input already has a gradient and is not a leaf, let the operation add to it.
        let mut is_accumulated = [false; N];
        if let (Some(accumulated_slot), Some(parent)) =
            (O::accumulated_gradient(&mut saved), &ops.parents[0])
            && gradient_flags[0].as_ref().is_some_and(GradientFlag::is_set)
            && !parent.parents.is_empty()
        {
            (*accumulated_slot, is_accumulated[0]) =
                (Some(gradients.consume::<Flex>(parent)), true);
        }

        let input_gradients = op.backward(saved, gradient, needs_gradient);
        for (index, (parent, input_gradient)) in
            ops.parents.into_iter().zip(input_gradients).enumerate()
        {
            let (Some(parent), Some(mut input_gradient), true) =
                (parent, input_gradient, needs_gradient[index])
            else {
                continue;
            };
            // If the input already has a gradient, add the two on the GPU, because burn would add
            // them on the host. This cannot be done for a leaf, whose gradient burn keeps even
            // after `consume`.
            if gradient_flags[index].as_ref().is_some_and(GradientFlag::test_and_set)
                && !parent.parents.is_empty()
                && !is_accumulated[index]
            {
                input_gradient =
                    gpu::add_tensors(input_gradient, gradients.consume::<Flex>(&parent));
            }
            gradients.register::<Flex>(parent.id, input_gradient);
        }
    }
}

fn release_tensor(matrix: &mut FlexTensor) {
    *matrix = from_vec(Vec::new(), &[0]);
}

/// Runs `op`, and adds it to the autodiff graph if any input is tracked.
pub(crate) fn apply_op<O: FusedOp<N>, const N: usize, const D: usize>(
    op: O,
    inputs: [OpInput; N],
) -> Tensor<D> {
    if inputs.iter().all(|input| matches!(input, OpInput::Untracked(_))) {
        let tensors = inputs.map(|input| match input {
            OpInput::Untracked(tensor) => contiguous(tensor),
            OpInput::Tracked(_) => unreachable!("all inputs are plain, as just checked"),
        });
        return Tensor::from_primitive::<Flex>(op.forward(&tensors, false).0);
    }

    let mut guards = Vec::with_capacity(N);
    let mut gradient_flags = Vec::with_capacity(N);
    let mut lent_node: Option<NodeId> = None;
    let primitives = inputs.map(|input| {
        let tracked_tensor = match input {
            OpInput::Tracked(tensor) => *tensor,
            OpInput::Untracked(tensor) => TrackedTensor::new(tensor),
        };
        let lent_weight = matrices::lent_values(tracked_tensor.id());
        if lent_weight.is_some() {
            lent_node.get_or_insert(tracked_tensor.id());
        }
        gradient_flags.push(
            gpu::find_values(tracked_tensor.primitive())
                .map(|_| GradientFlag::for_node(tracked_tensor.id())),
        );
        let (primitive, guard) = tracked_tensor.into_parts();
        guards.push(guard);
        contiguous(lent_weight.unwrap_or(primitive))
    });

    let guards: [_; N] = guards.try_into().expect("one guard per input");
    let prepared_node = FusedNode { op: op.clone(), gradient_flags, lent_node }
        .prepare::<NoCheckpointing>(guards)
        .compute_bound()
        .stateful();
    Tensor::from_primitive::<Autodiff<Flex>>(match prepared_node {
        OpsKind::Tracked(node) => {
            let (output, mut saved) = op.forward(&primitives, true);
            // A lent weight is supplied again for the backward pass, so do not hold on to it.
            O::saved_weight(&mut saved)
                .filter(|_| lent_node.is_some())
                .into_iter()
                .for_each(release_tensor);
            node.finish(saved, output)
        }
        OpsKind::UnTracked(node) => node.finish(op.forward(&primitives, false).0),
    })
}

/// Makes a tensor contiguous, as [`as_slice`] and [`as_mut_slice`] require. Copies only if
/// necessary.
pub(crate) fn contiguous(tensor: FlexTensor) -> FlexTensor {
    if tensor.is_contiguous() { tensor } else { tensor.to_contiguous() }
}

/// Returns the elements of a [`contiguous`] tensor.
pub(crate) fn as_slice(tensor: &FlexTensor) -> &[f32] {
    tensor.as_slice().expect("contiguous")
}

/// Returns the elements mutably, first copying them if they are shared or a view of a larger
/// buffer.
pub(crate) fn as_mut_slice(tensor: &mut FlexTensor) -> &mut [f32] {
    *tensor = tensor.to_contiguous();
    tensor.storage_mut()
}

/// Creates a tensor from `values` without copying.
pub(crate) fn from_vec(values: Vec<f32>, shape: &[usize]) -> FlexTensor {
    FlexTensor::from_data(TensorData::new(values, shape.to_vec()))
}
