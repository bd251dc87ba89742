//! Describes how a learner's flat state buffer is divided into tensors.

use std::ops::Range;

/// A sequence of named tensors. Checkpoints store them under these names.
#[derive(Clone, Debug, Default)]
pub struct StateLayout {
    tensors: Vec<(String, Vec<usize>)>,
    element_count: usize,
}

impl StateLayout {
    /// Appends a tensor and returns its range in the state. An empty tensor is not recorded.
    pub fn add(&mut self, name: &str, shape: &[usize]) -> Range<usize> {
        let range = self.element_count..self.element_count + shape.iter().product::<usize>();
        if !range.is_empty() {
            self.tensors.push((name.into(), shape.into()));
        }
        self.element_count = range.end;
        range
    }

    /// Returns the tensors' names and shapes, in order.
    pub fn tensors(&self) -> &[(String, Vec<usize>)] {
        &self.tensors
    }

    /// Returns the total length of the state.
    pub fn element_count(&self) -> usize {
        self.element_count
    }
}
