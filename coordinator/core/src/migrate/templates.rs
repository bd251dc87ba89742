//! Removes `parallel.reduction` and `recovery.join_behind_above` from stored templates: the
//! specifications from which pipelines, schedules, triggers and monitors start their children.
//!
//! Releases a4043d3 to 749135a6 printed these keys with `--json`, and ignored them in requests.
//! Typed specifications were stored without them. But a pipeline's steps, and the template of a
//! record such as a tuning job, are untyped JSON, and were stored as the user applied them.
//!
//! The records keep their format number, because a coordinator of release 749135a6 may still become
//! the leader during a rolling upgrade, and refuses a higher one.

use serde_json::Value;

use crate::records::Records;
use crate::retired_keys::{RETIRED_KEYS, migrate_workloads};
use crate::transaction::{RecordKey, RecordWrite};

/// The kinds that have templates, each with the JSON pointer to its template or its list of steps.
pub(super) const TEMPLATE_POINTERS: [(&str, &str); 5] = [
    ("pipeline", "/spec/definition/steps"),
    ("pipeline-copy", "/spec/definition/steps"),
    ("schedule", "/spec/run"),
    ("trigger", "/spec/target/start/run"),
    ("monitor", "/spec/on_violation"),
];

pub(super) fn migrate_record(
    _: &Records,
    key: &RecordKey,
    json: &[u8],
) -> serde_json::Result<Vec<RecordWrite>> {
    let migrated_json = migrate_templates(&key.kind, json)?;
    Ok(Vec::from_iter(migrated_json.map(|json| RecordWrite::Put { key: key.clone(), json })))
}

/// Returns a record without the retired keys in its templates, or `None` if it has none.
///
/// # Errors
/// If the record is not valid JSON.
pub fn migrate_templates(kind: &str, json: &[u8]) -> serde_json::Result<Option<Vec<u8>>> {
    let Some((_, pointer)) = TEMPLATE_POINTERS.iter().find(|(name, _)| *name == kind) else {
        return Ok(None);
    };
    // Every new leader runs this for every such record, so avoid parsing if possible.
    let text = String::from_utf8_lossy(json);
    if !RETIRED_KEYS.iter().any(|(_, key)| text.contains(*key)) {
        return Ok(None);
    }

    let stored_record: Value = serde_json::from_slice(json)?;
    let mut record = stored_record.clone();
    match record.pointer_mut(pointer) {
        // The other fields of a step, such as its `each` list, hold the user's own data.
        Some(Value::Array(steps)) => steps
            .iter_mut()
            .filter_map(|step| step.pointer_mut("/action/start/child"))
            .for_each(migrate_workloads),
        Some(template) => migrate_workloads(template),
        None => {}
    }

    if record == stored_record {
        return Ok(None);
    }
    serde_json::to_vec(&record).map(Some)
}

#[cfg(test)]
mod tests {
    use api::spec::WorkloadSpec;
    use serde_json::json;

    use super::*;
    use crate::kinds::child::ChildSpec;
    use crate::kinds::pipeline::PipelineSpec;
    use crate::kinds::tuning::TuningSpec;
    use crate::migrate::migrate;
    use crate::transaction::Transaction;

    /// Returns a job with the retired keys, as `cluster job --json` printed them.
    fn printed_job() -> Value {
        json!({
            "name": "a", "algorithm": "linear",
            "parallel": { "reduction": "deterministic", "copies": false },
            "recovery": { "join_behind_above": null, "max_failures": 7 },
        })
    }

    fn current_job() -> Value {
        json!({
            "name": "a", "algorithm": "linear",
            "parallel": { "copies": false },
            "recovery": { "max_failures": 7 },
        })
    }

    fn tuning_template(job: &Value) -> Value {
        let trial = json!({ "objective": "loss", "space": {}, "template": { "workload": job } });
        let spec =
            json!({ "definitions": [trial], "direction": "minimize", "trials": 2, "parallel": 1 });
        json!({ "kind": "tuning", "name": "search", "spec": spec })
    }

    fn pipeline_spec(child: &Value) -> Value {
        let action = json!({ "start": { "kind": "job", "child": child } });
        // The list only looks like a job: it is the user's data, and must not change.
        let step = json!({ "name": "train", "action": action, "each": [printed_job()] });
        json!({ "definition": { "steps": [step] } })
    }

    /// Stores a record, migrates it, and returns its specification.
    fn migrate_spec(kind: &str, spec: &Value) -> Value {
        let record = json!({ "id": "a", "name": "a", "spec": spec, "status": null });
        let json = record.to_string().into_bytes();
        let writes = vec![RecordWrite::Put { key: RecordKey::new(kind, "a"), json }];
        let mut records = Records::default();
        records.apply(1, &Transaction { writes, ..Transaction::default() });

        let (_, records) = migrate(&records).expect("readable");
        assert_eq!(migrate(&records).expect("readable").0, [], "the next leader has nothing to do");
        let (_, mut record) = records.read::<Value>(kind, "a").expect("readable").expect("there");
        assert_eq!(record.get("format"), None, "release 749135a6 can still read it");
        record["spec"].take()
    }

    #[test]
    fn pipeline_steps_lose_the_retired_keys_and_nothing_else() {
        let command =
            |recovery| json!({ "name": "a", "argv": ["x"], "ranks": 1, "recovery": recovery });
        for (stored, expected) in [
            (printed_job(), current_job()),
            (command(json!({ "join_behind_above": null })), command(json!({}))),
            (tuning_template(&printed_job()), tuning_template(&current_job())),
        ] {
            assert!(api::json::convert::<WorkloadSpec>(&stored).is_err());
            api::json::convert::<ChildSpec>(&expected).expect("a child");

            for kind in ["pipeline", "pipeline-copy"] {
                let spec = migrate_spec(kind, &pipeline_spec(&stored));
                assert_eq!(spec, pipeline_spec(&expected));
                api::json::convert::<PipelineSpec>(&spec).expect("a pipeline");
            }
        }
    }

    #[test]
    fn tuning_templates_of_schedules_triggers_and_monitors_lose_the_retired_keys() {
        let specs = |run: &Value| {
            [
                ("schedule", json!({ "run": run })),
                ("trigger", json!({ "target": { "start": { "run": run } } })),
                ("monitor", json!({ "on_violation": run })),
            ]
        };
        let stored_run = tuning_template(&printed_job());
        let expected_run = tuning_template(&current_job());
        assert!(api::json::convert::<TuningSpec>(&stored_run["spec"]).is_err());
        api::json::convert::<TuningSpec>(&expected_run["spec"]).expect("a tuning job");

        let migrated = specs(&stored_run).map(|(kind, spec)| (kind, migrate_spec(kind, &spec)));
        assert_eq!(migrated, specs(&expected_run));
    }
}
