//! Python functions created through the Lambda API. These records only store the function. Each
//! invocation is a separate command (a workload that runs a program) with its own copy of the code.

use api::ids::Name;
use api::records::Phase;
use api::spec::command::SourceId;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::hooks::KindHooks;
use super::kind::{Kind, ListRow, RecordOf};
use super::view::ReconcileView;
use crate::decision::Rejection;

/// The operation name of a pipeline step that calls a function.
pub const INVOKE_OPERATION: &str = "Invoke";

/// The record kind for Lambda functions.
#[derive(Debug)]
pub struct Function;

/// The specification of a function.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FunctionSpec {
    /// The configuration as the Lambda API reports it, including the code digest.
    pub request: Value,
    /// The source folder that holds the code archive.
    pub source: SourceId,
}

/// Returns the record name for a function. Lambda names may contain capitals and `_`, which record
/// names cannot. Such names are normalized and get a hash suffix to keep them distinct.
pub fn record_name(function: &str) -> Name {
    function.parse().unwrap_or_else(|_| {
        let words = function.split(|it: char| !it.is_ascii_alphanumeric());
        let slug = Vec::from_iter(words).join("-").to_ascii_lowercase();
        let name = format!("{slug:.36}-{:.8}", blake3::hash(function.as_bytes()).to_hex().as_str());
        name.trim_start_matches('-').parse().expect("short words with a digest are a name")
    })
}

impl Kind for Function {
    const NAME: &'static str = "function";
    const COLUMNS: &'static [&'static str] = &["title", "handler", "updated"];
    const IS_RECONCILED: bool = false;
    const HOOKS: &'static KindHooks = &KindHooks { keeps_sources: true, ..KindHooks::NONE };
    type Spec = FunctionSpec;
    /// When the function was last changed.
    type Status = u64;

    fn admit(
        function: &mut RecordOf<Self>,
        _previous: Option<&RecordOf<Self>>,
        view: &ReconcileView<'_>,
    ) -> Result<(), Rejection> {
        function.status = view.now.0;
        Ok(())
    }

    fn row(function: &RecordOf<Self>) -> ListRow {
        let request = &function.spec.request;
        let updated_ms = function.status;
        let values =
            [request["FunctionName"].clone(), request["Handler"].clone(), json!(updated_ms)];
        let columns = Self::COLUMNS.iter().zip(values).filter(|(_, value)| !value.is_null());
        ListRow::new(Phase::Succeeded, "saved", function.created_ms, Some(updated_ms))
            .with_columns(columns)
    }

    fn sources(function: &RecordOf<Self>) -> Vec<SourceId> {
        vec![function.spec.source.clone()]
    }
}
