//! Finds out for which service a request is, checks its signature and answers it.

use std::collections::{HashMap, HashSet};
use std::path::PathBuf;
use std::sync::{Arc, MutexGuard, PoisonError};

use api::config::{StoreSection, TlsSection};
use api::random::random_hex;
use api::{Address, NodeId, Secret};
use axum::Router;
use axum::body::to_bytes;
use axum::extract::{Request, State};
use axum::http::{HeaderMap, HeaderName, HeaderValue, header};
use axum::response::{IntoResponse, Response};
use chrono::Utc;
use client::ClusterClient;
use s3s::service::S3Service;
use serde_json::Value;
use tokio::sync::{Mutex, OnceCell};

use crate::buckets::Buckets;
use crate::error::ApiError;
use crate::signature::Scope;
use crate::{buckets, identity, jobs, logs, metrics, model, operations, runtime, scaling, sizes};

/// The header with the id of a request.
const REQUEST_HEADER: HeaderName = HeaderName::from_static("x-amzn-requestid");
/// Largest request besides those for S3.
const REQUEST_BYTES_MAX: usize = 8 << 20;
/// Account number in the names of resources.
pub(crate) const ACCOUNT: &str = "000000000000";

/// What the API needs.
#[derive(Clone, Debug)]
pub struct ApiOptions {
    /// The coordinator in this process.
    pub node: NodeId,
    /// All coordinators.
    pub coordinators: Vec<Address>,
    /// Certificates for them.
    pub tls: TlsSection,
    /// The cluster's token.
    pub token: Secret,
    /// The cluster's store.
    pub store: StoreSection,
    /// Where the buckets are.
    pub buckets: Buckets,
    /// A folder for files on their way to a bucket, on the same disk if the buckets are folders.
    pub staging: PathBuf,
    /// The instance types of cluster.toml.
    pub instance_types: std::collections::BTreeMap<String, api::resources::InstanceSize>,
}

/// What requests are answered with.
pub(crate) struct Api {
    pub(crate) options: ApiOptions,
    client: OnceCell<ClusterClient>,
    /// The server for the buckets if they are folders.
    s3: Option<S3Service>,
    /// Held while a model is published.
    pub(crate) publishing: Mutex<()>,
    /// The variants of endpoints that were asked lately.
    pub(crate) variants: Mutex<HashMap<String, runtime::Known>>,
    pub(crate) invocations: scaling::Invocations,
    pub(crate) newest_lines: Mutex<logs::Newest>,
    /// The jobs and changes of endpoints to which this process attends, or has attended.
    attended: std::sync::Mutex<HashSet<String>>,
}

impl Api {
    pub(crate) fn new(options: ApiOptions) -> std::io::Result<Arc<Self>> {
        let s3 = match &options.buckets {
            Buckets::Folder(folder) => Some(buckets::service(folder, &options.token)?),
            Buckets::Server(_) => None,
        };
        std::fs::create_dir_all(&options.staging)?;
        Ok(Arc::new(Self {
            options,
            client: OnceCell::new(),
            s3,
            publishing: Mutex::default(),
            variants: Mutex::default(),
            invocations: scaling::Invocations::default(),
            newest_lines: Mutex::default(),
            attended: std::sync::Mutex::default(),
        }))
    }

    /// The cluster. The coordinator in this process may not be ready when the first request comes.
    pub(crate) async fn client(&self) -> Result<&ClusterClient, ApiError> {
        let ApiOptions { coordinators, tls, token, .. } = &self.options;
        let connect = || ClusterClient::connect(coordinators, tls, token.clone());
        Ok(self.client.get_or_try_init(connect).await?)
    }

    /// Begins work that goes on without a request, unless this process does it already. `what`: a job or a change.
    pub(crate) fn attend(
        self: &Arc<Self>,
        what: &str,
        work: impl Future<Output = ()> + Send + 'static,
    ) {
        if self.attended().insert(what.to_owned()) {
            let (api, what) = (Arc::clone(self), what.to_owned());
            tokio::spawn(async move {
                work.await;
                api.attended().remove(&what);
            });
        }
    }

    fn attended(&self) -> MutexGuard<'_, HashSet<String>> {
        self.attended.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Answers every path. Must be called inside a tokio runtime.
///
/// # Errors
/// If the folders cannot be created.
pub fn router(options: ApiOptions) -> std::io::Result<Router> {
    let api = Api::new(options)?;
    tokio::spawn(jobs::resume(Arc::clone(&api)));
    tokio::spawn(scaling::run(Arc::clone(&api)));
    Ok(Router::new().fallback(answer).with_state(api))
}

async fn answer(State(api): State<Arc<Api>>, request: Request) -> Response {
    let (head, body) = request.into_parts();
    let service = Scope::of(&head.headers).map(|scope| scope.service.to_owned());
    // Requests for S3 can also be signed in their address, or not at all.
    if service.map_or(!head.headers.contains_key("x-amz-target"), |service| service == "s3") {
        let Some(s3) = &api.s3 else {
            let text = "S3 is at another address here: use the variables of `cluster env`";
            return ApiError::validation(text).into_response();
        };
        return buckets::serve(s3, Request::from_parts(head, body)).await;
    }
    let answered = async {
        let body = to_bytes(body, REQUEST_BYTES_MAX)
            .await
            .map_err(|error| ApiError::validation(format!("cannot read the request: {error}")))?;
        let scope = Scope::of(&head.headers).ok_or_else(|| {
            ApiError::denied("MissingAuthenticationTokenException", "Missing Authentication Token")
        })?;
        let user = scope.check(&api.options.token, &api.options.store, &head, &body, Utc::now())?;
        let region = scope.region.to_owned();
        let host = head.headers.get(header::HOST).and_then(|host| host.to_str().ok());
        let url = format!("http://{}", host.unwrap_or_default());
        let caller = Caller { user, region, url, asks: asks(&head.headers) };
        if let Some(endpoint) = runtime::endpoint_of(head.uri.path()) {
            let endpoint = endpoint.to_owned();
            return runtime::invoke(&api, &caller, &endpoint, head, body).await;
        }
        if head.uri.path() != "/" {
            let text = format!("there is nothing at {} here", head.uri.path());
            return Err(ApiError::new("UnknownOperationException", text));
        }
        match scope.service {
            "sagemaker" => {
                let (operation, mut request) = parse(&head.headers, &body)?;
                if operations::is_available(&operation) {
                    let added = &api.options.instance_types;
                    model::check(&operation, &crate::instances::for_check(added, &request))?;
                }
                crate::urls::shorten(&mut request);
                let reply = operations::answer(&api, &caller, &operation, &request).await?;
                Ok(json(&reply))
            }
            "logs" => {
                let (operation, request) = parse(&head.headers, &body)?;
                Ok(json(&logs::answer(&api, &operation, &request).await?))
            }
            "monitoring" => {
                let (operation, request) = parse(&head.headers, &body)?;
                Ok(json(&metrics::answer(&api, &operation, &request).await?))
            }
            "application-autoscaling" => {
                let (operation, request) = parse(&head.headers, &body)?;
                Ok(json(&scaling::answer(&api, &caller, &operation, &request).await?))
            }
            "sts" | "iam" if body.len() > sizes::TEXT_BYTES_MAX => {
                Err(ApiError::validation(format!(
                    "the request has {} bytes, expected at most {}",
                    body.len(),
                    sizes::TEXT_BYTES_MAX
                )))
            }
            "sts" | "iam" => identity::answer(&caller, &body),
            other => Err(ApiError::new(
                "UnknownOperationException",
                format!("the service `{other}` is not available here"),
            )),
        }
    };
    let mut response: Response = answered.await.unwrap_or_else(ApiError::into_response);
    // Clients show it.
    let id = random_hex::<16>().ok().and_then(|id| HeaderValue::from_str(&id).ok());
    response.headers_mut().extend(id.map(|id| (REQUEST_HEADER, id)));
    response
}

/// Who sends a request.
#[derive(Clone)]
pub(crate) struct Caller {
    pub(crate) user: String,
    pub(crate) region: String,
    /// Where the caller has found this API. Jobs use the same address.
    pub(crate) url: String,
    /// How it asks.
    pub(crate) asks: Asks,
}

impl Caller {
    /// For work that no request waits for.
    pub(crate) fn of_cluster() -> Self {
        let (user, region) = (String::new(), "us-east-1".to_owned());
        Self { user, region, url: String::new(), asks: Asks::Once }
    }

    /// The name of a resource.
    pub(crate) fn arn(&self, kind: &str, name: &str) -> String {
        format!("arn:aws:sagemaker:{}:{ACCOUNT}:{kind}/{name}", self.region)
    }
}

/// How a client asks for the state of something.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Asks {
    Once,
    /// As the SageMaker SDK: every half minute until it has ended. Meanwhile it shows the logs.
    Sdk,
    /// As the waiters of boto3: every one or two minutes until it has ended.
    Waiter,
}

/// boto3 marks the requests of waiters with a `B` in its list of features.
fn asks(headers: &HeaderMap) -> Asks {
    let agent = headers.get(header::USER_AGENT).and_then(|agent| agent.to_str().ok());
    let agent = agent.unwrap_or_default();
    let mut features = agent.split(' ').filter_map(|part| part.strip_prefix("m/"));
    if features.any(|codes| codes.split(',').any(|code| code == "B")) {
        return Asks::Waiter;
    }
    if agent.contains("AWS-SageMaker-Python-SDK") { Asks::Sdk } else { Asks::Once }
}

/// The operation and the request of a service with the JSON protocol.
fn parse(headers: &HeaderMap, body: &[u8]) -> Result<(String, Value), ApiError> {
    let target = headers.get("x-amz-target").and_then(|target| target.to_str().ok());
    let operation = target.and_then(|target| target.rsplit('.').next()).unwrap_or_default();
    let request = match body {
        [] => Value::Object(serde_json::Map::new()),
        body => sizes::parse(body)?,
    };
    Ok((operation.to_owned(), request))
}

fn json(reply: &Value) -> Response {
    let content_type = [(header::CONTENT_TYPE, "application/x-amz-json-1.1")];
    (content_type, reply.to_string()).into_response()
}
