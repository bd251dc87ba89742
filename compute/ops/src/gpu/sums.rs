//! The sum of two matrices, of a matrix and a bias, and of a matrix's rows.

use burn::backend::flex::FlexTensor;
use cuda::{Buffer, Gpu, Grid, Source};

use super::linear::activate;
use super::{Case, buffer, sum, tensor};
use crate::fused::FusedOp;
use crate::linear::Activation;

pub(super) const SOURCE: Source = cuda::source!("sums.cu");

/// So many rows are added up by one launch.
const AT_ONCE: usize = 2048;
/// More are first added up in groups of so many, so that the whole GPU takes part.
const GROUP: usize = 256;

/// The sum of each column, in an order that depends only on the number of rows.
pub(super) fn column_sums(values: &Buffer, columns: usize) -> Buffer {
    let (gpu, rows) = (values.gpu(), values.len() / columns);
    let (together, groups) =
        if rows <= AT_ONCE { (rows, 1) } else { (GROUP, rows.div_ceil(GROUP)) };
    let (out, grid) =
        (gpu.unwritten(groups * columns), Grid::new(groups * columns.div_ceil(32), 256));
    gpu.launch(&SOURCE, "column_sums", grid, &[&out, values, &rows, &columns, &together]);
    if groups == 1 { out } else { column_sums(&out, columns) }
}

#[derive(Clone, Debug)]
pub(crate) struct Add;

impl FusedOp<2> for Add {
    type Saved = ();

    fn forward(&self, [a, b]: &[FlexTensor; 2], _keep: bool) -> (FlexTensor, ()) {
        (sum(a.clone(), b.clone()), ())
    }

    fn backward(&self, (): (), gradient: FlexTensor, _: [bool; 2]) -> [Option<FlexTensor>; 2] {
        [Some(gradient.clone()), Some(gradient)]
    }
}

#[derive(Clone, Debug)]
pub(crate) struct AddBias {
    pub gpu: Gpu,
    pub shape: [usize; 2],
}

impl FusedOp<2> for AddBias {
    type Saved = ();

    fn forward(&self, inputs: &[FlexTensor; 2], _keep: bool) -> (FlexTensor, ()) {
        let [x, bias] = inputs.each_ref().map(|input| buffer(self.gpu, input));
        (tensor(&self.shape, activate(&x, self.shape, &Some(bias), Activation::None)), ())
    }

    fn backward(&self, (): (), gradient: FlexTensor, _: [bool; 2]) -> [Option<FlexTensor>; 2] {
        let (gradient, columns) = (buffer(self.gpu, &gradient), self.shape[1]);
        let of_bias = tensor(&[columns], column_sums(&gradient, columns));
        [Some(tensor(&self.shape, gradient)), Some(of_bias)]
    }
}

pub(super) fn cases() -> Vec<Case> {
    let bias = |[rows, columns]: [usize; 2]| {
        let name = format!("sum with a bias, {rows} × {columns}");
        Case::new(name, &[rows * columns, columns], move |all| {
            crate::add_bias(all[0].clone().reshape([rows, columns]), all[1].clone())
        })
    };
    let residual = Case::new("sum with a branch of the same input", &[31 * 37, 37], |all| {
        let x = all[0].clone().reshape([31, 37]);
        crate::add(x.clone(), crate::add_bias(x, all[1].clone()))
    });
    vec![bias([37, 70]), bias([AT_ONCE + 11, 3]), residual]
}
