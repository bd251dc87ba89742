//! Python functions of Lambda's API. They only describe: each invocation is a command with a copy of the code.

use api::ids::Name;
use api::records::Phase;
use api::spec::command::SourceId;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::hooks::Hooks;
use super::kind::{Kind, RecordOf, Row};
use super::view::View;
use crate::decision::Refusal;

/// The operation of a step that calls one.
pub const INVOKE: &str = "Invoke";

/// A function.
#[derive(Debug)]
pub struct Function;

/// What it says.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FunctionSpec {
    /// Its configuration as Lambda's API shows it, with the digest of its code.
    pub request: Value,
    /// A folder with the archive of its code.
    pub source: SourceId,
}

/// The name of the record. Lambda's names can have capitals and `_`, which tell functions apart.
pub fn name_of(function: &str) -> Name {
    function.parse().unwrap_or_else(|_| {
        let words = function.split(|it: char| !it.is_ascii_alphanumeric());
        let start = Vec::from_iter(words).join("-").to_ascii_lowercase();
        let name =
            format!("{start:.36}-{:.8}", blake3::hash(function.as_bytes()).to_hex().as_str());
        name.trim_start_matches('-').parse().expect("short words with a digest are a name")
    })
}

impl Kind for Function {
    const NAME: &'static str = "function";
    const COLUMNS: &'static [&'static str] = &["title", "handler", "updated"];
    const IS_ACTIVE: bool = false;
    const HOOKS: &'static Hooks = &Hooks { keeps_sources: true, ..Hooks::NONE };
    type Spec = FunctionSpec;
    /// When it was last changed.
    type Status = u64;

    fn admit(
        function: &mut RecordOf<Self>,
        _former: Option<&RecordOf<Self>>,
        view: &View<'_>,
    ) -> Result<(), Refusal> {
        function.status = view.now.0;
        Ok(())
    }

    fn row(function: &RecordOf<Self>) -> Row {
        let (request, updated) = (&function.spec.request, function.status);
        let values = [request["FunctionName"].clone(), request["Handler"].clone(), json!(updated)];
        let columns = Self::COLUMNS.iter().zip(values).filter(|(_, value)| !value.is_null());
        Row::new(Phase::Succeeded, "saved", function.created_ms, Some(updated)).with(columns)
    }

    fn sources(function: &RecordOf<Self>) -> Vec<SourceId> {
        vec![function.spec.source.clone()]
    }
}
