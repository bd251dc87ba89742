//! Implements Inference Recommender jobs. Each is a cluster recommendation (a series of load tests)
//! that stores the original request.

use std::path::Path;

use api::records::Phase;
use api::units::TimeSpan;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use coordinator_core::kinds::RecordOf;
use coordinator_core::kinds::recommendation::{
    DeploymentSetting, LoadTestResult, MAX_SAMPLE_BYTES, Recommendation, RecommendationSpec,
    SampleRequests, workload_name,
};
use serde_json::{Map, Value, json};

use crate::context::{AWS_ACCOUNT_ID, ApiCaller, ApiContext, OperationCall};
use crate::error::{ApiError, Result};
use crate::resources::{ApiResource, without_tags};
use crate::values::{self, ListOperation, array_items, get_str, to_epoch_seconds};
use crate::{hosting, instances, models, registry};

/// The operations that [`handle_operation`] supports.
pub(crate) const OPERATIONS: [&str; 5] = [
    "CreateInferenceRecommendationsJob",
    "DescribeInferenceRecommendationsJob",
    "ListInferenceRecommendationsJobSteps",
    "ListInferenceRecommendationsJobs",
    "StopInferenceRecommendationsJob",
];
pub(crate) const JOB: ApiResource<Recommendation> = ApiResource {
    statuses: STATUSES,
    ..ApiResource::new("Job", "inference-recommendations-job", "InferenceRecommendationsJobs")
};
const STATUSES: &[(&str, &[Phase])] = &[
    ("COMPLETED", &[Phase::Succeeded]),
    ("FAILED", &[Phase::Failed]),
    ("IN_PROGRESS", &[Phase::Running]),
    ("PENDING", &[Phase::Queued]),
    ("STOPPED", &[Phase::Stopped]),
];
/// The instance types to test if the request lists none.
const DEFAULT_INSTANCE_TYPES: [&str; 2] = ["ml.c5.large", "ml.c5.xlarge"];
/// The environment variable that sets a container's thread count.
const THREADS_VARIABLE: &str = "OMP_NUM_THREADS";

type RecommendationRecord = RecordOf<Recommendation>;

pub(crate) async fn handle_operation(call: OperationCall<'_>) -> Result<Value> {
    let OperationCall { api, caller, operation, request } = call;
    match operation {
        "CreateInferenceRecommendationsJob" => {
            JOB.create(call, &build_spec(api, caller, request).await?).await
        }
        "ListInferenceRecommendationsJobs" => {
            // The status field has no prefix here: it is just `Status`.
            let listing = ListOperation { field_prefix: "", ..JOB.listing() };
            let mut response =
                values::list_records(api, request, &listing, |job| summarize_job(caller, &job))
                    .await?;
            let matches_filters = |job: &Value| {
                ["ModelName", "ModelPackageVersionArn"].iter().all(|field| {
                    let expected = &request[format!("{field}Equals")];
                    expected.is_null() || *expected == job[field]
                })
            };
            response[listing.list_field]
                .as_array_mut()
                .into_iter()
                .for_each(|jobs| jobs.retain(matches_filters));
            Ok(response)
        }
        "ListInferenceRecommendationsJobSteps" => {
            let name = JOB.name_from_request(request);
            let job = JOB.find(api, caller, name).await?;
            let steps = job.status.tests.iter().enumerate().map(|(index, test)| {
                let status = if test.metrics.is_some() { "COMPLETED" } else { "FAILED" };
                json!({ "StepType": "BENCHMARK", "JobName": name, "Status": status, "InferenceBenchmark": describe_benchmark(&job, index, test) })
            });
            let status_filter = &request["Status"];
            let keyed_steps = steps.enumerate().map(|(index, step)| (format!("{index:010}"), step));
            let matching_steps = keyed_steps
                .filter(|(_, it)| status_filter.is_null() || it["Status"] == *status_filter);
            values::paginate_entries(
                request,
                "Steps",
                matching_steps.collect(),
                // Ascending order, and a single page by default.
                true,
                u32::MAX.into(),
            )
        }
        _ => JOB.handle_job_operation(call, summarize_job, describe_job).await,
    }
}

async fn build_spec(
    api: &ApiContext,
    caller: &ApiCaller,
    request: &Value,
) -> Result<RecommendationSpec> {
    let input = &request["InputConfig"];
    let stopping_conditions = &request["StoppingConditions"];
    let mut container = input["ContainerConfig"].clone();
    let model = match get_str(input, "ModelPackageVersionArn") {
        "" => models::resolve_version(api, caller, get_str(input, "ModelName")).await?.to_string(),
        arn => {
            let package = registry::describe_package(api, caller, arn).await?;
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
            registry::find_package(api, caller, arn).await?.id
        }
    };

    let mut settings = build_test_settings(api, input, &container)?;
    let max_tests = input["ResourceLimit"]["MaxNumberOfTests"].as_u64();
    settings.truncate(max_tests.map_or(usize::MAX, |max_tests| max_tests as usize));

    let latency_limit = |percentile: &str| {
        let mut thresholds = array_items(&stopping_conditions["ModelLatencyThresholds"]).iter();
        thresholds.find(|it| it["Percentile"] == percentile)?["ValueInMilliseconds"]
            .as_u64()
            .map(TimeSpan::millis)
    };
    let is_supported = |it: &Value| matches!(get_str(it, "Percentile"), "P95" | "P99");
    if !array_items(&stopping_conditions["ModelLatencyThresholds"]).iter().all(is_supported) {
        return Err(ApiError::validation(
            "ModelLatencyThresholds: expected the Percentile P95 or P99",
        ));
    }

    let spec = RecommendationSpec {
        model,
        settings,
        samples: read_sample_payloads(api, &container["PayloadConfig"]).await?,
        rate: stopping_conditions["MaxInvocations"].as_f64().map(|per_minute| per_minute / 60.0),
        p99: latency_limit("P99"),
        p95: latency_limit("P95"),
        duration: TimeSpan::seconds(5),
        request: Some(without_tags(request)),
    };
    spec.validate().map(|()| spec).map_err(ApiError::validation)
}

/// Returns a single-replica test for each combination of instance type and thread count.
fn build_test_settings(
    api: &ApiContext,
    input: &Value,
    container: &Value,
) -> Result<Vec<DeploymentSetting>> {
    let mut configs = Vec::from_iter(array_items(&input["EndpointConfigurations"]).iter().cloned());
    if configs.is_empty() {
        let type_names = array_items(&container["SupportedInstanceTypes"]).iter().cloned();
        configs.extend(type_names.map(|name| json!({ "InstanceType": name })));
    }
    if configs.is_empty() {
        configs.extend(DEFAULT_INSTANCE_TYPES.map(|name| json!({ "InstanceType": name })));
    }

    let mut settings = Vec::new();
    for config in &configs {
        let ranges = || {
            array_items(&config["EnvironmentParameterRanges"]["CategoricalParameterRanges"]).iter()
        };
        values::reject_if_used(&[
            ("a load test of existing Endpoints", !input["Endpoints"].is_null()),
            (
                "a load test with a ServerlessConfig",
                !config["ServerlessConfig"].is_null()
                    || container["SupportedEndpointType"] == "Serverless",
            ),
            ("InferenceSpecificationName", !config["InferenceSpecificationName"].is_null()),
            (
                "a range for any variable other than OMP_NUM_THREADS",
                ranges().any(|it| it["Name"] != THREADS_VARIABLE),
            ),
        ])?;

        let unknown_type = || {
            ApiError::validation(format!(
                "the instance type {} is not known here",
                config["InstanceType"]
            ))
        };
        let instance = instances::from_request(api, config).ok_or_else(unknown_type)?;

        let thread_values = ranges().flat_map(|range| array_items(&range["Value"]).iter());
        let mut threads = Vec::from_iter(
            thread_values.map(|it| it.as_str().and_then(|it| it.parse().ok()).unwrap_or(0)),
        );
        threads.extend(threads.is_empty().then_some(instance.size.cpus.get()));

        let setting_for = |threads| DeploymentSetting {
            replicas: 1,
            threads,
            batch_max: None,
            instance: Some(instance.clone()),
        };
        settings.extend(threads.into_iter().map(setting_for));
    }
    Ok(settings)
}

/// Reads request bodies from the sample payload archive, skipping files that exceed the remaining
/// size budget.
async fn read_sample_payloads(api: &ApiContext, payload: &Value) -> Result<SampleRequests> {
    let uri = get_str(payload, "SamplePayloadUrl");
    let content_type = payload["SupportedContentTypes"][0].as_str();
    let Some(content_type) = content_type.filter(|_| !uri.is_empty()) else {
        return Err(ApiError::validation(
            "expected a SamplePayloadUrl and SupportedContentTypes, in the request or in the model package",
        ));
    };

    let folder = tempfile::tempdir_in(&api.options.staging_dir)?;
    hosting::download_and_unpack(&api.options, uri, folder.path()).await?;

    let mut names = Vec::new();
    let mut bodies = Vec::new();
    let mut remaining_bytes = MAX_SAMPLE_BYTES as u64;
    store::buckets::find_keys(folder.path(), "", "", &mut names)?;
    names.sort();
    let is_hidden =
        |name: &&String| Path::new(name).iter().any(|it| it.as_encoded_bytes().starts_with(b"."));
    for path in names.iter().filter(|name| !is_hidden(name)).map(|name| folder.path().join(name)) {
        // Skip symlinks, which could point to files on this host.
        let metadata = path.symlink_metadata()?;
        if let Some(bytes_left) =
            remaining_bytes.checked_sub(metadata.len() + 2).filter(|_| metadata.is_file())
        {
            bodies.push(STANDARD.encode(std::fs::read(path)?));
            remaining_bytes = bytes_left;
        }
    }

    if bodies.is_empty() {
        return Err(ApiError::validation(format!(
            "{uri} has no file of at most {MAX_SAMPLE_BYTES} bytes"
        )));
    }
    Ok(SampleRequests { content_type: content_type.into(), bodies })
}

fn summarize_job(caller: &ApiCaller, job: &RecommendationRecord) -> Map<String, Value> {
    // A job started with `cluster recommend` has no stored request.
    let fallback_request = json!({
        "JobName": job.id, "JobType": "Advanced", "RoleArn": format!("arn:aws:iam::{AWS_ACCOUNT_ID}:role/cohort"), "InputConfig": { "ModelName": job.spec.model.split(':').next() },
    });
    let request = job.spec.request.as_ref().unwrap_or(&fallback_request);
    let status = &job.status;
    let has_failed = status.phase == Phase::Failed
        || (status.phase == Phase::Succeeded && status.best.is_none());

    let extra_fields = json!({
        "JobDescription": get_str(request, "JobDescription"),
        "JobType": request["JobType"],
        "RoleArn": request["RoleArn"],
        "Status": JOB.status_for_phase(status.phase),
        "CompletionTime": status.ended_ms.map(to_epoch_seconds),
        "LastModifiedTime": to_epoch_seconds(status.ended_ms.unwrap_or(job.created_ms)),
        "FailureReason": has_failed.then_some(&status.reason),
        "ModelName": request["InputConfig"]["ModelName"],
        "ModelPackageVersionArn": request["InputConfig"]["ModelPackageVersionArn"],
    });
    JOB.summary(caller, JOB.name_from_request(request), job.created_ms, extra_fields)
}

fn describe_job(caller: &ApiCaller, job: &RecommendationRecord) -> Value {
    let mut fields = summarize_job(caller, job);
    let model = ["ModelName", "ModelPackageVersionArn"]
        .into_iter()
        .filter_map(|it| fields.remove_entry(it));
    let mut response = json!({ "InputConfig": Map::from_iter(model) });
    for (name, value) in job.spec.request.iter().filter_map(Value::as_object).flatten() {
        if ["InputConfig", "StoppingConditions"].contains(&name.as_str()) {
            response[name] = value.clone();
        }
    }

    let tests = &job.status.tests;
    // Each entry is `(test index, cost, measurements)`.
    let mut passing_tests = LoadTestResult::costs(&job.status.tests).0;
    passing_tests.retain(|(index, ..)| tests[*index].meets_targets);
    // Put the cheapest last, because the SDK deploys the last recommendation.
    passing_tests.sort_by(|a, b| b.1.total_cmp(&a.1).then(b.2.p99_ms.total_cmp(&a.2.p99_ms)));
    let recommendations = passing_tests.iter().map(|(index, ..)| {
        let mut recommendation = describe_benchmark(job, *index, &tests[*index]);
        recommendation["RecommendationId"] =
            format!("{}/{index:08}", get_str(&fields.clone().into(), "JobName")).into();
        recommendation
    });

    response["InferenceRecommendations"] = recommendations.collect();
    response.as_object_mut().into_iter().for_each(|response| response.append(&mut fields));
    response
}

fn describe_benchmark(job: &RecommendationRecord, index: usize, test: &LoadTestResult) -> Value {
    let instance =
        test.setting.instance.as_ref().map_or(instances::UNIVERSAL_INSTANCE_TYPE, |it| &it.name);
    let threads = json!({ "Key": THREADS_VARIABLE, "ValueType": "String", "Value": test.setting.threads.to_string() });
    let mut response = json!({
        "EndpointConfiguration": {
            "EndpointName": workload_name(&job.name, index), "VariantName": "test", "InstanceType": instance,
            "InitialInstanceCount": test.setting.replicas,
        },
        "ModelConfiguration": { "EnvironmentParameters": [threads] },
    });

    if let Some(measurement) = &test.metrics {
        response["Metrics"] = json!({ "MaxInvocations": (measurement.capacity * 60.0) as u64, "ModelLatency": measurement.p50_ms.ceil() as u64 });
        if let Some(price) = test.price {
            response["Metrics"]["CostPerHour"] = price.into();
            response["Metrics"]["CostPerInference"] =
                (price / 3600.0 / measurement.capacity.max(f64::MIN_POSITIVE)).into();
        }
    }
    if let Some(failure) = &test.failure {
        response["FailureReason"] = failure.as_str().into();
    }
    response
}
