//! Reads the metric curves of runs.

use api::pb;
use api::pb::cluster_client::ClusterClient as Rpc;
use history::curves::{CurveMessage, CurveSelection, MessageDecoder, RunCurves};

use crate::client::ClusterClient;
use crate::error::{ClientError, Result, is_retryable};

/// The maximum number of attempts if the response stream is interrupted.
const MAX_ATTEMPTS: u32 = 3;

#[allow(clippy::missing_errors_doc, reason = "see `ClientError`")]
impl ClusterClient {
    /// Returns the selected runs with their curves, in selection order.
    pub async fn metrics(&self, selection: &CurveSelection) -> Result<Vec<RunCurves>> {
        let mut attempts = 0;
        loop {
            attempts += 1;
            let mut runs = Vec::new();
            match self.read_metrics(selection, |message| message.add_to(&mut runs)).await {
                // The stream broke partway, so start over.
                Err(ClientError::Unavailable(_)) if !runs.is_empty() && attempts < MAX_ATTEMPTS => {
                }
                result => return result.map(|()| runs),
            }
        }
    }

    /// Streams the selected curves to `on_message`, so that they need not all fit in memory.
    pub async fn read_metrics(
        &self,
        selection: &CurveSelection,
        mut on_message: impl FnMut(CurveMessage),
    ) -> Result<()> {
        let json =
            serde_json::to_vec(selection).map_err(|e| ClientError::Invalid(e.to_string()))?;
        let send_rpc = async |mut rpc: Rpc<_>, request| rpc.metrics(request).await;
        let mut frames = self.coordinators.call(pb::MetricsRequest { json }, send_rpc).await?;

        let stream_error = |status: tonic::Status| match is_retryable(&status) {
            true => ClientError::Unavailable(status.message().to_owned()),
            false => ClientError::from_status(&[], &status),
        };
        let incomplete_error = || ClientError::Protocol("the curves are incomplete".into());

        let mut decoder = MessageDecoder::default();
        while let Some(frame) = frames.message().await.map_err(stream_error)? {
            decoder
                .push(&frame.packed)
                .ok_or_else(incomplete_error)?
                .into_iter()
                .for_each(&mut on_message);
        }
        decoder.is_between_messages().then_some(()).ok_or_else(incomplete_error)
    }
}
