//! Keeps a model on the built-in engine if an automatic move to vLLM would lose adapters.

use api::config::StoreSection;
use api::protocol::events::ModelArtifact;
use api::spec::engine::WEIGHTS_VARIABLE;
use serde_json::Value;
use store::Store;

use crate::error::ServeError;
use crate::model::{DESCRIPTOR_FILE, LoadedModel, ModelFiles, read_descriptor};

/// Set by `coordinator/core/src/leader/serving_engine.rs` if only the model's size selected vLLM.
const AUTOMATIC_ENGINE_VARIABLE: &str = "COHORT_AUTOMATIC_ENGINE";

/// Loads the model on the CPU if vLLM was chosen automatically, but cannot serve its adapters.
pub(crate) async fn load_if_needed(
    store: &StoreSection,
    model: &ModelArtifact,
) -> Result<Option<LoadedModel>, ServeError> {
    let Some(program) = &model.program else { return Ok(None) };
    let environment = &program.environment;
    if !model.needs_conversion() || !environment.contains_key(AUTOMATIC_ENGINE_VARIABLE) {
        return Ok(None);
    }

    let store = Store::open(store, &store.uri)?;
    let json = store.get(&format!("{}/{DESCRIPTOR_FILE}", model.key)).await?;
    let descriptor = read_descriptor(&json)?;
    let weight_format = environment.get(WEIGHTS_VARIABLE).map_or("", String::as_str);
    if !vllm_drops_adapters(&descriptor.parameters, weight_format) {
        return Ok(None);
    }

    eprintln!(
        "cluster: warning: the model runs on the CPU, because it exceeds one GPU and vLLM serves \
         only its default adapter: if that is enough, use --engine vllm, or COHORT_ENGINE=vllm in \
         a SageMaker model"
    );
    let files = ModelFiles::fetch(&store, model).await?;
    files.with_environment(environment)?.load(None).map(Some)
}

/// Even a single adapter counts, because merging it loses the base model.
fn vllm_drops_adapters(parameters: &Value, weight_format: &str) -> bool {
    let has_adapters =
        parameters["adapters"].as_object().is_some_and(|adapters| !adapters.is_empty());
    has_adapters && python::vllm::supported_adapters(parameters, weight_format).is_empty()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_adapters_beyond_the_limits_of_vllm_need_the_fallback() {
        for (rank, target, vocabulary, weight_format, expected) in [
            (512, "q_proj", 258_048, "f16", false),
            (513, "q_proj", 100, "", true),
            (8, "c_attn", 100, "", true),
            (8, "q_proj", 258_049, "", true),
            (8, "q_proj", 100, "f32", true),
        ] {
            let parameters = json!({
                "architecture": { "vocabulary": vocabulary },
                "adapters": { "legal": { "rank": rank, "targets": [target] } },
            });
            assert_eq!(vllm_drops_adapters(&parameters, weight_format), expected, "{parameters}");
        }

        assert!(!vllm_drops_adapters(&json!({}), "f32"));
        assert!(!vllm_drops_adapters(&json!({ "adapters": {} }), "f32"));
    }
}
