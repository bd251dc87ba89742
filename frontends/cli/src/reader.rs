//! Reads a cluster's records, whether it runs or not.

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

/// How long to wait for a cluster that starts, or for another reader.
const PATIENCE: Duration = Duration::from_secs(5);

const RETRY: Duration = Duration::from_millis(50);

/// Whether it may help to try again.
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
    /// Connects to the cluster. If it does not run, its coordinators run in this process for as long as the reader
    /// exists, without workers.
    pub async fn open(global: &Global, access: &Access) -> Result<Self> {
        if !access.is_here() || global.config.is_some() {
            return Ok(Self { client: access.connect().await?, embedded: None });
        }
        let dir = cluster_dir(global);
        let begun = Instant::now();
        loop {
            // The cluster may start or end just now, and others may read, too.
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

    /// Whether the cluster runs, so that something can change.
    pub fn is_live(&self) -> bool {
        self.embedded.is_none()
    }

    /// The same as [`Reader::open`] for the cluster that the command line names.
    pub async fn find(global: &Global) -> Result<Self> {
        Self::open(global, &Access::find(global)?.0).await
    }
}
