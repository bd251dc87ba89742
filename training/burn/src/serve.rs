//! Turns the training program into the model server that `cluster deploy` starts.

use std::net::Ipv4Addr;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, PoisonError};
use std::{env, io, process, thread};

use axum::body::Bytes;
use axum::extract::{DefaultBodyLimit, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Json, Router};
use burn::module::Module;
use burn::tensor::Device;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::json;

use crate::error::{BoxError, Error};
use crate::model_files::{CAN_SERVE, SERVE_VARIABLE, load_model};

type Predictor = Arc<dyn Fn(&[u8]) -> Result<Response, BoxError> + Send + Sync>;

/// Makes the program deployable. Call it at the start of `main`, before reading any training data.
///
/// In training, this returns at once, and [`crate::Run::finish`] saves the program and its
/// arguments with the model. When `cluster deploy` starts that copy, this loads the model and
/// serves it until the process ends.
///
/// Requests and responses are JSON. An error from `predict` gives status 400, and a panic 500.
///
/// ```
/// use burn::prelude::*;
///
/// let new_model = |device: &Device| nn::LinearConfig::new(2, 1).init(device);
/// cohort_burn::serve_if_deployed(&Device::flex(), new_model, |model, device, row: [f32; 2]| {
///     Ok(model.forward(Tensor::<2>::from_data([row], device)).into_scalar::<f32>())
/// })?;
/// # Ok::<(), cohort_burn::Error>(())
/// ```
///
/// # Errors
/// If the model cannot be loaded, or the port cannot be opened.
pub fn serve_if_deployed<M: Module + 'static, I: DeserializeOwned, O: Serialize>(
    device: &Device,
    new_model: impl FnOnce(&Device) -> M,
    predict: impl Fn(&M, &Device, I) -> Result<O, BoxError> + Send + Sync + 'static,
) -> Result<(), Error> {
    if env::var_os(SERVE_VARIABLE).is_none() {
        CAN_SERVE.store(true, Ordering::Relaxed);
        return Ok(());
    }

    let port_text = env::var("PORT").unwrap_or_default();
    let port: u16 = port_text
        .parse()
        .map_err(|_| Error::usage(format!("PORT is `{port_text}`; expected a port number")))?;

    // A module need not be `Sync`, so each request uses a clone, which shares the tensors.
    let shared_model = Mutex::new(load_model(device, new_model, ".")?);
    let device = device.clone().without_autodiff();
    let predictor: Predictor = Arc::new(move |body: &[u8]| -> Result<Response, BoxError> {
        let input: I =
            serde_json::from_slice(body).map_err(|error| format!("invalid request: {error}"))?;
        let model = M::clone(&shared_model.lock().unwrap_or_else(PoisonError::into_inner));
        Ok(Json(predict(&model, &device, input)?).into_response())
    });

    listen(port, predictor)
        .map_err(|error| Error::retryable(format!("cannot serve on port {port}: {error}")))?;
    process::exit(0)
}

fn listen(port: u16, predictor: Predictor) -> io::Result<()> {
    let router = Router::new()
        .route("/ping", get(|| async { StatusCode::OK }))
        .route("/invocations", post(invoke))
        // The replica in front of this server limits the size of requests.
        .layer(DefaultBodyLimit::disable())
        .with_state(predictor);

    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .max_blocking_threads(thread::available_parallelism().map_or(1, usize::from))
        .build()?;
    runtime.block_on(async {
        let listener = tokio::net::TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await?;
        axum::serve(listener, router).await
    })
}

async fn invoke(State(predictor): State<Predictor>, body: Bytes) -> Response {
    let (status, message) = match tokio::task::spawn_blocking(move || predictor(&body)).await {
        Ok(Ok(response)) => return response,
        Ok(Err(error)) => (StatusCode::BAD_REQUEST, error.to_string()),
        Err(panic) => (StatusCode::INTERNAL_SERVER_ERROR, panic.to_string()),
    };
    (status, Json(json!({ "error": message }))).into_response()
}
