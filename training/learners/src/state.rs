//! The parts of a learner's flat state.

use std::ops::Range;

/// Named tensors, one after another. Checkpoints hold them under these names.
#[derive(Clone, Debug, Default)]
pub struct Layout {
    parts: Vec<(String, Vec<usize>)>,
    elements: usize,
}

impl Layout {
    /// Appends a tensor, and returns where it lies. An empty one is left out.
    pub fn add(&mut self, name: &str, shape: &[usize]) -> Range<usize> {
        let range = self.elements..self.elements + shape.iter().product::<usize>();
        if !range.is_empty() {
            self.parts.push((name.into(), shape.into()));
        }
        self.elements = range.end;
        range
    }

    /// Names and shapes, in order.
    pub fn parts(&self) -> &[(String, Vec<usize>)] {
        &self.parts
    }

    /// The length of the state.
    pub fn elements(&self) -> usize {
        self.elements
    }
}
