//! Reads a cluster's records, whether or not the cluster is running.

use std::ops::Deref;
use std::path::Path;
use std::time::{Duration, Instant};

use api::ExitClass;
use client::ClusterClient;

use crate::args::Global;
use crate::context::{Access, cluster_dir, is_running};
use crate::embedded::{Embedded, EmbeddedOptions};
use crate::error::{CliError, Result};

/// Reads a cluster's records, even while the cluster is stopped.
pub struct Reader {
    client: ClusterClient,
    /// The coordinators, if they run in this process.
    embedded: Option<Embedded>,
}

/// How long to wait for a starting cluster, or for another reader.
const PATIENCE: Duration = Duration::from_secs(5);

const RETRY: Duration = Duration::from_millis(50);

fn is_passing(error: &CliError) -> bool {
    matches!(error.class(), ExitClass::Conflict | ExitClass::Unavailable)
}

impl Deref for Reader {
    type Target = ClusterClient;

    fn deref(&self) -> &ClusterClient {
        &self.client
    }
}

impl Reader {
    /// Connects to the cluster. If the cluster is stopped, its coordinators run in this process,
    /// without workers, until the reader is dropped.
    pub async fn open(global: &Global, access: &Access) -> Result<Self> {
        if !access.is_here() || global.config.is_some() {
            return Ok(Self { client: access.connect().await?, embedded: None });
        }

        let dir = cluster_dir(global);
        let begun = Instant::now();
        loop {
            // Retry, because the cluster may be starting or stopping, or another reader may hold
            // the lock.
            let opened = match is_running(&dir) {
                true => {
                    Access::read(&dir)?.chosen(global)?.connect().await.map(|client| (client, None))
                }
                false => Self::embed(global, &dir, access).await,
            };
            match opened {
                Ok((client, embedded)) => {
                    if embedded.is_some() && !global.json {
                        eprintln!("the cluster in `{}` is stopped", dir.display());
                    }
                    return Ok(Self { client, embedded });
                }
                Err(error) if !is_passing(&error) || begun.elapsed() > PATIENCE => {
                    return Err(error);
                }
                Err(_) => tokio::time::sleep(RETRY).await,
            }
        }
    }

    async fn embed(
        global: &Global,
        dir: &Path,
        access: &Access,
    ) -> Result<(ClusterClient, Option<Embedded>)> {
        let mut embedded =
            Embedded::start(EmbeddedOptions::reader(dir.to_owned(), access)?).await?;
        let access = embedded.access.clone().chosen(global)?;
        let client = tokio::select! {
            client = access.connect() => client?,
            error = embedded.failed() => return Err(error),
        };
        Ok((client, Some(embedded)))
    }

    /// Returns whether the cluster is running, so that its records can still change.
    pub fn is_live(&self) -> bool {
        self.embedded.is_none()
    }

    /// Opens the cluster that the command line selects. See [`Self::open`].
    pub async fn find(global: &Global) -> Result<Self> {
        let (access, _) = Access::find(global)?;
        Self::open(global, &access).await
    }
}
