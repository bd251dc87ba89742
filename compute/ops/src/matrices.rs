//! A registry through which the training engine changes how operations treat a model block's weight
//! matrices.
//!
//! A **lent** matrix is in memory only while a pass runs through its block. The autodiff graph
//! holds a placeholder without storage, and operations read the values from the registry.
//!
//! A **deferred** gradient is computed later: the operation stores a closure for it in the
//! registry.

use std::collections::HashMap;
use std::sync::{LazyLock, Mutex, MutexGuard, PoisonError};

use burn::backend::autodiff::NodeId;
use burn::backend::flex::FlexTensor;
use burn::tensor::Tensor;

use crate::flat::FlatBuffer;
use crate::fused::{OpInput, op_input};

/// Computes the gradient of a matrix, and adds it to a sum, which may be empty. A GPU does both in
/// one matrix product.
pub type DeferredGradient = Box<dyn FnOnce(FlatBuffer) -> FlatBuffer + Send>;

/// The registered matrices, keyed by their node in the autodiff graph.
static REGISTRY: LazyLock<Mutex<HashMap<NodeId, MatrixEntry>>> = LazyLock::new(Mutex::default);

#[derive(Default)]
struct MatrixEntry {
    lent_values: Option<FlexTensor>,
    is_deferred: bool,
    gradient: Option<DeferredGradient>,
}

/// Keeps one block's matrices registered until it is dropped.
#[derive(Default)]
pub struct MatrixGuard(Vec<NodeId>);

impl MatrixGuard {
    /// Registers the values that operations should use for each placeholder tensor.
    pub fn lend<'a>(weights: impl Iterator<Item = (&'a Tensor<1>, Tensor<1>)>) -> Self {
        let mut guard = Self::default();
        for (tensor, values) in weights {
            if let OpInput::Untracked(values) = op_input(values) {
                guard.register(tensor, |matrix| matrix.lent_values = Some(values));
            }
        }
        guard
    }

    /// Defers the gradient of a tracked tensor. Only one operation may read that tensor.
    pub fn defer_gradient(&mut self, tensor: &Tensor<1>) {
        self.register(tensor, |matrix| matrix.is_deferred = true);
    }

    /// Takes the closure that computes a tensor's gradient, if the gradient was deferred.
    pub fn take_deferred_gradient(&self, tensor: &Tensor<1>) -> Option<DeferredGradient> {
        lock_registry().get_mut(&node_id(tensor)?)?.gradient.take()
    }

    fn register(&mut self, tensor: &Tensor<1>, update: impl FnOnce(&mut MatrixEntry)) {
        let Some(node) = node_id(tensor) else { return };
        self.0.push(node);
        update(lock_registry().entry(node).or_default());
    }
}

impl Drop for MatrixGuard {
    fn drop(&mut self) {
        let mut registry = lock_registry();
        self.0.iter().for_each(|node| drop(registry.remove(node)));
    }
}

/// Creates the tensor that represents a lent matrix in the autodiff graph.
pub fn create_placeholder(matrix: &Tensor<1>) -> Tensor<1> {
    Tensor::<1>::full([1], f32::NAN, &matrix.device()).expand(matrix.dims())
}

/// Returns the values of a lent matrix.
pub(crate) fn lent_values(node: NodeId) -> Option<FlexTensor> {
    lock_registry().get(&node)?.lent_values.clone()
}

/// Returns the tensor's node in the autodiff graph, if it is the placeholder of a lent matrix.
pub(crate) fn lent_node(tensor: &Tensor<1>) -> Option<NodeId> {
    node_id(tensor).filter(|node| lent_values(*node).is_some())
}

pub(crate) fn is_deferred(node: NodeId) -> bool {
    lock_registry().get(&node).is_some_and(|matrix| matrix.is_deferred)
}

pub(crate) fn store_deferred_gradient(node: NodeId, gradient: DeferredGradient) {
    if let Some(matrix) = lock_registry().get_mut(&node) {
        matrix.gradient = Some(gradient);
    }
}

/// Returns the tensor's node in the autodiff graph, if the tensor is tracked.
fn node_id(tensor: &Tensor<1>) -> Option<NodeId> {
    match op_input(tensor.clone()) {
        OpInput::Tracked(tensor) => Some(tensor.id()),
        OpInput::Untracked(_) => None,
    }
}

fn lock_registry() -> MutexGuard<'static, HashMap<NodeId, MatrixEntry>> {
    REGISTRY.lock().unwrap_or_else(PoisonError::into_inner)
}
