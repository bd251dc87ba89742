//! `cluster predict`. Below it are the ways to find a model, and the other commands that run one.

pub(super) mod chat;
mod find;
mod folder;
mod local;
mod meaning;
mod parts;
pub(super) mod queued;
mod store_address;

use std::io::{IsTerminal, Read};
use std::net::Ipv4Addr;
use std::path::Path;

use algorithms::Response;
use api::protocol::connect::REQUEST_ID_KEY;
use api::spec::model::TARGET_CONTAINER;
use api::spec::serving::TARGET_MODEL;
use api::{ExitClass, Name};
use client::ClientError;
use coordinator_core::kinds::endpoint::Endpoint;
use reqwest::RequestBuilder;
use serde_json::{Value, json};
use serve::{ModelFiles, ServeError, ServerOptions};
use tokio_util::sync::CancellationToken;

pub(super) use self::find::{
    Located, base, deployable, for_step, locate, ready, registered, to_register, version_to_delete,
};
pub(super) use self::folder::{is_path, stem};
use self::local::load;
pub use self::local::serve;
use crate::args::{Global, Predict};
use crate::context::{Access, load_config};
use crate::error::{CliError, Context, Result};
use crate::signals::{EXIT_INTERRUPTED, Signals};
use crate::{http, output};

/// Largest request that `cluster predict` reads.
const INPUT_BYTES_MAX: u64 = 64 << 20;

/// The files of a model, for a command that only takes those of built-in algorithms.
pub(super) async fn find(global: &Global, model: &str) -> Result<ModelFiles> {
    locate(global, model).await?.built_in().await
}

/// `cluster predict MODEL`.
pub async fn predict(global: &Global, args: &Predict) -> Result<()> {
    if args.queued.is_asked() {
        return queued::predict(global, args).await;
    }
    let (content_type, body) = request_body(args)?;
    if let Some(url) = endpoint_url(global, &args.model).await? {
        if args.gpu {
            let text = format!("`{}` is an endpoint, so --gpu has no effect", args.model);
            return Err(CliError::usage(text).with_hint(
                "use `cluster deploy --gpus 1` for the endpoint, or name the model as NAME:VERSION",
            ));
        }
        let request = post(global, &args.model, &url)?;
        return ask(global, args, &url, request.header("content-type", content_type).body(body))
            .await;
    }
    let refuse = |option: &str| {
        let text = format!("`{}` is no running endpoint, so it has no {option}", args.model);
        Err(CliError::usage(text).with_hint("`cluster endpoints` lists them"))
    };
    if args.target_model.is_some() {
        return refuse("--target-model");
    }
    let found = locate(global, &args.model).await;
    let is_direct = |it: &Located| it.fact.chain.as_ref().is_some_and(|chain| chain.is_direct);
    if args.container.is_some() && !found.as_ref().is_ok_and(is_direct) {
        return refuse("--container");
    }
    let found = found?;
    if !found.is_built_in {
        return ask_program(global, args, &found, content_type, body).await;
    }
    let mut model = load(&found, args.gpu).await?;
    if let Some(model) = model.predictor.learned() {
        let request = learners::Request::new(content_type, "application/json", &body);
        let answer = model.answer(&request).map_err(|e| CliError::usage(e.to_string()))?;
        print_remarks(&answer.remarks);
        output::line(String::from_utf8_lossy(&answer.body).trim_end());
        return Ok(());
    }
    let accepted = model.predictor.request_types();
    let requests = serve::parse_body(content_type, &body, &accepted)
        .map_err(|e| CliError::usage(e.to_string()))?
        .requests;
    for request in &requests {
        model.predictor.check(request)?;
    }
    let streams = args.stream && !global.json && requests.len() == 1;
    if let Some(writer) = model.predictor.writer().filter(|_| streams) {
        parts::print(args.text.as_deref().unwrap_or_default().as_bytes());
        let answers =
            cuda::catch(|| writer.write(requests, &mut |part| parts::print(part.text.as_bytes())));
        output::line("");
        if let Response::Text(written) = answers.map_err(ServeError::Gpu)?.remove(0)? {
            warn_of_forgotten(written.forgotten.into());
        }
        return Ok(());
    }
    for answer in cuda::catch(|| model.predictor.predict(requests)).map_err(ServeError::Gpu)? {
        let answer = answer?;
        if global.json {
            output::json(&answer);
        } else {
            print_answer(args, &answer);
        }
    }
    Ok(())
}

fn print_answer(args: &Predict, answer: &Response) {
    match answer {
        Response::Class { label, probability, probabilities } => {
            output::line(&format!("{label} ({:.1} %)", probability * 100.0));
            let mut ranked = probabilities.clone();
            ranked.sort_by(|a, b| b.1.total_cmp(&a.1));
            for (label, probability) in ranked.iter().skip(1).take(2) {
                output::line(&format!("  {label} ({:.1} %)", probability * 100.0));
            }
        }
        Response::Body(_) => {}
        Response::Text(algorithms::Written { text, forgotten, .. }) => {
            warn_of_forgotten((*forgotten).into());
            output::line(&format!("{}{text}", args.text.as_deref().unwrap_or_default()));
        }
    }
}

/// Says how a model has read its request.
fn print_remarks(remarks: &learners::Remarks) {
    remarks.notes.iter().for_each(|note| eprintln!("note: {}", output::cell(note)));
    remarks.warning().iter().for_each(|warning| eprintln!("warning: {warning}"));
}

fn warn_of_forgotten(tokens: u64) {
    if tokens > 0 {
        eprintln!(
            "warning: the context was full: by the end, the model no longer saw the first {tokens} tokens"
        );
    }
}

/// The request and its content type, from the command line, a file or standard input.
fn request_body(args: &Predict) -> Result<(&'static str, Vec<u8>)> {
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
            "there is no request: give --input FILE, --text TEXT or --chat TEXT",
        ));
    };
    read_request(path)
}

/// The content type and the body of the request in a file.
pub(super) fn read_request(path: &Path) -> Result<(&'static str, Vec<u8>)> {
    let mut body = Vec::new();
    let read = if path == Path::new("-") {
        std::io::stdin().take(INPUT_BYTES_MAX + 1).read_to_end(&mut body)
    } else {
        std::fs::File::open(path).and_then(|f| f.take(INPUT_BYTES_MAX + 1).read_to_end(&mut body))
    };
    read.or_usage(format!("cannot read `{}`", path.display()))?;
    if body.len() as u64 > INPUT_BYTES_MAX {
        let limit = output::bytes(INPUT_BYTES_MAX);
        let text = format!("`{}` is larger than {limit}, the limit for requests", path.display());
        return Err(CliError::usage(text));
    }
    const BOM: &[u8] = "\u{feff}".as_bytes();
    let content_type = content_type(path);
    let is_data = content_type == "text/csv" || content_type.starts_with("application/json");
    if is_data && body.starts_with(BOM) {
        body.drain(..BOM.len());
    }
    Ok((content_type, body))
}

/// The content type for a file name. Images are recognized later by their content.
fn content_type(path: &Path) -> &'static str {
    let extension = path.extension().and_then(|e| e.to_str()).unwrap_or_default();
    match extension.to_lowercase().as_str() {
        "jsonl" | "ndjson" => "application/jsonlines",
        "csv" | "tsv" => "text/csv",
        "txt" => "text/plain",
        "json" => "application/json",
        _ => "application/octet-stream",
    }
}

/// The URL of the running endpoint with this name. `None` if there is none, or if the name is a
/// path.
async fn endpoint_url(global: &Global, name: &str) -> Result<Option<String>> {
    if name.starts_with("http://") || name.starts_with("https://") {
        let url = name.trim_end_matches('/');
        let url = url.strip_suffix("/invocations").unwrap_or(url);
        return Ok(Some(format!("{url}/invocations")));
    }
    if is_path(name, Path::new(name)) || name.parse::<Name>().is_err() {
        return Ok(None);
    }
    let Ok((access, _)) = Access::find(global) else { return Ok(None) };
    if access.is_stopped(global) {
        return Ok(None);
    }
    let client = access.connect().await?;
    let runs = match client.record::<Endpoint>(name).await {
        // It may be the name of one variant's workload.
        Err(ClientError::NotFound(_)) => {
            client.replicas(name).await.map(|found| (found.status.phase, found.name.to_string()))
        }
        found => found.map(|found| (found.status.phase, found.id)),
    };
    match runs {
        Ok((phase, id)) if !phase.is_terminal() => {
            let url = http::invocations(&access, &client, &id).await?.ok_or_else(|| {
                CliError::new(ExitClass::Unavailable, http::NO_HTTP)
                    .with_hint("another program may use the port of http.listen in cluster.toml")
            });
            url.map(Some)
        }
        Ok(_) | Err(ClientError::NotFound(_)) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

/// A request to `url`, which belongs to what the user has called `name`.
fn post(global: &Global, name: &str, url: &str) -> Result<RequestBuilder> {
    // No secret goes in plain text to an address that the user has typed.
    if !name.starts_with("http:") {
        return http::post(&Access::find(global)?.0, url);
    }
    let client = reqwest::Client::builder().build();
    Ok(client.map_err(|error| http::no_answer(url, &error))?.post(url))
}

/// Turns a refusal into an error.
async fn successful(who: &str, answer: reqwest::Response) -> Result<reqwest::Response> {
    let status = answer.status();
    let class = match status.as_u16() {
        200..300 => return Ok(answer),
        401 | 403 => ExitClass::Denied,
        400..500 => ExitClass::Usage,
        _ => ExitClass::Unavailable,
    };
    let id = answer.headers().get(REQUEST_ID_KEY).filter(|_| status.is_server_error());
    let id = id.and_then(|id| Some(format!(" (request {})", worker::plain(id.to_str().ok()?))));
    let text = answer.text().await.map_err(|error| http::no_answer(who, &error))?;
    let refusal: Value = serde_json::from_str(&text).unwrap_or_default();
    let why = worker::plain(parts::error_in(&refusal).unwrap_or(text.trim()));
    Err(CliError::new(class, format!("{who} answered {status}: {why}{}", id.unwrap_or_default())))
}

/// Starts the programs of a model on this machine, for one request.
async fn ask_program(
    global: &Global,
    args: &Predict,
    model: &Located,
    content_type: &str,
    body: Vec<u8>,
) -> Result<()> {
    let mut section = load_config(global)?.serve;
    section.body_max.0 = INPUT_BYTES_MAX;
    // It also limits what one container passes to the next.
    section.queue_bytes.0 = section.queue_bytes.0.max(16 * INPUT_BYTES_MAX);
    let options = ServerOptions { listen: (Ipv4Addr::LOCALHOST, 0).into(), section };
    let answered = async {
        let (server, _files) = local::start(model, options, args.gpu, args.trust_code).await?;
        let client = reqwest::Client::builder().no_proxy().build();
        let url = format!("http://{}/invocations", server.address());
        let request = client.or_internal("cannot make requests")?.post(url);
        let (who, request) = (
            format!("model `{}`", model.id),
            request.header("content-type", content_type).body(body),
        );
        tokio::select! {
            biased;
            Err(error) = server.run(CancellationToken::new()) => Err(CliError::from(error)),
            answered = ask(global, args, &who, request) => answered,
        }
    };
    // Its files are deleted before this process ends.
    let mut signals = Signals::new()?;
    tokio::select! {
        answered = answered => return answered,
        () = signals.wait() => {}
    }
    std::process::exit(EXIT_INTERRUPTED)
}

/// Sends a request, and prints its answer. `who`: how messages name the server.
async fn ask(global: &Global, args: &Predict, who: &str, request: RequestBuilder) -> Result<()> {
    let unreachable = |error: reqwest::Error| http::no_answer(who, &error);
    let targets = [(TARGET_CONTAINER, &args.container), (TARGET_MODEL, &args.target_model)];
    let request = targets.into_iter().fold(request, |request, target| match target {
        (header, Some(name)) => request.header(header, name),
        (_, None) => request,
    });
    // Programs read the bare answer. The layout is that of the whole endpoint, not of one of its models.
    let is_for_person = !global.json && std::io::stderr().is_terminal();
    let is_whole = args.container.is_none() && args.target_model.is_none();
    let again = request.try_clone().filter(|_| is_for_person && is_whole);
    let answer = request.send().await.map_err(unreachable)?;
    print_remarks(&serve::remarks_of(answer.headers()));
    let status = answer.status();
    if status.is_success() && answer.content_length().is_none() {
        return parts::follow(global, args, answer).await;
    }
    let container = answer.headers().get(gateway::CONTAINER_HEADER);
    let container = container.and_then(|name| name.to_str().ok());
    let who = container.map_or(who.to_owned(), |name| format!("container `{name}` of {who}"));
    let answer = successful(&who, answer).await?;
    let kind = answer.headers().get("content-type");
    if !global.json && kind.is_some_and(|it| it.as_bytes().starts_with(b"image/")) {
        parts::print(&answer.bytes().await.map_err(unreachable)?);
        return Ok(());
    }
    let text = answer.text().await.map_err(unreachable)?;
    match serde_json::from_str::<Response>(&text) {
        Ok(answer) if !global.json => print_answer(args, &answer),
        _ => output::line(text.trim_end()),
    }
    if let Some(request) = again {
        meaning::tell(&text, request).await;
    }
    Ok(())
}
