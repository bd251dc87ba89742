//! Decides whether a coordinator takes a request, and makes its ticket.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use api::lock;
use api::spec::serving::Asynchronous;
use axum::http::StatusCode;
use axum::http::request::Parts;
use axum::response::{IntoResponse, Response};
use gateway::{Fault, Trusted, retry_later};
use store::StoreError;
use store::buckets::split;
use tokio::time::{Instant, sleep};

use crate::cluster::{Cluster, Endpoint};
use crate::header;
use crate::payload::PAYLOAD_BYTES_MAX;
use crate::stored::{Queue, Storage, pause};
use crate::ticket::{FORMAT, Id, Input, Ticket};

/// The headers that the model gets.
const PASSED: [&str; 6] = [
    "accept",
    "content-type",
    header::ATTRIBUTES,
    header::INFERENCE_ID,
    "x-amzn-sagemaker-target-container-hostname",
    "x-amzn-sagemaker-target-model",
];
/// The default and the limit, as in SageMaker.
const TTL_SECONDS: (u64, u64) = (21_600, 21_600);
pub(crate) const TIMEOUT_SECONDS: (u64, u64) = (900, 3_600);
const HEADER_BYTES_MAX: usize = 1_024;
/// The time in which a coordinator that has started catches up, and the leader gives the first queue a folder.
const PATIENCE: Duration = Duration::from_secs(10);

/// An extension of a request: the region for its notification.
#[derive(Clone, Debug)]
pub struct Region(pub String);

/// Why a request is refused.
pub(crate) struct Refused(pub(crate) StatusCode, pub(crate) String);

impl IntoResponse for Refused {
    fn into_response(self) -> Response {
        match self.0 {
            StatusCode::SERVICE_UNAVAILABLE => {
                retry_later(Fault::Unavailable.refuse(self.0, &self.1))
            }
            StatusCode::NOT_FOUND => gateway::refuse(self.0, &self.1),
            _ => Fault::Invalid.refuse(self.0, &self.1),
        }
    }
}

impl From<StoreError> for Refused {
    fn from(error: StoreError) -> Self {
        unavailable(error.to_string())
    }
}

pub(crate) fn invalid(text: String) -> Refused {
    Refused(StatusCode::BAD_REQUEST, text)
}

fn unavailable(text: String) -> Refused {
    Refused(StatusCode::SERVICE_UNAVAILABLE, text)
}

pub(crate) fn too_large() -> Refused {
    let text = format!("the payload is larger than {PAYLOAD_BYTES_MAX} bytes: send a smaller one");
    Refused(StatusCode::PAYLOAD_TOO_LARGE, text)
}

/// Everybody on the host may send requests, but not read buckets or the results of others.
pub(crate) fn untrusted(what: &str) -> Refused {
    Refused(
        StatusCode::FORBIDDEN,
        format!(
            "{what} needs the cluster's token: send `Authorization: Bearer TOKEN`, or the key of a member"
        ),
    )
}

pub(crate) struct Intake {
    cluster: Arc<dyn Cluster>,
    pub(crate) storage: Storage,
    /// By the names of endpoints.
    counts: Mutex<HashMap<String, Arc<tokio::sync::Mutex<Count>>>>,
}

/// What this coordinator knows about a queue. It does not know what others have taken since its last listing.
#[derive(Default)]
struct Count {
    open: usize,
    until: Option<Instant>,
    /// The settings whose buckets were found.
    checked: Option<Asynchronous>,
}

impl Intake {
    pub(crate) fn new(cluster: Arc<dyn Cluster>, storage: Storage) -> Self {
        Self { cluster, storage, counts: Mutex::default() }
    }

    /// An endpoint with its settings and its queue, and the version of the records.
    pub(crate) async fn find(
        &self,
        name: &str,
    ) -> Result<(Endpoint, Asynchronous, Queue, u64), Refused> {
        let known = patiently(|| self.cluster.endpoint(name)).await?;
        let Some(endpoint) = known.endpoint else {
            let text = format!(
                "there is no endpoint `{name:.80}` that runs: `cluster endpoints` lists all endpoints"
            );
            return Err(Refused(StatusCode::NOT_FOUND, text));
        };
        let Some(settings) = endpoint.settings.clone() else {
            return Err(invalid(match endpoint.variants.is_empty() {
                true => format!("endpoint `{name}` does not answer: {}", endpoint.reason),
                false => format!(
                    "Endpoint {} does not support this inference type: deploy it with --async or AsyncInferenceConfig.",
                    endpoint.title
                ),
            }));
        };
        let unnamed = || "the leader has not made the queue yet".to_owned();
        let all = patiently(|| self.cluster.folder().ok_or_else(unnamed)).await?;
        let queue = self.storage.queue(endpoint.folder(&all));
        Ok((endpoint, settings, queue, known.version))
    }

    /// Counts one more request, if there is room.
    async fn reserve(
        &self,
        name: &str,
        queue: &Queue,
        settings: &Asynchronous,
    ) -> Result<(), Refused> {
        let count = {
            let mut counts = lock(&self.counts);
            Arc::clone(counts.entry(name.to_owned()).or_default())
        };
        let mut count = count.lock().await;
        if count.checked.as_ref() != Some(settings) {
            for uri in [&*settings.output, settings.failures()] {
                self.storage.objects.check(uri).await.map_err(|error| {
                    match error.is_retryable() {
                        true => error.into(),
                        false => {
                            invalid(format!("endpoint `{name}` cannot write to `{uri}`: {error}"))
                        }
                    }
                })?;
            }
            *count = Count { checked: Some(settings.clone()), ..Count::default() };
        }
        if count.until.is_none_or(|until| until <= Instant::now()) {
            let begun = Instant::now();
            let open = queue.list().await?;
            count.open = open.requests.len() + open.notices.len();
            count.until = Some(Instant::now() + pause(queue, begun.elapsed()));
        }
        if count.open >= settings.backlog_max as usize {
            return Err(unavailable(format!(
                "the queue of endpoint `{name}` is full: {} requests or their notifications wait; try again later",
                count.open
            )));
        }
        count.open += 1;
        Ok(())
    }

    /// The ticket of a request, still without a body. `bytes`: the size of the body, if it is known.
    pub(crate) async fn admit(
        &self,
        name: &str,
        head: &Parts,
        bytes: Option<u64>,
    ) -> Result<(Queue, Ticket), Refused> {
        let (endpoint, settings, queue, version) = self.find(name).await?;
        let text = |name: &str| text(head, name);
        for name in ["content-encoding", "x-amzn-sagemaker-target-variant"] {
            if text(name)?.is_some_and(|value| value != "identity") {
                return Err(invalid(format!(
                    "an asynchronous request cannot have the header {name}"
                )));
            }
        }
        let ttl = seconds(head, header::TTL, TTL_SECONDS)?;
        let timeout_seconds = seconds(head, header::TIMEOUT, TIMEOUT_SECONDS)?;
        let random = api::random::random_u64().map_err(|error| unavailable(error.to_string()))?;
        let id = Id::new(api::now_ms(), ttl as u16, random);
        let mut headers = BTreeMap::from([(header::INFERENCE_ID.to_owned(), id.to_string())]);
        let renamed = [("accept", header::ACCEPT), ("content-type", header::CONTENT_TYPE)];
        for (name, given) in PASSED.map(|name| (name, name)).into_iter().chain(renamed) {
            headers.extend(text(given)?.map(|value| (name.to_owned(), value.to_owned())));
        }
        let (location, folder, file) =
            (text(header::INPUT)?, text(header::EXTENSION)?, text(header::FILENAME)?);
        if location.or(folder).or(file).is_some() && head.extensions.get::<Trusted>().is_none() {
            return Err(untrusted("a request that names objects"));
        }
        let [output, failure] = results(&settings, folder, file, id);
        for uri in location.into_iter().chain([&*output]) {
            if split(uri)
                .is_none_or(|(_, key)| key.is_empty() || key.split('/').any(|it| it.len() > 240))
            {
                return Err(invalid(format!(
                    "cannot use `{uri}`: expected s3://BUCKET/KEY, without `..` or `//`"
                )));
            }
        }
        let bytes = match location {
            Some(_) if bytes.is_some_and(|bytes| bytes > 0) => {
                return Err(invalid(
                    "the request has a body and an InputLocation: leave out one of them".into(),
                ));
            }
            // As in SageMaker, an object that is missing is a failure later.
            Some(uri) => self.storage.objects.open(uri).await.ok().map(|(bytes, _)| bytes),
            None => bytes,
        };
        if bytes.is_some_and(|bytes| bytes > PAYLOAD_BYTES_MAX) {
            return Err(too_large());
        }
        self.reserve(name, &queue, &settings).await?;
        let ticket = Ticket {
            format: FORMAT,
            id,
            version,
            endpoint: endpoint.title,
            region: head.extensions.get::<Region>().map(|region| region.0.clone()),
            headers,
            input: location.map_or(Input::Sent(crate::Payload::inline(&[])), |uri| {
                Input::Location(uri.into())
            }),
            timeout_seconds,
            output,
            failure,
            topics: settings.topics,
        };
        Ok((queue, ticket))
    }
}

async fn patiently<T>(ask: impl Fn() -> Result<T, String>) -> Result<T, Refused> {
    let begun = Instant::now();
    loop {
        match ask() {
            Err(_) if begun.elapsed() < PATIENCE => sleep(Duration::from_millis(25)).await,
            found => return found.map_err(unavailable),
        }
    }
}

fn text<'a>(head: &'a Parts, name: &str) -> Result<Option<&'a str>, Refused> {
    let Some(value) = head.headers.get(name).filter(|value| !value.is_empty()) else {
        return Ok(None);
    };
    let text = str::from_utf8(value.as_bytes()).ok().filter(|text| text.len() <= HEADER_BYTES_MAX);
    let wrong = || {
        invalid(format!(
            "cannot read the header {name}: expected at most {HEADER_BYTES_MAX} bytes of text"
        ))
    };
    text.map(Some).ok_or_else(wrong)
}

fn seconds(head: &Parts, name: &str, (default, max): (u64, u64)) -> Result<u64, Refused> {
    let Some(text) = text(head, name)? else { return Ok(default) };
    let seconds = text.parse().ok().filter(|seconds| (1..=max).contains(seconds));
    seconds.ok_or_else(|| {
        invalid(format!("the header {name} is `{text:.40}`: expected 1 to {max} seconds"))
    })
}

/// Where the output and the failure of a request go.
pub(crate) fn results(
    settings: &Asynchronous,
    folder: Option<&str>,
    file: Option<&str>,
    id: Id,
) -> [String; 2] {
    let folder = folder.map(|folder| format!("{}/", folder.trim_matches('/'))).unwrap_or_default();
    let file = file.map_or_else(|| format!("{id}.out"), str::to_owned);
    let failed = file
        .rsplit_once('.')
        .map_or(format!("{file}-error"), |(stem, end)| format!("{stem}-error.{end}"));
    [(&*settings.output, file), (settings.failures(), failed)]
        .map(|(all, file)| format!("{}/{folder}{file}", all.trim_end_matches('/')))
}
