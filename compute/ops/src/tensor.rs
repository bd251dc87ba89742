//! Conversions between tensors and plain memory.

use burn::backend::Flex;
use burn::tensor::{DType, Device, Int, Tensor, TensorData};

use crate::flat::FlatBuffer;
use crate::gpu;

/// Copies `values` into a one-dimensional tensor.
pub fn tensor_from_slice(values: &[f32], device: &Device) -> Tensor<1> {
    Tensor::from_data(TensorData::new(values.to_vec(), [values.len()]), device)
}

/// Moves `values` into a tensor. Their count must equal the product of `shape`.
pub fn tensor_from_vec<const D: usize>(
    values: Vec<f32>,
    shape: [usize; D],
    device: &Device,
) -> Tensor<D> {
    Tensor::from_data(TensorData::new(values, shape), device)
}

/// Joins matrices of equal width, one below the other.
///
/// # Panics
/// If there are none.
pub fn concat_rows(matrices: Vec<Tensor<2>>) -> Tensor<2> {
    let [_, width] = matrices[0].dims();
    let values = FlatBuffer::concat(matrices.into_iter().map(FlatBuffer::from));
    let rows = values.len() / width;
    values.into_tensor().reshape([rows, width])
}

/// Returns the elements in row-major order.
pub fn tensor_into_vec<const D: usize>(tensor: Tensor<D>) -> Vec<f32> {
    with_slice(tensor, <[f32]>::to_vec)
}

/// Calls `read` with the elements in row-major order. A contiguous CPU tensor is not copied.
/// Reading a GPU tensor blocks the host.
pub fn with_slice<const D: usize, R>(tensor: Tensor<D>, read: impl FnOnce(&[f32]) -> R) -> R {
    let tensor = if tensor.is_autodiff() { tensor.inner() } else { tensor };
    // Flex is burn's CPU backend. This crate also wraps GPU buffers as Flex tensors.
    if tensor.dtype() == DType::F32 && tensor.device() == Device::flex() {
        let primitive =
            tensor.try_into_primitive::<Flex>().expect("on the flex device, as checked");
        if let Some(buffer) = gpu::find_values(&primitive) {
            return read(&buffer.read());
        }
        return match primitive.as_slice::<f32>() {
            Some(values) => read(values),
            None => read(primitive.to_contiguous().storage::<f32>()),
        };
    }

    let values = tensor.try_into_vec_as::<f32>().expect("a float tensor can be read as f32");
    read(&values)
}

/// Converts class or token ids to indices.
///
/// # Panics
/// If an id is negative. Datasets validate their ids when they are opened.
pub(crate) fn class_ids(ids: &Tensor<1, Int>) -> Vec<usize> {
    let raw_ids =
        ids.clone().try_into_vec_as::<i64>().expect("an integer tensor can be read as i64");
    raw_ids.into_iter().map(|id| usize::try_from(id).expect("data sets check their ids")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn views_are_read_in_row_major_order() {
        let device = Device::flex();
        let matrix = tensor_from_slice(&[1.0, 2.0, 3.0, 4.0, 5.0, 6.0], &device).reshape([2, 3]);
        assert_eq!(tensor_into_vec(matrix.clone().transpose()), [1.0, 4.0, 2.0, 5.0, 3.0, 6.0]);
        let last_row = matrix.clone().narrow(0, 1, 1);
        assert_eq!(with_slice(last_row, <[f32]>::to_vec), [4.0, 5.0, 6.0]);
        assert_eq!(with_slice(matrix.autodiff(), <[f32]>::len), 6);
    }
}
