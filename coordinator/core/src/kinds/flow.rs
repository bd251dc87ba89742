//! Flows that are built in the console. They only describe: each run is a command with a copy of the flow.

use std::collections::BTreeMap;

use api::records::Phase;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use super::kind::{Kind, RecordOf, Row};
use super::view::View;
use crate::decision::Refusal;

/// Steps that prepare a table.
#[derive(Debug)]
pub struct Flow;

/// What it says.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct FlowSpec {
    /// The flow file. `python/flow.rs` knows its keys.
    pub file: Map<String, Value>,
    /// Where its runs publish their tables.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub output: Option<String>,
    /// The encrypted passwords of its databases, by the names of their variables.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub secrets: BTreeMap<String, String>,
}

impl Kind for Flow {
    const NAME: &'static str = "flow";
    const COLUMNS: &'static [&'static str] = &["source", "steps", "updated"];
    const IS_ACTIVE: bool = false;
    const FIRST: [&'static str; 2] = [
        "A flow prepares a table for training. Build one here without code, or run a file with:",
        "cluster flow run flow.toml",
    ];
    type Spec = FlowSpec;
    /// When it was last changed.
    type Status = u64;

    fn admit(
        flow: &mut RecordOf<Self>,
        _former: Option<&RecordOf<Self>>,
        view: &View<'_>,
    ) -> Result<(), Refusal> {
        flow.status = view.now.0;
        Ok(())
    }

    fn row(flow: &RecordOf<Self>) -> Row {
        let file = &flow.spec.file;
        let source = file.get("source").and_then(|source| source["uri"].as_str());
        let steps = file.get("steps").and_then(Value::as_array).map_or(0, Vec::len);
        let values = [json!(source.unwrap_or_default()), json!(steps), json!(flow.status)];
        let columns = Self::COLUMNS.iter().zip(values);
        Row::new(Phase::Succeeded, "saved", flow.created_ms, Some(flow.status)).with(columns)
    }
}
