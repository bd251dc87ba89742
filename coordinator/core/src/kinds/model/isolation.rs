//! Decides which of a model's programs lose their network access when a user asks for isolation.
//!
//! Only catalogue models are exempt. Their replicas must download the weights from the Hugging Face
//! Hub, and they run none of the user's code.

use api::protocol::events::ModelArtifact;
use api::spec::buckets::is_object_uri;
use api::spec::command::CommandSpec;
use serde_json::Value;

use super::{Model, container_data_uri};
use crate::kinds::RecordOf;
use crate::permissions::is_built_in;

/// The line in the log of a program that is exempt from isolation.
const EXEMPTION_NOTE: &str = "network isolation is off, as the model comes from the hub";

/// Isolates the programs of `artifact`, which is a copy of the files of `version`.
pub fn isolate_model(version: &RecordOf<Model>, artifact: &mut ModelArtifact) {
    let request = version.spec.source.as_ref().map_or(&Value::Null, |source| &source.request);
    let container = match request["Containers"].as_array().map(Vec::as_slice) {
        None | Some([]) => &request["PrimaryContainer"],
        Some([container]) => container,
        // The containers of a chain are never exempt.
        Some(_) => &Value::Null,
    };

    for program in artifact.programs_mut() {
        isolate_program(container, program);
    }
}

/// Isolates the program that serves a container of a `CreateModel` request.
pub fn isolate_program(container: &Value, program: &mut CommandSpec) {
    if !serves_catalogue_model(container, program) {
        program.network_isolation = true;
        return;
    }

    program.note = match program.note.take() {
        Some(note) if note.contains(EXEMPTION_NOTE) => Some(note),
        Some(note) => Some(format!("{note}; {EXEMPTION_NOTE}")),
        None => Some(EXEMPTION_NOTE.to_owned()),
    };
}

fn serves_catalogue_model(container: &Value, program: &CommandSpec) -> bool {
    let code_uri = container["Environment"]["SAGEMAKER_SUBMIT_DIRECTORY"].as_str();
    let may_run_user_code = code_uri.is_some_and(is_object_uri)
        || program.image.is_some()
        || program.environment.contains_key("HF_TRUST_REMOTE_CODE");
    let downloads_weights = program.environment.contains_key("HF_MODEL_ID");

    container_data_uri(container).is_some_and(is_built_in)
        && downloads_weights
        && !may_run_user_code
}
