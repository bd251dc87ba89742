//! `cluster predict` sends a request to an endpoint, or to a model on this machine. The submodules
//! resolve model references and implement the other commands that run a model.

pub(super) mod async_inference;
mod attributions;
pub(super) mod chat;
mod engine;
mod explain;
mod find;
mod folder;
pub(super) mod kept_base;
mod local;
mod store_uri;
mod streaming;

use std::io::{IsTerminal, Read};
use std::net::Ipv4Addr;
use std::path::Path;

use algorithms::InferenceResponse;
use api::protocol::connect::REQUEST_ID_KEY;
use api::spec::explainer::ENABLE_EXPLANATIONS_HEADER;
use api::spec::model::TARGET_CONTAINER_HEADER;
use api::spec::serving::TARGET_MODEL_HEADER;
use api::{ExitClass, Name};
use client::ClientError;
use coordinator_core::kinds::endpoint::Endpoint;
use reqwest::RequestBuilder;
use serde_json::{Value, json};
use serve::{ModelFiles, ServeError, ServerOptions};
use tokio_util::sync::CancellationToken;

pub(super) use self::find::{
    LocatedModel, find_registered_version, locate_model, resolve_base_model, resolve_deployable_id,
    resolve_for_pipeline_step, resolve_for_registration, resolve_ready_version, version_to_delete,
};
pub(super) use self::folder::{is_path, model_name};
use self::local::load_built_in_model;
pub use self::local::serve;
use crate::args::{GlobalArgs, PredictArgs};
use crate::context::{ClusterAccess, load_config};
use crate::error::{CliError, ErrorContext, Result};
use crate::signals::{EXIT_INTERRUPTED, Signals};
use crate::{http, output};

/// The size limit for a request that `cluster predict` reads.
const MAX_INPUT_BYTES: u64 = 64 << 20;

/// Loads a model's files, for the commands that support only built-in algorithms.
pub(super) async fn load_built_in_files(global: &GlobalArgs, model: &str) -> Result<ModelFiles> {
    locate_model(global, model).await?.read_built_in_files().await
}

/// Runs `cluster predict MODEL`.
pub async fn predict(global: &GlobalArgs, args: &PredictArgs) -> Result<()> {
    if args.queued.uses_queue() {
        return async_inference::predict(global, args).await;
    }

    let (content_type, body) = request_body(args)?;
    if let Some(url) = endpoint_url(global, &args.model).await? {
        if args.gpu {
            let message = format!("`{}` is an endpoint, so --gpu has no effect", args.model);
            return Err(CliError::usage(message).with_hint(
                "use `cluster deploy --gpus 1` for the endpoint, or specify the model as NAME:VERSION",
            ));
        }
        let request = post_request(global, &args.model, &url)?;
        return send_and_print(
            global,
            args,
            &url,
            request.header("content-type", content_type).body(body),
        )
        .await;
    }

    let reject_option = |option: &str| {
        let message = format!("`{}` is not a running endpoint, so it has no {option}", args.model);
        Err(CliError::usage(message).with_hint("`cluster endpoints` lists them"))
    };
    if args.target_model.is_some() {
        return reject_option("--target-model");
    }

    let lookup = locate_model(global, &args.model).await;
    let has_selectable_containers =
        |it: &LocatedModel| it.info.chain.as_ref().is_some_and(|chain| chain.is_direct);
    if args.container.is_some() && !lookup.as_ref().is_ok_and(has_selectable_containers) {
        return reject_option("--container");
    }

    let located_model = lookup?;
    if !located_model.is_built_in {
        return predict_with_local_server(global, args, &located_model, content_type, body).await;
    }

    if args.explain {
        return Err(attributions::unsupported_error(&args.model));
    }

    let mut model = load_built_in_model(&located_model, args.gpu).await?;
    if let Some(model) = model.predictor.learner_model() {
        let request = learners::InferenceRequest::new(content_type, "application/json", &body);
        let response =
            model.handle_request(&request).map_err(|e| CliError::usage(e.to_string()))?;
        print_parse_notes(&response.parse_notes);
        output::print_line(String::from_utf8_lossy(&response.body).trim_end());
        return Ok(());
    }

    let accepted_types = model.predictor.request_types();
    let requests = serve::parse_body(content_type, &body, &accepted_types)
        .map_err(|e| CliError::usage(e.to_string()))?
        .requests;
    for request in &requests {
        model.predictor.check(request)?;
    }

    let should_stream = args.stream && !global.json && requests.len() == 1;
    if let Some(text_generator) = model.predictor.text_generator().filter(|_| should_stream) {
        streaming::print_chunk(args.text.as_deref().unwrap_or_default().as_bytes());
        let responses = cuda::catch(|| {
            text_generator
                .generate(requests, &mut |part| streaming::print_chunk(part.text.as_bytes()))
        });
        output::print_line("");
        if let InferenceResponse::Text(completion) =
            responses.map_err(ServeError::Gpu)?.remove(0)?
        {
            warn_about_dropped_tokens(completion.evicted_tokens.into());
        }
        return Ok(());
    }

    for response in cuda::catch(|| model.predictor.predict(requests)).map_err(ServeError::Gpu)? {
        let response = response?;
        if global.json {
            output::print_json(&response);
        } else {
            print_response(args, &response);
        }
    }
    Ok(())
}

fn print_response(args: &PredictArgs, response: &InferenceResponse) {
    match response {
        InferenceResponse::Class { label, probability, probabilities } => {
            output::print_line(&format!("{label} ({:.1} %)", probability * 100.0));
            let mut ranked_classes = probabilities.clone();
            ranked_classes.sort_by(|a, b| b.1.total_cmp(&a.1));
            // Also show the next two most likely classes.
            for (label, probability) in ranked_classes.iter().skip(1).take(2) {
                output::print_line(&format!("  {label} ({:.1} %)", probability * 100.0));
            }
        }
        InferenceResponse::Body(_) => {}
        InferenceResponse::Text(algorithms::Completion {
            text,
            evicted_tokens: dropped_tokens,
            ..
        }) => {
            warn_about_dropped_tokens((*dropped_tokens).into());
            output::print_line(&format!("{}{text}", args.text.as_deref().unwrap_or_default()));
        }
    }
}

/// Prints the model's notes and warnings about how it interpreted the request.
fn print_parse_notes(parse_notes: &learners::ParseNotes) {
    parse_notes.notes.iter().for_each(|note| eprintln!("note: {}", output::sanitize(note)));
    parse_notes.warning().iter().for_each(|warning| eprintln!("warning: {warning}"));
}

fn warn_about_dropped_tokens(tokens: u64) {
    if tokens > 0 {
        eprintln!(
            "warning: the context was full: by the end, the model no longer saw the first {tokens} tokens"
        );
    }
}

/// Returns the request's content type and body, from the command line, a file or standard input.
fn request_body(args: &PredictArgs) -> Result<(&'static str, Vec<u8>)> {
    if args.text.is_some() || args.chat.is_some() {
        let mut body = json!({
            "max_tokens": args.max_tokens, "temperature": args.temperature, "top_k": args.top_k, "seed": args.seed,
        });
        if args.stream {
            body["stream"] = true.into();
        }
        match &args.text {
            Some(text) => body["prompt"] = text.as_str().into(),
            None => body["messages"] = json!([{ "role": "user", "content": args.chat }]),
        }
        return Ok(("application/json", body.to_string().into_bytes()));
    }

    let Some(path) = &args.input else {
        return Err(CliError::usage(
            "there is no request: pass --input FILE, --text TEXT or --chat TEXT",
        ));
    };
    read_request(path)
}

/// Reads a request from a file, and returns its content type and body.
pub(super) fn read_request(path: &Path) -> Result<(&'static str, Vec<u8>)> {
    let mut body = Vec::new();
    let read_result = if path == Path::new("-") {
        std::io::stdin().take(MAX_INPUT_BYTES + 1).read_to_end(&mut body)
    } else {
        std::fs::File::open(path).and_then(|f| f.take(MAX_INPUT_BYTES + 1).read_to_end(&mut body))
    };
    read_result.or_usage(format!("cannot read `{}`", path.display()))?;

    if body.len() as u64 > MAX_INPUT_BYTES {
        let limit = output::format_bytes(MAX_INPUT_BYTES);
        let message =
            format!("`{}` is larger than {limit}, the request size limit", path.display());
        return Err(CliError::usage(message));
    }

    const BOM: &[u8] = "\u{feff}".as_bytes();
    let content_type = content_type_for(path);
    let is_text_data = content_type == "text/csv" || content_type.starts_with("application/json");
    if is_text_data && body.starts_with(BOM) {
        body.drain(..BOM.len());
    }
    Ok((content_type, body))
}

/// Returns the content type for a file name. Images are recognized later by their content.
fn content_type_for(path: &Path) -> &'static str {
    let extension = path.extension().and_then(|e| e.to_str()).unwrap_or_default();
    match extension.to_lowercase().as_str() {
        "jsonl" | "ndjson" => "application/jsonlines",
        "csv" | "tsv" => "text/csv",
        "txt" => "text/plain",
        "json" => "application/json",
        _ => "application/octet-stream",
    }
}

/// Returns the URL of the running endpoint with this name. Returns `None` if there is none, or if
/// the name is a path.
async fn endpoint_url(global: &GlobalArgs, name: &str) -> Result<Option<String>> {
    if name.starts_with("http://") || name.starts_with("https://") {
        let url = name.trim_end_matches('/');
        let url = url.strip_suffix("/invocations").unwrap_or(url);
        return Ok(Some(format!("{url}/invocations")));
    }

    if is_path(name, Path::new(name)) || name.parse::<Name>().is_err() {
        return Ok(None);
    }

    let Ok((access, _)) = ClusterAccess::find(global) else { return Ok(None) };
    if access.is_stopped(global) {
        return Ok(None);
    }

    let client = access.connect().await?;
    let phase_and_id = match client.record::<Endpoint>(name).await {
        // The name may refer to the workload of a single variant.
        Err(ClientError::NotFound(_)) => client
            .replicas(name)
            .await
            .map(|replicas| (replicas.status.phase, replicas.name.to_string())),
        record => record.map(|record| (record.status.phase, record.id)),
    };

    match phase_and_id {
        Ok((phase, id)) if !phase.is_terminal() => {
            let url = http::invocations_url(&access, &client, &id).await?.ok_or_else(|| {
                CliError::new(ExitClass::Unavailable, http::NO_HTTP_MESSAGE).with_hint(
                    "another program may be using the port set by http.listen in cluster.toml",
                )
            });
            url.map(Some)
        }
        Ok(_) | Err(ClientError::NotFound(_)) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

/// Builds a POST request to `url`, which was resolved from the user's input `name`.
fn post_request(global: &GlobalArgs, name: &str, url: &str) -> Result<RequestBuilder> {
    // Never send credentials over plain HTTP to a URL that the user typed.
    if !name.starts_with("http:") {
        return http::post(&ClusterAccess::find(global)?.0, url);
    }
    let client = reqwest::Client::builder().build();
    Ok(client.map_err(|error| http::no_response_error(url, &error))?.post(url))
}

/// Converts an unsuccessful HTTP response into an error.
async fn error_for_status(
    server_name: &str,
    response: reqwest::Response,
) -> Result<reqwest::Response> {
    let status = response.status();
    let class = match status.as_u16() {
        200..300 => return Ok(response),
        401 | 403 => ExitClass::Denied,
        400..500 => ExitClass::Usage,
        _ => ExitClass::Unavailable,
    };

    let request_id = response.headers().get(REQUEST_ID_KEY).filter(|_| status.is_server_error());
    let request_id_note = request_id
        .and_then(|id| Some(format!(" (request {})", worker::strip_escapes(id.to_str().ok()?))));
    let text =
        response.text().await.map_err(|error| http::no_response_error(server_name, &error))?;
    let error_body: Value = serde_json::from_str(&text).unwrap_or_default();
    let reason =
        worker::strip_escapes(streaming::error_message(&error_body).unwrap_or(text.trim()));
    Err(CliError::new(
        class,
        format!("{server_name} returned {status}: {reason}{}", request_id_note.unwrap_or_default()),
    ))
}

/// Starts a model's server processes on this machine, and sends them a single request.
async fn predict_with_local_server(
    global: &GlobalArgs,
    args: &PredictArgs,
    model: &LocatedModel,
    content_type: &str,
    body: Vec<u8>,
) -> Result<()> {
    let mut serve_config = load_config(global)?.serve;
    serve_config.body_max.0 = MAX_INPUT_BYTES;
    // The queue size also limits the data that one container passes to the next.
    serve_config.queue_bytes.0 = serve_config.queue_bytes.0.max(16 * MAX_INPUT_BYTES);
    let options = ServerOptions {
        listen: (Ipv4Addr::LOCALHOST, 0).into(),
        config: serve_config,
        allows_other_users: false,
    };

    let prediction = async {
        let (server, _files) =
            local::start_program_server(model, options, args.gpu, args.trust_code).await?;
        let client = reqwest::Client::builder().no_proxy().build();
        let url = format!("http://{}/invocations", server.address());
        let request = client.or_internal("cannot create an HTTP client")?.post(url);
        let server_name = format!("model `{}`", model.id);
        let request = request.header("content-type", content_type).body(body);

        tokio::select! {
            biased;
            Err(error) = server.run(CancellationToken::new()) => Err(CliError::from(error)),
            result = send_and_print(global, args, &server_name, request) => result,
        }
    };

    // Handle Ctrl-C here, so that the model's temporary files are deleted before this process
    // exits.
    let mut signals = Signals::new()?;
    tokio::select! {
        result = prediction => return result,
        () = signals.wait() => {}
    }
    std::process::exit(EXIT_INTERRUPTED)
}

/// Sends a request and prints the response. `server_name` identifies the server in error messages.
async fn send_and_print(
    global: &GlobalArgs,
    args: &PredictArgs,
    server_name: &str,
    request: RequestBuilder,
) -> Result<()> {
    let connection_error = |error: reqwest::Error| http::no_response_error(server_name, &error);
    let targets =
        [(TARGET_CONTAINER_HEADER, &args.container), (TARGET_MODEL_HEADER, &args.target_model)];
    let request = targets.into_iter().fold(request, |request, target| match target {
        (header, Some(name)) => request.header(header, name),
        (_, None) => request,
    });
    let request =
        if args.explain { request.header(ENABLE_EXPLANATIONS_HEADER, "`true`") } else { request };

    // Explain a numeric response only to a person, because scripts expect unchanged output. The
    // explanation comes from the endpoint's layout (its description of its outputs), which does not
    // apply to a single container or target model.
    let is_interactive = !global.json && std::io::stderr().is_terminal();
    let targets_whole_endpoint = args.container.is_none() && args.target_model.is_none();
    let layout_request = request.try_clone().filter(|_| is_interactive && targets_whole_endpoint);

    let response = request.send().await.map_err(connection_error)?;
    print_parse_notes(&serve::parse_remarks(response.headers()));
    let status = response.status();
    // A response without a length is streamed.
    if status.is_success() && response.content_length().is_none() && !args.explain {
        return streaming::print_stream(global, args, response).await;
    }

    let container = response.headers().get(gateway::CONTAINER_HEADER);
    let container = container.and_then(|name| name.to_str().ok());
    let server_name = container
        .map_or(server_name.to_owned(), |name| format!("container `{name}` of {server_name}"));
    let response = error_for_status(&server_name, response).await?;

    let response_type = response.headers().get("content-type");
    if !global.json && response_type.is_some_and(|it| it.as_bytes().starts_with(b"image/")) {
        streaming::print_chunk(&response.bytes().await.map_err(connection_error)?);
        return Ok(());
    }

    let text = response.text().await.map_err(connection_error)?;
    if args.explain {
        return attributions::print(global, &args.model, &text);
    }

    match serde_json::from_str::<InferenceResponse>(&text) {
        Ok(response) if !global.json => print_response(args, &response),
        _ => output::print_line(text.trim_end()),
    }
    if let Some(request) = layout_request {
        explain::explain_numeric_response(&text, request).await;
    }
    Ok(())
}
