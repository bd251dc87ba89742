//! Loads, asks and unloads one of many models: in a Python process of its own, in a server that follows SageMaker's
//! contract for `/models`, or in this process if it is built in.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use api::exec::ExecPlan;
use axum::body::{Body, to_bytes};
use axum::http::request::Parts;
use axum::http::{Method, Request, StatusCode, header};
use axum::response::{IntoResponse, Response};
use gateway::{refuse, retry_later};
use serde_json::{Value, json};
use store::keys::{MODEL_DESCRIPTOR, MODEL_WEIGHTS};
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::failure::Failure;
use super::forks::{Forks, Process};
use super::memory;
use super::source::{FILES, Found};
use crate::container::{Around, Container, Payload};
use crate::error::ServeError;
use crate::handlers::Handlers;
use crate::model::{ModelFiles, read_descriptor};
use crate::program::{self, Program};
use crate::proxy::Proxy;
use crate::server::BuiltIn;

/// Longest time that a model may take to load.
const LOAD_TIME: Duration = Duration::from_secs(900);
/// The same for a server's answer to other calls.
const CALL_TIME: Duration = Duration::from_secs(60);
/// How often the memory of a process is measured while it loads.
const WATCH_INTERVAL: Duration = Duration::from_millis(50);
/// Longest answer of a server to such a call that is read.
const TEXT_BYTES_MAX: usize = 64 << 10;
/// Where a server finds the folders of the models.
const MODELS_FOLDER: &str = "/opt/ml/models";

/// The program of the endpoint.
pub(super) enum Runner {
    Python(Forks),
    /// With its memory before it had a model.
    Server(Proxy, u64),
}

/// A model in memory.
pub(super) enum Loaded {
    Python(Process, Handlers),
    Served {
        path: String,
        /// The server does not have it any more.
        lost: CancellationToken,
        memory: u64,
    },
    /// With its memory.
    BuiltIn(BuiltIn, u64),
}

/// Is told the memory of a model while it loads. An error ends the loading.
pub(super) type Watcher<'a> = &'a (dyn Fn(u64) -> Result<(), Failure> + Sync);

/// Measures without holding up other tasks.
async fn measure(how: fn(u32) -> u64, process: u32) -> u64 {
    spawn_blocking(move || how(process)).await.unwrap_or(0)
}

fn unloadable(found: &Found, problem: impl std::fmt::Display) -> Failure {
    Failure::Broken(format!("cannot load model `{}`: {problem}", found.name))
}

fn too_slow(found: &Found) -> Failure {
    unloadable(found, format!("it takes more than {} s", LOAD_TIME.as_secs()))
}

impl Runner {
    pub(super) async fn start(
        exec: ExecPlan,
        environment: BTreeMap<String, String>,
        around: &Around,
    ) -> Result<Self, ServeError> {
        if !program::is_server(&exec) {
            return Forks::start(&exec, environment, around).await.map(Self::Python);
        }
        match Program::start(exec, around).await? {
            Program::Http(proxy) => {
                Ok(Self::Server(proxy, measure(memory::below, std::process::id()).await))
            }
            Program::Handlers(_) => Err(ServeError::Server("the program is no server".into())),
        }
    }

    /// The memory that belongs to no model.
    pub(super) fn base(&self) -> u64 {
        match self {
            Self::Python(forks) => memory::resident(forks.id),
            Self::Server(_, base) => *base,
        }
    }

    /// `folder`: the model's own, with `disk` bytes.
    pub(super) async fn load(
        &self,
        found: &Found,
        (folder, disk): (&Path, u64),
        around: &Around,
        watcher: Watcher<'_>,
    ) -> Result<Loaded, Failure> {
        let files = folder.join(FILES);
        match self {
            Self::Server(proxy, _) => load_in_server(proxy, found, disk, watcher).await,
            Self::Python(forks) if is_built_in(&files) => {
                // The file is read whole, and numbers of 16 bits become twice as large.
                let memory = disk.saturating_mul(2) + (1 << 20);
                watcher(memory)?;
                let environment = forks.environment.clone();
                let load =
                    move || ModelFiles::read(&files)?.with_environment(&environment)?.load(None);
                let model = spawn_blocking(load).await;
                let model = model.map_err(|error| unloadable(found, error))?;
                let metrics = around.metrics.clone();
                let model = model.and_then(|model| BuiltIn::start(model, &around.section, metrics));
                Ok(Loaded::BuiltIn(model.map_err(|error| unloadable(found, error))?, memory))
            }
            Self::Python(forks) => load_in_python(forks, found, &files, around, watcher).await,
        }
    }

    /// Returns when the memory has.
    pub(super) async fn unload(&self, loaded: &Loaded) {
        match (loaded, self) {
            (Loaded::Python(process, _), _) => drop(process.kill().await),
            (Loaded::Served { path, lost, .. }, Self::Server(proxy, _)) => {
                lost.cancel();
                unload_in_server(proxy, path).await;
            }
            (Loaded::BuiltIn(model, _), _) => model.broken().cancel(),
            (Loaded::Served { .. }, Self::Python(_)) => {}
        }
    }

    pub(super) async fn answer(
        &self,
        (name, loaded): (&str, &Loaded),
        mut head: Parts,
        body: Payload,
    ) -> Response {
        match (loaded, self) {
            (Loaded::Python(process, handlers), _) => {
                let answer = tokio::select! {
                    biased;
                    answer = handlers.ask(&head.headers, body) => answer,
                    // A process that it has started may keep the socket open.
                    _ = process.ended() => None,
                };
                if let Some(answer) = answer {
                    return answer;
                }
                // It closes the socket before it ends.
                let _ = timeout(Duration::from_secs(1), process.ended()).await;
                let how = process.kill().await;
                let text = format!(
                    "model `{name}` has not answered: {how}; the next request loads it again"
                );
                Failure::Broken(text).into_response()
            }
            (Loaded::Served { path, lost, .. }, Self::Server(proxy, _)) => {
                head.uri = format!("{path}/invoke").parse().unwrap_or_default();
                let answer = program::forward(proxy, head, body).await;
                let is_missing = |status| status == StatusCode::NOT_FOUND;
                // A model may give this status, too.
                if is_missing(answer.status())
                    && let Ok(Ok((status, _))) =
                        timeout(CALL_TIME, call(proxy, Method::GET, path, None)).await
                    && is_missing(status)
                {
                    lost.cancel();
                    // The gateway sends the request again.
                    let text = format!(
                        "the container answers 404 for model `{name}`, which it had loaded"
                    );
                    return retry_later(refuse(StatusCode::SERVICE_UNAVAILABLE, &text));
                }
                answer
            }
            (Loaded::BuiltIn(model, _), _) => model.answer(head, body).await,
            (Loaded::Served { .. }, Self::Python(_)) => StatusCode::BAD_GATEWAY.into_response(),
        }
    }
}

impl Loaded {
    /// Its memory; 0 if it has ended. It takes some milliseconds to measure a process.
    pub(super) fn memory(&self) -> u64 {
        match self {
            Self::Python(process, _) => memory::own(process.id),
            Self::Served { memory, .. } | Self::BuiltIn(_, memory) => *memory,
        }
    }

    /// Waits until it cannot answer any more, or has been unloaded.
    pub(super) async fn ended(&self) -> String {
        let (token, why) = match self {
            Self::Python(process, _) => return process.ended().await,
            Self::Served { lost, .. } => (lost, "the container has lost it"),
            Self::BuiltIn(model, _) => (model.broken(), "it has failed on a request"),
        };
        token.cancelled().await;
        why.to_owned()
    }
}

/// Whether the files are those of one of Cohort's algorithms. Links could lead to any file of this host.
fn is_built_in(files: &Path) -> bool {
    let is_file = |name| files.join(name).symlink_metadata().is_ok_and(|found| found.is_file());
    [MODEL_WEIGHTS, MODEL_DESCRIPTOR].into_iter().all(is_file)
        && std::fs::read(files.join(MODEL_DESCRIPTOR)).is_ok_and(|it| read_descriptor(&it).is_ok())
}

async fn load_in_python(
    forks: &Forks,
    found: &Found,
    files: &Path,
    around: &Around,
    watcher: Watcher<'_>,
) -> Result<Loaded, Failure> {
    let unstarted = |error| unloadable(found, format!("cannot start a process: {error}"));
    let (process, socket) = forks.fork(files).await.map_err(unstarted)?;
    let check = || async { watcher(measure(memory::own, process.id).await) };
    let watching = async {
        loop {
            sleep(WATCH_INTERVAL).await;
            if let Err(failure) = check().await {
                return failure;
            }
        }
    };
    let loading = async {
        match Handlers::of(vec![socket], around).await {
            Ok(Some(handlers)) => check().await.map(|()| handlers),
            Ok(None) => Err(unloadable(found, process.ended().await)),
            Err(ServeError::Handler(problem)) => Err(unloadable(found, problem)),
            Err(error) => Err(unloadable(found, error)),
        }
    };
    let handlers = tokio::select! {
        handlers = loading => handlers,
        failure = watching => Err(failure),
        () = sleep(LOAD_TIME) => Err(too_slow(found)),
    };
    if handlers.is_err() {
        process.kill().await;
    }
    handlers.map(|handlers| Loaded::Python(process, handlers))
}

/// The memory of the model is what the server has grown by, so no other model may be loaded meanwhile.
async fn load_in_server(
    proxy: &Proxy,
    found: &Found,
    disk: u64,
    watcher: Watcher<'_>,
) -> Result<Loaded, Failure> {
    let name = api::hex(found.key);
    let (path, url) = (format!("/models/{name}"), format!("{MODELS_FOLDER}/{name}/{FILES}"));
    let before = measure(memory::below, std::process::id()).await;
    let order = Some((found, json!({ "model_name": name, "url": url })));
    let loaded = match timeout(LOAD_TIME, call(proxy, Method::POST, "/models", order)).await {
        // The name changes with the content, so one that it has already is the right one.
        Ok(Ok((status, _))) if status.is_success() || status == StatusCode::CONFLICT => {
            let after = measure(memory::below, std::process::id()).await;
            // It may use memory again that it has kept.
            let memory = after.saturating_sub(before).max(disk);
            watcher(memory).map(|()| memory)
        }
        Ok(Ok((StatusCode::INSUFFICIENT_STORAGE, text))) => {
            return Err(Failure::Crowded(format!(
                "model `{}` does not fit: the container has no other model, but answers 507: {text}",
                found.name
            )));
        }
        Ok(Ok((status, text))) => {
            let problem = format!("the container answers POST /models with {status}: {text}");
            return Err(unloadable(found, problem));
        }
        Ok(Err(error)) => {
            Err(unloadable(found, format!("the container has not answered: {error}")))
        }
        Err(_) => Err(too_slow(found)),
    };
    if loaded.is_err() {
        unload_in_server(proxy, &path).await;
    }
    loaded.map(|memory| Loaded::Served { path, lost: CancellationToken::new(), memory })
}

async fn unload_in_server(proxy: &Proxy, path: &str) {
    let problem = match timeout(CALL_TIME, call(proxy, Method::DELETE, path, None)).await {
        Ok(Ok((status, _))) if status.is_success() || status == StatusCode::NOT_FOUND => return,
        Ok(Ok((status, text))) => format!("{status}: {text}"),
        Ok(Err(error)) => error,
        Err(_) => format!("no answer after {} s", CALL_TIME.as_secs()),
    };
    eprintln!("cluster: the container may still have a model: DELETE {path}: {problem}");
}

/// The status and the text of a server's answer. `order`: the model to load, and the body.
async fn call(
    proxy: &Proxy,
    method: Method,
    path: &str,
    order: Option<(&Found, Value)>,
) -> Result<(StatusCode, String), String> {
    const JSON: &str = "application/json";
    let request = Request::builder().method(method).uri(path).header(header::ACCEPT, JSON);
    let request = match order {
        Some((found, body)) => request
            .header(header::CONTENT_TYPE, JSON)
            .header(api::spec::serving::TARGET_MODEL, found.name.as_bytes())
            .body(Body::from(body.to_string())),
        None => request.body(Body::empty()),
    };
    let answer = proxy.send(request.map_err(|error| error.to_string())?).await?;
    let status = answer.status();
    let text = to_bytes(answer.into_body(), TEXT_BYTES_MAX).await.unwrap_or_default();
    Ok((status, String::from_utf8_lossy(&text).trim().to_owned()))
}
