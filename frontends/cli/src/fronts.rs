//! What answers at the HTTP ports of the coordinators: the console, MLflow's API and SageMaker's.

use std::path::Path;
use std::sync::Arc;

use api::config::{ClusterConfig, StoreSection};
use api::{Address, Secret};
use client::ClusterClient;
use console::{Apps, ConsoleOptions};
use coordinator::Works;
use gateway::Fronts;
use mlflow::MlflowOptions;
use sagemaker::ApiOptions;
use store::{Buckets, Store};

use crate::error::{Context, Result};
use crate::works;

/// The fronts of one coordinator, and the slow work that they bring.
pub fn start(
    config: &ClusterConfig,
    coordinators: &[Address],
    token: &Secret,
) -> Result<(Fronts, Works)> {
    let section = StoreSection { uri: config.store_uri(), ..config.store.clone() };
    let uri = &section.uri;
    let options = ApiOptions {
        coordinators: coordinators.to_vec(),
        tls: config.tls.clone(),
        token: token.clone(),
        buckets: Buckets::of(&section),
        staging: uri
            .strip_prefix("file://")
            .map_or(&*config.cluster.dir, Path::new)
            .join("published"),
        instance_types: config.instance_types.clone(),
        algorithms: algorithms::algorithms().into(),
        convert: |algorithm, folder| {
            algorithms::import_learned(algorithm, folder)
                .map(drop)
                .map_err(|error| error.to_string())
        },
        convert_text: |model| {
            let converting = crate::commands::for_sagemaker(model);
            Box::pin(async {
                converting.await.map_err(|it| it.to_string().replace("\nhint: ", "; "))
            })
        },
        store: section.clone(),
    };
    // If the store is S3, SageMaker's API needs its keys in cluster.toml: it gives them to its clients.
    let has_api =
        !matches!(&options.buckets, Buckets::Server(s3) if s3.secret_access_key.is_none());
    // It connects later: the coordinator of this process has not started yet.
    let client = ClusterClient::new(coordinators, &config.tls, token)?;
    let works = works::all(&options, client.clone(), has_api);
    let reports = Some(works::metrics::store_reports(client.clone()));
    let store = Store::open(&section, uri).or_usage("cannot open the store")?;
    let aws = sagemaker::router(options.clone());
    let aws = Some(aws.or_usage(format!("cannot use `{uri}` for buckets"))?);
    let mlflow = mlflow::router(MlflowOptions {
        client: client.clone(),
        store: store.clone(),
        token: token.clone(),
    });
    let apps_url = config.http.apps_url.trim_end_matches('/');
    let hosts = coordinators.iter().map(ToString::to_string).chain(config.http.hosts.clone());
    let urls = [apps_url, config.openid.console_url.trim_end_matches('/')].into_iter();
    let hosts =
        hosts.chain(urls.filter_map(|url| Some(url.split_once("://")?.1.to_owned()))).collect();
    let apps = Arc::new(Apps::new(&config.tls, apps_url).or_usage("cannot use [tls]")?);
    let is_encrypted = !config.http.listen.ip().is_loopback();
    let openid = config.openid.clone();
    let console =
        ConsoleOptions { openid, client, store, token: token.clone(), hosts, is_encrypted, apps };
    let apps = Some(console::apps_router(console.clone()));
    let console = console::router(console);
    Ok((Fronts { aws, reports, apps, routed: console.merge(mlflow), ..Fronts::default() }, works))
}
