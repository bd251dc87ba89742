//! Runs a model on this machine; `cluster serve`.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use api::ExitClass;
use api::protocol::events::ModelFact;
use cuda::Gpu;
use serde_json::json;
use serve::{LoadedModel, ProgramServer, Server, ServerOptions};
use tokio_util::sync::CancellationToken;
use worker::Standalone;

use super::find::{Located, Place, locate};
use crate::args::{Global, Serve};
use crate::context::load_config;
use crate::error::{CliError, Context, Result};
use crate::output;
use crate::processes::own_program;
use crate::signals::{EXIT_INTERRUPTED, Signals};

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
    let (mut signals, shutdown) = (Signals::new()?, CancellationToken::new());
    let options = ServerOptions { listen, section: config.serve };
    let model = locate(global, &args.model).await?;
    let announce = |address: SocketAddr, gpu: Option<Gpu>| {
        let place = gpu.map(|gpu| format!(" on the GPU ({})", gpu.properties().name));
        let text = format!(
            "serving `{}`{} at http://{address} (POST /invocations, GET /ping, /metrics) until Ctrl-C",
            args.model,
            place.unwrap_or_default()
        );
        output::result(global, &json!({ "event": "serving", "address": address }), &text);
    };
    let running = async {
        if !model.is_built_in {
            let started = start(&model, options, args.gpu, args.trust_code);
            let Some(started) = shutdown.run_until_cancelled(started).await else { return Ok(()) };
            let (server, _files) = started?;
            announce(server.address(), None);
            return Ok(server.run(shutdown.clone()).await?);
        }
        let mut model = load(&model, args.gpu).await?;
        if args.network_on_stdin {
            let socket = std::os::fd::AsFd::as_fd(&std::io::stdin()).try_clone_to_owned();
            model.use_network(socket.map_err(|it| CliError::usage(it.to_string()))?.into()).await?;
        }
        let gpu = model.gpu;
        let server = Server::bind(options, model).await?;
        announce(server.address(), gpu);
        Ok::<_, CliError>(server.run(shutdown.clone()).await?)
    };
    tokio::pin!(running);
    tokio::select! {
        ended = &mut running => return ended,
        () = signals.wait() => shutdown.cancel(),
    }
    tokio::select! {
        ended = &mut running => ended,
        () = signals.wait() => std::process::exit(EXIT_INTERRUPTED),
    }
}

/// A model of a built-in algorithm in this process.
pub(super) async fn load(model: &Located, on_gpu: bool) -> Result<LoadedModel> {
    let files = model.built_in().await?;
    Ok(files.load(gpu(on_gpu).await?)?)
}

/// A GPU that was asked for must work.
async fn gpu(is_asked: bool) -> Result<Option<Gpu>> {
    if is_asked {
        worker::test_first_gpu(&own_program()?).await.map_err(CliError::internal)?;
    }
    Ok(is_asked.then(serve::open_gpu).transpose()?)
}

/// Starts the programs of any other model. They need the second value for as long as they run.
pub(super) async fn start(
    model: &Located,
    options: ServerOptions,
    on_gpu: bool,
    is_trusted: bool,
) -> Result<(ProgramServer, Standalone)> {
    let Located { id, fact, .. } = model;
    let parts: Vec<&ModelFact> = match &fact.chain {
        Some(chain) => chain.containers.iter().map(|member| &member.fact).collect(),
        None => vec![fact],
    };
    let programs = || parts.iter().filter_map(|part| Some((*part, part.program.as_deref()?)));
    let Some(whole) = &fact.program else {
        return Err(CliError::usage(format!(
            "model `{id}` cannot be served, as it was made in a container image or by an older version: \
             `cluster export {id} --format files` writes its files"
        )));
    };
    let is_server = programs().any(|(_, it)| {
        it.image.is_some() || !(it.argv.is_empty() || python::hub::is_module(it.module()))
    });
    if is_server || fact.places().next().is_some() {
        let why = if is_server { "has a server of its own" } else { "stands for many models" };
        let text = format!("model `{id}` {why}, so it needs an endpoint: `cluster deploy {id}`");
        return Err(CliError::usage(text));
    }
    if let Some(owner) = &model.stranger
        && programs().next().is_some()
        && !is_trusted
    {
        let text = format!(
            "model `{id}` would run code of {owner} here, with your rights: add --trust-code, or use `cluster deploy`"
        );
        return Err(CliError::new(ExitClass::Denied, text));
    }
    let (host, mut folders) = (Standalone::new()?, BTreeMap::new());
    for (index, (part, _)) in programs().enumerate() {
        let mut folder = host.files().join(index.to_string());
        match &model.place {
            Place::Folder(path) => folder.clone_from(path),
            _ => model.write(part, &folder).await?,
        }
        folders.insert(part.key.clone(), folder.canonicalize().or_usage(format!("`{id}`"))?);
    }
    let mut named = (whole.name.clone(), fact.clone());
    coordinator_core::hub_tokens::leave_out(&mut named.1);
    let exec = host.plan(own_program()?, named, &folders, on_gpu).await?;
    let gpu = gpu(on_gpu && programs().count() < parts.len()).await?;
    Ok((ProgramServer::start(options, (fact, exec), model.store.clone(), gpu).await?, host))
}
