//! Decides which cluster runs `cluster train`, and uploads local tables so that its workers can
//! read them.

use std::net::{Ipv4Addr, TcpListener};
use std::sync::Arc;

use api::Name;
use api::config::{ClusterConfig, StoreSection};
use store::objects::ObjectClient;
use store::{BucketBackend, TransformInputs};
use tokio_stream::StreamExt;

use crate::args::{GlobalArgs, UpArgs};
use crate::commands::up;
use crate::context::{
    CLIENT_FILE, ClusterAccess, KEY_VARIABLE, LOGIN_FILE, cluster_dir, find_settings_file,
    is_running, login_folder, read_config,
};
use crate::embedded::EmbeddedOptions;
use crate::error::{CliError, Result};
use crate::output;

/// The default ports of `cluster up`: the coordinator port and the HTTP port.
const DEFAULT_PORTS: [u16; 2] = [7070, 7080];
/// How much of a table is held in memory at a time during an upload.
const UPLOAD_CHUNK_BYTES: u64 = 8 << 20;

/// Returns the options for an embedded cluster, or `None` if a cluster is already running or
/// configured. With `serves_endpoint`, the default ports are used if they are free.
pub(super) fn embedded_cluster_options(
    global: &GlobalArgs,
    serves_endpoint: bool,
) -> Result<Option<EmbeddedOptions>> {
    let dir = cluster_dir(global);
    let has_run_before = dir.join(CLIENT_FILE).exists();
    let login_dirs = [Some(dir.clone()), login_folder().filter(|_| !has_run_before)];
    let is_configured = global.dir.is_some()
        || global.config.is_some()
        || std::env::var_os(KEY_VARIABLE).is_some_and(|it| !it.is_empty())
        || login_dirs.into_iter().flatten().any(|it| it.join(LOGIN_FILE).exists())
        || (!has_run_before && dir.join("cluster.toml").exists());
    if is_configured || is_running(&dir) {
        return Ok(None);
    }

    // Reuse the settings and coordinator count of the previous start. Other settings could select
    // another store, and fewer coordinators could lack a Raft majority.
    let previous_access = has_run_before.then(|| ClusterAccess::read(&dir)).transpose()?;
    if previous_access.as_ref().is_some_and(|it| !it.is_local()) {
        return Ok(None);
    }
    let ClusterAccess { config: config_file, coordinators, .. } =
        previous_access.unwrap_or_default();
    let config_file = match config_file {
        Some(file) => Some(file),
        None => find_settings_file(Some(&dir))?,
    };
    let config =
        config_file.as_deref().map_or_else(|| Ok(ClusterConfig::default()), read_config)?;

    let is_free = |port: &u16| TcpListener::bind((Ipv4Addr::LOCALHOST, *port)).is_ok();
    let port =
        if serves_endpoint && DEFAULT_PORTS.iter().all(is_free) { DEFAULT_PORTS[0] } else { 0 };
    let args =
        UpArgs { workers: 1, coordinators: coordinators.len().max(1) as u32, slots: 0, port };
    Ok(Some(up::embedded_options(dir, config, config_file, &args)))
}

/// Uploads local tables to the user's folder in the store.
pub(super) struct TableUploader<'a> {
    store_config: &'a StoreSection,
    folder: String,
    /// The URIs of the uploaded files that did not exist before.
    created_uris: Vec<String>,
}

impl<'a> TableUploader<'a> {
    pub(super) async fn new(
        global: &GlobalArgs,
        store_config: &'a StoreSection,
        name: &Name,
    ) -> Self {
        let folder = format!("{}tables/{name}", crate::context::default_files_uri(global).await);
        Self { store_config, folder, created_uris: Vec::new() }
    }

    /// Uploads a local table and returns the copy's URI. The URI includes a content digest, so an
    /// earlier run's data is never overwritten.
    pub(super) async fn upload(&mut self, uri: &str) -> Result<String> {
        let Some(path) = uri.strip_prefix("file://") else { return Ok(uri.to_owned()) };

        let digest = store::digest_content(uri.to_owned(), None, self.store_config.clone()).await?;
        let folder = format!("{}/{:.12}", self.folder, digest.digest);
        let (inputs, files) = TransformInputs::list(uri, None, self.store_config).await?;
        let copy_uri = match &files[..] {
            [] => {
                return Err(CliError::usage(format!("`{}` has no files", output::sanitize(path))));
            }
            [(name, _)] if std::path::Path::new(path).is_file() => format!("{folder}/{name}"),
            _ => format!("{folder}/"),
        };

        let is_new =
            BucketBackend::from_config(self.store_config).list_objects(&folder).await?.is_empty();
        let size = output::format_bytes(digest.bytes);
        let display_uri = output::sanitize(&copy_uri);
        eprintln!("sending {size} to {display_uri}, where the workers can read it");

        let inputs = Arc::new(inputs);
        let objects = ObjectClient::from_config(self.store_config);
        for (name, file) in files {
            let inputs = Arc::clone(&inputs);
            let object_uri = format!("{folder}/{name}");
            let chunk_indexes = tokio_stream::iter(0..file.bytes.div_ceil(UPLOAD_CHUNK_BYTES));
            let chunks = chunk_indexes.then(move |index| {
                let inputs = Arc::clone(&inputs);
                let file = file.clone();
                let start = index * UPLOAD_CHUNK_BYTES;
                async move {
                    inputs.read(&file, start..file.bytes.min(start + UPLOAD_CHUNK_BYTES)).await
                }
            });
            objects.put(&object_uri, None, Box::pin(chunks)).await?;
            self.created_uris.extend(is_new.then_some(object_uri));
        }
        Ok(copy_uri)
    }

    /// Deletes the new copies after a table was rejected. Deletion errors are ignored, so that they
    /// do not hide the rejection.
    pub(super) async fn discard(self) {
        let objects = ObjectClient::from_config(self.store_config);
        for uri in &self.created_uris {
            let _ = objects.delete(uri).await;
        }
    }
}
