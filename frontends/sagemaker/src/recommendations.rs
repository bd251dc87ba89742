//! Jobs of the Inference Recommender. Each one is a recommendation of the cluster that keeps the request.

use std::path::Path;

use api::records::Phase;
use api::units::Span;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use coordinator_core::kinds::RecordOf;
use coordinator_core::kinds::recommendation::{
    Recommendation, RecommendationSpec, SAMPLE_BYTES_MAX, Samples, Setting, Test, workload,
};
use serde_json::{Map, Value, json};

use crate::context::{ACCOUNT, Api, Call, Caller};
use crate::error::{ApiError, Result};
use crate::resources::{Resource, without_tags};
use crate::values::{self, Listing, items, seconds, text};
use crate::{hosting, instances, models, registry};

/// The operations that [`answer`] knows.
pub(crate) const OPERATIONS: [&str; 5] = [
    "CreateInferenceRecommendationsJob",
    "DescribeInferenceRecommendationsJob",
    "ListInferenceRecommendationsJobSteps",
    "ListInferenceRecommendationsJobs",
    "StopInferenceRecommendationsJob",
];
pub(crate) const JOB: Resource<Recommendation> = Resource {
    statuses: STATUSES,
    ..Resource::new("Job", "inference-recommendations-job", "InferenceRecommendationsJobs")
};
const STATUSES: &[(&str, &[Phase])] = &[
    ("COMPLETED", &[Phase::Succeeded]),
    ("FAILED", &[Phase::Failed]),
    ("IN_PROGRESS", &[Phase::Running]),
    ("PENDING", &[Phase::Queued]),
    ("STOPPED", &[Phase::Stopped]),
];
/// The types that are tried if the request names none.
const TYPES: [&str; 2] = ["ml.c5.large", "ml.c5.xlarge"];
/// The variable of a container that stands for its threads.
const THREADS: &str = "OMP_NUM_THREADS";

type Job = RecordOf<Recommendation>;

pub(crate) async fn answer(call: Call<'_>) -> Result<Value> {
    let Call { api, caller, operation, request } = call;
    match operation {
        "CreateInferenceRecommendationsJob" => {
            JOB.create(call, &spec(api, caller, request).await?).await
        }
        "ListInferenceRecommendationsJobs" => {
            // Its member is `Status`.
            let listing = Listing { noun: "", ..JOB.listing() };
            let mut reply =
                values::list(api, request, &listing, |job| summary(caller, &job)).await?;
            let is_wanted = |job: &Value| {
                ["ModelName", "ModelPackageVersionArn"].iter().all(|member| {
                    let wanted = &request[format!("{member}Equals")];
                    wanted.is_null() || *wanted == job[member]
                })
            };
            reply[listing.member]
                .as_array_mut()
                .into_iter()
                .for_each(|jobs| jobs.retain(is_wanted));
            Ok(reply)
        }
        "ListInferenceRecommendationsJobSteps" => {
            let name = JOB.name(request);
            let job = JOB.find(api, caller, name).await?;
            let steps = job.status.tests.iter().enumerate().map(|(at, test)| {
                let status = if test.measured.is_some() { "COMPLETED" } else { "FAILED" };
                json!({ "StepType": "BENCHMARK", "JobName": name, "Status": status, "InferenceBenchmark": benchmark(&job, at, test) })
            });
            let wanted = &request["Status"];
            let numbered = steps.enumerate().map(|(at, step)| (format!("{at:010}"), step));
            let all = numbered.filter(|(_, it)| wanted.is_null() || it["Status"] == *wanted);
            values::cut(request, "Steps", all.collect(), true, u32::MAX.into())
        }
        _ => JOB.answer(call, summary, description).await,
    }
}

async fn spec(api: &Api, caller: &Caller, request: &Value) -> Result<RecommendationSpec> {
    let (input, limits) = (&request["InputConfig"], &request["StoppingConditions"]);
    let mut container = input["ContainerConfig"].clone();
    let model = match text(input, "ModelPackageVersionArn") {
        "" => models::version(api, caller, text(input, "ModelName")).await?.to_string(),
        arn => {
            let package = registry::describe(api, caller, arn).await?;
            let inference = &package["InferenceSpecification"];
            if container["PayloadConfig"].is_null() {
                container["PayloadConfig"] = json!({
                    "SamplePayloadUrl": package["SamplePayloadUrl"], "SupportedContentTypes": inference["SupportedContentTypes"],
                });
            }
            if container["SupportedInstanceTypes"].is_null() {
                container["SupportedInstanceTypes"] =
                    inference["SupportedRealtimeInferenceInstanceTypes"].clone();
            }
            registry::find(api, caller, arn).await?.id
        }
    };
    let mut settings = settings(api, input, &container)?;
    let most = input["ResourceLimit"]["MaxNumberOfTests"].as_u64();
    settings.truncate(most.map_or(usize::MAX, |most| most as usize));
    let limit = |percentile: &str| {
        let mut all = items(&limits["ModelLatencyThresholds"]).iter();
        all.find(|it| it["Percentile"] == percentile)?["ValueInMilliseconds"]
            .as_u64()
            .map(Span::millis)
    };
    let is_known = |it: &Value| matches!(text(it, "Percentile"), "P95" | "P99");
    if !items(&limits["ModelLatencyThresholds"]).iter().all(is_known) {
        return Err(ApiError::validation(
            "ModelLatencyThresholds: expected the Percentile P95 or P99",
        ));
    }
    let spec = RecommendationSpec {
        model,
        settings,
        samples: samples(api, &container["PayloadConfig"]).await?,
        rate: limits["MaxInvocations"].as_f64().map(|per_minute| per_minute / 60.0),
        p99: limit("P99"),
        p95: limit("P95"),
        duration: Span::seconds(5),
        request: Some(without_tags(request)),
    };
    spec.check().map(|()| spec).map_err(ApiError::validation)
}

/// One replica on each type, with each number of threads.
fn settings(api: &Api, input: &Value, container: &Value) -> Result<Vec<Setting>> {
    let mut asked = Vec::from_iter(items(&input["EndpointConfigurations"]).iter().cloned());
    if asked.is_empty() {
        let named = items(&container["SupportedInstanceTypes"]).iter().cloned();
        asked.extend(named.map(|name| json!({ "InstanceType": name })));
    }
    if asked.is_empty() {
        asked.extend(TYPES.map(|name| json!({ "InstanceType": name })));
    }
    let mut settings = Vec::new();
    for one in &asked {
        let ranges =
            || items(&one["EnvironmentParameterRanges"]["CategoricalParameterRanges"]).iter();
        values::refuse(&[
            ("a load test of existing Endpoints", !input["Endpoints"].is_null()),
            (
                "a load test with a ServerlessConfig",
                !one["ServerlessConfig"].is_null()
                    || container["SupportedEndpointType"] == "Serverless",
            ),
            ("InferenceSpecificationName", !one["InferenceSpecificationName"].is_null()),
            (
                "a range of another variable than OMP_NUM_THREADS",
                ranges().any(|it| it["Name"] != THREADS),
            ),
        ])?;
        let unknown = || {
            ApiError::validation(format!(
                "the instance type {} is not known here",
                one["InstanceType"]
            ))
        };
        let instance = instances::of(api, one).ok_or_else(unknown)?;
        let numbers = ranges().flat_map(|range| items(&range["Value"]).iter());
        let mut threads = Vec::from_iter(
            numbers.map(|it| it.as_str().and_then(|it| it.parse().ok()).unwrap_or(0)),
        );
        threads.extend(threads.is_empty().then_some(instance.size.cpus.get()));
        let with = |threads| Setting {
            replicas: 1,
            threads,
            batch_max: None,
            instance: Some(instance.clone()),
        };
        settings.extend(threads.into_iter().map(with));
    }
    Ok(settings)
}

/// The files of an archive, as far as they fit.
async fn samples(api: &Api, payload: &Value) -> Result<Samples> {
    let (uri, content_type) =
        (text(payload, "SamplePayloadUrl"), payload["SupportedContentTypes"][0].as_str());
    let Some(content_type) = content_type.filter(|_| !uri.is_empty()) else {
        return Err(ApiError::validation(
            "expected a SamplePayloadUrl and SupportedContentTypes, in the request or in the model package",
        ));
    };
    let folder = tempfile::tempdir_in(&api.options.staging)?;
    hosting::unpack(&api.options, uri, folder.path()).await?;
    let (mut names, mut bodies, mut room) = (Vec::new(), Vec::new(), SAMPLE_BYTES_MAX as u64);
    store::buckets::find_keys(folder.path(), "", "", &mut names)?;
    names.sort();
    let is_hidden =
        |name: &&String| Path::new(name).iter().any(|it| it.as_encoded_bytes().starts_with(b"."));
    for path in names.iter().filter(|name| !is_hidden(name)).map(|name| folder.path().join(name)) {
        // A link could lead to a file of this host.
        let found = path.symlink_metadata()?;
        if let Some(left) = room.checked_sub(found.len() + 2).filter(|_| found.is_file()) {
            bodies.push(STANDARD.encode(std::fs::read(path)?));
            room = left;
        }
    }
    if bodies.is_empty() {
        return Err(ApiError::validation(format!(
            "{uri} has no file of at most {SAMPLE_BYTES_MAX} bytes"
        )));
    }
    Ok(Samples { content_type: content_type.into(), bodies })
}

fn summary(caller: &Caller, job: &Job) -> Map<String, Value> {
    // For one that `cluster recommend` has started.
    let own = json!({
        "JobName": job.id, "JobType": "Advanced", "RoleArn": format!("arn:aws:iam::{ACCOUNT}:role/cohort"), "InputConfig": { "ModelName": job.spec.model.split(':').next() },
    });
    let (request, status) = (job.spec.request.as_ref().unwrap_or(&own), &job.status);
    let has_failed = status.phase == Phase::Failed
        || (status.phase == Phase::Succeeded && status.best.is_none());
    let more = json!({
        "JobDescription": text(request, "JobDescription"),
        "JobType": request["JobType"],
        "RoleArn": request["RoleArn"],
        "Status": JOB.status(status.phase),
        "CompletionTime": status.ended_ms.map(seconds),
        "LastModifiedTime": seconds(status.ended_ms.unwrap_or(job.created_ms)),
        "FailureReason": has_failed.then_some(&status.reason),
        "ModelName": request["InputConfig"]["ModelName"],
        "ModelPackageVersionArn": request["InputConfig"]["ModelPackageVersionArn"],
    });
    JOB.summary(caller, JOB.name(request), job.created_ms, more)
}

fn description(caller: &Caller, job: &Job) -> Value {
    let mut members = summary(caller, job);
    let model = ["ModelName", "ModelPackageVersionArn"]
        .into_iter()
        .filter_map(|it| members.remove_entry(it));
    let mut reply = json!({ "InputConfig": Map::from_iter(model) });
    for (name, value) in job.spec.request.iter().filter_map(Value::as_object).flatten() {
        if ["InputConfig", "StoppingConditions"].contains(&name.as_str()) {
            reply[name] = value.clone();
        }
    }
    let (tests, mut good) = (&job.status.tests, Test::costs(&job.status.tests).0);
    good.retain(|(at, ..)| tests[*at].is_good);
    // The SDK deploys the last one.
    good.sort_by(|a, b| b.1.total_cmp(&a.1).then(b.2.p99_ms.total_cmp(&a.2.p99_ms)));
    let recommendations = good.iter().map(|(at, ..)| {
        let mut one = benchmark(job, *at, &tests[*at]);
        one["RecommendationId"] =
            format!("{}/{at:08}", text(&members.clone().into(), "JobName")).into();
        one
    });
    reply["InferenceRecommendations"] = recommendations.collect();
    reply.as_object_mut().into_iter().for_each(|reply| reply.append(&mut members));
    reply
}

fn benchmark(job: &Job, at: usize, test: &Test) -> Value {
    let instance = test.setting.instance.as_ref().map_or(instances::COMMON, |it| &it.name);
    let threads =
        json!({ "Key": THREADS, "ValueType": "String", "Value": test.setting.threads.to_string() });
    let mut reply = json!({
        "EndpointConfiguration": {
            "EndpointName": workload(&job.name, at), "VariantName": "test", "InstanceType": instance,
            "InitialInstanceCount": test.setting.replicas,
        },
        "ModelConfiguration": { "EnvironmentParameters": [threads] },
    });
    if let Some(found) = &test.measured {
        reply["Metrics"] = json!({ "MaxInvocations": (found.capacity * 60.0) as u64, "ModelLatency": found.p50_ms.ceil() as u64 });
        if let Some(price) = test.price {
            reply["Metrics"]["CostPerHour"] = price.into();
            reply["Metrics"]["CostPerInference"] =
                (price / 3600.0 / found.capacity.max(f64::MIN_POSITIVE)).into();
        }
    }
    if let Some(failure) = &test.failure {
        reply["FailureReason"] = failure.as_str().into();
    }
    reply
}
