//! Changes the adapters of a trained model: adds, removes and merges them.

use std::collections::BTreeMap;
use std::io::Write;
use std::path::Path;

use super::adapter::{Adapter, BASE, Pair};
use super::parameters::{NAME, Parameters};
use super::{beside, peft};
use crate::block::ParamSpec;
use crate::descriptor::ModelDescriptor;
use crate::error::AlgorithmError;
use crate::export::ExportedFile;
use crate::parameters::Table;
use crate::weights::{ADAPTERS, WeightFile, write_weights};
use ops::Matrix;

/// A language model whose adapters are being changed.
pub struct Adapting {
    descriptor: ModelDescriptor,
    parameters: Parameters,
    weights: WeightFile,
    /// The tensors of new adapters.
    added: BTreeMap<String, Vec<f32>>,
}

/// An adapter outside of a model.
pub struct Loose {
    pub(super) adapter: Adapter,
    /// What it was trained on.
    pub(super) base: Identity,
    /// `a` and `b` of each pair.
    pub(super) values: Vec<Vec<f32>>,
    /// Sentences about what came with it, and is not used.
    pub warnings: Vec<String>,
}

/// What is known of a model without its adapters.
#[derive(Debug)]
pub(super) struct Identity {
    /// Its repository on the hub, or whatever PEFT was given.
    pub(super) name: Option<String>,
    pub(super) digest: Option<String>,
}

impl Identity {
    /// Whether both are the same model; none if nobody can tell. The error says how they differ.
    fn compare(&self, model: &Self) -> Option<Result<(), String>> {
        let names = self.name.as_deref().zip(model.name.as_deref());
        let digests = self.digest.as_deref().zip(model.digest.as_deref());
        // Copies on the hub and downloads keep the last part. They may have another type of weights.
        let last =
            |name: &str| name.trim_end_matches('/').rsplit('/').next().map(str::to_lowercase);
        let is_repository =
            |name: &str| name.split('/').count() == 2 && !name.starts_with(['/', '.', '~']);
        match (names, digests) {
            (_, Some((own, other))) if own == other => Some(Ok(())),
            (Some((own, other)), _) if last(own) == last(other) => Some(Ok(())),
            (Some((own, other)), _) if is_repository(own) => {
                Some(Err(format!("`{own}`, and this model is `{other}`")))
            }
            (_, Some((own, other))) => Some(Err(format!(
                "weights with the digest {own:.12}, and this model's have {other:.12}"
            ))),
            _ => None,
        }
    }
}

fn refuse(message: String) -> AlgorithmError {
    AlgorithmError::Adapter(message)
}

impl Adapting {
    /// Begins with a model as it is.
    ///
    /// # Errors
    /// If it is no language model.
    pub fn new(descriptor: &ModelDescriptor, weights: &WeightFile) -> Result<Self, AlgorithmError> {
        if descriptor.algorithm != NAME {
            let found = &descriptor.algorithm;
            return Err(refuse(format!("only language models have adapters, this is a `{found}`")));
        }
        let parameters = Parameters::read(descriptor)?.0;
        let (descriptor, weights) = (descriptor.clone(), weights.clone());
        Ok(Self { descriptor, parameters, weights, added: BTreeMap::new() })
    }

    /// The names of its adapters.
    pub fn names(&self) -> Vec<String> {
        self.parameters.adapters.keys().cloned().collect()
    }

    /// The name of the default adapter, or `base`.
    pub fn chosen(&self) -> &str {
        self.parameters.default_adapter.as_deref().unwrap_or(BASE)
    }

    /// Makes an adapter the default; `base`: none.
    ///
    /// # Errors
    /// If it has no such adapter.
    pub fn choose(&mut self, name: &str) -> Result<(), AlgorithmError> {
        self.parameters.default_adapter = (name != BASE).then(|| name.to_owned());
        self.parameters.check_adapters().map_err(refuse)
    }

    /// Removes an adapter.
    ///
    /// # Errors
    /// If it has no such adapter.
    pub fn remove(&mut self, name: &str) -> Result<(), AlgorithmError> {
        self.parameters.default_adapter.take_if(|default| default == name);
        let removed = self.parameters.adapters.remove(name).map(drop);
        self.parameters.removed_adapters.extend(removed.map(|()| name.to_owned()));
        removed.ok_or_else(|| refuse(format!("the model has no adapter `{name}` to remove")))
    }

    /// Reads a folder that PEFT has saved.
    ///
    /// # Errors
    /// If the adapter is damaged, has the shapes of another model, or needs what is not computed here.
    pub fn read_peft(&self, folder: &Path) -> Result<Loose, AlgorithmError> {
        let loose = peft::read(folder, &self.parameters.architecture)?;
        Ok(Loose { warnings: beside::in_folder(folder, &self.parameters), ..loose })
    }

    /// The default adapter of another model.
    ///
    /// # Errors
    /// If it has none, or other shapes.
    pub fn read_model(&self, other: &Self) -> Result<Loose, AlgorithmError> {
        let Some((name, adapter)) = other.parameters.chosen_adapter() else {
            return Err(refuse(match other.names().join(", ") {
                names if names.is_empty() => "the model has no adapter".into(),
                names => format!("the model has no default adapter: choose one of {names}"),
            }));
        };
        let [own, theirs] = [self, other].map(|model| model.parameters.architecture);
        let pairs = adapter.all_pairs(name, &theirs);
        let shapes = |pairs: &[Pair]| -> Vec<Vec<usize>> {
            pairs.iter().flat_map(|pair| [pair.a.shape.clone(), pair.b.shape.clone()]).collect()
        };
        if adapter.check(own.family).is_err()
            || shapes(&adapter.all_pairs(name, &own)) != shapes(&pairs)
        {
            return Err(refuse(format!(
                "it is an adapter of another model, whose layers have other shapes ({} of width {}, \
                 this one has {} of width {})",
                theirs.layers, theirs.width, own.layers, own.width
            )));
        }
        let specs = pairs.iter().flat_map(|pair| [&pair.a, &pair.b]);
        let values = specs.map(|spec| other.values(spec)).collect::<Result<_, _>>()?;
        let warnings = beside::in_model(&other.parameters, &self.parameters);
        Ok(Loose { adapter: adapter.clone(), base: other.identity(), values, warnings })
    }

    /// Whether an adapter is known to be trained on this model.
    ///
    /// # Errors
    /// If it is known to be trained on another one.
    pub fn is_base_of(&self, loose: &Loose) -> Result<bool, AlgorithmError> {
        let found = loose.base.compare(&self.identity()).transpose();
        let other =
            |why| refuse(format!("it is an adapter of another model: it was trained on {why}"));
        Ok(found.map_err(other)?.is_some())
    }

    /// Adds an adapter that [`Self::read_peft`] or [`Self::read_model`] has read.
    ///
    /// # Errors
    /// If the name is taken or not allowed.
    pub fn add(&mut self, name: &str, loose: Loose) -> Result<(), AlgorithmError> {
        let pairs = loose.adapter.all_pairs(name, &self.parameters.architecture);
        if self.parameters.adapters.insert(name.into(), loose.adapter).is_some() {
            return Err(refuse(format!(
                "the model has an adapter `{name}` already: remove that one, or use another name"
            )));
        }
        self.parameters.removed_adapters.remove(name);
        let names = pairs.into_iter().flat_map(|pair| [pair.a.name, pair.b.name]);
        self.added.extend(names.zip(loose.values));
        self.parameters.check_adapters().map_err(refuse)
    }

    /// The description of the model with its present adapters.
    pub fn descriptor(&self) -> ModelDescriptor {
        let parameters = ModelDescriptor::new(NAME, &self.parameters).parameters;
        ModelDescriptor { parameters, ..self.descriptor.clone() }
    }

    /// Writes `model.safetensors`, and returns what belongs into `model.json`.
    ///
    /// # Errors
    /// If a tensor is damaged, or the file cannot be written.
    pub fn write(self, output: &mut dyn Write) -> Result<ModelDescriptor, AlgorithmError> {
        let (specs, is_kept) =
            (self.parameters.adapter_params(), |name: &str| !name.starts_with(ADAPTERS));
        let specs: Vec<&ParamSpec> = specs.iter().collect();
        write_weights(Some((&self.weights, &is_kept)), &specs, output, |spec| self.values(spec))?;
        Ok(self.descriptor())
    }

    /// The same for a model without adapters, whose weights contain the default one. The matrices that this changes have 32
    /// bits, because fewer would round much of the change away.
    ///
    /// # Errors
    /// If a tensor is damaged, or the file cannot be written.
    pub fn write_merged(
        mut self,
        output: &mut dyn Write,
    ) -> Result<ModelDescriptor, AlgorithmError> {
        let merging = Merging::of(&self.parameters, |spec| self.values(spec))?;
        let table = Table::of(&self.parameters.architecture.model(0.0));
        let specs = table.entries.iter().map(|entry| &entry.spec);
        let specs: Vec<&ParamSpec> = specs.filter(|spec| merging.changes(&spec.name)).collect();
        let is_kept = |name: &str| !name.starts_with(ADAPTERS) && !merging.changes(name);
        write_weights(Some((&self.weights, &is_kept)), &specs, output, |spec| {
            let values = merging.merged(spec, self.weights.values(spec)?);
            match values.iter().find(|value| !value.is_finite()) {
                Some(bad) => Err(refuse(format!("the merged `{}` holds {bad}", spec.name))),
                None => Ok(values),
            }
        })?;
        // It is no longer the model that was imported.
        self.descriptor.source.take_if(|_| !specs.is_empty());
        // The name of the merged adapter still gets its answers.
        let merged = self.parameters.default_adapter.take();
        let others = std::mem::take(&mut self.parameters.adapters).into_keys();
        self.parameters
            .removed_adapters
            .extend(others.filter(|name| Some(name) != merged.as_ref()));
        Ok(self.descriptor())
    }

    /// The default adapter as the files of a folder that PEFT loads.
    ///
    /// # Errors
    /// If there is none.
    pub fn to_peft(&self) -> Result<Vec<ExportedFile>, AlgorithmError> {
        peft::write(self.read_model(self)?, &self.parameters.architecture)
    }

    fn values(&self, spec: &ParamSpec) -> Result<Vec<f32>, AlgorithmError> {
        self.added.get(&spec.name).map_or_else(|| self.weights.values(spec), |it| Ok(it.clone()))
    }

    fn identity(&self) -> Identity {
        let name = self.descriptor.source.as_ref().map(|source| source.repository.clone());
        Identity { name, digest: Some(self.weights.base_digest()) }
    }
}

/// The default adapter of a model, on its way into the weights.
pub(super) struct Merging {
    scale: f32,
    pairs: Vec<(Pair, [Vec<f32>; 2])>,
}

impl Merging {
    pub(super) fn of(
        model: &Parameters,
        read: impl Fn(&ParamSpec) -> Result<Vec<f32>, AlgorithmError>,
    ) -> Result<Self, AlgorithmError> {
        let mut merging = Self { scale: 0.0, pairs: Vec::new() };
        if let Some((name, adapter)) = model.chosen_adapter() {
            merging.scale = adapter.scale();
            for pair in adapter.all_pairs(name, &model.architecture) {
                let factors = [read(&pair.a)?, read(&pair.b)?];
                merging.pairs.push((pair, factors));
            }
        }
        Ok(merging)
    }

    fn changes(&self, name: &str) -> bool {
        self.pairs.iter().any(|(pair, _)| pair.weight.name == name)
    }

    /// The values of any parameter of the model, with the adapter's changes.
    pub(super) fn merged(&self, spec: &ParamSpec, mut values: Vec<f32>) -> Vec<f32> {
        for (pair, [a, b]) in self.pairs.iter().filter(|(pair, _)| pair.weight.name == spec.name) {
            let (rank, width) = (pair.b.shape[0], pair.columns.len());
            let change = ops::product(&Matrix::dense(a, rank), &Matrix::dense(b, width), None);
            for (row, change) in values.chunks_mut(spec.shape[1]).zip(change.chunks(width)) {
                let row = row[pair.columns.clone()].iter_mut();
                row.zip(change).for_each(|(value, change)| *value += self.scale * change);
            }
        }
        values
    }
}
