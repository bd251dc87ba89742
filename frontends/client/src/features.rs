//! The values in feature groups. A group is named by its title or its name.

use api::pb;
use api::pb::cluster_client::ClusterClient as Rpc;
use api::random::random_hex;
use coordinator_core::kinds::feature_group::{
    Backlog, Flushed, Found, Ids, Request, WRITES_BYTES_MAX, Writes, Written,
};
use serde::de::DeserializeOwned;

use crate::client::ClusterClient;
use crate::error::{ClientError, Result};

#[allow(clippy::missing_errors_doc, reason = "see `ClientError`")]
impl ClusterClient {
    /// Makes all changes or none. They are durable when this returns, and every read sees them.
    pub async fn write_features(&self, group: &str, mut writes: Writes) -> Result<Written> {
        if writes.key.is_none() {
            writes.key = Some(random_hex::<16>()?);
        }
        self.ask_features(group, &Request::Write(writes)).await
    }

    /// The newest record of each id, with these features, or with all if none is named.
    pub async fn read_features(
        &self,
        group: &str,
        ids: Vec<String>,
        features: Vec<String>,
    ) -> Result<Vec<Option<Found>>> {
        self.ask_features(group, &Request::Read { ids, features }).await
    }

    /// A page of the ids in the online store.
    pub async fn list_feature_ids(
        &self,
        group: &str,
        cursor: Option<String>,
        limit: usize,
        with_deleted: bool,
    ) -> Result<Ids> {
        self.ask_features(group, &Request::List { cursor, limit, with_deleted }).await
    }

    /// Returns when all writes that were acknowledged before are in the files of the offline store.
    pub async fn flush_features(&self, group: &str) -> Result<()> {
        let mut through = None;
        loop {
            let flushed: Flushed = self.ask_features(group, &Request::Flush { through }).await?;
            through = flushed.through;
            if through.is_none() {
                return Ok(());
            }
        }
    }

    /// What is not in these files yet.
    pub async fn feature_backlog(&self, group: &str) -> Result<Backlog> {
        self.ask_features(group, &Request::Backlog).await
    }

    async fn ask_features<T: DeserializeOwned>(&self, group: &str, request: &Request) -> Result<T> {
        let json = serde_json::to_vec(request).map_err(|e| ClientError::Invalid(e.to_string()))?;
        if json.len() > WRITES_BYTES_MAX {
            return Err(ClientError::Invalid(format!(
                "the request has {} bytes: expected at most {WRITES_BYTES_MAX}; send fewer records at once",
                json.len()
            )));
        }
        let ask = async |mut rpc: Rpc<_>, request| rpc.features(request).await;
        let request = pb::FeaturesRequest { group: group.to_owned(), json };
        let reply = self.coordinators.call(request, ask).await?;
        serde_json::from_slice(&reply.json).map_err(|e| ClientError::Protocol(e.to_string()))
    }
}
