//! Checks that no HTTP route, gRPC method or AWS-compatible operation is removed.

use std::collections::BTreeSet;
use std::fs;

use serde_json::Value;
use sha2::{Digest, Sha256};

use super::list;
use crate::common::{
    cluster_up, invoke_cli_json, new_scratch_dir, repo_path, send_http_request, spawn_cli, submit,
    write_small_job,
};

// A router cannot list its routes, so the test sends a request to each. Add new ones here.
const MODEL_SERVER_ROUTES: [&str; 8] = [
    "GET /ping",
    "GET /metrics",
    "GET /layout",
    "POST /invocations",
    "POST /v1/chat/completions",
    "POST /v1/completions",
    "GET /v1/models",
    "GET /v1/models/ID",
];
const COORDINATOR_ROUTES: [&str; 18] = [
    "GET /catalogue.json",
    "GET /open/NAME",
    "GET /v2/NAME/manifests/ID",
    "PUT /v2/NAME/manifests/ID",
    "GET /v2/NAME/blobs/ID",
    "POST /v2/NAME/blobs/uploads/",
    "GET /ping",
    "GET /metrics",
    "GET /endpoints/NAME/ping",
    "GET /endpoints/NAME/layout",
    "POST /endpoints/NAME/invocations",
    "POST /endpoints/NAME/v1/chat/completions",
    "POST /endpoints/NAME/v1/completions",
    "GET /endpoints/NAME/v1/models",
    "GET /endpoints/NAME/v1/models/ID",
    "GET /endpoints/NAME/async-invocations",
    "POST /endpoints/NAME/async-invocations",
    "GET /endpoints/NAME/async-invocations/ID",
];
/// The feature group need not exist. These requests have no token or body, so they are rejected
/// before the group is looked up.
const FEATURE_STORE_ROUTES: [&str; 5] = [
    "GET /features/GROUP/records",
    "PUT /features/GROUP/records",
    "DELETE /features/GROUP/records",
    "POST /features/GROUP/read",
    "POST /features/GROUP/flush",
];
/// MLflow's routes: a method, and paths below `/api/2.0/`.
const MLFLOW_ROUTES: [(&str, &str); 5] = [
    (
        "GET",
        "mlflow/experiments/get mlflow/experiments/get-by-name mlflow/experiments/search mlflow/runs/get \
         mlflow/metrics/get-history mlflow/metrics/get-history-bulk mlflow/metrics/get-history-bulk-interval \
         mlflow/artifacts/list mlflow/logged-models/ID mlflow/logged-models/ID/artifacts/directories \
         mlflow-artifacts/artifacts mlflow-artifacts/artifacts/PATH mlflow/registered-models/get \
         mlflow/registered-models/search mlflow/registered-models/get-latest-versions mlflow/registered-models/alias \
         mlflow/model-versions/get mlflow/model-versions/get-download-uri mlflow/model-versions/search",
    ),
    (
        "POST",
        "mlflow/experiments/create mlflow/experiments/search mlflow/experiments/update mlflow/experiments/delete \
         mlflow/experiments/restore mlflow/experiments/set-experiment-tag mlflow/experiments/delete-experiment-tag \
         mlflow/experiments/search-datasets mlflow/runs/create mlflow/runs/search mlflow/runs/update \
         mlflow/runs/delete mlflow/runs/restore mlflow/runs/log-metric mlflow/runs/log-parameter mlflow/runs/set-tag \
         mlflow/runs/delete-tag mlflow/runs/log-batch mlflow/runs/log-inputs mlflow/runs/outputs \
         mlflow/runs/log-model mlflow/logged-models mlflow/logged-models/search mlflow/logged-models/ID/params \
         mlflow/registered-models/create mlflow/registered-models/rename mlflow/registered-models/set-tag \
         mlflow/registered-models/get-latest-versions mlflow/registered-models/alias mlflow/model-versions/create \
         mlflow/model-versions/transition-stage mlflow/model-versions/set-tag",
    ),
    ("PUT", "mlflow-artifacts/artifacts/PATH"),
    (
        "PATCH",
        "mlflow/logged-models/ID mlflow/logged-models/ID/tags mlflow/registered-models/update mlflow/model-versions/update",
    ),
    (
        "DELETE",
        "mlflow/logged-models/ID mlflow/logged-models/ID/tags/KEY mlflow-artifacts/artifacts/PATH \
         mlflow/registered-models/delete mlflow/registered-models/delete-tag mlflow/registered-models/alias \
         mlflow/model-versions/delete mlflow/model-versions/delete-tag",
    ),
];
/// The routes are ordered so that each request succeeds.
const S3_ROUTES: [&str; 6] = [
    "GET /",
    "PUT /BUCKET",
    "PUT /BUCKET/KEY",
    "GET /BUCKET/KEY",
    "GET /BUCKET",
    "DELETE /BUCKET/KEY",
];
/// The operations of AWS services other than SageMaker, whose operations come from its API model.
const AWS_OPERATIONS: [(&str, &str); 9] = [
    ("codebuild", "BatchGetBuilds CreateProject DeleteProject StartBuild"),
    ("athena", "GetQueryExecution GetQueryResults StartQueryExecution StopQueryExecution"),
    ("logs", "DescribeLogStreams FilterLogEvents GetLogEvents"),
    (
        "monitoring",
        "GetMetricData GetMetricStatistics ListMetrics ListTagsForResource TagResource UntagResource",
    ),
    (
        "application-autoscaling",
        "DeleteScalingPolicy DeleteScheduledAction DeregisterScalableTarget DescribeScalableTargets \
         DescribeScalingActivities DescribeScalingPolicies DescribeScheduledActions PutScalingPolicy \
         PutScheduledAction RegisterScalableTarget ListTagsForResource TagResource UntagResource",
    ),
    (
        "ecr",
        "BatchDeleteImage CreateRepository DeleteRepository DescribeImages DescribeRepositories \
         GetAuthorizationToken ListImages SetRepositoryPolicy ListTagsForResource TagResource UntagResource",
    ),
    ("sns", "CreateTopic DeleteTopic"),
    ("sts", "GetCallerIdentity"),
    (
        "iam",
        "GetRole SimulatePrincipalPolicy CreateRole DeleteRole AttachRolePolicy DetachRolePolicy PutRolePolicy \
         DeleteRolePolicy ListAttachedRolePolicies CreatePolicy DeletePolicy ListRolePolicies ListRoleTags \
         ListInstanceProfilesForRole GetRolePolicy TagRole UntagRole UpdateRole UpdateRoleDescription \
         UpdateAssumeRolePolicy PutRolePermissionsBoundary DeleteRolePermissionsBoundary GetPolicy GetPolicyVersion \
         ListPolicyVersions ListPolicyTags CreatePolicyVersion SetDefaultPolicyVersion DeletePolicyVersion TagPolicy \
         UntagPolicy",
    ),
];

fn hmac_sha256(key: &[u8], message: &str) -> Vec<u8> {
    let padded_key = |pad: u8| (0..64).map(|i| key.get(i).unwrap_or(&0) ^ pad).collect::<Vec<u8>>();
    assert!(key.len() <= 64);
    let inner = Sha256::new().chain_update(padded_key(0x36)).chain_update(message).finalize();
    Sha256::new().chain_update(padded_key(0x5c)).chain_update(inner).finalize().to_vec()
}

/// Sends a SigV4-signed request, using the credentials from `cluster env`.
fn send_signed_request(
    address: &str,
    credentials: &Value,
    service: &str,
    operation: &str,
    route: &str,
) -> (u16, String) {
    let (method, path) = route.split_once(' ').expect("a method and a path");
    let credential = |name: &str| credentials[name].as_str().expect("a key");
    let uses_query_protocol = ["sns", "sts", "iam"].contains(&service);
    let body = match service {
        "s3" => String::new(),
        _ if uses_query_protocol => format!("Action={operation}"),
        _ => "{}".to_owned(),
    };

    let now = chrono::DateTime::<chrono::Utc>::from(std::time::SystemTime::now());
    let time = now.format("%Y%m%dT%H%M%SZ").to_string();
    let scope = format!("{}/us-east-1/{service}/aws4_request", &time[..8]);
    let signed_headers = "host;x-amz-content-sha256;x-amz-date;x-amz-target";
    let digest = |text: &str| api::hex(Sha256::digest(text));
    let headers = format!(
        "x-amz-content-sha256:{}\nx-amz-date:{time}\nx-amz-target:Api.{operation}\n",
        digest(&body)
    );

    let canonical_request = format!(
        "{method}\n{path}\n\nhost:{address}\n{headers}\n{signed_headers}\n{}",
        digest(&body)
    );
    let string_to_sign =
        format!("AWS4-HMAC-SHA256\n{time}\n{scope}\n{}", digest(&canonical_request));
    let secret = format!("AWS4{}", credential("AWS_SECRET_ACCESS_KEY")).into_bytes();
    let secret = if secret.len() > 64 { Sha256::digest(secret).to_vec() } else { secret };
    let signature = scope
        .split('/')
        .chain([&*string_to_sign])
        .fold(secret, |key, part| hmac_sha256(&key, part));

    let headers = format!(
        "{}authorization: AWS4-HMAC-SHA256 Credential={}/{scope}, SignedHeaders={signed_headers}, Signature={}\r\n",
        headers.replace('\n', "\r\n"),
        credential("AWS_ACCESS_KEY_ID"),
        api::hex(signature)
    );
    send_http_request(address, route, &headers, body.as_bytes())
}

fn has_operation(
    address: &str,
    credentials: &Value,
    service: &str,
    operation: &str,
    path: &str,
) -> bool {
    let (status, response) =
        send_signed_request(address, credentials, service, operation, &format!("POST {path}"));
    assert!(status != 403 && !response.contains("Signature"), "{operation}: {status} {response}");
    !response.contains("UnknownOperation") && !response.contains("InvalidAction")
}

/// Lists the methods in the `.proto` files from which the servers are generated.
fn grpc_methods() -> Vec<String> {
    let mut methods = Vec::new();
    for file in fs::read_dir(repo_path("api/proto")).expect("a folder").flatten() {
        let text = fs::read_to_string(file.path()).expect("a file");
        let mut service = "";
        for line in text.lines().map(str::trim) {
            if let Some(rest) = line.strip_prefix("service ") {
                service = rest.trim_end_matches([' ', '{']);
            } else if let Some(method) = line.strip_prefix("rpc ") {
                methods.push(format!("grpc {service}.{}", method.trim_end_matches(';')));
            }
        }
    }
    methods
}

#[test]
fn no_route_disappears() {
    let folder = new_scratch_dir();
    let dir = folder.join("cluster");
    let cluster_process = cluster_up(&dir, &[]);
    submit(&write_small_job(&folder, ""), &dir, &["stop.max_steps=1"]).finish().expect_code(0);
    let endpoint = invoke_cli_json(&dir, &["deploy", "small"]).expect_code(0).last_json();
    let url = endpoint["url"].as_str().expect("a URL");
    let coordinator_address = url.split('/').nth(2).expect("an address");

    let mut server_process = spawn_cli(&dir, &["serve", "small", "--listen", "127.0.0.1:0"]);
    let serving_event = server_process.wait_for("the server", |event| event["event"] == "serving");
    let server_address = serving_event["address"].as_str().expect("an address");

    let mut available_routes: BTreeSet<String> = grpc_methods().into_iter().collect();
    let has_route = |address, route: &str| {
        let (status, body) = send_http_request(address, &route.replace("NAME", "small"), "", b"");
        ![404, 405].contains(&status) || body.contains("the model has no layout")
    };
    for (name, address, routes) in [
        ("serve", server_address, &MODEL_SERVER_ROUTES[..]),
        ("coordinator", coordinator_address, &COORDINATOR_ROUTES),
    ] {
        assert!(!has_route(address, "DELETE /endpoints/NAME/ping"), "{name} accepts anything");
        let routes = routes.iter().filter(|route| has_route(address, route));
        available_routes.extend(routes.map(|route| format!("http {name} {route}")));

        let (_, metrics) = send_http_request(address, "GET /metrics", "", b"");
        let metrics = metrics.lines().filter_map(|line| line.strip_prefix("# TYPE "));
        available_routes.extend(metrics.map(|metric| format!("http {name} GET /metrics {metric}")));
    }

    assert!(
        !has_route(coordinator_address, "PUT /api/2.0/mlflow/runs/get"),
        "MLflow's API accepts anything"
    );
    let routes = MLFLOW_ROUTES.iter().flat_map(|(method, paths)| {
        paths.split(' ').map(move |path| format!("{method} /api/2.0/{path}"))
    });
    let probes = ["GET /health", "GET /version", "GET /api/3.0/mlflow/server-info"];
    for route in routes.chain(probes.into_iter().chain(FEATURE_STORE_ROUTES).map(String::from)) {
        assert!(has_route(coordinator_address, &route), "{route} is gone");
        available_routes.insert(format!("http coordinator {route}"));
    }

    let credentials = invoke_cli_json(&dir, &["env", "--user", "user"]).expect_code(0).last_json();
    let api_model =
        fs::read(repo_path("frontends/sagemaker/src/api-model.json")).expect("the model");
    let api_model: Value = serde_json::from_slice(&api_model).expect("JSON");
    let sagemaker_operations = api_model["operations"].as_object().expect("operations").keys();
    let sagemaker_operations = sagemaker_operations.map(|name| ("sagemaker", name.as_str(), "/"));
    let other_operations = AWS_OPERATIONS
        .iter()
        .flat_map(|(service, names)| names.split(' ').map(|name| (*service, name, "/")));
    let invoke = ("sagemaker", "InvokeEndpoint", "/endpoints/small/invocations");
    let stream_path = "/endpoints/small/invocations-response-stream";
    let invoke_stream = ("sagemaker", "InvokeEndpointWithResponseStream", stream_path);
    let invoke_async = ("sagemaker", "InvokeEndpointAsync", "/endpoints/small/async-invocations");
    let put_metrics = ("sagemaker", "BatchPutMetrics", "/BatchPutMetrics");
    let get_metrics = ("sagemaker", "BatchGetMetrics", "/BatchGetMetrics");

    for (service, operation, path) in sagemaker_operations.chain(other_operations).chain([
        invoke,
        invoke_stream,
        invoke_async,
        put_metrics,
        get_metrics,
    ]) {
        if has_operation(coordinator_address, &credentials, service, operation, path) {
            available_routes.insert(format!("aws {service} {operation}"));
        }
    }

    for route in S3_ROUTES {
        let (status, _) = send_signed_request(
            coordinator_address,
            &credentials,
            "s3",
            "",
            &route.replace("BUCKET", "cohort"),
        );
        if status < 300 {
            available_routes.insert(format!("aws s3 {route}"));
        }
    }

    for (service, _) in AWS_OPERATIONS {
        assert!(
            !has_operation(coordinator_address, &credentials, service, "Nothing", "/"),
            "{service} accepts anything"
        );
    }

    server_process.stop();
    cluster_process.stop();
    list::assert_items_match("route", &available_routes);
}
