//! Builds the request that deploys a model.

use coordinator_core::kinds::endpoint::{EndpointEdit, ReplicaCount};
use serde_json::Value;

/// Builds an edit that makes an endpoint serve `model` and leaves its other settings unchanged.
pub fn deploy_edit(
    model: String,
    replicas: Option<ReplicaCount>,
    capture: Option<Value>,
) -> EndpointEdit {
    let serving = capture.map(|it| ("capture".to_owned(), it)).into_iter().collect();
    let (listen, target_requests, targets, gpus, trial_mode) = Default::default();
    EndpointEdit::Deploy {
        model,
        listen,
        replicas,
        target_requests,
        targets,
        gpus,
        serving,
        trial_mode,
    }
}
