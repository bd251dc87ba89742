//! Collects the field paths in the `--json` output of commands.

use std::collections::BTreeSet;
use std::path::Path;

use serde_json::Value;

use crate::common::{CommandOutput, RunningProcess, build_cli_command};

/// Objects whose keys are data, such as metric names.
const MAP_FIELDS: [&str; 15] = [
    "users",
    "projects",
    "labels",
    "host_labels",
    "values",
    "matched",
    "parameters",
    "metrics",
    "rates",
    "replicas",
    "hyperparameters",
    "tags",
    "channels",
    "env",
    "shell",
];
/// Fields whose presence depends on timing.
const TIMING_DEPENDENT_FIELDS: [&str; 8] = [
    "wait_reason",
    "provenance",
    "tracking",
    "slowest",
    "communication_mean",
    "started_as",
    "moving_ns",
    "started_ns",
];

/// Runs commands in one folder, and collects their fields as `COMMAND[ (EVENT)]: PATH`.
pub(super) struct FieldCollector<'a> {
    pub(super) folder: &'a Path,
    pub(super) field_paths: BTreeSet<String>,
}

impl FieldCollector<'_> {
    pub(super) fn start(&self, name: &str, arguments: &str) -> RunningProcess {
        let args: Vec<&str> =
            ["--json", name, arguments].into_iter().flat_map(str::split_whitespace).collect();
        let mut command = build_cli_command(Path::new("cluster"), &args);
        // Some fields are omitted unless `USER` is set.
        RunningProcess::start(command.env("USER", "ann").current_dir(self.folder))
    }

    pub(super) fn run(&mut self, name: &str, arguments: &str) -> CommandOutput {
        let output = self.start(name, arguments).finish().expect_code(0);
        self.record_output(name, &output);
        output
    }

    pub(super) fn record_output(&mut self, name: &str, output: &CommandOutput) {
        for line in output.stdout.lines() {
            let mut document: Value =
                serde_json::from_str(line).unwrap_or_else(|_| panic!("{name}: {line}"));
            let name = match document["event"].as_str() {
                // These events may or may not happen.
                Some("note" | "job" | "waiting") => continue,
                Some(event) => format!("{name} (event {event})"),
                None => name.to_owned(),
            };

            // Documents with `lease_ms` describe a worker. Its `reason` exists only in short-lived
            // states, so always record the field.
            if document["lease_ms"].is_number() {
                document["reason"] = Value::Null;
            }

            // A schedule's current and last runs depend on timing.
            if document["status"]["waiting_ms"].is_array() {
                (document["status"]["running"], document["status"]["last"]) =
                    (Value::Null, Value::Null);
            }

            // Omit a schedule's workload, whose fields are already covered by `cluster jobs`.
            if document["spec"]["run"].is_object() {
                document["spec"]["run"] = Value::Null;
            }
            // Likewise, omit the workloads of monitors, analyses and triggers.
            for pointer in ["/spec/command", "/spec/baseline/command"] {
                let command_spec = document.pointer_mut(pointer).filter(|it| it["argv"].is_array());
                command_spec.map(Value::take);
            }
            if document["spec"]["target"]["start"].is_object() {
                document["spec"]["target"]["start"]["run"] = Value::Null;
            }

            // The observed states depend on timing. `cluster job` covers the nested fields.
            if document["event"] == "status" {
                document
                    .as_object_mut()
                    .expect("an object")
                    .values_mut()
                    .for_each(|value| *value = Value::Null);
            }

            self.record_paths(&format!("{name}: "), &document, false);
        }
    }

    /// Records the path of every field in `value`. With `is_map`, the keys of `value` are recorded
    /// as `*`.
    pub(super) fn record_paths(&mut self, path: &str, value: &Value, is_map: bool) {
        match value {
            Value::Array(items) => {
                items.iter().for_each(|item| self.record_paths(&format!("{path}[]"), item, false))
            }
            Value::Object(fields) => {
                for (key, value) in fields
                    .iter()
                    .filter(|(key, _)| !TIMING_DEPENDENT_FIELDS.contains(&key.as_str()))
                {
                    let separator = if path.ends_with(' ') { "" } else { "." };
                    let path = format!("{path}{separator}{}", if is_map { "*" } else { key });
                    self.record_paths(&path, value, MAP_FIELDS.contains(&key.as_str()));
                    self.field_paths.insert(path);
                }
            }
            _ => {}
        }
    }
}
