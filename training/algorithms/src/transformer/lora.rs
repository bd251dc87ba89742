//! Configures LoRA jobs, which train an adapter and leave the base model's weights frozen.

use std::collections::{BTreeMap, BTreeSet};

use api_job::schema::{Hyperparameter, HyperparameterValue};
use ops::QuantisedFormat;

use super::adapter::{LoraConfig, LoraTarget, MAX_RANK};
use super::architecture::Architecture;
use super::blocks::{MatrixStorage, embedding, head, layer};
use super::parameters::TransformerConfig;
use crate::base::BaseModel;
use crate::block::Model;
use crate::error::AlgorithmError;
use crate::schema::{choice, float, integer, text};
use crate::sizes::TransformerSizes;

/// PEFT's name for targeting every linear layer.
pub(super) const ALL_LINEAR: &str = "all-linear";
const NEW_ADAPTER_NAME: &str = "lora";

pub(super) fn hyperparameters() -> [Hyperparameter; 5] {
    [
        integer(
            "lora_rank",
            0,
            (0, MAX_RANK as i64),
            "Rank of a LoRA adapter that is trained instead of the weights of `[model] from`; 0: all \
             weights are trained.",
        ),
        float(
            "lora_alpha",
            0.0,
            (0.0, 1e6),
            false,
            "The adapter's output is multiplied by lora_alpha / lora_rank; 0: 2 · lora_rank.",
        ),
        float(
            "lora_dropout",
            0.0,
            (0.0, 0.9),
            false,
            "Dropout probability for the adapter's inputs.",
        ),
        text(
            "lora_targets",
            ALL_LINEAR,
            "The linear layers to adapt, as comma-separated PEFT names: q_proj,v_proj.",
        ),
        choice(
            "frozen_weights",
            &["float", "int8", "int4"],
            "How a LoRA job holds the weights that it does not train. int8 and int4 (QLoRA) need \
             less memory, and round them like `cluster import --weights`.",
        ),
    ]
}

/// The adapter that a job trains.
pub(super) struct LoraTraining {
    name: String,
    adapter: LoraConfig,
    dropout: f32,
    frozen_format: Option<QuantisedFormat>,
}

impl LoraTraining {
    /// Parses the LoRA hyperparameters. Returns `None` if the job trains all weights. This includes
    /// jobs from earlier releases, which have no LoRA hyperparameters.
    pub(super) fn from_hyperparameters(
        settings: &BTreeMap<String, HyperparameterValue>,
        model: &TransformerConfig,
    ) -> Result<Option<Self>, AlgorithmError> {
        let reject = |message: String| Err(AlgorithmError::Hyperparameters(message));
        let [rank, alpha, dropout] = ["lora_rank", "lora_alpha", "lora_dropout"].map(|name| {
            match settings.get(name) {
                Some(HyperparameterValue::Integer(number)) => *number as f64,
                Some(HyperparameterValue::Float(number)) => *number,
                // The schema rejects other types.
                _ => 0.0,
            }
        });
        let target_names =
            settings.get("lora_targets").map_or(ALL_LINEAR.into(), HyperparameterValue::to_string);
        let frozen_weights = settings.get("frozen_weights").map(HyperparameterValue::to_string);
        let frozen_format = match frozen_weights.as_deref() {
            Some("int4") => Some(QuantisedFormat::Int4),
            Some("int8") => Some(QuantisedFormat::Int8),
            _ => None,
        };

        if rank == 0.0 {
            if !model.adapters.is_empty() {
                return reject(
                    "the base model has adapters, which would not match its weights after \
                     training: set hyperparameters.lora_rank, or start from the result of \
                     `cluster adapt MODEL --merge NAME`"
                        .into(),
                );
            }
            if alpha != 0.0
                || dropout != 0.0
                || target_names != ALL_LINEAR
                || frozen_format.is_some()
            {
                return reject(
                    "lora_alpha, lora_dropout, lora_targets or frozen_weights is set, but \
                     lora_rank = 0: set lora_rank, or remove them to train all weights"
                        .into(),
                );
            }
            return Ok(None);
        }

        let sizes = TransformerSizes::from(model.architecture);
        if let Some(size) = frozen_format.and_then(|_| sizes.find_partial_blocks(1)) {
            return reject(format!(
                "the model has {size}, but quantised frozen_weights need a multiple of {}: remove \
                 hyperparameters.frozen_weights",
                QuantisedFormat::BLOCK_LEN
            ));
        }

        let adapter = LoraConfig {
            rank: rank as usize,
            alpha: if alpha == 0.0 { 2.0 * rank } else { alpha },
            rslora: model
                .default_adapter_entry()
                .is_some_and(|(_, existing_adapter)| existing_adapter.rslora),
            targets: parse_targets(&target_names, &model.architecture)?,
        };

        let name = match model.default_adapter_entry() {
            Some((name, existing_adapter)) if *existing_adapter != adapter => {
                return reject(format!(
                    "the job continues training the model's adapter `{name}`, which has lora_rank \
                     = {}, lora_alpha = {} and lora_targets = \"{}\": remove these settings, or \
                     start from the result of `cluster adapt MODEL --merge {name}`",
                    existing_adapter.rank,
                    existing_adapter.alpha,
                    LoraTarget::join_names(&existing_adapter.targets)
                ));
            }
            Some((name, _)) => name,
            None if model.adapters.contains_key(NEW_ADAPTER_NAME) => {
                return reject(format!(
                    "a new adapter is called `{NEW_ADAPTER_NAME}`, but the base model already has \
                     one with that name: start from the result of `cluster adapt MODEL --default \
                     {NEW_ADAPTER_NAME}` or `--remove {NEW_ADAPTER_NAME}`"
                ));
            }
            None => NEW_ADAPTER_NAME,
        };

        Ok(Some(Self { name: name.into(), adapter, dropout: dropout as f32, frozen_format }))
    }

    /// Fills in a job's LoRA hyperparameters from the base model's default adapter.
    pub(super) fn inherit_hyperparameters(
        model: &TransformerConfig,
        settings: &mut BTreeMap<String, HyperparameterValue>,
    ) -> Result<(), AlgorithmError> {
        if let Some((_, LoraConfig { rank, alpha, targets, .. })) = model.default_adapter_entry() {
            for (name, value) in [
                ("lora_rank", HyperparameterValue::Integer(*rank as i64)),
                ("lora_alpha", HyperparameterValue::Float(*alpha)),
                ("lora_targets", HyperparameterValue::Text(LoraTarget::join_names(targets))),
            ] {
                settings.entry(name.into()).or_insert(value);
            }
        }
        Self::from_hyperparameters(settings, model).map(drop)
    }

    /// Describes, for the user, what the job trains.
    pub(super) fn describe(&self, model: &TransformerConfig) -> String {
        let origin = if model.adapters.contains_key(&self.name) { "model's" } else { "new" };
        let base = match self.frozen_format {
            Some(QuantisedFormat::Int4) => ", on 4-bit weights",
            Some(QuantisedFormat::Int8) => ", on 8-bit weights",
            None => "",
        };
        format!("only the {origin} adapter `{}`, of rank {}{base}", self.name, self.adapter.rank)
    }

    /// Builds the model with frozen base weights and a trainable adapter.
    pub(super) fn build_model(&self, architecture: Architecture, dropout: f32) -> Model {
        let storage =
            self.frozen_format.map(|format| MatrixStorage::quantised(format, architecture.tied));
        let storage = storage.unwrap_or_default();
        let mut blocks = vec![embedding(architecture, dropout, storage).freeze(Vec::new())];
        blocks.extend((0..architecture.layers).map(|index| {
            let adapter = self.adapter.for_layer(&self.name, &architecture, index, self.dropout);
            let params = adapter.params();
            layer(architecture, index, dropout, Some(adapter), storage).freeze(params)
        }));
        blocks.push(head(architecture, storage).freeze(Vec::new()));
        Model { blocks }
    }

    /// Adds this adapter to `model` and makes it the default. `model` describes the job's output,
    /// which starts as a copy of the base model.
    pub(super) fn add_to(
        &self,
        model: &mut TransformerConfig,
        base: Option<&BaseModel>,
    ) -> Result<(), AlgorithmError> {
        let Some(base) = base else {
            let message = "lora_rank is set, but there is no model to adapt: set `[model] from`";
            return Err(AlgorithmError::Hyperparameters(message.into()));
        };

        // Check that the existing adapters are readable, because they are copied to the output
        // model.
        model.adapter_params().iter().try_for_each(|spec| base.scan_blocks(spec, |_, _, _| ()))?;
        model.adapters.insert(self.name.clone(), self.adapter.clone());
        model.default_adapter = Some(self.name.clone());
        model.check_adapters().map_err(AlgorithmError::Hyperparameters)
    }

    /// Returns the sizes of the model with this adapter.
    pub(super) fn sizes(&self, architecture: Architecture) -> TransformerSizes {
        let pairs = self.adapter.pairs(&self.name, &architecture, 0);
        let counts = pairs.iter().map(|pair| pair.a.element_count() + pair.b.element_count());
        TransformerSizes {
            adapter_params_per_layer: counts.sum(),
            frozen_format: self.frozen_format,
            ..architecture.into()
        }
    }
}

/// Parses `lora_targets`. As in PEFT, each name matches the modules whose path ends with it.
fn parse_targets(
    target_names: &str,
    architecture: &Architecture,
) -> Result<BTreeSet<LoraTarget>, AlgorithmError> {
    let supported_targets = LoraTarget::for_family(architecture.family);
    let full_adapter = LoraConfig {
        rank: 1,
        alpha: 1.0,
        rslora: false,
        targets: supported_targets.iter().copied().collect(),
    };
    let pairs = full_adapter.pairs(NEW_ADAPTER_NAME, architecture, 0);

    let mut selected_targets = BTreeSet::new();
    // Python and JSON list syntax is accepted too.
    let target_names = target_names.split(|c: char| ",[]\"'".contains(c) || c.is_whitespace());
    for target_name in target_names.filter(|target_name| !target_name.is_empty()) {
        let suffix = format!(".{target_name}");
        let matches =
            pairs.iter().filter(|pair| target_name == ALL_LINEAR || pair.module.ends_with(&suffix));
        let matches: Vec<LoraTarget> = matches.map(|pair| pair.target).collect();
        // A name with digits would select a single layer, which is not supported.
        if matches.is_empty() || target_name.contains(|c: char| c.is_ascii_digit()) {
            return Err(AlgorithmError::Hyperparameters(format!(
                "lora_targets contains `{target_name}`, expected {ALL_LINEAR} or one or more of {}",
                LoraTarget::join_names(supported_targets)
            )));
        }
        selected_targets.extend(matches);
    }

    if selected_targets.is_empty() {
        let message = format!(
            "lora_targets is empty, expected {ALL_LINEAR} or one or more of {}",
            LoraTarget::join_names(supported_targets)
        );
        return Err(AlgorithmError::Hyperparameters(message));
    }
    Ok(selected_targets)
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::HyperparameterValue;
    use crate::testing::resolved_job;
    use crate::transformer::Transformer;

    #[test]
    fn a_job_that_was_stored_without_the_newer_hyperparameters_can_be_continued() {
        let mut job = resolved_job(&Transformer, Path::new("/text.txt"), "");
        let mut old_job = job.clone();
        for name in ["data_files", "frozen_weights", "text_column", "unlearnable_data"] {
            old_job.hyperparameters.remove(name).expect("it has a default");
        }

        job.restore_unset_settings(&old_job);
        assert_eq!(job.hyperparameters, old_job.hyperparameters);

        let int4 = HyperparameterValue::Text("int4".into());
        job.hyperparameters.insert("frozen_weights".into(), int4);
        job.restore_unset_settings(&old_job);
        assert_ne!(job.hyperparameters, old_job.hyperparameters, "this is a real change");
    }
}
