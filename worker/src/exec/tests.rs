//! Checks that the worker and a serving replica agree on the JSON form of an `ExecPlan`, which
//! describes how to start a process.

use api::config::StoreSection;
use api::exec::ModelPlans;
use serde_json::json;

use super::ExecPlan;

/// Returns a plan with every section that a replica reads, omitting fields that have defaults.
fn worker_plan() -> ExecPlan {
    let plan = json!({
        "argv": ["serve"],
        "secrets": { "Ok": { "TOKEN": "secret" } },
        "channels": {},
        "store": StoreSection::default(),
        "module": { "name": "engine", "copies": "/copies", "environments": "/environments" },
        "model": { "cache": "/cache", "key": "models/a", "sha256": "00" },
        "network": { "rank": 0, "peers": [] },
        "container": {
            "image": { "cache": "/cache", "name": "image", "is_fresh": false },
            "start": "Command", "changes": "/changes", "is_read_only": false, "folders": [], "environment": {},
        },
        "opt_ml": {
            "job": "job", "request": null, "is_replica": true, "folder": "/ml", "pipes": [], "sharded": [],
            "is_code_copied": false, "changes": "/mounts", "rank": 0, "addresses": [], "instance_type": "local",
            "gpus": 0, "cpus": 1,
        },
    });

    serde_json::from_value(plan).expect("a valid plan")
}

#[test]
fn replica_forwards_plans_unchanged() {
    let single = json!(worker_plan());
    let chain = json!([null, worker_plan()]);

    for sent in [single, chain] {
        let received: ModelPlans = serde_json::from_str(&sent.to_string()).expect("valid plans");

        assert_eq!(json!(received), sent);
        assert_eq!(received.into_plans()[0].module_name(), Some("engine"));
    }
}
