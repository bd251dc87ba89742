//! SageMaker API artifacts: data URIs that runs can name as their inputs and outputs.

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::kind::{Kind, ListRow, RecordOf};

/// The `artifact` record kind.
#[derive(Debug)]
pub struct Artifact;

/// The definition of an artifact.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ArtifactSpec {
    /// The `CreateArtifact` request.
    pub request: Value,
}

impl Kind for Artifact {
    const NAME: &'static str = "artifact";
    const COLUMNS: &'static [&'static str] = &["title"];
    const IS_RECONCILED: bool = false;
    type Spec = ArtifactSpec;
    type Status = ();

    fn row(artifact: &RecordOf<Self>) -> ListRow {
        let title = ("title".to_owned(), artifact.spec.request["Source"]["SourceUri"].clone());
        ListRow { columns: [title].into(), ..ListRow::passive(artifact.created_ms) }
    }
}
