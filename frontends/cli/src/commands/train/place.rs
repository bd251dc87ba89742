//! Decides which cluster runs `cluster train`, and uploads local tables so that its workers can
//! read them.

use std::net::{Ipv4Addr, TcpListener};
use std::sync::Arc;

use api::Name;
use api::config::{ClusterConfig, StoreSection};
use store::objects::Objects;
use store::{Buckets, Inputs};
use tokio_stream::StreamExt;

use crate::args::{Global, Up};
use crate::commands::up;
use crate::context::{
    Access, CLIENT_FILE, KEY_VARIABLE, LOGIN_FILE, cluster_dir, is_running, login_folder,
    read_config,
};
use crate::embedded::EmbeddedOptions;
use crate::error::{CliError, Result};
use crate::output;

/// The default ports of `cluster up`: the coordinator port and the HTTP port.
const USUAL_PORTS: [u16; 2] = [7070, 7080];
/// How much of a table is held in memory at a time during an upload.
const PIECE_BYTES: u64 = 8 << 20;

/// Returns the options for an embedded cluster, or `None` if a cluster is already running or
/// configured. With `serves_endpoint`, the default ports are used if they are free.
pub(super) fn to_start(global: &Global, serves: bool) -> Result<Option<EmbeddedOptions>> {
    let dir = cluster_dir(global);
    let has_run = dir.join(CLIENT_FILE).exists();
    let logins = [Some(dir.clone()), login_folder().filter(|_| !has_run)];
    let is_named = global.dir.is_some()
        || global.config.is_some()
        || std::env::var_os(KEY_VARIABLE).is_some_and(|it| !it.is_empty())
        || logins.into_iter().flatten().any(|it| it.join(LOGIN_FILE).exists())
        || (!has_run && dir.join("cluster.toml").exists());
    if is_named || is_running(&dir) {
        return Ok(None);
    }

    // Reuse the previous settings. With different ones, the cluster could get another store or lack
    // a Raft majority.
    let last = has_run.then(|| Access::read(&dir)).transpose()?;
    if last.as_ref().is_some_and(|it| !it.is_here()) {
        return Ok(None);
    }
    let Access { config: file, coordinators, .. } = last.unwrap_or_default();
    let config = file.as_deref().map_or_else(|| Ok(ClusterConfig::default()), read_config)?;

    let is_free = |port: &u16| TcpListener::bind((Ipv4Addr::LOCALHOST, *port)).is_ok();
    let port = if serves && USUAL_PORTS.iter().all(is_free) { USUAL_PORTS[0] } else { 0 };
    let args = Up { workers: 1, coordinators: coordinators.len().max(1) as u32, slots: 0, port };
    Ok(Some(up::options(dir, config, file, &args)))
}

/// Uploads local tables to the user's folder in the store.
pub(super) struct Uploads<'a> {
    section: &'a StoreSection,
    folder: String,
    /// The URIs of the uploaded files that did not exist before.
    new: Vec<String>,
}

impl<'a> Uploads<'a> {
    pub(super) async fn new(global: &Global, section: &'a StoreSection, name: &Name) -> Self {
        let folder = format!("{}tables/{name}", crate::context::files(global).await);
        Self { section, folder, new: Vec::new() }
    }

    /// Uploads a local table and returns the copy's URI. The URI includes a content digest, so an
    /// earlier run's data is never overwritten.
    pub(super) async fn send(&mut self, uri: &str) -> Result<String> {
        let Some(path) = uri.strip_prefix("file://") else { return Ok(uri.to_owned()) };

        let digest = store::digest_content(uri.to_owned(), None, self.section.clone()).await?;
        let folder = format!("{}/{:.12}", self.folder, digest.digest);
        let (inputs, files) = Inputs::list(uri, None, self.section).await?;
        let copy = match &files[..] {
            [] => return Err(CliError::usage(format!("`{}` has no files", output::cell(path)))),
            [(name, _)] if std::path::Path::new(path).is_file() => format!("{folder}/{name}"),
            _ => format!("{folder}/"),
        };

        let is_new = Buckets::of(self.section).objects(&folder).await?.is_empty();
        let (size, shown) = (output::bytes(digest.bytes), output::cell(&copy));
        eprintln!("sending {size} to {shown}, where the workers can read it");

        let (inputs, objects) = (Arc::new(inputs), Objects::of(self.section));
        for (name, file) in files {
            let (inputs, address) = (Arc::clone(&inputs), format!("{folder}/{name}"));
            let starts = tokio_stream::iter(0..file.bytes.div_ceil(PIECE_BYTES));
            let pieces = starts.then(move |number| {
                let (inputs, file, start) =
                    (Arc::clone(&inputs), file.clone(), number * PIECE_BYTES);
                async move { inputs.read(&file, start..file.bytes.min(start + PIECE_BYTES)).await }
            });
            objects.put(&address, None, Box::pin(pieces)).await?;
            self.new.extend(is_new.then_some(address));
        }
        Ok(copy)
    }

    /// Deletes the new copies after a table was rejected. Errors are ignored, because the rejection
    /// is the one to report.
    pub(super) async fn discard(self) {
        let objects = Objects::of(self.section);
        for uri in &self.new {
            let _ = objects.delete(uri).await;
        }
    }
}
