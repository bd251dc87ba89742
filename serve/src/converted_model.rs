//! Checks a model in Cohort's format that vLLM serves from a converted copy.

use algorithms::{AdapterSelection, TransformerSizes};
use api::exec::ExecPlan;
use api::protocol::events::ModelArtifact;
use api::spec::command::CommandSpec;
use api::spec::engine::{GPU_COUNT_VARIABLES, TENSOR_PARALLEL_VARIABLE};
use axum::http::StatusCode;
use serde_json::{Map, Value};
use store::Store;

use crate::container::ReplicaContext;
use crate::error::ServeError;
use crate::generation::GenerationError;
use crate::model::{DESCRIPTOR_FILE, read_descriptor};
use crate::openai::models::{BASE_MODEL_ID, DEFAULT_MODEL_ID};
use crate::request_fields::RequestFields;

/// A model's adapters. If vLLM cannot apply them per request, the conversion merges the default
/// adapter, and drops the others.
#[derive(Debug, Default)]
pub(crate) struct ConvertedAdapters {
    names: Vec<String>,
    default: Option<String>,
    /// The adapters that only earlier versions of the model had.
    removed: Vec<String>,
    /// Whether the engine has loaded the base weights, and applies adapters per request.
    pub(crate) are_unmerged: bool,
}

impl ConvertedAdapters {
    fn from_parameters(parameters: &Value) -> Self {
        let names = parameters["adapters"].as_object().into_iter().flat_map(Map::keys);
        let removed = parameters["removed_adapters"].as_array().into_iter().flatten();

        Self {
            names: names.cloned().collect(),
            default: parameters["default_adapter"].as_str().map(str::to_owned),
            removed: removed.filter_map(Value::as_str).map(str::to_owned).collect(),
            are_unmerged: false,
        }
    }

    fn default_name(&self) -> &str {
        self.default.as_deref().unwrap_or(BASE_MODEL_ID)
    }

    fn all_names(&self) -> Vec<&str> {
        [BASE_MODEL_ID].into_iter().chain(self.names.iter().map(String::as_str)).collect()
    }

    /// Returns the names that `/v1/models` lists after `default`.
    pub(crate) fn listed_names(&self) -> Vec<&str> {
        if self.are_unmerged { self.all_names() } else { Vec::new() }
    }

    /// Returns a warning if the conversion drops adapters or the base model.
    pub(crate) fn warning(&self) -> Option<String> {
        if self.are_unmerged || self.names.is_empty() {
            return None;
        }

        let mut dropped = self.all_names();
        dropped.retain(|name| *name != self.default_name());
        Some(format!(
            "vLLM serves only `{}`, and rejects requests for `{}`: to serve another adapter, deploy the result of `cluster adapt MODEL --default ADAPTER` as its own endpoint",
            self.default_name(),
            dropped.join("`, `")
        ))
    }

    /// Returns the adapter that the engine must apply to the weights that it has loaded.
    pub(crate) fn select(
        &self,
        selection: &AdapterSelection,
    ) -> Result<Option<String>, GenerationError> {
        let name = match selection {
            AdapterSelection::Default => self.default_name(),
            AdapterSelection::Named(name) => name.as_str(),
        };
        let served_names =
            if self.are_unmerged { self.all_names() } else { vec![self.default_name()] };
        if served_names.contains(&name) {
            return Ok((self.are_unmerged && name != BASE_MODEL_ID).then(|| name.to_owned()));
        }

        let (status, reason) = if self.all_names().contains(&name) {
            (StatusCode::BAD_REQUEST, "vLLM cannot change this model's adapter per request")
        } else if self.removed.iter().any(|removed| removed == name) {
            (StatusCode::NOT_FOUND, "it has been removed from this model")
        } else {
            (StatusCode::BAD_REQUEST, "the model has no such adapter")
        };
        let expected = served_names.join("` or `");
        let message = format!("found the adapter `{name:.80}`, expected `{expected}`: {reason}");
        Err(GenerationError { status, message, code: None })
    }

    /// Turns the `model` of an OpenAI request into its `adapter`. As in the built-in engine, an
    /// unknown name becomes `default`, so that the response never names an unused adapter.
    pub(crate) fn resolve_model_field(&self, fields: &mut RequestFields) -> Result<(), String> {
        // TGI's and DJL's own format ignores `model`.
        if !fields.contains("prompt") && !fields.contains("messages") {
            return Ok(());
        }
        let Some(model) = fields.peek_string("model") else { return Ok(()) };

        // `adapter` overrides `model`, unless it is empty.
        if let Some(adapter) = fields.take::<String>("adapter")? {
            fields.set_string("adapter", &adapter);
        } else if self.all_names().contains(&model.as_str()) || self.removed.contains(&model) {
            fields.set_string("adapter", &model);
        } else if !self.names.is_empty() {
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
            frozen_format: None,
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

    /// Returns the adapter that the engine applies for a request, or the status of its rejection.
    fn resolve(
        adapters: &ConvertedAdapters,
        model: &str,
        adapter: &str,
    ) -> Result<Option<String>, u16> {
        let request = json!({ "prompt": "let", "model": model, "adapter": adapter });
        let mut fields = RequestFields::parse("the body", &request.to_string()).expect("an object");
        adapters.resolve_model_field(&mut fields).expect("valid fields");

        let input = fields.take_sampling().expect("valid fields");
        adapters.select(&input.adapter).map_err(|error| error.status.as_u16())
    }

    fn two_adapters() -> ConvertedAdapters {
        ConvertedAdapters::from_parameters(&json!({
            "adapters": { "legal": {}, "medical": {} },
            "default_adapter": "legal",
            "removed_adapters": ["old"],
        }))
    }

    #[test]
    fn every_unmerged_adapter_answers() {
        let adapters = ConvertedAdapters { are_unmerged: true, ..two_adapters() };
        assert_eq!(resolve(&adapters, "base", ""), Ok(None));
        assert_eq!(resolve(&adapters, "medical", ""), Ok(Some("medical".to_owned())));
        assert_eq!(resolve(&adapters, "base", "medical"), Ok(Some("medical".to_owned())));
        assert_eq!(resolve(&adapters, "gpt-4", ""), Ok(Some("legal".to_owned())));
        assert_eq!(resolve(&adapters, "base", "gpt-4"), Err(400));
        assert_eq!(resolve(&adapters, "old", ""), Err(404));
        assert_eq!(adapters.listed_names(), ["base", "legal", "medical"]);
        assert!(adapters.warning().is_none());
    }

    #[test]
    fn only_the_merged_adapter_answers() {
        let adapters = two_adapters();
        assert_eq!(resolve(&adapters, "base", ""), Err(400));
        assert_eq!(resolve(&adapters, "medical", ""), Err(400));
        assert_eq!(resolve(&adapters, "legal", ""), Ok(None));

        let request = r#"{"prompt": "let", "model": "medicla"}"#;
        let mut fields = RequestFields::parse("the body", request).expect("an object");
        adapters.resolve_model_field(&mut fields).expect("valid fields");
        assert_eq!(fields.peek_string("model").as_deref(), Some("default"));

        let warning = adapters.warning().expect("an adapter is dropped");
        assert!(warning.contains("rejects requests for `base`, `medical`:"), "{warning}");
    }

    #[test]
    fn a_model_without_adapters_accepts_any_name() {
        let adapters = ConvertedAdapters::default();
        for name in ["base", "gpt-4"] {
            assert_eq!(resolve(&adapters, name, ""), Ok(None));
        }
        assert_eq!(adapters.warning(), None);
    }
}
