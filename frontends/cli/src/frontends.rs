//! Assembles the frontends that a coordinator serves on its HTTP port: the console, the MLflow and
//! SageMaker APIs, and the container image registry.

use std::sync::Arc;

use api::Address;
use api::config::ClusterConfig;
use client::ClusterClient;
use console::{AppProxy, ConsoleOptions};
use coordinator::task_handlers::{SpawnHeavyTask, TaskHandlers};
use gateway::Frontends;
use mlflow::MlflowOptions;
use sagemaker::ApiOptions;
use sagemaker::catalogue::Catalogue;
use store::{SigningKeys, Store};
use worker::offload::OffloadHost;

use crate::error::{CliError, ErrorContext, Result};
use crate::native_algorithms::LinkedAlgorithms;
use crate::processes::current_binary;
use crate::{api_options, task_handlers};

/// Builds one coordinator's frontends and task handlers.
pub fn build_frontends(
    config: &ClusterConfig,
    coordinators: &[Address],
    keys: &SigningKeys,
) -> Result<(Frontends, TaskHandlers)> {
    let store_config = config.store_section();
    let uri = &store_config.uri;
    // Describes how to run the leader's expensive tasks in a separate process.
    let offload_host =
        OffloadHost::new(config, &config.cluster.dir, current_binary()?, keys.current_token());
    let offload_host = OffloadHost {
        coordinators: coordinators.to_vec(),
        store: store_config.clone(),
        ..offload_host
    };

    let catalogue =
        Catalogue::load(config.cluster.catalogue.as_deref()).map_err(CliError::usage)?;
    let options = ApiOptions {
        catalogue: catalogue.clone(),
        keys: keys.clone(),
        instance_types: config.instance_types.clone(),
        refuse_ignored_protections: config.coordinator.refuse_ignored_protections,
        ..api_options::from_host(offload_host.clone())
    };

    // The client connects lazily, because this process's coordinator has not started yet.
    let client = ClusterClient::with_keys(coordinators, &config.tls, keys)?;
    // Mark this client's requests as internal to the cluster. Such requests refer to records by id.
    let client =
        client.as_caller(client.caller().clone().with_source(api::caller::Frontend::Cluster, None));

    let current_keys = keys.clone();
    let spawn_heavy_task: SpawnHeavyTask = Arc::new(move |task| {
        Box::pin(
            OffloadHost { token: current_keys.current_token(), ..offload_host.clone() }.run(task),
        )
    });
    let mut handlers = TaskHandlers::new(config, keys, spawn_heavy_task);
    task_handlers::register_light_handlers(&mut handlers, &options, &client);
    let reports = Some(task_handlers::metrics::spawn_report_writer(client.clone()));

    let store = Store::open(&store_config, uri).or_usage("cannot open the store")?;
    let aws = sagemaker::router(options.clone());
    let aws = Some(aws.or_usage(format!("cannot use `{uri}` for buckets"))?);
    let mlflow = mlflow::router(MlflowOptions {
        client: client.clone(),
        store: store.clone(),
        keys: keys.clone(),
    });

    let registry =
        oci::RegistryOptions { client: client.clone(), store: store.clone(), keys: keys.clone() };
    tokio::spawn(oci::sweep_forever(client.clone(), store.clone()));

    let apps_url = config.http.apps_url.trim_end_matches('/');
    let host_names = coordinators.iter().map(ToString::to_string).chain(config.http.hosts.clone());
    let urls = [apps_url, config.openid.console_url.trim_end_matches('/')].into_iter();
    let host_names = host_names
        .chain(urls.filter_map(|url| Some(url.split_once("://")?.1.replace("*.", ""))))
        .collect();

    let app_proxy = Arc::new(AppProxy::new(&config.tls, apps_url).or_usage("cannot use [tls]")?);
    let is_encrypted = !config.http.listen.ip().is_loopback();
    let openid = config.openid.clone();
    let objects = store::objects::ObjectClient::from_config(&store_config);
    let console = ConsoleOptions {
        catalogue: catalogue.clone(),
        native_algorithms: &LinkedAlgorithms,
        openid,
        client,
        store,
        store_config,
        objects,
        keys: keys.clone(),
        hosts: host_names,
        is_encrypted,
        apps: app_proxy,
    };
    let apps = Some(console::apps_router(console.clone()));
    let console = console::router(console);

    Ok((
        Frontends {
            aws,
            reports,
            apps,
            queues: catalogue.router(),
            path_routes: console.merge(mlflow).merge(oci::router(registry)),
            ..Frontends::default()
        },
        handlers,
    ))
}
