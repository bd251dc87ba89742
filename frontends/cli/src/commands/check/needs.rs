//! Refuses work that needs GPUs which this host lacks.

use api::job::{DeviceKind, Resources};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use trainer::check::Part;

use super::part::{DRIVER_TIMEOUT, Process};
use crate::error::{CliError, Result};

/// Refuses work for this host alone if a job in it needs GPUs that the host lacks. It would wait for them for ever.
/// `work` is a job, or whatever contains jobs, such as a search or the steps of a pipeline.
pub async fn admit(work: &impl Serialize) -> Result<()> {
    let mut needs = gpu_needs(&json!(work));
    needs.dedup();
    for resources in needs {
        let said = Process::run(&Part::Admit(resources), None, DRIVER_TIMEOUT).await;
        if let Some(why) = said.failure {
            return Err(CliError::usage(format!("{why}; {}", trainer::ON_PROCESSOR)));
        }
    }
    Ok(())
}

/// The resources of the jobs on GPUs, wherever they are in a document.
fn gpu_needs(document: &Value) -> Vec<Resources> {
    let (resources, device) = (&document["resources"], DeviceKind::Cuda);
    match document {
        // In a pipeline, their numbers can be placeholders.
        _ if resources["device"] == json!(device) => {
            vec![
                Resources::deserialize(resources)
                    .unwrap_or(Resources { device, ..Default::default() }),
            ]
        }
        Value::Object(members) => members.values().flat_map(gpu_needs).collect(),
        Value::Array(all) => all.iter().flat_map(gpu_needs).collect(),
        _ => Vec::new(),
    }
}
