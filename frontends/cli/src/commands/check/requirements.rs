//! Rejects a local run if this host lacks the GPUs that it needs.

use api::job::{DeviceKind, JobResources};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use trainer::check::CheckStage;

use super::subprocess::{CheckProcess, DRIVER_TIMEOUT};
use crate::error::{CliError, Result};

/// Fails if a job in `work` needs GPUs that this host lacks, because a local run would wait for
/// them forever. `work` is a job or anything that contains jobs, such as a search or a pipeline's
/// steps.
pub async fn check_gpu_requirements(work: &impl Serialize) -> Result<()> {
    match find_gpu_problem(work).await {
        Some(reason) => Err(CliError::usage(format!("{reason}; {}", trainer::USE_CPU_HINT))),
        None => Ok(()),
    }
}

/// Returns why this host cannot run the GPU jobs in `work`.
pub async fn find_gpu_problem(work: &impl Serialize) -> Option<String> {
    let mut requirements = gpu_requirements(&json!(work));
    requirements.dedup();
    for resources in requirements {
        let output = CheckProcess::run(&CheckStage::Admit(resources), None, DRIVER_TIMEOUT).await;
        if output.failure.is_some() {
            return output.failure;
        }
    }
    None
}

/// Returns the resources of every GPU job anywhere in a JSON document.
fn gpu_requirements(document: &Value) -> Vec<JobResources> {
    let resources = &document["resources"];
    let device = DeviceKind::Cuda;
    match document {
        // In a pipeline, the resource counts can be references that are not resolved yet and so do
        // not parse. Use the default counts then.
        _ if resources["device"] == json!(device) => {
            vec![
                JobResources::deserialize(resources)
                    .unwrap_or(JobResources { device, ..Default::default() }),
            ]
        }
        Value::Object(members) => members.values().flat_map(gpu_requirements).collect(),
        Value::Array(items) => items.iter().flat_map(gpu_requirements).collect(),
        _ => Vec::new(),
    }
}
