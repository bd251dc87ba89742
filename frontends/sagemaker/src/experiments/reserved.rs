//! The keys under which a run stores its SageMaker trial component data, in its tags and in its
//! details (a free-form JSON map).

/// The key prefix for an input artifact; the artifact's name follows. Under this key, the tags hold
/// the URI and the details hold the media type.
pub(super) const INPUT_PREFIX: &str = "sagemaker.input.";

/// The equivalent of `INPUT_PREFIX` for output artifacts.
pub(super) const OUTPUT_PREFIX: &str = "sagemaker.output.";

/// The details key for the name passed to `CreateTrialComponent`.
pub(super) const NAME_KEY: &str = "sagemaker.name";

/// The details key for the status message. Present only if a status was set.
pub(super) const MESSAGE_KEY: &str = "sagemaker.message";

/// The details key for the time of the last change made through this API.
pub(super) const MODIFIED_TIME_KEY: &str = "sagemaker.changed";

/// The details key that marks a job whose component was deleted.
pub(super) const DELETED_KEY: &str = "sagemaker.deleted";

/// The details key prefix for a parameter; the parameter's name follows. The entry holds the typed
/// value, and exists only if the type cannot be inferred from the string.
pub(super) const PARAMETER_PREFIX: &str = "sagemaker.parameter.";

/// Request fields that are stored unchanged, each under the details key `sagemaker.FIELD`.
pub(super) const VERBATIM_FIELDS: [&str; 3] = ["StartTime", "EndTime", "MetadataProperties"];

/// The key prefix of the tag that exposes an artifact's URI to the other frontends. The artifact's
/// name follows.
pub(crate) const ARTIFACT_TAG_PREFIX: &str = "sagemaker.artifact.";

/// The tag in which MLflow stores a description.
pub(crate) const DESCRIPTION_TAG: &str = "mlflow.note.content";

/// Returns whether this API exposes a tag as a dedicated field rather than as a tag.
pub(crate) fn is_reserved_tag(tag: &str) -> bool {
    let prefixes = [INPUT_PREFIX, OUTPUT_PREFIX, ARTIFACT_TAG_PREFIX];
    tag == DESCRIPTION_TAG || prefixes.iter().any(|prefix| tag.starts_with(prefix))
}
