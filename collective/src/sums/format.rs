//! Says how a sum reads the 32-bit words of its buffers.

use half::bf16;

use crate::buffer::{Buffer, BufferMut};
use crate::call::ReduceOp;
use crate::sums::combine::ReductionPlan;
use crate::sums::element::Element;

/// The number format of the 32-bit words in a summed buffer. Only additions depend on it, because
/// transfers copy the words unchanged.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum SumFormat {
    /// One 32-bit float.
    #[default]
    F32,
    /// Two bf16 values. The result of every addition is rounded to bf16.
    Bf16Pairs,
}

impl SumFormat {
    /// Returns the elements that `words` hold.
    pub fn view(self, words: &[f32]) -> Buffer<'_> {
        match self {
            Self::F32 => Buffer::F32(words),
            Self::Bf16Pairs => Buffer::Bf16(bytemuck::cast_slice(words)),
        }
    }

    /// Returns the elements that `words` hold, for a collective to fill.
    pub fn view_mut(self, words: &mut [f32]) -> BufferMut<'_> {
        match self {
            Self::F32 => BufferMut::F32(words),
            Self::Bf16Pairs => BufferMut::Bf16(bytemuck::cast_slice_mut(words)),
        }
    }

    /// Sums `parts` into `total`, in the order of `plan`.
    pub(crate) fn sum(self, plan: &ReductionPlan, parts: &[&[f32]], total: &mut [f32]) {
        match self {
            Self::F32 => plan.run(parts, total, ReduceOp::Sum, 1),
            Self::Bf16Pairs => {
                let parts: Vec<&[bf16]> = parts.iter().map(|it| bytemuck::cast_slice(it)).collect();
                plan.run(&parts, bytemuck::cast_slice_mut(total), ReduceOp::Sum, 1);
            }
        }
    }

    /// Adds `addends` to `totals`, element by element.
    pub(crate) fn add(self, totals: &mut [f32], addends: &[f32]) {
        match self {
            Self::F32 => add_elements(totals, addends),
            Self::Bf16Pairs => add_elements::<bf16>(
                bytemuck::cast_slice_mut(totals),
                bytemuck::cast_slice(addends),
            ),
        }
    }
}

fn add_elements<T: Element>(totals: &mut [T], addends: &[T]) {
    for (total, addend) in totals.iter_mut().zip(addends) {
        *total = total.sum(*addend);
    }
}
