//! Checks a model in Cohort's format that vLLM serves from a converted copy.

use std::collections::BTreeSet;

use algorithms::TransformerSizes;
use api::exec::ExecPlan;
use api::protocol::events::ModelArtifact;
use api::spec::command::CommandSpec;
use api::spec::engine::{GPU_COUNT_VARIABLES, TENSOR_PARALLEL_VARIABLE};
use serde_json::Value;
use store::Store;

use crate::container::ReplicaContext;
use crate::error::ServeError;
use crate::model::{DESCRIPTOR_FILE, read_descriptor};
use crate::openai::models::BASE_MODEL_ID;

/// A model's adapters. The conversion merges the default adapter, and drops the others.
#[derive(Debug, Default)]
pub(crate) struct ConvertedAdapters {
    merged: Option<String>,
    /// Names that select other weights in the built-in engine, and so must not get an answer here.
    unavailable: BTreeSet<String>,
}

impl ConvertedAdapters {
    fn from_parameters(parameters: &Value) -> Self {
        let current = parameters["adapters"].as_object().into_iter().flatten();
        let removed = parameters["removed_adapters"].as_array().into_iter().flatten();
        let unavailable = current
            .map(|(name, _)| name.as_str())
            .chain(removed.filter_map(Value::as_str))
            .chain([BASE_MODEL_ID]);

        let merged = parameters["default_adapter"].as_str();
        let served_name = merged.unwrap_or(BASE_MODEL_ID);
        Self {
            merged: merged.map(str::to_owned),
            unavailable: unavailable
                .filter(|name| *name != served_name)
                .map(str::to_owned)
                .collect(),
        }
    }

    /// Checks the adapter that a request selects.
    pub(crate) fn check_adapter(&self, name: &str) -> Result<(), String> {
        let served_name = self.merged.as_deref().unwrap_or(BASE_MODEL_ID);
        if name == served_name {
            return Ok(());
        }
        Err(format!(
            "found the adapter `{name:.80}`, expected `{served_name}`: only the built-in engine supports adapters that change per request"
        ))
    }

    /// Checks the `model` of an OpenAI request, in which unknown names select the default.
    pub(crate) fn check_model_name(&self, name: &str) -> Result<(), String> {
        if self.unavailable.contains(name) { self.check_adapter(name) } else { Ok(()) }
    }
}

/// Reads the model's adapters, and checks its sizes before the slow download and conversion.
pub(crate) async fn inspect(
    artifact: &ModelArtifact,
    exec: &ExecPlan,
    context: &ReplicaContext,
) -> Result<ConvertedAdapters, ServeError> {
    if !artifact.needs_conversion() {
        return Ok(ConvertedAdapters::default());
    }

    let json = match exec.fetched_inputs.as_ref().and_then(|inputs| inputs.model.as_ref()) {
        Some(folder) => {
            let path = folder.join(DESCRIPTOR_FILE);
            std::fs::read(&path).map_err(|source| ServeError::Unreadable { path, source })?
        }
        None => {
            let store = Store::open(&context.store, &context.store.uri)?;
            store.get(&format!("{}/{DESCRIPTOR_FILE}", artifact.key)).await?.to_vec()
        }
    };
    let descriptor = read_descriptor(&json)?;

    if let Some(gpus) = artifact.program.as_deref().and_then(required_gpus)
        && let Some(sizes) = descriptor.transformer_sizes()
        && let Some(size) = indivisible_size(&sizes, gpus)
    {
        let smaller_counts = 1..gpus.min(sizes.heads + 1);
        let usable_gpus =
            smaller_counts.rev().find(|count| indivisible_size(&sizes, *count).is_none());
        return Err(ServeError::Handler(format!(
            "{gpus} GPUs do not divide its {size}: use {}, for example",
            usable_gpus.unwrap_or(1)
        )));
    }
    Ok(ConvertedAdapters::from_parameters(&descriptor.parameters))
}

/// Returns the replica's number of GPUs, if the user asked for exactly that many. Otherwise vLLM
/// uses the most that divide the model.
fn required_gpus(program: &CommandSpec) -> Option<usize> {
    let mut variables = [TENSOR_PARALLEL_VARIABLE].into_iter().chain(GPU_COUNT_VARIABLES);
    let setting = variables.find_map(|name| program.environment.get(name))?;
    let gpus: u32 = setting.trim().parse().ok()?;
    (gpus == program.resources.gpus).then_some(gpus as usize)
}

/// Names the size that keeps vLLM from sharding the model. `vllm_settings.py` has the same rules,
/// for models that need no conversion.
fn indivisible_size(sizes: &TransformerSizes, gpus: usize) -> Option<String> {
    let TransformerSizes { heads, key_value_heads, mlp_width, .. } = *sizes;
    if !heads.is_multiple_of(gpus) {
        return Some(format!("{heads} attention heads"));
    }
    // With more GPUs than key/value heads, vLLM replicates each head.
    if !key_value_heads.is_multiple_of(gpus) && !gpus.is_multiple_of(key_value_heads) {
        return Some(format!("{key_value_heads} key/value heads"));
    }
    (!mlp_width.is_multiple_of(gpus)).then(|| format!("MLP width of {mlp_width}"))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn gpus_must_divide_both_kinds_of_heads_and_the_mlp() {
        let qwen = TransformerSizes {
            layers: 28,
            width: 3584,
            heads: 28,
            key_value_heads: 4,
            head_size: 128,
            has_qk_norm: false,
            mlp_width: 18_944,
            has_gated_mlp: true,
            vocabulary: 152_064,
            has_tied_embeddings: false,
            sequence_length: 32_768,
            adapter_params_per_layer: 0,
        };
        for (gpus, expected) in [
            (4, None),
            (8, Some("28 attention heads")),
            (7, Some("4 key/value heads")),
            (28, Some("MLP width of 18944")),
        ] {
            assert_eq!(indivisible_size(&qwen, gpus).as_deref(), expected);
        }
    }

    #[test]
    fn a_tgi_gpu_count_is_binding_unless_the_host_has_fewer() {
        let mut program = CommandSpec::new("llama".parse().expect("a name"), Vec::new());
        program.resources.gpus = 8;
        for (setting, expected) in [("8", Some(8)), ("16", None), ("max", None)] {
            program.environment.insert("SM_NUM_GPUS".into(), setting.into());
            assert_eq!(required_gpus(&program), expected);
        }
    }

    #[test]
    fn only_the_merged_adapter_answers() {
        let adapters = ConvertedAdapters::from_parameters(&json!({
            "adapters": { "legal": {}, "medical": {} },
            "default_adapter": "legal",
            "removed_adapters": ["old"],
        }));

        for name in ["base", "medical", "old"] {
            assert!(adapters.check_model_name(name).is_err(), "{name}");
        }
        for name in ["legal", "default", "gpt-4"] {
            assert_eq!(adapters.check_model_name(name), Ok(()));
        }
        assert!(adapters.check_adapter("gpt-4").is_err());
        assert_eq!(ConvertedAdapters::default().check_adapter("base"), Ok(()));
    }
}
