//! Operations that hand a tensor or its gradient to a function, on any device: the sums over a tensor group, and the
//! start of a backward pass.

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

/// What every rank puts into its part of a matrix. The gradient is the sum of those that the ranks find.
pub fn enter_group(x: Tensor<2>, group: &TensorGroup) -> Tensor<2> {
    if group.ranks() == 1 { x } else { hook(x, Hook::new(identity), Hook::sum(group)) }
}

/// The sum of what the ranks put out. Its gradient is that of each of them.
pub fn leave_group(x: Tensor<2>, group: &TensorGroup) -> Tensor<2> {
    if group.ranks() == 1 { x } else { hook(x, Hook::sum(group), Hook::new(identity)) }
}

/// A backward pass from the result begins with `gradient` as the gradient of `x`.
pub fn with_gradient(x: Tensor<2>, gradient: Tensor<2>) -> Tensor<2> {
    hook(x, Hook::new(|x| Tensor::zeros([1, 1], &x.device())), Hook::new(|_| gradient))
}

struct Hook(Box<dyn FnOnce(Tensor<2>) -> Tensor<2> + Send>);

impl Hook {
    fn new(function: impl FnOnce(Tensor<2>) -> Tensor<2> + Send + 'static) -> Self {
        Self(Box::new(function))
    }

    fn sum(group: &TensorGroup) -> Self {
        let group = group.clone();
        Self::new(move |x| {
            let shape = x.dims();
            group.sum(x.into()).tensor().reshape(shape)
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

fn hook(x: Tensor<2>, forward: Hook, backward: Hook) -> Tensor<2> {
    if !x.is_autodiff() {
        return forward.0(x);
    }
    let x = x.try_into_primitive::<Autodiff<Flex>>().expect("recorded, as checked");
    let (x, guard) = x.into_parts();
    let node = Backward::<Flex, 1>::prepare::<NoCheckpointing>(backward, [guard]).compute_bound();
    Tensor::from_primitive::<Autodiff<Flex>>(node.stateless(forward.call(x)))
}
