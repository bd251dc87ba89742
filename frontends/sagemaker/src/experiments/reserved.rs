//! The tags and details in which a run keeps what SageMaker says of a trial component.

/// With its name, the tag that has the address of an artifact, and the detail that has its media type.
pub(super) const INPUT: &str = "sagemaker.input.";

pub(super) const OUTPUT: &str = "sagemaker.output.";

/// The details of a run: its name in `CreateTrialComponent`,
pub(super) const NAME: &str = "sagemaker.name";

/// the message of its status, if it was given a status,
pub(super) const MESSAGE: &str = "sagemaker.message";

/// when this API last changed it,
pub(super) const CHANGED: &str = "sagemaker.changed";

/// whether it is a job whose component was deleted,
pub(super) const DELETED: &str = "sagemaker.deleted";

/// and, with its name, a parameter whose type cannot be told from its text.
pub(super) const PARAMETER: &str = "sagemaker.parameter.";

/// Members of requests that are kept as they are, each as the detail `sagemaker.MEMBER`.
pub(super) const KEPT: [&str; 3] = ["StartTime", "EndTime", "MetadataProperties"];

/// With the name of an artifact, the tag that shows its address to the other fronts.
pub(super) const TAG: &str = "sagemaker.artifact.";

/// The tag in which MLflow has the description.
pub(crate) const DESCRIPTION: &str = "mlflow.note.content";

/// Whether this API shows a tag as something else.
pub(crate) fn is_member(tag: &str) -> bool {
    let prefixes = [INPUT, OUTPUT, TAG];
    tag == DESCRIPTION || prefixes.iter().any(|prefix| tag.starts_with(prefix))
}
