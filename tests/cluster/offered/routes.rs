//! The routes of HTTP, gRPC and SageMaker's API.

use std::collections::BTreeSet;
use std::fs;

use serde_json::Value;
use sha2::{Digest, Sha256};

use super::list;
use crate::common::{ask_json, http, repository, scratch, small_job, start, submit, up};

// A router cannot list its routes, so the test sends a request to each. Add new ones here.
const SERVE: [&str; 8] = [
    "GET /ping",
    "GET /metrics",
    "GET /layout",
    "POST /invocations",
    "POST /v1/chat/completions",
    "POST /v1/completions",
    "GET /v1/models",
    "GET /v1/models/ID",
];
const COORDINATOR: [&str; 18] = [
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
/// Without a token or a body, these are refused before their group is looked for.
const FEATURES: [&str; 5] = [
    "GET /features/GROUP/records",
    "PUT /features/GROUP/records",
    "DELETE /features/GROUP/records",
    "POST /features/GROUP/read",
    "POST /features/GROUP/flush",
];
/// MLflow's routes: a method, and paths below `/api/2.0/`.
const MLFLOW: [(&str, &str); 5] = [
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
/// In an order in which each succeeds.
const S3: [&str; 6] = [
    "GET /",
    "PUT /BUCKET",
    "PUT /BUCKET/KEY",
    "GET /BUCKET/KEY",
    "GET /BUCKET",
    "DELETE /BUCKET/KEY",
];
/// The operations of other services than SageMaker, whose model lists its own.
const AWS: [(&str, &str); 9] = [
    ("codebuild", "BatchGetBuilds CreateProject DeleteProject StartBuild"),
    ("athena", "GetQueryExecution GetQueryResults StartQueryExecution StopQueryExecution"),
    ("logs", "DescribeLogStreams FilterLogEvents GetLogEvents"),
    ("monitoring", "GetMetricData GetMetricStatistics ListMetrics"),
    (
        "application-autoscaling",
        "DeleteScalingPolicy DeleteScheduledAction DeregisterScalableTarget DescribeScalableTargets \
         DescribeScalingActivities DescribeScalingPolicies DescribeScheduledActions PutScalingPolicy \
         PutScheduledAction RegisterScalableTarget",
    ),
    (
        "ecr",
        "BatchDeleteImage CreateRepository DeleteRepository DescribeImages DescribeRepositories \
         GetAuthorizationToken ListImages SetRepositoryPolicy",
    ),
    ("sns", "CreateTopic DeleteTopic"),
    ("sts", "GetCallerIdentity"),
    (
        "iam",
        "GetRole SimulatePrincipalPolicy CreateRole DeleteRole AttachRolePolicy DetachRolePolicy PutRolePolicy \
         DeleteRolePolicy ListAttachedRolePolicies CreatePolicy DeletePolicy",
    ),
];

fn hmac(key: &[u8], text: &str) -> Vec<u8> {
    let padded = |pad: u8| (0..64).map(|i| key.get(i).unwrap_or(&0) ^ pad).collect::<Vec<u8>>();
    assert!(key.len() <= 64);
    let inner = Sha256::new().chain_update(padded(0x36)).chain_update(text).finalize();
    Sha256::new().chain_update(padded(0x5c)).chain_update(inner).finalize().to_vec()
}

/// Sends a request that is signed with the keys of `cluster env`.
fn signed(
    address: &str,
    keys: &Value,
    service: &str,
    operation: &str,
    route: &str,
) -> (u16, String) {
    let (method, path) = route.split_once(' ').expect("a method and a path");
    let key = |name: &str| keys[name].as_str().expect("a key");
    let is_query = ["sns", "sts", "iam"].contains(&service);
    let body = match service {
        "s3" => String::new(),
        _ if is_query => format!("Action={operation}"),
        _ => "{}".to_owned(),
    };
    let now = chrono::DateTime::<chrono::Utc>::from(std::time::SystemTime::now());
    let time = now.format("%Y%m%dT%H%M%SZ").to_string();
    let (scope, signed) = (
        format!("{}/us-east-1/{service}/aws4_request", &time[..8]),
        "host;x-amz-content-sha256;x-amz-date;x-amz-target",
    );
    let digest = |text: &str| api::hex(Sha256::digest(text));
    let headers = format!(
        "x-amz-content-sha256:{}\nx-amz-date:{time}\nx-amz-target:Api.{operation}\n",
        digest(&body)
    );
    let request =
        format!("{method}\n{path}\n\nhost:{address}\n{headers}\n{signed}\n{}", digest(&body));
    let text = format!("AWS4-HMAC-SHA256\n{time}\n{scope}\n{}", digest(&request));
    let secret = format!("AWS4{}", key("AWS_SECRET_ACCESS_KEY")).into_bytes();
    let secret = if secret.len() > 64 { Sha256::digest(secret).to_vec() } else { secret };
    let signature = scope.split('/').chain([&*text]).fold(secret, |key, part| hmac(&key, part));
    let headers = format!(
        "{}authorization: AWS4-HMAC-SHA256 Credential={}/{scope}, SignedHeaders={signed}, Signature={}\r\n",
        headers.replace('\n', "\r\n"),
        key("AWS_ACCESS_KEY_ID"),
        api::hex(signature)
    );
    http(address, route, &headers, body.as_bytes())
}

fn has_operation(address: &str, keys: &Value, service: &str, operation: &str, path: &str) -> bool {
    let (status, answer) = signed(address, keys, service, operation, &format!("POST {path}"));
    assert!(status != 403 && !answer.contains("Signature"), "{operation}: {status} {answer}");
    !answer.contains("UnknownOperation") && !answer.contains("InvalidAction")
}

/// The methods in the files from which the servers are generated.
fn grpc_methods() -> Vec<String> {
    let mut methods = Vec::new();
    for file in fs::read_dir(repository("api/proto")).expect("a folder").flatten() {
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
    let folder = scratch();
    let dir = folder.join("cluster");
    let up = up(&dir, &[]);
    submit(&small_job(&folder, ""), &dir, &["stop.max_steps=1"]).finish().expect_code(0);
    let endpoint = ask_json(&dir, &["deploy", "small"]).expect_code(0).last_json();
    let url = endpoint["url"].as_str().expect("a URL");
    let coordinator = url.split('/').nth(2).expect("an address");
    let mut serve = start(&dir, &["serve", "small", "--listen", "127.0.0.1:0"]);
    let serving = serve.wait_for("the server", |event| event["event"] == "serving");
    let server = serving["address"].as_str().expect("an address");

    let mut found: BTreeSet<String> = grpc_methods().into_iter().collect();
    let has_route = |address, route: &str| {
        let (status, body) = http(address, &route.replace("NAME", "small"), "", b"");
        ![404, 405].contains(&status) || body.contains("the model has no layout")
    };
    for (name, address, routes) in
        [("serve", server, &SERVE[..]), ("coordinator", coordinator, &COORDINATOR)]
    {
        assert!(!has_route(address, "DELETE /endpoints/NAME/ping"), "{name} accepts anything");
        let routes = routes.iter().filter(|route| has_route(address, route));
        found.extend(routes.map(|route| format!("http {name} {route}")));
        let (_, metrics) = http(address, "GET /metrics", "", b"");
        let metrics = metrics.lines().filter_map(|line| line.strip_prefix("# TYPE "));
        found.extend(metrics.map(|metric| format!("http {name} GET /metrics {metric}")));
    }
    assert!(
        !has_route(coordinator, "PUT /api/2.0/mlflow/runs/get"),
        "MLflow's API accepts anything"
    );
    let routes = MLFLOW.iter().flat_map(|(method, paths)| {
        paths.split(' ').map(move |path| format!("{method} /api/2.0/{path}"))
    });
    let probes = ["GET /health", "GET /version", "GET /api/3.0/mlflow/server-info"];
    for route in routes.chain(probes.into_iter().chain(FEATURES).map(String::from)) {
        assert!(has_route(coordinator, &route), "{route} is gone");
        found.insert(format!("http coordinator {route}"));
    }

    let keys = ask_json(&dir, &["env", "--user", "user"]).expect_code(0).last_json();
    let model = fs::read(repository("frontends/sagemaker/src/api-model.json")).expect("the model");
    let model: Value = serde_json::from_slice(&model).expect("JSON");
    let own = model["operations"].as_object().expect("operations").keys();
    let own = own.map(|name| ("sagemaker", name.as_str(), "/"));
    let others =
        AWS.iter().flat_map(|(service, names)| names.split(' ').map(|name| (*service, name, "/")));
    let invoke = ("sagemaker", "InvokeEndpoint", "/endpoints/small/invocations");
    let stream = "/endpoints/small/invocations-response-stream";
    let stream = ("sagemaker", "InvokeEndpointWithResponseStream", stream);
    let queued = ("sagemaker", "InvokeEndpointAsync", "/endpoints/small/async-invocations");
    let put = ("sagemaker", "BatchPutMetrics", "/BatchPutMetrics");
    let get = ("sagemaker", "BatchGetMetrics", "/BatchGetMetrics");
    for (service, operation, path) in own.chain(others).chain([invoke, stream, queued, put, get]) {
        if has_operation(coordinator, &keys, service, operation, path) {
            found.insert(format!("aws {service} {operation}"));
        }
    }
    for route in S3 {
        let (status, _) = signed(coordinator, &keys, "s3", "", &route.replace("BUCKET", "cohort"));
        if status < 300 {
            found.insert(format!("aws s3 {route}"));
        }
    }
    for (service, _) in AWS {
        assert!(
            !has_operation(coordinator, &keys, service, "Nothing", "/"),
            "{service} accepts anything"
        );
    }
    serve.stop();
    up.stop();
    list::compare("route", &found);
}
