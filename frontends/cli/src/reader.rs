//! Reads a cluster's records, whether or not the cluster is running.

use std::ops::Deref;
use std::path::Path;
use std::time::{Duration, Instant};

use api::ExitClass;
use client::ClusterClient;

use crate::args::GlobalArgs;
use crate::context::{ClusterAccess, cluster_dir, is_running};
use crate::embedded::{EmbeddedCluster, EmbeddedOptions, OTHER_READER};
use crate::error::{CliError, Result};
use crate::slow_cluster;

/// Reads a cluster's records, even while the cluster is stopped.
pub struct RecordReader {
    client: ClusterClient,
    /// The coordinators, if they run in this process.
    embedded: Option<EmbeddedCluster>,
}

/// How long to retry if the cluster refuses connections, as it does just before it has stopped.
const OPEN_TIMEOUT: Duration = Duration::from_secs(5);

const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// Returns for how long opening the records is retried after this error.
fn retry_timeout(error: &CliError) -> Result<Duration> {
    Ok(match error.class() {
        // Another reader holds the lock, and may need a long time to open a large log.
        ExitClass::Conflict => slow_cluster::timeout()?.max(OPEN_TIMEOUT),
        ExitClass::Unavailable => OPEN_TIMEOUT,
        _ => Duration::ZERO,
    })
}

impl Deref for RecordReader {
    type Target = ClusterClient;

    fn deref(&self) -> &ClusterClient {
        &self.client
    }
}

impl RecordReader {
    /// Connects to the cluster. If the cluster is stopped, its coordinators run in this process,
    /// without workers, until the reader is dropped.
    pub async fn open(global: &GlobalArgs, access: &ClusterAccess) -> Result<Self> {
        if !access.is_local() || global.config.is_some() {
            return Ok(Self { client: access.connect().await?, embedded: None });
        }

        let dir = cluster_dir(global);
        let started_at = Instant::now();
        loop {
            // Retry, because the cluster may be starting or stopping, or another reader may hold
            // the lock.
            slow_cluster::wait_while_starting(&dir)?;
            let result = match is_running(&dir) {
                true => ClusterAccess::read(&dir)?
                    .with_overrides(global)?
                    .connect()
                    .await
                    .map(|client| (client, None)),
                false => Self::start_embedded(global, &dir, access).await,
            };
            match result {
                Ok((client, embedded)) => {
                    if embedded.is_some() && !global.json {
                        eprintln!("the cluster in `{}` is stopped", dir.display());
                    }
                    return Ok(Self { client, embedded });
                }
                Err(error) if started_at.elapsed() >= retry_timeout(&error)? => return Err(error),
                Err(error) => {
                    if error.class() == ExitClass::Conflict {
                        slow_cluster::report_wait(OTHER_READER, started_at.elapsed());
                    }
                    tokio::time::sleep(RETRY_INTERVAL).await;
                }
            }
        }
    }

    async fn start_embedded(
        global: &GlobalArgs,
        dir: &Path,
        access: &ClusterAccess,
    ) -> Result<(ClusterClient, Option<EmbeddedCluster>)> {
        let mut embedded =
            EmbeddedCluster::start(EmbeddedOptions::read_only(dir.to_owned(), access)?).await?;
        let access = embedded.access.clone().with_overrides(global)?;
        let client = embedded.supervise(access.connect()).await?;
        Ok((client, Some(embedded)))
    }

    /// Returns whether the cluster is running, so that its records can still change.
    pub fn is_live(&self) -> bool {
        self.embedded.is_none()
    }

    /// Opens the cluster that the command line selects. See [`Self::open`].
    pub async fn find(global: &GlobalArgs) -> Result<Self> {
        let (access, _) = ClusterAccess::find(global)?;
        Self::open(global, &access).await
    }
}
