//! Which LoRA adapters the pinned versions of vLLM can serve.

use serde_json::Value;

/// The limits of LoRA in vLLM 0.19.1 and 0.36.0. Neither supports it for GPT-2's layers.
const MAX_LORA_RANK: u64 = 512;
const MAX_LORA_VOCABULARY: u64 = 258_048;
const LORA_TARGETS: [&str; 7] =
    ["q_proj", "k_proj", "v_proj", "o_proj", "gate_proj", "up_proj", "down_proj"];

/// Returns a model's adapters if vLLM can apply all of them per request, and otherwise none.
/// `parameters` is that field of `model.json`.
pub fn supported_adapters(parameters: &Value, weight_format: &str) -> Vec<String> {
    let Some(adapters) = parameters["adapters"].as_object() else { return Vec::new() };

    let vocabulary = parameters["architecture"]["vocabulary"].as_u64();
    // vLLM's LoRA kernels take only 16-bit inputs.
    let is_supported = weight_format != "f32"
        && vocabulary.is_some_and(|size| size <= MAX_LORA_VOCABULARY)
        && adapters.values().all(is_supported_adapter);
    if is_supported { adapters.keys().cloned().collect() } else { Vec::new() }
}

fn is_supported_adapter(adapter: &Value) -> bool {
    let mut targets = adapter["targets"].as_array().into_iter().flatten().filter_map(Value::as_str);
    adapter["rank"].as_u64().is_some_and(|rank| rank <= MAX_LORA_RANK)
        && targets.all(|target| LORA_TARGETS.contains(&target))
}
