//! Rejects local work that needs GPUs that this host lacks.

use api::job::{DeviceKind, Resources};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use trainer::check::Part;

use super::part::{DRIVER_TIMEOUT, Process};
use crate::error::{CliError, Result};

/// Fails if a job in `work` needs GPUs that this host lacks, because a local run would wait for
/// them forever. `work` is a job or anything that contains jobs, such as a search or a pipeline's
/// steps.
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

/// Returns the resources of every GPU job anywhere in a JSON document.
fn gpu_needs(document: &Value) -> Vec<Resources> {
    let (resources, device) = (&document["resources"], DeviceKind::Cuda);
    match document {
        // In a pipeline, the counts can be placeholders that do not parse. Use the defaults then.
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
