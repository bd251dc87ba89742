//! Finds models by their names; `serve` and `predict`.

pub(super) mod chat;
mod parts;
pub(super) mod queued;

use std::io::Read;
use std::path::Path;

use algorithms::{ModelDescriptor, Response};
use api::job::ModelSection;
use api::protocol::connect::REQUEST_ID_KEY;
use api::records::{KIND_MODEL, ModelRecord};
use api::spec::model::TARGET_CONTAINER;
use api::spec::serving::TARGET_MODEL;
use api::{ExitClass, ModelId, Name};
use client::{ClientError, ClusterClient};
use coordinator_core::kinds::RecordOf;
use coordinator_core::kinds::endpoint::Endpoint;
use coordinator_core::kinds::model::{self, Model, State};
use sagemaker::Buckets;
use serde_json::{Value, json};
use serve::{DESCRIPTOR_FILE, LoadedModel, ModelFiles, ServeError, Server, ServerOptions};
use store::{Store, StoreKey};
use tokio_util::sync::CancellationToken;

use super::import::published;
use crate::args::{Global, Predict, Serve};
use crate::context::{Access, load_config};
use crate::error::{CliError, Context, Result};
use crate::hub::Address;
use crate::reader::Reader;
use crate::signals::{EXIT_INTERRUPTED, Signals};
use crate::{http, output};

/// Largest request that `cluster predict` reads.
const INPUT_BYTES_MAX: u64 = 64 << 20;

/// Finds a registered model by NAME:VERSION or NAME@ALIAS, or by NAME for the newest version.
pub(super) async fn registered(client: &ClusterClient, text: &str) -> Result<RecordOf<Model>> {
    let missing = match client.record::<Model>(text).await {
        Err(ClientError::NotFound(missing)) if text.find('@') <= Some(0) => missing,
        found => return Ok(found?),
    };
    let id: ModelId = text.parse()?;
    let missing = match (versions(client, &id.name).await?, id.version) {
        (versions, Some(version)) if !versions.is_empty() => {
            let (name, versions) = (&id.name, versions.join(", "));
            format!("model `{name}` has no version {version}, there are: {versions}")
        }
        _ => missing,
    };
    Err(CliError::new(ExitClass::NotFound, missing))
}

/// The version that a user means, as soon as it is ready. For a model of SageMaker's API, NAME means the data that are
/// in S3 now. `runs`: the cluster is not stopped, so it can import them.
pub(super) async fn ready(
    global: &Global,
    client: &ClusterClient,
    text: &str,
    runs: bool,
) -> Result<ModelRecord> {
    if let Some(address) = Address::parse(text)? {
        return Ok(model::flat(&published::in_cluster(global, client, address).await?));
    }
    let mut found = registered(client, text).await.map_err(|error| match error.class() {
        ExitClass::NotFound | ExitClass::Usage => {
            refuse_foreign(Path::new(text)).err().unwrap_or(error)
        }
        _ => error,
    })?;
    if runs {
        if !text.contains([':', '@']) || found.spec.is_registered {
            let section = Access::find(global)?.1;
            // Through a coordinator, unchanged data have another fingerprint than on its host.
            if section.s3.coordinator.is_none() {
                found = sagemaker::current_model(client, &Buckets::of(&section), found).await?;
            } else if found.spec.source.is_some() && !found.spec.is_registered {
                let id = &found.id;
                eprintln!(
                    "note: using `{id}` as it was imported, even if its data in S3 have changed since"
                );
            }
        }
        let has_ended = |model: &RecordOf<Model>| model::state(model) != State::Importing;
        if !has_ended(&found) {
            eprintln!("waiting for the import of model `{}`", found.id);
            let ended = client.wait_until(KIND_MODEL, &found.id, has_ended).await?;
            found = ended.ok_or_else(|| {
                CliError::new(ExitClass::NotFound, format!("model `{text}` was deleted"))
            })?;
        }
    }
    match model::state(&found) {
        State::Ready(_) => Ok(model::flat(&found)),
        State::Importing => {
            Err(CliError::usage(format!("model `{}` is still being imported", found.id)))
        }
        State::Failed(why) => {
            Err(CliError::usage(format!("model `{}` has no files: {why}", found.id)))
        }
    }
}

/// The version that `cluster deploy` serves.
pub(super) async fn deployable(
    global: &Global,
    client: &ClusterClient,
    text: &str,
) -> Result<ModelId> {
    Ok(ready(global, client, text, true).await?.id())
}

/// All versions of a model, as NAME:VERSION.
async fn versions(client: &ClusterClient, name: &Name) -> Result<Vec<String>> {
    Ok(client.models(Some(name)).await?.into_iter().map(|model| model.id).collect())
}

/// Finds the version that `cluster delete` deletes. Prints it if `text` names no version.
pub(super) async fn version_to_delete(client: &ClusterClient, text: &str) -> Result<String> {
    let model = registered(client, text).await?;
    let id = model.id.clone();
    if id != text {
        let mut others = versions(client, &model.name).await?;
        others.retain(|other| *other != id);
        let kept = match others.is_empty() {
            true => "the only version".to_owned(),
            false if text.contains('@') => format!("keeping {}", others.join(", ")),
            false => format!("the newest version; keeping {}", others.join(", ")),
        };
        eprintln!("deleting `{id}`, {kept}");
    }
    Ok(id)
}

/// `cluster serve MODEL`.
pub async fn serve(global: &Global, args: &Serve) -> Result<()> {
    let config = load_config(global)?;
    let listen = args.listen.unwrap_or(config.serve.listen);
    if !listen.ip().is_loopback() {
        let text =
            format!("cannot listen on {listen}: without TLS, only loopback addresses are allowed");
        return Err(CliError::usage(text)
            .with_hint("listen on 127.0.0.1 behind a proxy with TLS, or use `cluster deploy`"));
    }
    let mut signals = Signals::new()?;
    let mut model = load(global, &args.model, args.gpu).await?;
    if args.network_on_stdin {
        let socket = std::os::fd::AsFd::as_fd(&std::io::stdin()).try_clone_to_owned();
        model.use_network(socket.map_err(|it| CliError::usage(it.to_string()))?.into()).await?;
    }
    let place = model.gpu.map(|gpu| format!(" on the GPU ({})", gpu.properties().name));
    let server = Server::bind(ServerOptions { listen, section: config.serve }, model).await?;
    let address = server.address();
    let document = json!({ "event": "serving", "address": address });
    let text = format!(
        "serving `{}`{} at http://{address} (POST /invocations, GET /ping, /metrics) until Ctrl-C",
        args.model,
        place.unwrap_or_default()
    );
    output::result(global, &document, &text);
    let shutdown = CancellationToken::new();
    let running = server.run(shutdown.clone());
    tokio::pin!(running);
    tokio::select! {
        ended = &mut running => return Ok(ended?),
        () = signals.wait() => shutdown.cancel(),
    }
    tokio::select! {
        ended = &mut running => Ok(ended?),
        () = signals.wait() => std::process::exit(EXIT_INTERRUPTED),
    }
}

/// A model in this process. A GPU that was asked for must work.
async fn load(global: &Global, model: &str, on_gpu: bool) -> Result<LoadedModel> {
    let files = find(global, model).await?;
    if on_gpu {
        let program = crate::processes::own_program()?;
        worker::test_first_gpu(&program).await.map_err(CliError::internal)?;
    }
    Ok(files.load(on_gpu.then(serve::open_gpu).transpose()?)?)
}

/// The files of a model from the hub, from a path, or from the cluster's registry.
pub(super) async fn find(global: &Global, model: &str) -> Result<ModelFiles> {
    if let Some(address) = Address::parse(model)? {
        return Ok(ModelFiles::read(&published::on_this_machine(address).await?.0)?);
    }
    if is_path(model, Path::new(model)) {
        refuse_foreign(Path::new(model))?;
        return Ok(ModelFiles::read(Path::new(model))?);
    }
    let not_found = |why: &str| {
        let is_folder = Path::new(model).is_dir();
        let found =
            if is_folder { "that folder has no model.json" } else { "there is no such path" };
        let text = format!("no model `{model}`: {found}{why}");
        CliError::new(ExitClass::NotFound, text)
            .with_hint("give a folder with model.safetensors and model.json, a registered model, or hf://ORG/NAME")
    };
    if model::name_in(model).is_err() {
        return Err(not_found(""));
    }
    if let Err(error) = Access::find(global) {
        refuse_foreign(Path::new(model))?;
        return Err(not_found(&format!(", and {}", error.message())));
    }
    let (store, record) = stored(global, model).await?;
    if record.fact.chain.is_some() {
        let text = format!("model `{}` has several containers", record.id());
        return Err(CliError::usage(text).with_hint("it runs with `cluster deploy` or `transform`"));
    }
    if record.algorithm.is_empty() {
        let text = format!("model `{}` consists of files that a command left", record.id());
        let id = record.id();
        let hint = format!(
            "`cluster export {id} --format files` writes them; after `cluster deploy {id}`, the endpoint answers"
        );
        return Err(CliError::usage(text).with_hint(hint));
    }
    Ok(ModelFiles::fetch(&store, &record.fact).await?)
}

/// An error if the path has a model as other software saves it.
pub(super) fn refuse_foreign(path: &Path) -> Result<()> {
    let is_gguf = path.is_file() && path.extension().is_some_and(|it| it == "gguf");
    let whole = path.parent().filter(|_| path.is_file() && !is_gguf).unwrap_or(path);
    let is_saved = whole.join("config.json").exists() && !whole.join(DESCRIPTOR_FILE).exists();
    if !is_gguf && !is_saved {
        return Ok(());
    }
    let whole = if whole.as_os_str().is_empty() { Path::new(".") } else { whole };
    let text = format!("no model `{}`: these are the files of other software", path.display());
    Err(CliError::new(ExitClass::NotFound, text)
        .with_hint(format!("first run `cluster import {}`", whole.display())))
}

/// Whether `text` means the file or folder `path`. A folder without a model does not hide the model or endpoint of
/// its name: a project's folder is often named like its job.
pub(super) fn is_path(text: &str, path: &Path) -> bool {
    let may_be_a_name = model::name_in(text).is_ok();
    path.is_file() || path.join(DESCRIPTOR_FILE).exists() || (path.exists() && !may_be_a_name)
}

/// A registered model, and the store that contains it.
pub(super) async fn stored(global: &Global, model: &str) -> Result<(Store, ModelRecord)> {
    let (access, section) = Access::find(global)?;
    let client = Reader::open(global, &access).await?;
    let record = ready(global, &client, model, client.is_live()).await?;
    Ok((Store::open(&section, &section.uri)?, record))
}

/// The model that a job starts from: the folder with its files, and its description. A name without a
/// version becomes that of the newest one. Paths start at `folder`.
pub(super) async fn base(
    global: &Global,
    folder: &Path,
    model: &mut ModelSection,
) -> Result<(String, ModelDescriptor)> {
    let mut path = folder.join(&model.from);
    let address = Address::parse(&model.from)?;
    let is_published = address.is_some();
    if let Some(address) = address.filter(|_| global.is_local || !has_running_cluster(global)) {
        let (folder, exact) = published::on_this_machine(address).await?;
        (path, model.from) = (folder, exact.to_string());
    }
    if is_path(&model.from, &path) {
        refuse_foreign(&path)?;
    }
    if path.is_dir() && is_path(&model.from, &path) {
        let path = path.canonicalize().or_usage(format!("cannot read `{}`", path.display()))?;
        let json = std::fs::read(path.join(DESCRIPTOR_FILE));
        let json =
            json.or_usage(format!("model.from = `{}` has no {DESCRIPTOR_FILE}", model.from))?;
        return Ok((format!("file://{}", path.display()), serve::read_descriptor(&json)?));
    }
    if !is_published && model::name_in(&model.from).is_err() {
        let text = format!("model.from = `{}`: there is no such folder", model.from);
        return Err(CliError::new(ExitClass::NotFound, text));
    }
    let (_, section) = Access::find(global)?;
    let (store, record) = stored(global, &model.from).await?;
    if StoreKey::load(&section.encryption)?.is_some() {
        let text = format!(
            "model `{}` is in an encrypted store: training cannot start from it",
            record.id()
        );
        return Err(CliError::usage(text));
    }
    let key = &record.fact.key;
    let json = store.get(&format!("{key}/{DESCRIPTOR_FILE}")).await?;
    model.from = record.id().to_string();
    let (store_uri, _) = crate::context::store_and_project(global).await;
    Ok((format!("{}/{key}", store_uri.trim_end_matches('/')), serve::read_descriptor(&json)?))
}

fn has_running_cluster(global: &Global) -> bool {
    Access::find(global).is_ok_and(|(access, _)| !access.is_stopped(global))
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
        return predict_remote(global, args, &url, content_type, body).await;
    }
    if args.container.is_some() || args.target_model.is_some() {
        let option = if args.container.is_some() { "--container" } else { "--target-model" };
        let text = format!("`{}` is no running endpoint, so it has no {option}", args.model);
        return Err(CliError::usage(text).with_hint("`cluster endpoints` lists them"));
    }
    let mut model = load(global, &args.model, args.gpu).await?;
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
            "warning: the context was full: the model has written the end without the first {tokens} tokens"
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
            client.replicas(name).await.map(|found| found.status.phase)
        }
        found => found.map(|found| found.status.phase),
    };
    match runs {
        Ok(phase) if !phase.is_terminal() => {
            let url = http::invocations(&access, &client, name).await?.ok_or_else(|| {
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
fn post(global: &Global, name: &str, url: &str) -> Result<reqwest::RequestBuilder> {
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

async fn predict_remote(
    global: &Global,
    args: &Predict,
    url: &str,
    content_type: &str,
    body: Vec<u8>,
) -> Result<()> {
    let unreachable = |error: reqwest::Error| http::no_answer(url, &error);
    let request = post(global, &args.model, url)?;
    let targets = [(TARGET_CONTAINER, &args.container), (TARGET_MODEL, &args.target_model)];
    let request = targets.into_iter().fold(request, |request, target| match target {
        (header, Some(name)) => request.header(header, name),
        (_, None) => request,
    });
    let answer = request
        .header("content-type", content_type)
        .body(body)
        .send()
        .await
        .map_err(unreachable)?;
    print_remarks(&serve::remarks_of(answer.headers()));
    let status = answer.status();
    if status.is_success() && answer.content_length().is_none() {
        return parts::follow(global, args, answer).await;
    }
    let container = answer.headers().get(gateway::CONTAINER_HEADER);
    let container = container.and_then(|name| name.to_str().ok());
    let who = container.map_or(url.to_owned(), |name| format!("container `{name}` of {url}"));
    let text = successful(&who, answer).await?.text().await.map_err(unreachable)?;
    match serde_json::from_str::<Response>(&text) {
        Ok(answer) if !global.json => print_answer(args, &answer),
        _ => output::line(text.trim_end()),
    }
    Ok(())
}
