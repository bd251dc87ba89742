//! What operations do differently with the matrices of a block's weights, if the engine wants it.
//!
//! - **Lent** matrices are in memory only while a pass goes through their block. The graph has a tensor without memory in
//!   place of each, and the operations take the matrix from here.
//! - The gradients of matrices can be **postponed**: the operations leave here how they are computed.

use std::collections::HashMap;
use std::sync::{LazyLock, Mutex, MutexGuard, PoisonError};

use burn::backend::autodiff::NodeId;
use burn::backend::flex::FlexTensor;
use burn::tensor::Tensor;

use crate::fused::{Input, input};

/// Computes the gradient of a matrix.
pub type PostponedGradient = Box<dyn FnOnce() -> Tensor<1> + Send>;

/// By the node of the tensor in the graph.
static MATRICES: LazyLock<Mutex<HashMap<NodeId, Matrix>>> = LazyLock::new(Mutex::default);

#[derive(Default)]
struct Matrix {
    lent: Option<FlexTensor>,
    is_postponed: bool,
    gradient: Option<PostponedGradient>,
}

/// Matrices of one block, until this is dropped.
#[derive(Default)]
pub struct Matrices(Vec<NodeId>);

impl Matrices {
    /// Lends each tensor of a graph its values.
    pub fn lend<'a>(weights: impl Iterator<Item = (&'a Tensor<1>, Tensor<1>)>) -> Self {
        let mut lent = Self::default();
        for (tensor, values) in weights {
            if let Input::Plain(values) = input(values) {
                lent.know(tensor, |matrix| matrix.lent = Some(values));
            }
        }
        lent
    }

    /// Postpones the gradient of a tensor of a graph, which only one operation may read.
    pub fn postpone(&mut self, tensor: &Tensor<1>) {
        self.know(tensor, |matrix| matrix.is_postponed = true);
    }

    /// How the gradient of a tensor is computed, if it was postponed.
    pub fn postponed(&self, tensor: &Tensor<1>) -> Option<PostponedGradient> {
        matrices().get_mut(&node(tensor)?)?.gradient.take()
    }

    fn know(&mut self, tensor: &Tensor<1>, change: impl FnOnce(&mut Matrix)) {
        let Some(node) = node(tensor) else { return };
        self.0.push(node);
        change(matrices().entry(node).or_default());
    }
}

impl Drop for Matrices {
    fn drop(&mut self) {
        let mut matrices = matrices();
        self.0.iter().for_each(|node| drop(matrices.remove(node)));
    }
}

/// A tensor for a graph in place of a matrix that will be lent.
pub fn stand_in(matrix: &Tensor<1>) -> Tensor<1> {
    Tensor::<1>::full([1], f32::NAN, &matrix.device()).expand(matrix.dims())
}

/// The values of a matrix that is lent.
pub(crate) fn lent(node: NodeId) -> Option<FlexTensor> {
    matrices().get(&node)?.lent.clone()
}

pub(crate) fn is_postponed(node: NodeId) -> bool {
    matrices().get(&node).is_some_and(|matrix| matrix.is_postponed)
}

pub(crate) fn postpone(node: NodeId, gradient: PostponedGradient) {
    if let Some(matrix) = matrices().get_mut(&node) {
        matrix.gradient = Some(gradient);
    }
}

/// The node of a tensor in a graph.
fn node(tensor: &Tensor<1>) -> Option<NodeId> {
    match input(tensor.clone()) {
        Input::Tracked(tensor) => Some(tensor.id()),
        Input::Plain(_) => None,
    }
}

fn matrices() -> MutexGuard<'static, HashMap<NodeId, Matrix>> {
    MATRICES.lock().unwrap_or_else(PoisonError::into_inner)
}
