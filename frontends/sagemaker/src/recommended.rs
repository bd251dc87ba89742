//! The member `DeploymentRecommendation` of a model: what a load test has found, or else what its size needs.

use api::protocol::query::{Condition, Operator};
use coordinator_core::kinds::model::{self, Model, State};
use coordinator_core::kinds::recommendation::{Recommendation, Test};
use coordinator_core::kinds::{Kind, RecordOf};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use crate::context::Api;
use crate::error::Result;
use crate::values::text;
use crate::{hosting, instances};

/// As many as AWS gives.
const RECOMMENDATIONS_MAX: usize = 3;
/// The types of which one is chosen by its memory.
const FAMILY: &str = "ml.m5.";
/// The variable of a container that stands for its threads.
pub(crate) const THREADS: &str = "OMP_NUM_THREADS";

type Job = RecordOf<Recommendation>;

/// `described`: the other members of the answer to `DescribeModel`.
pub(crate) async fn deployment(
    api: &Api,
    model: &RecordOf<Model>,
    described: &Value,
) -> Result<Value> {
    let (status, mut all) = match model::state(model) {
        State::Importing => ("IN_PROGRESS", Vec::new()),
        State::Failed(_) => ("NOT_APPLICABLE", Vec::new()),
        State::Ready(files) => {
            let mut all = measured(api, model).await?;
            // The files of the other models are not known.
            if all.is_empty() && files.fact.many.is_none() && !is_for_gpus(described) {
                // The files, and what is loaded from them.
                let fitting = instances::smallest(api, FAMILY, files.fact.bytes.saturating_mul(2));
                all.extend(fitting.map(|name| json!({ "InstanceType": name, "Environment": {} })));
            }
            (if all.is_empty() { "NOT_APPLICABLE" } else { "COMPLETED" }, all)
        }
    };
    for one in &mut all {
        // The SDK looks it up again when it deploys, so an id must not come to mean another setting.
        let digest = api::hex(&Sha256::digest(one.to_string())[..4]);
        one["RecommendationId"] = format!("{}/{digest}", text(described, "ModelName")).into();
    }
    Ok(json!({ "RecommendationStatus": status, "RealTimeInferenceRecommendations": all }))
}

/// The good instance types of the newest load test that has found any, the cheapest first.
async fn measured(api: &Api, model: &RecordOf<Model>) -> Result<Vec<Value>> {
    let filter = vec![Condition::new("model", Operator::Equal, model.id.as_str())];
    let mut jobs = api.client.records::<Job>(Recommendation::NAME, filter).await?;
    // A deleted model can have had the same id.
    jobs.retain(|job| job.created_ms >= model.created_ms && job.status.ended_ms.is_some());
    jobs.sort_by_key(|job| job.created_ms);
    let settings = |job: &Job| {
        let tests = &job.status.tests;
        let found = good(tests).into_iter().rev().filter_map(|at| {
            let setting = &tests[at].setting;
            let (instance, threads) = (setting.instance.as_ref()?, setting.threads.to_string());
            Some(json!({ "InstanceType": instance.name, "Environment": { THREADS: threads } }))
        });
        Vec::from_iter(found.take(RECOMMENDATIONS_MAX))
    };
    Ok(jobs.iter().rev().map(settings).find(|all| !all.is_empty()).unwrap_or_default())
}

/// The places of the tests that are good enough, the cheapest last.
pub(crate) fn good(tests: &[Test]) -> Vec<usize> {
    let mut good = Test::costs(tests).0;
    good.retain(|(at, ..)| tests[*at].is_good);
    good.sort_by(|a, b| b.1.total_cmp(&a.1).then(b.2.p99_ms.total_cmp(&a.2.p99_ms)));
    good.into_iter().map(|(at, ..)| at).collect()
}

/// AWS's images say it in their tags.
fn is_for_gpus(described: &Value) -> bool {
    let containers = hosting::containers(described).unwrap_or_default();
    containers.iter().any(|it| ["-gpu", "-cu1"].iter().any(|mark| text(it, "Image").contains(mark)))
}
