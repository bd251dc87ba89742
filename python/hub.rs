//! The models of Hugging Face that Python serves: those for other tasks than generation, and language models that the
//! built-in engine lacks.

use std::path::Path;

use api::Name;
use api::spec::command::CommandSpec;
use serde_json::Value;

/// The module whose packages the handlers of the tasks get.
pub const TASKS: &str = "serving.hub";
/// The module that runs a language model with vLLM or `transformers`.
pub const ENGINE: &str = "serving.hub.engine";
/// The name of its list of packages on a host with a GPU.
pub const ENGINE_ON_GPU: &str = "serving.hub.gpu";
/// The repository of an image with the packages of [`TASKS`].
pub const IMAGE: &str = "huggingface-hub";

/// Whether a module serves such models. It has an environment of its own, and is no HTTP server.
pub fn is_module(name: Option<&str>) -> bool {
    matches!(name, Some(TASKS | ENGINE))
}

/// A document of a model; `null` if it cannot be read.
pub fn document(folder: &Path, name: &str) -> Value {
    serde_json::from_slice(&std::fs::read(folder.join(name)).unwrap_or_default())
        .unwrap_or_default()
}

/// Whether the model in a folder continues or answers a text, token by token.
pub fn writes_text(folder: &Path) -> bool {
    let config = document(folder, "config.json");
    let ends = |end: &str| config["architectures"][0].as_str().is_some_and(|it| it.ends_with(end));
    // Models for summaries and translations need their beam search.
    let beams = &document(folder, "generation_config.json")["num_beams"];
    let has_beams = [beams, &config["num_beams"]].iter().any(|it| it.as_u64() > Some(1));
    let reads_text = config["text_config"].is_object()
        || !["preprocessor_config.json", "processor_config.json"]
            .iter()
            .any(|it| folder.join(it).exists());
    let answers = ends("ForConditionalGeneration") && reads_text && !has_beams;
    (ends("ForCausalLM") || ends("LMHeadModel") || answers) && !folder.join("modules.json").exists()
}

/// The program that serves a model.
pub fn program(name: Name, writes_text: bool) -> CommandSpec {
    let mut program =
        CommandSpec::of_module(name, if writes_text { ENGINE } else { TASKS }, [""; 0]);
    // The model's folder is the working folder. Its files must not take the place of Python's modules.
    let variables = [("COHORT_IMAGE", IMAGE), ("PYTHONSAFEPATH", "1")];
    program.environment.extend(variables.map(|(name, value)| (name.to_owned(), value.to_owned())));
    program
}
