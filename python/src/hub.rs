//! Hugging Face models that are served by Python: models for tasks other than text generation, and
//! language models that the built-in engine does not support.

use std::path::Path;

use api::Name;
use api::spec::command::CommandSpec;
pub use api::spec::engine::ENGINE_MODULE;
use serde_json::Value;

/// The module whose packages are installed for the task handlers.
pub const TASKS_MODULE: &str = "serving.hub";
/// The module name that selects the engine's requirements on a GPU host.
pub const GPU_ENGINE_MODULE: &str = "serving.hub.gpu";
/// Like [`GPU_ENGINE_MODULE`], for a host whose driver or GPUs do not support CUDA 13.
pub const CUDA_12_ENGINE_MODULE: &str = "serving.hub.gpu_cuda12";
/// The repository of an image with the packages of [`TASKS_MODULE`].
pub const IMAGE: &str = "huggingface-hub";

/// Returns whether a module serves Hugging Face models. Such a module has its own environment and
/// is not an HTTP server.
pub fn is_hub_module(name: Option<&str>) -> bool {
    matches!(name, Some(TASKS_MODULE | ENGINE_MODULE))
}

/// Reads a JSON file from a model folder. Returns `null` if the file is unreadable.
pub fn read_json(folder: &Path, name: &str) -> Value {
    serde_json::from_slice(&std::fs::read(folder.join(name)).unwrap_or_default())
        .unwrap_or_default()
}

/// Returns whether the model in `folder` generates text from a prompt, token by token.
pub fn generates_text(folder: &Path) -> bool {
    let config = read_json(folder, "config.json");
    let architecture_ends_with =
        |suffix: &str| config["architectures"][0].as_str().is_some_and(|it| it.ends_with(suffix));

    // Summarization and translation models are excluded because they need beam search.
    let num_beams = &read_json(folder, "generation_config.json")["num_beams"];
    let uses_beam_search = [num_beams, &config["num_beams"]].iter().any(|it| it.as_u64() > Some(1));
    let accepts_text = config["text_config"].is_object()
        || !["preprocessor_config.json", "processor_config.json"]
            .iter()
            .any(|it| folder.join(it).exists());

    let is_conditional_generator =
        architecture_ends_with("ForConditionalGeneration") && accepts_text && !uses_beam_search;
    // `modules.json` marks a sentence-transformers model, which produces embeddings.
    (architecture_ends_with("ForCausalLM")
        || architecture_ends_with("LMHeadModel")
        || is_conditional_generator)
        && !folder.join("modules.json").exists()
}

/// Builds the command that serves a model.
pub fn serving_command(name: Name, is_generative: bool) -> CommandSpec {
    let mut command = CommandSpec::from_module(
        name,
        if is_generative { ENGINE_MODULE } else { TASKS_MODULE },
        [""; 0],
    );
    // The model folder is the working directory, and its files must not shadow Python modules.
    let variables = [("COHORT_IMAGE", IMAGE), ("PYTHONSAFEPATH", "1")];
    command.environment.extend(variables.map(|(name, value)| (name.to_owned(), value.to_owned())));
    command
}
