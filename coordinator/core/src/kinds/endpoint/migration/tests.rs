//! Tests the migration of endpoint records written at commit 2e51e9c, in each state. In that
//! format, `former` is the previous configuration or model, and `wanted` lists the desired
//! variants.

use super::*;
use crate::migrate::migrate;
use crate::transaction::Transaction;

/// Builds the writes for a workload with one ready replica, and for its name record.
fn legacy_workload(
    name: &str,
    id: &str,
    phase: &str,
    model: &str,
    previous_model: Value,
) -> Vec<RecordWrite> {
    let spec = json!({ "name": name, "model": model, "listen": "0.0.0.0:0" });
    let status = json!({
        "phase": phase, "generation": 1, "started_ms": 1, "former": previous_model, "replicas": { "0": "127.0.0.1:80" },
        "gang": [{ "rank": 0, "worker": "w1", "model": model }],
    });
    let record = json!({ "id": id, "name": name, "owner": "ann", "spec": spec, "status": status });
    let name_record = put_record(KIND_NAME, &format!("endpoint/{name}"), &json!({ "newest": id }));
    vec![put_record("endpoint", id, &record).expect("JSON"), name_record.expect("JSON")]
}

fn legacy_variant(name: &str, workload: &str, model: &str) -> Value {
    json!({ "name": name, "endpoint": workload, "model": model, "weight": 2.0, "replicas": 1 })
}

/// Migrates the records, and returns the endpoint `web` together with all records.
fn run_migration(writes: Vec<RecordWrite>) -> (EndpointRecord, Records) {
    let mut records = Records::default();
    records.apply(1, &Transaction { writes, ..Transaction::default() });
    let (_, records) = migrate(&records).expect("valid");
    assert_eq!(migrate(&records).expect("valid").0, [], "a second leader finds nothing to do");
    assert_eq!(records.list_live("resource", "").count(), 0);
    (records.read(KIND_ENDPOINT, "web").expect("valid").expect("recorded").1, records)
}

/// Migrates a SageMaker endpoint with the variant `a`, after adding `extra_fields` to its state.
fn migrate_sagemaker_state(extra_fields: &Value) -> (EndpointRecord, Records) {
    let mut state = json!({ "status": "Updating", "config": "c", "variants": [legacy_variant("a", "web", "m:1")] });
    extra_fields
        .as_object()
        .expect("members")
        .iter()
        .for_each(|(name, value)| state[name] = value.clone());
    let request = json!({ "EndpointName": "Web", "Tags": [{ "Key": "team", "Value": "x" }] });
    let record = json!({ "request": request, "state": state, "created_ms": 5, "modified_ms": 6 });

    run_migration(
        [
            legacy_workload("web", "web", "running", "m:1", Value::Null),
            legacy_workload("web--2", "web--2-9", "running", "n:1", Value::Null),
            vec![put_record("resource", "Endpoint/web", &record).expect("JSON")],
        ]
        .concat(),
    )
}

fn parent_id(records: &Records, name: &str) -> String {
    let child = live_replicas(records, &name.parse().expect("a name")).expect("it still runs");
    assert_eq!((child.status.generation.0, child.status.replicas.len()), (1, 1));
    child.parent.expect("a parent").id
}

#[test]
fn deployed_workload_gets_an_endpoint_with_its_previous_model() {
    let previous_model = json!(["m:1", api::protocol::events::ModelArtifact::default()]);
    let ended_workload = legacy_workload("web", "web", "stopped", "m:1", Value::Null);
    let (endpoint, records) = run_migration(
        [ended_workload, legacy_workload("web", "web-7", "running", "m:2", previous_model)]
            .concat(),
    );

    let models: Vec<_> =
        endpoint.status.all_variants().map(|it| it.spec.model.to_string()).collect();
    assert_eq!(models, ["m:1", "m:2"]);
    assert_eq!((endpoint.owner.as_str(), records.count(KIND_REPLICAS)), ("ann", 2));
    assert_eq!(parent_id(&records, "web"), "web");
}

#[test]
fn sagemaker_endpoint_keeps_its_name_tags_and_scaling() {
    let tracking = json!({ "TargetValue": 7.0, "ScaleOutCooldown": 1, "ScaleInCooldown": 2, "DisableScaleIn": true });
    let policy =
        json!({ "name": "p", "tracking": tracking, "created_ms": 4, "requests": [[1, 2]] });
    let target = json!({ "min": 1, "max": 4, "in_suspended": true, "out_suspended": false, "created_ms": 3, "policy": policy });
    let (endpoint, records) =
        migrate_sagemaker_state(&json!({ "status": "InService", "scaling": { "a": target } }));

    assert_eq!(
        (endpoint.spec.title.as_deref(), endpoint.tags["team"].as_str()),
        (Some("Web"), "x")
    );
    assert_eq!((endpoint.status.phase, endpoint.status.is_changing()), (Phase::Running, false));

    let name = "p".to_owned();
    let created_ms = Some(4);
    let policies = vec![TargetPolicy {
        name,
        target: 7.0,
        out_cooldown: 1,
        in_cooldown: 2,
        disable_scale_in: true,
        created_ms,
        ..TargetPolicy::default()
    }];
    let expected = ScalingConfig {
        min: 1,
        max: 4,
        scale_in_suspended: true,
        scale_out_suspended: false,
        policies,
        created_ms: Some(3),
        ..ScalingConfig::default()
    };
    assert_eq!(endpoint.spec.scaling["a"], expected);
    // No variant uses the workload `web--2`, so it gets an endpoint of its own.
    assert_eq!([parent_id(&records, "web"), parent_id(&records, "web--2")], ["web", "web--2"]);
}

#[test]
fn change_in_progress_resumes_from_any_step() {
    let states = |endpoint: &EndpointRecord| -> Vec<_> {
        endpoint.status.all_variants().map(|it| it.state).collect()
    };
    let submitted = VariantState::Submitted;
    let pending = VariantState::Pending;
    let (before_import, _) = migrate_sagemaker_state(&json!({ "former": "b" }));
    assert_eq!(
        (states(&before_import), before_import.status.config),
        (vec![submitted], Some("b".into()))
    );
    assert!(
        before_import
            .status
            .failure
            .is_some_and(|failure| failure.ends_with("update the endpoint again"))
    );

    let other_variants = json!([legacy_variant("b", "web--2", "n:1")]);
    let (deployed, records) =
        migrate_sagemaker_state(&json!({ "wanted": other_variants, "is_deployed": true }));
    assert_eq!(
        (states(&deployed), parent_id(&records, "web--2")),
        (vec![submitted; 2], "web".into())
    );

    let (failed, records) =
        migrate_sagemaker_state(&json!({ "wanted": other_variants, "failure": "no weights" }));
    assert_eq!((states(&failed), parent_id(&records, "web--2")), (vec![pending], "web".into()));

    let (switched, _) = migrate_sagemaker_state(
        &json!({ "wanted": [legacy_variant("a", "web", "m:1")], "replaced": other_variants }),
    );
    assert_eq!(
        (states(&switched), json!(switched.status.replaced_workloads)),
        (vec![submitted], json!(["web--2"]))
    );

    assert_eq!(
        migrate_sagemaker_state(&json!({ "status": "Deleting" })).0.desired_state,
        DesiredState::Stopped
    );
}
