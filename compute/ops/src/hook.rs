//! Device-independent hooks on a tensor or its gradient, used for tensor-parallel all-reduces and
//! for seeding a backward pass.

use std::convert::identity;
use std::fmt;

use burn::backend::autodiff::checkpoint::base::Checkpointer;
use burn::backend::autodiff::checkpoint::strategy::NoCheckpointing;
use burn::backend::autodiff::grads::Gradients;
use burn::backend::autodiff::ops::{Backward, Ops, unary};
use burn::backend::tensor::FloatTensor;
use burn::backend::{Autodiff, Flex};
use burn::tensor::Tensor;

use crate::tensor_group::TensorGroup;

/// Marks the input of a tensor-parallel region. The forward pass is the identity, and the backward
/// pass sums the ranks' gradients.
pub fn enter_tensor_parallel(x: Tensor<2>, group: &TensorGroup) -> Tensor<2> {
    if group.rank_count() == 1 {
        x
    } else {
        apply_hooks(x, Hook::new(identity), Hook::all_reduce(group))
    }
}

/// Marks the output of a tensor-parallel region. The forward pass sums the ranks' outputs, and the
/// backward pass is the identity.
pub fn leave_tensor_parallel(x: Tensor<2>, group: &TensorGroup) -> Tensor<2> {
    if group.rank_count() == 1 {
        x
    } else {
        apply_hooks(x, Hook::all_reduce(group), Hook::new(identity))
    }
}

/// Returns a dummy loss whose backward pass starts with `gradient` as the gradient of `x`.
pub fn with_gradient(x: Tensor<2>, gradient: Tensor<2>) -> Tensor<2> {
    apply_hooks(x, Hook::new(|x| Tensor::zeros([1, 1], &x.device())), Hook::new(|_| gradient))
}

struct Hook(Box<dyn FnOnce(Tensor<2>) -> Tensor<2> + Send>);

impl Hook {
    fn new(function: impl FnOnce(Tensor<2>) -> Tensor<2> + Send + 'static) -> Self {
        Self(Box::new(function))
    }

    fn all_reduce(group: &TensorGroup) -> Self {
        let group = group.clone();
        Self::new(move |x| {
            let shape = x.dims();
            group.all_reduce(x.into()).into_tensor().reshape(shape)
        })
    }

    fn call(self, x: FloatTensor<Flex>) -> FloatTensor<Flex> {
        let result = self.0(Tensor::from_primitive::<Flex>(x));
        result.try_into_primitive::<Flex>().expect("a hook records nothing")
    }
}

impl fmt::Debug for Hook {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Hook")
    }
}

impl Backward<Flex, 1> for Hook {
    type State = ();

    fn backward(self, ops: Ops<(), 1>, gradients: &mut Gradients, _: &mut Checkpointer) {
        unary::<Flex, _>(ops.parents, ops.node, gradients, |gradient| self.call(gradient));
    }
}

fn apply_hooks(x: Tensor<2>, forward: Hook, backward: Hook) -> Tensor<2> {
    if !x.is_autodiff() {
        return forward.0(x);
    }

    let x = x.try_into_primitive::<Autodiff<Flex>>().expect("recorded, as checked");
    let (x, guard) = x.into_parts();
    let node = Backward::<Flex, 1>::prepare::<NoCheckpointing>(backward, [guard]).compute_bound();
    Tensor::from_primitive::<Autodiff<Flex>>(node.stateless(forward.call(x)))
}
