//! Matrix products in the precision of the GPU, and the casts of their factors.

use cuda::{Argument, Buffer, Element, Gpu, Grid, Matrix, Precision};
use half::bf16;

use super::linear::SOURCE;

/// Rows that a thread goes down, as in `linear.cu`.
pub(super) const STRIP: usize = 32;

/// A matrix in row-major order, or its transpose. A kernel takes it as `void*`.
#[derive(Clone, Debug)]
pub(super) struct Factor {
    values: Values,
    /// Rows and columns, as it lies in memory.
    shape: [usize; 2],
    is_transposed: bool,
}

#[derive(Clone, Debug)]
enum Values {
    Exact(Buffer),
    Rounded(Buffer<bf16>),
}

impl Factor {
    /// From rows of so many columns. They are copied only if they must be rounded.
    pub(super) fn new(values: Buffer, columns: usize) -> Self {
        let cast = Cast::new(values, columns);
        Cast::run([&cast, &Cast { to: None, ..cast.clone() }]);
        cast.factor()
    }

    /// One for a kernel to fill.
    pub(super) fn unwritten(gpu: Gpu, shape: [usize; 2]) -> Self {
        let values = match gpu.precision() {
            Precision::Bf16 => Values::Rounded(gpu.unwritten(shape[0] * shape[1])),
            _ => Values::Exact(gpu.unwritten(shape[0] * shape[1])),
        };
        Self { values, shape, is_transposed: false }
    }

    /// Whether its elements are `bf16`.
    pub(super) fn is_rounded(&self) -> bool {
        matches!(self.values, Values::Rounded(_))
    }

    /// Its transpose, in the same memory.
    pub(super) fn transposed(self) -> Self {
        Self { is_transposed: !self.is_transposed, ..self }
    }

    fn gpu(&self) -> Gpu {
        match &self.values {
            Values::Exact(values) => values.gpu(),
            Values::Rounded(values) => values.gpu(),
        }
    }

    fn matrix<T: Element>(&self, values: &Buffer<T>) -> Matrix<T> {
        let matrix = Matrix::new(values.clone(), self.shape[1]);
        if self.is_transposed { matrix.transposed() } else { matrix }
    }
}

impl Argument for Factor {
    fn bits(&self, parameter: &str) -> Option<u64> {
        match &self.values {
            Values::Exact(values) => values.bits(parameter),
            Values::Rounded(values) => values.bits(parameter),
        }
    }
}

/// `left · right`.
pub(super) fn product(left: &Factor, right: &Factor) -> Buffer {
    let rows = left.shape[usize::from(left.is_transposed)];
    let out = left.gpu().unwritten(rows * right.shape[usize::from(!right.is_transposed)]);
    multiply(left, right, &out, false);
    out
}

/// `out = left · right`, or `out += left · right` if it `adds`.
pub(super) fn multiply(left: &Factor, right: &Factor, out: &Buffer, adds: bool) {
    match (&left.values, &right.values) {
        (Values::Exact(a), Values::Exact(b)) => {
            out.gpu().multiply([&left.matrix(a), &right.matrix(b)], out, adds);
        }
        (Values::Rounded(a), Values::Rounded(b)) => {
            out.gpu().multiply([&left.matrix(a), &right.matrix(b)], out, adds);
        }
        _ => panic!("the precision stays the same during a pass"),
    }
}

/// A matrix on its way to become a factor.
#[derive(Clone)]
pub(super) struct Cast {
    from: Buffer,
    shape: [usize; 2],
    /// Where a kernel copies it, unless it can be used as it is.
    pub to: Option<Factor>,
}

impl Cast {
    pub(super) fn new(from: Buffer, columns: usize) -> Self {
        let shape = [from.len() / columns, columns];
        Self::padded(from, shape, shape)
    }

    /// The factor may be larger, with zeros in its other rows and columns.
    pub(super) fn padded(from: Buffer, shape: [usize; 2], padded: [usize; 2]) -> Self {
        let gpu = from.gpu();
        let copies = gpu.precision() == Precision::Bf16 || padded != shape;
        Self { to: copies.then(|| Factor::unwritten(gpu, padded)), from, shape }
    }

    /// Makes the copies of two, with one launch.
    pub(super) fn run([a, b]: [&Self; 2]) {
        let gpu = a.from.gpu();
        let rounds = gpu.precision() == Precision::Bf16;
        let arguments = [&a.arguments()[..], &b.arguments(), &[&rounds]].concat();
        gpu.launch(&SOURCE, "cast_factors", by_strips(a.strips().max(b.strips())), &arguments);
    }

    /// Threads that its copy takes.
    pub(super) fn strips(&self) -> usize {
        self.to.as_ref().map_or(0, |to| strips(to.shape))
    }

    /// Those of `cast` in `linear.cu`, but the last.
    pub(super) fn arguments(&self) -> [&dyn Argument; 6] {
        let [height, stride] = self.to.as_ref().map_or(&self.shape, |to| &to.shape);
        [self.target(), &self.from, &self.shape[0], &self.shape[1], height, stride]
    }

    /// The copy, or null.
    pub(super) fn target(&self) -> &dyn Argument {
        self.to.as_ref().map_or(&None::<Buffer>, |to| to)
    }

    /// The factor, once the copy is under way.
    pub(super) fn factor(self) -> Factor {
        let Self { from, shape, to } = self;
        to.unwrap_or(Factor { values: Values::Exact(from), shape, is_transposed: false })
    }
}

/// The number of strips in a matrix.
pub(super) fn strips([rows, columns]: [usize; 2]) -> usize {
    rows.div_ceil(STRIP) * columns
}

/// A thread for each of so many strips.
pub(super) fn by_strips(strips: usize) -> Grid {
    Grid::new(strips.div_ceil(128), 128)
}
