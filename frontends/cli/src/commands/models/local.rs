//! Runs a model on this machine, for `cluster serve` and for local predictions.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use api::ExitClass;
use api::exec::ModelPlans;
use api::protocol::events::ModelArtifact;
use cuda::Gpu;
use serde_json::json;
use serve::{LoadedModel, ModelServer, ProgramServer, ServerOptions};
use tokio_util::sync::CancellationToken;
use worker::StandaloneWorkspace;

use super::engine::select_engine;
use super::find::{LocatedModel, ModelLocation, locate_model};
use crate::args::{GlobalArgs, ServeArgs};
use crate::context::load_config;
use crate::error::{CliError, ErrorContext, Result};
use crate::output;
use crate::processes::current_binary;
use crate::signals::{EXIT_INTERRUPTED, Signals};

/// Runs `cluster serve MODEL`.
pub async fn serve(global: &GlobalArgs, args: &ServeArgs) -> Result<()> {
    let config = load_config(global)?;
    let listen = args.listen.unwrap_or(config.serve.listen);
    if !listen.ip().is_loopback() {
        let message =
            format!("cannot listen on {listen}: without TLS, only loopback addresses are allowed");
        return Err(CliError::usage(message)
            .with_hint("listen on 127.0.0.1 behind a proxy with TLS, or use `cluster deploy`"));
    }

    let mut signals = Signals::new()?;
    let shutdown = CancellationToken::new();
    let options =
        ServerOptions { listen, config: config.serve, allows_other_users: args.allow_other_users };
    let mut model = locate_model(global, &args.model).await?;
    select_engine(&mut model, args)?;
    let on_gpu = args.gpu || args.gpus.is_some();
    // The server of any other model prints this itself.
    if let Some(warning) = model.info.failed_check_warning(&model.id).filter(|_| model.is_built_in)
    {
        eprintln!("warning: {}", output::sanitize(&warning));
    }

    let print_serving_message = |address: SocketAddr, gpu: Option<Gpu>| {
        let device_note = gpu.map(|gpu| format!(" on the GPU ({})", gpu.properties().name));
        let message = format!(
            "serving `{}`{} at http://{address} (POST /invocations, GET /ping, /metrics) until Ctrl-C",
            args.model,
            device_note.unwrap_or_default()
        );
        output::print_result(global, &json!({ "event": "serving", "address": address }), &message);
    };

    let serving = async {
        if !model.is_built_in {
            let startup = start_program_server(&model, options, on_gpu, args.trust_code);
            let Some(startup) = shutdown.run_until_cancelled(startup).await else { return Ok(()) };
            let (server, _files) = startup?;
            print_serving_message(server.address(), None);
            return Ok(server.run(shutdown.clone()).await?);
        }

        let mut model = load_built_in_model(&model, on_gpu).await?;
        if args.network_on_stdin {
            let socket = std::os::fd::AsFd::as_fd(&std::io::stdin()).try_clone_to_owned();
            model
                .use_onnx_process(
                    socket.map_err(|error| CliError::usage(error.to_string()))?.into(),
                )
                .await?;
        }

        let gpu = model.gpu;
        let server = ModelServer::bind(options, model).await?;
        print_serving_message(server.address(), gpu);
        Ok::<_, CliError>(server.run(shutdown.clone()).await?)
    };

    // The first signal starts a graceful shutdown, and the second exits at once.
    tokio::pin!(serving);
    tokio::select! {
        result = &mut serving => return result,
        () = signals.wait() => shutdown.cancel(),
    }
    tokio::select! {
        result = &mut serving => result,
        () = signals.wait() => std::process::exit(EXIT_INTERRUPTED),
    }
}

/// Loads a built-in algorithm's model into this process.
pub(super) async fn load_built_in_model(model: &LocatedModel, on_gpu: bool) -> Result<LoadedModel> {
    let files = model.read_built_in_files().await?;
    Ok(files.load(open_requested_gpu(on_gpu).await?)?)
}

/// Tests and opens the first GPU if the user requested one. Fails rather than falling back to the
/// CPU.
async fn open_requested_gpu(is_requested: bool) -> Result<Option<Gpu>> {
    if is_requested {
        worker::test_first_gpu(&current_binary()?).await.map_err(CliError::internal)?;
    }
    Ok(is_requested.then(serve::open_gpu).transpose()?)
}

/// Starts the serving processes of a model that is not built in. The caller must keep the returned
/// workspace alive for as long as they run.
pub(super) async fn start_program_server(
    model: &LocatedModel,
    options: ServerOptions,
    on_gpu: bool,
    trusts_code: bool,
) -> Result<(ProgramServer, StandaloneWorkspace)> {
    let LocatedModel { id, info: model_info, .. } = model;
    let containers: Vec<&ModelArtifact> = match &model_info.chain {
        Some(chain) => chain.containers.iter().map(|member| &member.artifact).collect(),
        None => vec![model_info],
    };
    let programs = || {
        containers.iter().filter_map(|container| Some((*container, container.program.as_deref()?)))
    };

    let Some(main_program) = &model_info.program else {
        return Err(CliError::usage(format!(
            "model `{id}` cannot be served, as it was created in a container image or by an older \
             version: `cluster export {id} --format files` writes its files"
        )));
    };

    let has_own_server = programs().any(|(_, program)| {
        program.image.is_some()
            || !(program.argv.is_empty() || python::hub::is_hub_module(program.module()))
    });
    if has_own_server || model_info.multi_model_uris().next().is_some() {
        let reason =
            if has_own_server { "has its own server" } else { "is a multi-model collection" };
        let message =
            format!("model `{id}` {reason}, so it needs an endpoint: `cluster deploy {id}`");
        return Err(CliError::usage(message));
    }

    if let Some(owner) = &model.untrusted_author
        && programs().next().is_some()
        && !trusts_code
    {
        let message = format!(
            "model `{id}` would run code from {owner} here, with your permissions: add --trust-code, or use `cluster deploy`"
        );
        return Err(CliError::new(ExitClass::Denied, message));
    }

    let workspace = StandaloneWorkspace::new()?;
    let mut folders = BTreeMap::new();
    for (index, (container, _)) in programs().enumerate() {
        let mut folder = workspace.files_dir().join(index.to_string());
        match &model.location {
            ModelLocation::Folder(path) => folder.clone_from(path),
            _ if model_info.needs_conversion() => continue,
            _ => model.download_files(container, &folder).await?,
        }
        folders.insert(container.key.clone(), folder.canonicalize().or_usage(format!("`{id}`"))?);
    }

    let mut name_and_info = (main_program.name.clone(), model_info.clone());
    coordinator_core::hub_tokens::remove_sealed_tokens(&mut name_and_info.1);
    let mut exec_plan =
        workspace.build_plans(current_binary()?, name_and_info, &folders, on_gpu).await?;
    if let ModelPlans::Single(plan) = &mut exec_plan
        && folders.is_empty()
    {
        // A model for vLLM may not fit the temporary folder, so `cluster exec` downloads it into
        // the host cache.
        plan.fetched_inputs = None;
        plan.store = model.store.clone();
    }

    // This process needs the GPU only for built-in containers, which have no program.
    let gpu = open_requested_gpu(on_gpu && programs().count() < containers.len()).await?;
    Ok((
        ProgramServer::start(options, model_info, exec_plan, model.store.clone(), gpu).await?,
        workspace,
    ))
}
