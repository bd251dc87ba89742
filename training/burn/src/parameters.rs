//! Classifies a module's float tensors, and keeps shared parameters tied.
//!
//! Burn's parameter IDs are random, so ranks identify a tensor by its position in visiting order.

use std::any::Any;
use std::collections::{HashMap, HashSet};

use burn::module::{Module, ModuleMapper, ModuleVisitor, Param, ParamId};
use burn::tensor::{DType, Device, Tensor};

use crate::encoding::Signature;
use crate::error::{Error, Result};

#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Role {
    Trainable,
    /// A clone of the trainable parameter at this earlier position.
    SharedWith(usize),
    /// A `RunningState`, which the forward pass updates.
    Running,
    Frozen,
}

pub(crate) struct Parameter {
    pub(crate) id: ParamId,
    pub(crate) role: Role,
    pub(crate) length: usize,
    pub(crate) dtype: DType,
    /// The tensor's device, without autodiff.
    pub(crate) device: Device,
    path: String,
}

/// Initializes lazy parameters in a fixed order, and lists the module's float tensors.
pub(crate) fn inspect<M: Module>(module: M) -> Result<(M, Vec<Parameter>)> {
    // A frozen clone of a trainable parameter needs its own ID, or the optimizer could update it.
    // A `RunningState` ignores the new ID, which is the only way to tell it from a frozen `Param`.
    let mut relabel = RelabelFrozen::default();
    let module = module.map(&mut relabel);

    let mut inspector = Inspector { frozen_ids: relabel.new_ids, ..Inspector::default() };
    module.visit(&mut inspector);
    if let Some(problem) = inspector.problem {
        return Err(Error::usage(problem));
    }
    if !inspector.parameters.iter().any(|parameter| parameter.role == Role::Trainable) {
        return Err(Error::usage(
            "the module has no trainable parameter; create it on the device that Run::join passes \
             to your function, and leave a part unfrozen",
        ));
    }
    Ok((module, inspector.parameters))
}

pub(crate) fn signature(parameters: &[Parameter]) -> Signature {
    let describe = |parameter: &Parameter| {
        let role = match parameter.role {
            Role::Trainable => "trainable".to_owned(),
            Role::SharedWith(first) => format!("shared with `{}`", parameters[first].path),
            Role::Running => "a running state".to_owned(),
            Role::Frozen => "frozen".to_owned(),
        };
        (format!("parameter `{}`", parameter.path), role)
    };

    let mut signature: Signature = parameters.iter().map(describe).collect();
    for (position, parameter) in parameters.iter().enumerate() {
        signature.insert(format!("tensor {position}"), format!("`{}`", parameter.path));
    }
    signature
}

/// Makes all uses of a shared parameter one tensor again. Burn's optimizers update only the first.
pub(crate) fn tie_shared<M: Module>(module: M, parameters: &[Parameter]) -> M {
    let has_shared = parameters.iter().any(|it| matches!(it.role, Role::SharedWith(_)));
    if has_shared { module.map(&mut TieShared::default()) } else { module }
}

/// Returns the path of a trainable parameter that contains NaN.
pub(crate) fn find_nan<'a>(module: &impl Module, parameters: &'a [Parameter]) -> Option<&'a str> {
    let mut finder = NanFinder { has_nan: Vec::new() };
    module.visit(&mut finder);
    let position = finder.has_nan.iter().position(|has_nan| *has_nan)?;
    Some(&parameters[position].path)
}

struct NanFinder {
    has_nan: Vec<bool>,
}

impl ModuleVisitor for NanFinder {
    fn visit_float<const D: usize>(&mut self, param: &Param<Tensor<D>>) {
        let norm = || param.base().without_autodiff().abs().sum().into_scalar::<f64>();
        self.has_nan.push(param.base().is_require_grad() && norm().is_nan());
    }
}

#[derive(Default)]
struct RelabelFrozen {
    new_ids: HashSet<ParamId>,
}

impl ModuleMapper for RelabelFrozen {
    fn map_float<const D: usize>(&mut self, mut param: Param<Tensor<D>>) -> Param<Tensor<D>> {
        if !param.base().is_require_grad() {
            param.id = ParamId::new();
            self.new_ids.insert(param.id);
        }
        param
    }
}

#[derive(Default)]
struct Inspector {
    frozen_ids: HashSet<ParamId>,
    path: Vec<String>,
    /// The position and the tensor of each trainable parameter's first use.
    first_uses: HashMap<ParamId, (usize, Box<dyn Any>)>,
    parameters: Vec<Parameter>,
    problem: Option<String>,
}

impl Inspector {
    fn classify<const D: usize>(&mut self, id: ParamId, tensor: Tensor<D>, path: &str) -> Role {
        if !tensor.is_require_grad() {
            if tensor.is_tracked() {
                self.problem = Some(format!(
                    "`{path}` is computed from another parameter, so it would never be updated; \
                     compute it in the forward pass, and move modules with fork()"
                ));
            }
            return if self.frozen_ids.contains(&id) { Role::Frozen } else { Role::Running };
        }

        let Some((position, first)) = self.first_uses.get(&id) else {
            self.first_uses.insert(id, (self.parameters.len(), Box::new(tensor)));
            return Role::Trainable;
        };
        if first.downcast_ref::<Tensor<D>>().map(|it| it.to_data()) != Some(tensor.into_data()) {
            self.problem = Some(format!(
                "`{path}` has the ID of `{}` but other values; share an unchanged clone, or \
                 create a new Param",
                self.parameters[*position].path
            ));
        }
        Role::SharedWith(*position)
    }
}

impl ModuleVisitor for Inspector {
    fn enter_module(&mut self, name: &str, _container_type: &str) {
        self.path.push(name.to_owned());
    }

    fn exit_module(&mut self, _name: &str, _container_type: &str) {
        self.path.pop();
    }

    fn visit_float<const D: usize>(&mut self, param: &Param<Tensor<D>>) {
        let tensor = param.base();
        let path = self.path.join(".");
        let role = self.classify(param.id, tensor.clone(), &path);
        self.parameters.push(Parameter {
            id: param.id,
            role,
            length: tensor.shape().num_elements(),
            dtype: tensor.dtype(),
            device: tensor.device().without_autodiff(),
            path,
        });
    }
}

#[derive(Default)]
struct TieShared {
    first_uses: HashMap<ParamId, Box<dyn Any>>,
}

impl ModuleMapper for TieShared {
    fn map_float<const D: usize>(&mut self, param: Param<Tensor<D>>) -> Param<Tensor<D>> {
        if !param.base().is_require_grad() {
            return param;
        }

        let first = self.first_uses.entry(param.id).or_insert_with(|| Box::new(param.base()));
        match first.downcast_ref::<Tensor<D>>() {
            Some(tensor) => param.map(|_| tensor.clone()),
            None => param,
        }
    }
}
