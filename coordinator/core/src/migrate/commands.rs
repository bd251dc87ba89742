//! Migrates SageMaker jobs from releases up to commit 2e51e9c.
//!
//! A SageMaker job runs as a command, a workload that runs a user's command line. In those
//! releases, the command's record stored only the SageMaker request. A separate
//! `resource/command/ID` record held the job's tags and whether its results had been published to
//! their output location.

use api::records::{Phase, Workload};
use api::spec::command::CommandSpec;
use serde_json::Value;

use crate::decision::Millis;
use crate::kinds::publish::record_outcome;
use crate::leader::time_limits::used_ms;
use crate::records::Records;
use crate::transaction::{RecordKey, RecordWrite};

/// The kind of the legacy resource records.
const KIND_RESOURCE: &str = "resource";

/// Fills in a command from its request and its legacy resource record.
pub(super) fn migrate_command(
    records: &Records,
    key: &RecordKey,
    json: &[u8],
) -> serde_json::Result<Vec<RecordWrite>> {
    // Every new leader runs this for every command, so avoid parsing if possible.
    if !str::from_utf8(json).is_ok_and(|json| json.contains(r#""request":"#)) {
        return Ok(Vec::new());
    }

    let legacy_record: Workload<CommandSpec> = serde_json::from_slice(json)?;
    let CommandSpec { tags, limits, outputs, request, .. } = &legacy_record.spec;
    let is_legacy = tags.is_empty() && limits.is_empty() && outputs.is_empty();
    let Some(request) = request.clone().filter(|_| is_legacy) else { return Ok(Vec::new()) };

    let mut record = Workload {
        spec: legacy_record.spec.clone().with_request(request),
        ..legacy_record.clone()
    };
    let resource_key = RecordKey::new(KIND_RESOURCE, key.to_string());
    let legacy_resource = records.get_live(&resource_key.kind, &resource_key.id);
    let legacy_resource: Option<Value> = legacy_resource
        .map(|legacy_resource| serde_json::from_slice(&legacy_resource.json))
        .transpose()?;
    record.tags.extend(match &legacy_resource {
        Some(legacy_resource) => {
            legacy_record.spec.clone().with_request(legacy_resource["request"].clone()).tags
        }
        None => record.spec.tags.clone(),
    });

    let spec = &record.spec;
    let status = &mut record.status;
    if let Some(ended_ms) = status.ended_ms {
        let mut limits = spec.limits.iter().filter(|_| status.phase == Phase::Stopped);
        let reached_limit = limits
            .find(|(limit, span)| used_ms(**limit, status, Millis(ended_ms)) >= span.as_millis());
        status.exceeded_limit = reached_limit.map(|(limit, _)| *limit);

        let publication =
            legacy_resource.as_ref().map(|legacy_resource| &legacy_resource["state"]["published"]);
        // If the end times differ, the job was resumed after that publication.
        if let Some(publication) =
            publication.filter(|publication| publication["ended_ms"] == ended_ms)
        {
            record_outcome(
                status,
                publication["error"].as_str().map(str::to_owned),
                Millis(ended_ms),
            );
        }
    }

    if record == legacy_record {
        return Ok(Vec::new());
    }
    Ok(vec![RecordWrite::Put { key: key.clone(), json: serde_json::to_vec(&record)? }])
}

/// Deletes the legacy resource record once its command has been migrated.
pub(super) fn delete_legacy_resource(
    _: &Records,
    key: &RecordKey,
    _: &[u8],
) -> serde_json::Result<Vec<RecordWrite>> {
    Ok(vec![RecordWrite::Delete { key: key.clone() }])
}

#[cfg(test)]
mod tests {
    use api::records::JobStatus;
    use api::spec::limit::TimeLimit;
    use serde_json::json;

    use super::*;
    use crate::kinds::publish::is_unpublished;
    use crate::migrate::migrate;
    use crate::transaction::Transaction;

    /// Migrates a job that has a 5 s limit and ran for 6 s. `publication` is the publication state
    /// in its resource record.
    fn migrate_legacy_job(phase: Phase, publication: Option<Value>) -> Workload<CommandSpec> {
        let request = json!({
            "TrainingJobName": "A", "OutputDataConfig": { "S3OutputPath": "s3://b/" },
            "StoppingCondition": { "MaxRuntimeInSeconds": 5 }, "Tags": [{ "Key": "first", "Value": "" }],
        });
        let spec = json!({ "name": "a", "argv": ["x"], "ranks": 1, "request": request });
        let ended_ms = phase.is_terminal().then_some(7_000);
        let status = JobStatus { phase, started_ms: Some(1_000), ended_ms, ..JobStatus::default() };

        let put = |kind: &str, id: &str, record: Value| RecordWrite::Put {
            key: RecordKey::new(kind, id),
            json: record.to_string().into_bytes(),
        };
        let command = json!({ "id": "a", "name": "a", "spec": spec, "status": status });
        let resource = publication.map(|publication| {
            let request = json!({ "Tags": [{ "Key": "added", "Value": "1" }] });
            put(
                KIND_RESOURCE,
                "command/a",
                json!({ "request": request, "state": { "published": publication } }),
            )
        });
        let writes = [put("command", "a", command)].into_iter().chain(resource).collect();

        let mut records = Records::default();
        records.apply(1, &Transaction { writes, ..Transaction::default() });
        let (_, records) = migrate(&records).expect("readable");

        assert_eq!(migrate(&records).expect("readable").0, [], "the next leader has nothing to do");
        assert_eq!(records.count(KIND_RESOURCE), 0);
        records.read("command", "a").expect("readable").expect("there").1
    }

    #[test]
    fn only_jobs_whose_results_are_missing_are_published() {
        // `expected` is the phase after migration, and whether the results remain to be published.
        for (phase, publication, expected) in [
            (Phase::Succeeded, Some(json!({ "ended_ms": 7_000 })), (Phase::Succeeded, false)),
            (
                Phase::Succeeded,
                Some(json!({ "ended_ms": 7_000, "error": "gone" })),
                (Phase::Failed, false),
            ),
            (Phase::Stopped, Some(json!({ "ended_ms": 2_000 })), (Phase::Stopped, true)),
            (Phase::Succeeded, None, (Phase::Succeeded, true)),
            (Phase::Running, Some(Value::Null), (Phase::Running, true)),
        ] {
            let expected_tag = if publication.is_some() { "added" } else { "first" };
            let Workload { spec, status, tags, .. } = migrate_legacy_job(phase, publication);

            assert_eq!((status.phase, is_unpublished(&spec.outputs, &status)), expected);
            assert_eq!(
                status.exceeded_limit,
                (phase == Phase::Stopped).then_some(TimeLimit::SinceStart)
            );
            assert_eq!(spec.outputs[0].uri, "s3://b/A/output/model.tar.gz");
            assert_eq!(Vec::from_iter(tags.keys()), [expected_tag]);
        }
    }
}
