//! Reads the curves of runs.

use api::pb;
use api::pb::cluster_client::ClusterClient as Rpc;
use history::curves::{Part, Run, Selection, Unpacker};

use crate::client::ClusterClient;
use crate::error::{ClientError, Result, is_retryable};

/// How often an answer is asked for that breaks off.
const ATTEMPTS_MAX: u32 = 3;

#[allow(clippy::missing_errors_doc, reason = "see `ClientError`")]
impl ClusterClient {
    /// The selected runs with their curves, in the order of the selection.
    pub async fn metrics(&self, selection: &Selection) -> Result<Vec<Run>> {
        let mut attempts = 0;
        loop {
            attempts += 1;
            let mut runs = Vec::new();
            match self.read_metrics(selection, |part| part.add_to(&mut runs)).await {
                Err(ClientError::Unavailable(_)) if !runs.is_empty() && attempts < ATTEMPTS_MAX => {
                }
                read => return read.map(|()| runs),
            }
        }
    }

    /// The same part by part, for curves that need not be in memory together.
    pub async fn read_metrics(
        &self,
        selection: &Selection,
        mut each: impl FnMut(Part),
    ) -> Result<()> {
        let json =
            serde_json::to_vec(selection).map_err(|e| ClientError::Invalid(e.to_string()))?;
        let ask = async |mut rpc: Rpc<_>, request| rpc.metrics(request).await;
        let mut frames = self.coordinators.call(pb::MetricsRequest { json }, ask).await?;
        let broken = |status: tonic::Status| match is_retryable(&status) {
            true => ClientError::Unavailable(status.message().to_owned()),
            false => ClientError::new(&[], &status),
        };
        let damaged = || ClientError::Protocol("the curves are incomplete".into());
        let mut unpacker = Unpacker::default();
        while let Some(frame) = frames.message().await.map_err(broken)? {
            unpacker.push(&frame.packed).ok_or_else(damaged)?.into_iter().for_each(&mut each);
        }
        unpacker.is_between_parts().then_some(()).ok_or_else(damaged)
    }
}
