//! Decides whether a coordinator accepts an asynchronous request, and creates its *ticket*, the
//! stored form of the request.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use api::lock;
use api::spec::serving::AsyncInferenceConfig;
use axum::http::StatusCode;
use axum::http::request::Parts;
use axum::response::{IntoResponse, Response};
use gateway::{RejectionKind, TrustedCaller, with_retry_after};
use store::StoreError;
use store::buckets::split_uri;
use tokio::time::{Instant, sleep};

use crate::cluster::{ClusterView, Endpoint};
use crate::header;
use crate::payload::MAX_PAYLOAD_BYTES;
use crate::storage::{Queue, QueueStorage, min_listing_interval};
use crate::ticket::{RequestId, RequestInput, TICKET_FORMAT, Ticket};

/// The headers that are forwarded to the model.
const FORWARDED_HEADERS: [&str; 6] = [
    "accept",
    "content-type",
    header::ATTRIBUTES,
    header::INFERENCE_ID,
    "x-amzn-sagemaker-target-container-hostname",
    "x-amzn-sagemaker-target-model",
];
// These defaults and limits match SageMaker's.
const DEFAULT_TTL_SECONDS: u64 = 21_600;
const MAX_TTL_SECONDS: u64 = 21_600;
const DEFAULT_TIMEOUT_SECONDS: u64 = 900;
pub(crate) const MAX_TIMEOUT_SECONDS: u64 = 3_600;

const MAX_HEADER_BYTES: usize = 1_024;
/// How long to wait for a newly started coordinator to catch up, or for the leader to assign the
/// queues' folder.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(10);

/// A request extension with the AWS region to name in the notification.
#[derive(Clone, Debug)]
pub struct Region(pub String);

/// The status and message of a rejected request.
pub(crate) struct Rejection(pub(crate) StatusCode, pub(crate) String);

impl IntoResponse for Rejection {
    fn into_response(self) -> Response {
        match self.0 {
            StatusCode::SERVICE_UNAVAILABLE => {
                with_retry_after(RejectionKind::Unavailable.reject(self.0, &self.1))
            }
            StatusCode::NOT_FOUND => gateway::reject(self.0, &self.1),
            _ => RejectionKind::Invalid.reject(self.0, &self.1),
        }
    }
}

impl From<StoreError> for Rejection {
    fn from(error: StoreError) -> Self {
        unavailable(error.to_string())
    }
}

pub(crate) fn bad_request(message: String) -> Rejection {
    Rejection(StatusCode::BAD_REQUEST, message)
}

fn unavailable(message: String) -> Rejection {
    Rejection(StatusCode::SERVICE_UNAVAILABLE, message)
}

pub(crate) fn too_large() -> Rejection {
    let message =
        format!("the payload is larger than {MAX_PAYLOAD_BYTES} bytes: send a smaller one");
    Rejection(StatusCode::PAYLOAD_TOO_LARGE, message)
}

/// Builds the rejection for an action that needs the token or a key. Without one, a local caller
/// may send requests, but may not read buckets or others' results.
pub(crate) fn token_required(action: &str) -> Rejection {
    Rejection(
        StatusCode::FORBIDDEN,
        format!(
            "{action} needs the cluster's token: send `Authorization: Bearer TOKEN`, or a member's key"
        ),
    )
}

pub(crate) struct RequestAdmission {
    cluster: Arc<dyn ClusterView>,
    pub(crate) storage: QueueStorage,
    /// Keyed by endpoint name.
    queue_usage: Mutex<HashMap<String, Arc<tokio::sync::Mutex<QueueUsage>>>>,
}

/// This coordinator's estimate of a queue's size. It misses what other coordinators accepted since
/// the last listing.
#[derive(Default)]
struct QueueUsage {
    pending_count: usize,
    valid_until: Option<Instant>,
    /// The settings whose buckets were last verified.
    verified_settings: Option<AsyncInferenceConfig>,
}

impl RequestAdmission {
    pub(crate) fn new(cluster: Arc<dyn ClusterView>, storage: QueueStorage) -> Self {
        Self { cluster, storage, queue_usage: Mutex::default() }
    }

    /// Returns an endpoint, its settings, its queue, and the version of the records.
    pub(crate) async fn find_queue(
        &self,
        name: &str,
    ) -> Result<(Endpoint, AsyncInferenceConfig, Queue, u64), Rejection> {
        let lookup = retry_lookup(|| self.cluster.endpoint(name)).await?;
        let Some(endpoint) = lookup.endpoint else {
            let message = format!(
                "there is no running endpoint `{name:.80}`: `cluster endpoints` lists all endpoints"
            );
            return Err(Rejection(StatusCode::NOT_FOUND, message));
        };
        let Some(settings) = endpoint.settings.clone() else {
            return Err(bad_request(match endpoint.variants.is_empty() {
                true => format!("endpoint `{name}` does not respond: {}", endpoint.reason),
                false => format!(
                    "Endpoint {} does not support this inference type: deploy it with --async or AsyncInferenceConfig.",
                    endpoint.title
                ),
            }));
        };

        let no_folder_error = || "the leader has not created the queue yet".to_owned();
        let queues_folder =
            retry_lookup(|| self.cluster.queues_folder().ok_or_else(no_folder_error)).await?;
        let queue = self.storage.queue(endpoint.queue_folder(&queues_folder));
        Ok((endpoint, settings, queue, lookup.version))
    }

    /// Reserves space for one more request, or fails if the queue is full.
    async fn reserve_slot(
        &self,
        name: &str,
        queue: &Queue,
        settings: &AsyncInferenceConfig,
    ) -> Result<(), Rejection> {
        let usage = {
            let mut queue_usage = lock(&self.queue_usage);
            Arc::clone(queue_usage.entry(name.to_owned()).or_default())
        };
        let mut usage = usage.lock().await;

        if usage.verified_settings.as_ref() != Some(settings) {
            for uri in [&*settings.output, settings.failure_uri()] {
                self.storage.objects.check_writable(uri).await.map_err(|error| {
                    match error.is_retryable() {
                        true => error.into(),
                        false => bad_request(format!(
                            "endpoint `{name}` cannot write to `{uri}`: {error}"
                        )),
                    }
                })?;
            }
            *usage =
                QueueUsage { verified_settings: Some(settings.clone()), ..QueueUsage::default() };
        }

        if usage.valid_until.is_none_or(|valid_until| valid_until <= Instant::now()) {
            let started_at = Instant::now();
            let entries = queue.list().await?;
            usage.pending_count = entries.requests.len() + entries.notices.len();
            usage.valid_until =
                Some(Instant::now() + min_listing_interval(queue, started_at.elapsed()));
        }

        if usage.pending_count >= settings.backlog_max as usize {
            return Err(unavailable(format!(
                "the queue of endpoint `{name}` is full: {} requests or their notifications are waiting; try again later",
                usage.pending_count
            )));
        }
        usage.pending_count += 1;
        Ok(())
    }

    /// Validates a request and returns its ticket, without the body. `bytes` is the body's size, if
    /// known.
    pub(crate) async fn admit(
        &self,
        name: &str,
        head: &Parts,
        bytes: Option<u64>,
    ) -> Result<(Queue, Ticket), Rejection> {
        let (endpoint, settings, queue, version) = self.find_queue(name).await?;
        let get_header = |name: &str| header_string(head, name);
        for name in ["content-encoding", "x-amzn-sagemaker-target-variant"] {
            if get_header(name)?.is_some_and(|value| value != "identity") {
                return Err(bad_request(format!(
                    "an asynchronous request cannot have the header {name}"
                )));
            }
        }
        let ttl = parse_seconds_header(head, header::TTL, DEFAULT_TTL_SECONDS, MAX_TTL_SECONDS)?;
        let timeout_seconds = parse_seconds_header(
            head,
            header::TIMEOUT,
            DEFAULT_TIMEOUT_SECONDS,
            MAX_TIMEOUT_SECONDS,
        )?;
        let random = api::random::random_u64().map_err(|error| unavailable(error.to_string()))?;
        let id = RequestId::new(api::now_ms(), ttl as u16, random);

        let mut headers = BTreeMap::from([(header::INFERENCE_ID.to_owned(), id.to_string())]);
        let aliases = [("accept", header::ACCEPT), ("content-type", header::CONTENT_TYPE)];
        for (name, source_header) in
            FORWARDED_HEADERS.map(|name| (name, name)).into_iter().chain(aliases)
        {
            headers.extend(
                get_header(source_header)?.map(|value| (name.to_owned(), value.to_owned())),
            );
        }

        let input_uri = get_header(header::INPUT)?;
        let output_subfolder = get_header(header::EXTENSION)?;
        let output_file_name = get_header(header::FILENAME)?;
        if input_uri.or(output_subfolder).or(output_file_name).is_some()
            && head.extensions.get::<TrustedCaller>().is_none()
        {
            return Err(token_required("a request that references objects"));
        }

        let [output, failure] = result_uris(&settings, output_subfolder, output_file_name, id);
        for uri in input_uri.into_iter().chain([&*output]) {
            if split_uri(uri)
                .is_none_or(|(_, key)| key.is_empty() || key.split('/').any(|it| it.len() > 240))
            {
                return Err(bad_request(format!(
                    "cannot use `{uri}`: expected s3://BUCKET/KEY, without `..` or `//`"
                )));
            }
        }

        let bytes = match input_uri {
            Some(_) if bytes.is_some_and(|bytes| bytes > 0) => {
                return Err(bad_request(
                    "the request has both a body and an InputLocation: remove one of them".into(),
                ));
            }
            // As in SageMaker, a missing object makes the request fail later.
            Some(uri) => self.storage.objects.open(uri).await.ok().map(|(bytes, _)| bytes),
            None => bytes,
        };
        if bytes.is_some_and(|bytes| bytes > MAX_PAYLOAD_BYTES) {
            return Err(too_large());
        }

        self.reserve_slot(name, &queue, &settings).await?;
        let ticket = Ticket {
            format: TICKET_FORMAT,
            id,
            version,
            endpoint: endpoint.title,
            region: head.extensions.get::<Region>().map(|region| region.0.clone()),
            headers,
            input: input_uri.map_or(RequestInput::Sent(crate::Payload::inline(&[])), |uri| {
                RequestInput::Location(uri.into())
            }),
            timeout_seconds,
            output,
            failure,
            topics: settings.topics,
        };
        Ok((queue, ticket))
    }
}

async fn retry_lookup<T>(lookup: impl Fn() -> Result<T, String>) -> Result<T, Rejection> {
    let started_at = Instant::now();
    loop {
        match lookup() {
            Err(_) if started_at.elapsed() < LOOKUP_TIMEOUT => {
                sleep(Duration::from_millis(25)).await
            }
            result => return result.map_err(unavailable),
        }
    }
}

fn header_string<'a>(head: &'a Parts, name: &str) -> Result<Option<&'a str>, Rejection> {
    let Some(value) = head.headers.get(name).filter(|value| !value.is_empty()) else {
        return Ok(None);
    };
    let string =
        str::from_utf8(value.as_bytes()).ok().filter(|string| string.len() <= MAX_HEADER_BYTES);
    let invalid_header = || {
        bad_request(format!(
            "cannot read the header {name}: expected at most {MAX_HEADER_BYTES} bytes of text"
        ))
    };
    string.map(Some).ok_or_else(invalid_header)
}

fn parse_seconds_header(
    head: &Parts,
    name: &str,
    default: u64,
    max: u64,
) -> Result<u64, Rejection> {
    let Some(value) = header_string(head, name)? else { return Ok(default) };
    let seconds = value.parse().ok().filter(|seconds| (1..=max).contains(seconds));
    seconds.ok_or_else(|| {
        bad_request(format!("the header {name} is `{value:.40}`: expected 1 to {max} seconds"))
    })
}

/// Returns the URIs of a request's output and failure objects.
pub(crate) fn result_uris(
    settings: &AsyncInferenceConfig,
    folder: Option<&str>,
    file: Option<&str>,
    id: RequestId,
) -> [String; 2] {
    let folder = folder.map(|folder| format!("{}/", folder.trim_matches('/'))).unwrap_or_default();
    let file = file.map_or_else(|| format!("{id}.out"), str::to_owned);
    let failure_file = file
        .rsplit_once('.')
        .map_or(format!("{file}-error"), |(stem, extension)| format!("{stem}-error.{extension}"));
    [(&*settings.output, file), (settings.failure_uri(), failure_file)]
        .map(|(base_uri, file)| format!("{}/{folder}{file}", base_uri.trim_end_matches('/')))
}
