//! Checks a model in Cohort's format that vLLM serves from a converted copy.

use algorithms::TransformerSizes;
use api::exec::ExecPlan;
use api::protocol::events::ModelArtifact;
use api::spec::command::CommandSpec;
use api::spec::engine::{GPU_COUNT_VARIABLES, TENSOR_PARALLEL_VARIABLE};
use serde_json::{Map, Value};
use store::Store;

use crate::container::ReplicaContext;
use crate::error::ServeError;
use crate::model::{DESCRIPTOR_FILE, read_descriptor};
use crate::openai::models::{BASE_MODEL_ID, DEFAULT_MODEL_ID};
use crate::request_fields::RequestFields;

/// A model's adapters. The conversion merges the default adapter, and drops the others.
#[derive(Debug, Default)]
pub(crate) struct ConvertedAdapters {
    merged: Option<String>,
    dropped: Vec<String>,
    /// The adapters that only earlier versions of the model had.
    removed: Vec<String>,
}

impl ConvertedAdapters {
    fn from_parameters(parameters: &Value) -> Self {
        let merged = parameters["default_adapter"].as_str();
        let names = parameters["adapters"].as_object().into_iter().flat_map(Map::keys);
        let removed = parameters["removed_adapters"].as_array().into_iter().flatten();

        Self {
            merged: merged.map(str::to_owned),
            dropped: names.filter(|name| Some(name.as_str()) != merged).cloned().collect(),
            removed: removed.filter_map(Value::as_str).map(str::to_owned).collect(),
        }
    }

    fn served_name(&self) -> &str {
        self.merged.as_deref().unwrap_or(BASE_MODEL_ID)
    }

    /// Returns a warning if the conversion drops adapters.
    pub(crate) fn warning(&self) -> Option<String> {
        if self.dropped.is_empty() {
            return None;
        }
        Some(format!(
            "vLLM serves only `{}`, and rejects requests for `{}`: to serve another adapter, deploy the result of `cluster adapt MODEL --default ADAPTER` as its own endpoint",
            self.served_name(),
            self.dropped.join("`, `")
        ))
    }

    /// Checks the adapter that a request selects.
    pub(crate) fn check_adapter(&self, name: &str) -> Result<(), String> {
        let served_name = self.served_name();
        if name == served_name {
            return Ok(());
        }
        Err(format!(
            "found the adapter `{name:.80}`, expected `{served_name}`: only the built-in engine supports adapters that change per request"
        ))
    }

    /// Checks the `model` of an OpenAI request. As in the built-in engine, an unknown name becomes
    /// `default`, so that the response never names an adapter that was not used.
    pub(crate) fn resolve_model_field(&self, fields: &mut RequestFields) -> Result<(), String> {
        // `adapter` overrides `model`, and is checked before generating.
        if fields.contains("adapter") {
            return Ok(());
        }
        let Some(name) = fields.peek_string("model") else { return Ok(()) };

        let mut adapter_names = self.merged.iter().chain(&self.dropped).chain(&self.removed);
        if name == BASE_MODEL_ID || adapter_names.any(|adapter| *adapter == name) {
            return self.check_adapter(&name);
        }

        if self.merged.is_some() || !self.dropped.is_empty() {
            fields.set_string("model", DEFAULT_MODEL_ID);
        }
        Ok(())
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

    /// Returns the request's resolved `model`, or `None` if it is rejected.
    fn resolve(adapters: &ConvertedAdapters, request: &Value) -> Option<String> {
        let mut fields = RequestFields::parse("the body", &request.to_string()).expect("an object");
        adapters.resolve_model_field(&mut fields).ok()?;
        fields.peek_string("model")
    }

    #[test]
    fn only_the_merged_adapter_answers() {
        let adapters = ConvertedAdapters::from_parameters(&json!({
            "adapters": { "legal": {}, "medical": {} },
            "default_adapter": "legal",
            "removed_adapters": ["old"],
        }));

        for (name, expected) in [
            ("base", None),
            ("medical", None),
            ("old", None),
            ("legal", Some("legal")),
            ("medicla", Some("default")),
        ] {
            let resolved = resolve(&adapters, &json!({ "model": name }));
            assert_eq!(resolved.as_deref(), expected, "{name}");
        }
        assert!(resolve(&adapters, &json!({ "model": "base", "adapter": "legal" })).is_some());
        assert!(adapters.check_adapter("gpt-4").is_err());

        let warning = adapters.warning().expect("an adapter is dropped");
        assert!(warning.contains("only `legal`, and rejects requests for `medical`:"), "{warning}");
    }

    #[test]
    fn a_model_without_adapters_accepts_any_name() {
        let adapters = ConvertedAdapters::default();
        for name in ["base", "gpt-4"] {
            assert_eq!(resolve(&adapters, &json!({ "model": name })).as_deref(), Some(name));
        }
        assert_eq!(adapters.warning(), None);
    }
}
