//! Copies a module's tensors to and from host memory.
//!
//! Burn's own loading would replace the parameter IDs, by which an optimizer may select its groups.
//! It would also change memory layouts, and with them the rounding on a restored rank.

use std::collections::BTreeMap;

use burn::module::{Module, ModuleMapper, ModuleVisitor, Param};
use burn::tensor::{Bool, Int, Tensor, TensorData};

use crate::encoding::Signature;

/// A module's tensors by path, such as `layers.0.weight`.
pub(crate) type Weights = BTreeMap<String, TensorData>;

pub(crate) fn read(module: &impl Module) -> Weights {
    let mut cursor = Cursor::default();
    module.visit(&mut cursor);
    cursor.weights
}

/// Replaces the module's tensors. The caller has checked that the signatures match.
pub(crate) fn write<M: Module>(module: M, weights: Weights) -> M {
    module.map(&mut Cursor { weights, ..Cursor::default() })
}

pub(crate) fn signature(weights: &Weights) -> Signature {
    let describe = |data: &TensorData| format!("{:?} {:?}", data.dtype(), data.shape().as_slice());
    weights.iter().map(|(path, data)| (format!("`{path}`"), describe(data))).collect()
}

#[derive(Default)]
struct Cursor {
    path: Vec<String>,
    visits: BTreeMap<String, usize>,
    weights: Weights,
}

impl Cursor {
    /// Returns the current path. A hand-written module may visit several tensors under one path,
    /// so repeated paths are numbered.
    fn next_key(&mut self) -> String {
        let path = self.path.join(".");
        let visits = self.visits.entry(path.clone()).or_default();
        *visits += 1;
        if *visits == 1 { path } else { format!("{path}#{visits}") }
    }

    fn insert(&mut self, data: TensorData) {
        let key = self.next_key();
        self.weights.insert(key, data);
    }

    fn take(&mut self) -> Option<TensorData> {
        let key = self.next_key();
        self.weights.remove(&key)
    }
}

impl ModuleVisitor for Cursor {
    fn enter_module(&mut self, name: &str, _container_type: &str) {
        self.path.push(name.to_owned());
    }

    fn exit_module(&mut self, _name: &str, _container_type: &str) {
        self.path.pop();
    }

    fn visit_float<const D: usize>(&mut self, param: &Param<Tensor<D>>) {
        self.insert(param.base().into_data());
    }

    fn visit_int<const D: usize>(&mut self, param: &Param<Tensor<D, Int>>) {
        self.insert(param.base().into_data());
    }

    fn visit_bool<const D: usize>(&mut self, param: &Param<Tensor<D, Bool>>) {
        self.insert(param.base().into_data());
    }
}

impl ModuleMapper for Cursor {
    fn enter_module(&mut self, name: &str, _container_type: &str) {
        self.path.push(name.to_owned());
    }

    fn exit_module(&mut self, _name: &str, _container_type: &str) {
        self.path.pop();
    }

    fn map_float<const D: usize>(&mut self, param: Param<Tensor<D>>) -> Param<Tensor<D>> {
        let Some(data) = self.take() else { return param };
        param.map(|old| {
            let new = Tensor::<D>::from_data(data, (&old.device(), old.dtype()));
            if old.is_require_grad() { new.require_grad() } else { new }
        })
    }

    fn map_int<const D: usize>(&mut self, param: Param<Tensor<D, Int>>) -> Param<Tensor<D, Int>> {
        let Some(data) = self.take() else { return param };
        param.map(|old| Tensor::<D, Int>::from_data(data, (&old.device(), old.dtype())))
    }

    fn map_bool<const D: usize>(
        &mut self,
        param: Param<Tensor<D, Bool>>,
    ) -> Param<Tensor<D, Bool>> {
        let Some(data) = self.take() else { return param };
        param.map(|old| Tensor::<D, Bool>::from_data(data, (&old.device(), old.dtype())))
    }
}
