//! Builds the request that deploys a model.

use coordinator_core::kinds::endpoint::{Count, Edit};
use serde_json::Value;

/// Lets an endpoint serve a model, and keeps its other settings.
pub fn deployment(model: String, replicas: Option<Count>, capture: Option<Value>) -> Edit {
    let serving = capture.map(|it| ("capture".to_owned(), it)).into_iter().collect();
    let (listen, target_requests, targets, gpus, caution) = Default::default();
    Edit::Deploy { model, listen, replicas, target_requests, targets, gpus, serving, caution }
}
