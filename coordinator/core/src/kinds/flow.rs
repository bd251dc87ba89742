//! Data preparation flows built in the console. These records only store the flow. Each run is a
//! separate command (a workload that runs a program) with its own copy of the flow.

use std::collections::BTreeMap;

use api::records::Phase;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use super::kind::{Kind, ListRow, RecordOf};
use super::view::ReconcileView;
use crate::decision::Rejection;

/// The record kind for flows: sequences of steps that prepare a table.
#[derive(Debug)]
pub struct Flow;

/// The specification of a flow.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct FlowSpec {
    /// The flow file, whose keys are defined in `python/src/flow.rs`.
    pub file: Map<String, Value>,
    /// Where the flow's runs publish their tables.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[serde(serialize_with = "api::spec::address::written")]
    pub output: Option<String>,
    /// Encrypted database passwords, keyed by variable name.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub secrets: BTreeMap<String, String>,
}

impl Kind for Flow {
    const NAME: &'static str = "flow";
    const FORMAT: u32 = 2;
    const COLUMNS: &'static [&'static str] = &["source", "steps", "updated"];
    const IS_RECONCILED: bool = false;
    const EMPTY_LIST_HELP: [&'static str; 2] = [
        "A flow prepares a table for training. Build one here without code, or run a file with:",
        "cluster flow run flow.toml",
    ];
    type Spec = FlowSpec;
    /// When the flow was last changed.
    type Status = u64;

    fn admit(
        flow: &mut RecordOf<Self>,
        _previous: Option<&RecordOf<Self>>,
        view: &ReconcileView<'_>,
    ) -> Result<(), Rejection> {
        flow.status = view.now.0;
        Ok(())
    }

    /// Marks the sources of a format 1 flow (saved by release a4043d3) as `legacy`, which preserves
    /// that release's way of reading them.
    fn upgrade(_format: u32, mut record: Value) -> serde_json::Result<Value> {
        let file = record.pointer_mut("/spec/file").and_then(Value::as_object_mut);
        for (key, value) in file.into_iter().flatten() {
            let sources = match (key.as_str(), value) {
                ("source", source) => vec![source],
                ("tables", Value::Object(tables)) => tables.values_mut().collect(),
                _ => Vec::new(),
            };
            for source_fields in sources.into_iter().filter_map(Value::as_object_mut) {
                source_fields.insert("legacy".into(), true.into());
            }
        }
        Ok(record)
    }

    fn row(flow: &RecordOf<Self>) -> ListRow {
        let file = &flow.spec.file;
        let source = file.get("source").and_then(|source| source["uri"].as_str());
        let steps = file.get("steps").and_then(Value::as_array).map_or(0, Vec::len);
        let values = [json!(source.unwrap_or_default()), json!(steps), json!(flow.status)];
        let columns = Self::COLUMNS.iter().zip(values);
        ListRow::new(Phase::Succeeded, "saved", flow.created_ms, Some(flow.status))
            .with_columns(columns)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kinds::kind::AnyKind;

    #[test]
    fn only_format_1_flows_are_marked_legacy() {
        let file = json!({ "source": { "uri": "a" }, "tables": { "b": {} }, "steps": [{}] });
        let spec: FlowSpec = serde_json::from_value(json!({ "file": file })).expect("valid");
        let mut record =
            RecordOf::<Flow>::from_parts("f".to_owned(), "f".parse().expect("valid"), spec, 0);

        let mut upgrade_from = |format| {
            record.format = format;
            let stored_json = serde_json::to_vec(&record).expect("JSON");
            let upgraded_json = AnyKind::upgrade(&Flow, &stored_json).expect("readable")?;
            Some(
                serde_json::from_slice::<Value>(&upgraded_json).expect("JSON")["spec"]["file"]
                    .take(),
            )
        };

        let source = json!({ "uri": "a", "legacy": true });
        let table = json!({ "legacy": true });
        let expected = json!({ "source": source, "tables": { "b": table }, "steps": [{}] });
        assert_eq!([upgrade_from(1), upgrade_from(2)], [Some(expected), None]);
    }
}
