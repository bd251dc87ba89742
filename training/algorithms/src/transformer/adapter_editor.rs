//! Changes the adapters of a trained model: adds, removes and merges them.

use std::collections::BTreeMap;
use std::io::Write;
use std::path::Path;

use super::adapter::{AdapterMatrices, BASE_MODEL_NAME, LoraConfig};
use super::adapter_merge::MergedWeights;
use super::parameters::{ALGORITHM_NAME, TransformerConfig};
use super::{adapter_warnings, peft};
use crate::block::ParamSpec;
use crate::descriptor::ModelDescriptor;
use crate::error::AlgorithmError;
use crate::export::{ExportedFile, row_blocks};
use crate::weights::{ADAPTER_PREFIX, TensorContent, WeightFile, write_blocks, write_weights};

/// A language model whose adapters are being changed.
pub struct AdapterEditor {
    descriptor: ModelDescriptor,
    parameters: TransformerConfig,
    weights: WeightFile,
    /// The tensors of new adapters.
    new_tensors: BTreeMap<String, Vec<f32>>,
}

/// An adapter outside of a model.
pub struct DetachedAdapter {
    pub(super) adapter: LoraConfig,
    /// The model that the adapter was trained on.
    pub(super) base: BaseIdentity,
    /// The values of the LoRA factors `a` and `b`, for each adapted linear layer in turn.
    pub(super) values: Vec<Vec<f32>>,
    /// Accompanying files and settings that are ignored, although the responses depend on them.
    pub mismatches: Vec<String>,
    /// Warnings about the other accompanying files and settings that are ignored.
    pub warnings: Vec<String>,
}

/// Identifies a base model, ignoring its adapters.
#[derive(Debug)]
pub(super) struct BaseIdentity {
    /// The Hub repository, or the name or path that was given to PEFT.
    pub(super) name: Option<String>,
    pub(super) digest: Option<String>,
}

impl BaseIdentity {
    /// Checks whether two identities refer to the same model. Returns `None` if that cannot be
    /// determined. The error describes the difference.
    fn compare(&self, model: &Self) -> Option<Result<(), String>> {
        let names = self.name.as_deref().zip(model.name.as_deref());
        let digests = self.digest.as_deref().zip(model.digest.as_deref());
        // A mirror or local download may use another weight format, which changes the digest. It
        // still has the same last name segment, so that also counts as a match.
        let last_segment =
            |name: &str| name.trim_end_matches('/').rsplit('/').next().map(str::to_lowercase);
        let is_repository =
            |name: &str| name.split('/').count() == 2 && !name.starts_with(['/', '.', '~']);

        match (names, digests) {
            (_, Some((expected, actual))) if expected == actual => Some(Ok(())),
            (Some((expected, actual)), _) if last_segment(expected) == last_segment(actual) => {
                Some(Ok(()))
            }
            (Some((expected, actual)), _) if is_repository(expected) => {
                Some(Err(format!("`{expected}`, but this model is `{actual}`")))
            }
            (_, Some((expected, actual))) => Some(Err(format!(
                "weights with the digest {expected:.12}, but this model's weights have {actual:.12}"
            ))),
            _ => None,
        }
    }
}

fn adapter_error(message: String) -> AlgorithmError {
    AlgorithmError::Adapter(message)
}

impl AdapterEditor {
    /// Starts editing a model.
    ///
    /// # Errors
    /// If the model is not a language model.
    pub fn new(descriptor: &ModelDescriptor, weights: &WeightFile) -> Result<Self, AlgorithmError> {
        if descriptor.algorithm != ALGORITHM_NAME {
            let algorithm = &descriptor.algorithm;
            return Err(adapter_error(format!(
                "only language models have adapters, this is a `{algorithm}`"
            )));
        }

        let parameters = TransformerConfig::from_descriptor(descriptor)?.0;
        let descriptor = descriptor.clone();
        let weights = weights.clone();
        Ok(Self { descriptor, parameters, weights, new_tensors: BTreeMap::new() })
    }

    /// Returns the names of the model's adapters.
    pub fn adapter_names(&self) -> Vec<String> {
        self.parameters.adapters.keys().cloned().collect()
    }

    /// Returns the default adapter's name, or `base` if there is none.
    pub fn default_adapter(&self) -> &str {
        self.parameters.default_adapter.as_deref().unwrap_or(BASE_MODEL_NAME)
    }

    /// Sets the default adapter. The name `base` clears it.
    ///
    /// # Errors
    /// If the model has no such adapter.
    pub fn set_default_adapter(&mut self, name: &str) -> Result<(), AlgorithmError> {
        self.parameters.default_adapter = (name != BASE_MODEL_NAME).then(|| name.to_owned());
        self.parameters.check_adapters().map_err(adapter_error)
    }

    /// Removes an adapter.
    ///
    /// # Errors
    /// If the model has no such adapter.
    pub fn remove(&mut self, name: &str) -> Result<(), AlgorithmError> {
        self.parameters.default_adapter.take_if(|default| default == name);
        let removed = self.parameters.adapters.remove(name).map(drop);
        self.parameters.removed_adapters.extend(removed.map(|()| name.to_owned()));
        removed.ok_or_else(|| adapter_error(format!("the model has no adapter `{name}` to remove")))
    }

    /// Reads a folder that PEFT has saved.
    ///
    /// # Errors
    /// If the adapter is corrupt, has another model's shapes, or uses an unsupported feature.
    pub fn read_peft(&self, folder: &Path) -> Result<DetachedAdapter, AlgorithmError> {
        let detached_adapter = peft::read_adapter(folder, &self.parameters.architecture)?;
        let unused = adapter_warnings::for_folder(folder, &self.parameters);
        Ok(DetachedAdapter {
            mismatches: unused.mismatches,
            warnings: unused.warnings,
            ..detached_adapter
        })
    }

    /// Reads the default adapter of another model.
    ///
    /// # Errors
    /// If `other` has no default adapter, or its layers have different shapes.
    pub fn read_from_model(&self, other: &Self) -> Result<DetachedAdapter, AlgorithmError> {
        let Some((name, adapter)) = other.parameters.default_adapter_entry() else {
            return Err(adapter_error(match other.adapter_names().join(", ") {
                names if names.is_empty() => "the model has no adapter".into(),
                names => format!("the model has no default adapter: choose one of {names}"),
            }));
        };

        let [architecture, other_architecture] =
            [self, other].map(|model| model.parameters.architecture);
        let pairs = adapter.all_pairs(name, &other_architecture);
        let shapes = |pairs: &[AdapterMatrices]| -> Vec<Vec<usize>> {
            pairs.iter().flat_map(|pair| [pair.a.shape.clone(), pair.b.shape.clone()]).collect()
        };
        if adapter.validate(architecture.family).is_err()
            || shapes(&adapter.all_pairs(name, &architecture)) != shapes(&pairs)
        {
            return Err(adapter_error(format!(
                "it is an adapter of another model, whose layers have different shapes ({} of \
                 width {}, this one has {} of width {})",
                other_architecture.layers,
                other_architecture.width,
                architecture.layers,
                architecture.width
            )));
        }

        let specs = pairs.iter().flat_map(|pair| [&pair.a, &pair.b]);
        let values = specs.map(|spec| other.read_values(spec)).collect::<Result<_, _>>()?;
        let unused = adapter_warnings::for_model(&other.parameters, &self.parameters);
        Ok(DetachedAdapter {
            adapter: adapter.clone(),
            base: other.identity(),
            values,
            mismatches: unused.mismatches,
            warnings: unused.warnings,
        })
    }

    /// Returns whether an adapter is known to have been trained on this model.
    ///
    /// # Errors
    /// If the adapter is known to have been trained on a different model.
    pub fn is_base_of(&self, detached_adapter: &DetachedAdapter) -> Result<bool, AlgorithmError> {
        let comparison = detached_adapter.base.compare(&self.identity()).transpose();
        let mismatch_error = |difference| {
            adapter_error(format!(
                "it is an adapter of another model: it was trained on {difference}"
            ))
        };
        Ok(comparison.map_err(mismatch_error)?.is_some())
    }

    /// Adds an adapter from [`Self::read_peft`] or [`Self::read_from_model`].
    ///
    /// # Errors
    /// If the name is taken or not allowed.
    pub fn add(
        &mut self,
        name: &str,
        detached_adapter: DetachedAdapter,
    ) -> Result<(), AlgorithmError> {
        let pairs = detached_adapter.adapter.all_pairs(name, &self.parameters.architecture);
        if self.parameters.adapters.insert(name.into(), detached_adapter.adapter).is_some() {
            return Err(adapter_error(format!(
                "the model already has an adapter `{name}`: remove it, or use another name"
            )));
        }

        self.parameters.removed_adapters.remove(name);
        let names = pairs.into_iter().flat_map(|pair| [pair.a.name, pair.b.name]);
        self.new_tensors.extend(names.zip(detached_adapter.values));
        self.parameters.check_adapters().map_err(adapter_error)
    }

    /// Returns the model's descriptor with its current adapters.
    pub fn descriptor(&self) -> ModelDescriptor {
        let parameters = ModelDescriptor::new(ALGORITHM_NAME, &self.parameters).parameters;
        ModelDescriptor { parameters, ..self.descriptor.clone() }
    }

    /// Estimates the size of the file that [`Self::write`] writes.
    pub fn estimated_bytes(&self) -> u64 {
        let new_values: usize = self.new_tensors.values().map(Vec::len).sum();
        self.weights.byte_len() + (new_values * size_of::<f32>()) as u64
    }

    /// Estimates the size of the file that [`Self::write_merged`] writes.
    ///
    /// # Errors
    /// If an adapted matrix is missing or has the wrong shape.
    pub fn estimated_merged_bytes(&self) -> Result<u64, AlgorithmError> {
        let merged = MergedWeights::new(&self.parameters, &self.weights, BTreeMap::new());
        let mut bytes = self.weights.byte_len();
        for spec in merged.adapted_params().into_values() {
            let (block_values, block_bytes) = self.weights.stored_format(spec)?.block_layout();
            let stored_bytes = spec.element_count() / block_values * block_bytes;
            bytes += (spec.element_count() * size_of::<f32>() - stored_bytes) as u64;
        }
        Ok(bytes)
    }

    /// Writes `model.safetensors` and returns the contents of `model.json`.
    ///
    /// # Errors
    /// If a tensor is damaged, or the file cannot be written.
    pub fn write(self, output: &mut dyn Write) -> Result<ModelDescriptor, AlgorithmError> {
        let specs = self.parameters.adapter_params();
        let should_copy = |name: &str| !name.starts_with(ADAPTER_PREFIX);
        let specs: Vec<&ParamSpec> = specs.iter().collect();
        write_weights(Some((&self.weights, &should_copy)), &specs, output, |spec| {
            self.read_values(spec)
        })?;
        Ok(self.descriptor())
    }

    /// Writes the model with the default adapter merged into its weights and all adapters removed.
    /// Merged matrices are stored as `f32`, because lower precision would round away much of the
    /// update.
    ///
    /// # Errors
    /// If a tensor is damaged, or the file cannot be written.
    pub fn write_merged(
        mut self,
        output: &mut dyn Write,
    ) -> Result<ModelDescriptor, AlgorithmError> {
        let new_tensors = std::mem::take(&mut self.new_tensors);
        let merged = MergedWeights::new(&self.parameters, &self.weights, new_tensors);
        let specs = merged.adapted_params();

        let should_copy = |name: &str| !name.starts_with(ADAPTER_PREFIX);
        let new_params = specs.values().map(|spec| (*spec, None)).collect();
        write_blocks(Some((&self.weights, &should_copy)), new_params, output, |spec, sink| {
            let columns = spec.shape[1];
            for rows in row_blocks(spec.shape[0], columns) {
                sink(TensorContent::Values(merged.read_block(spec, rows, 0..columns)?))?;
            }
            Ok(())
        })?;

        // Merged weights no longer match the imported Hub model, so drop the reference to it.
        self.descriptor.source.take_if(|_| !specs.is_empty());
        // Mark all other adapters as removed. Requests that name the merged adapter must still
        // work.
        let merged_name = self.parameters.default_adapter.take();
        let all_names = std::mem::take(&mut self.parameters.adapters).into_keys();
        self.parameters
            .removed_adapters
            .extend(all_names.filter(|name| Some(name) != merged_name.as_ref()));
        Ok(self.descriptor())
    }

    /// Exports the default adapter as a PEFT folder.
    ///
    /// # Errors
    /// If the model has no default adapter.
    pub fn to_peft(&self) -> Result<Vec<ExportedFile>, AlgorithmError> {
        peft::export_adapter(self.read_from_model(self)?, &self.parameters.architecture)
    }

    fn read_values(&self, spec: &ParamSpec) -> Result<Vec<f32>, AlgorithmError> {
        self.new_tensors
            .get(&spec.name)
            .map_or_else(|| self.weights.read_values(spec), |it| Ok(it.clone()))
    }

    fn identity(&self) -> BaseIdentity {
        let name = self.descriptor.source.as_ref().map(|source| source.repository.clone());
        BaseIdentity { name, digest: Some(self.weights.base_digest()) }
    }
}
