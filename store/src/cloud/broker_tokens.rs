//! Passes Google Cloud and Azure tokens to an unprivileged task from its broker, the process that
//! holds the credentials.

use std::any::Any;
use std::sync::Arc;
use std::{fmt, io};

use async_trait::async_trait;
use object_store::azure::{AzureCredential, MicrosoftAzure};
use object_store::gcp::GoogleCloudStorage;
use object_store::{CredentialProvider, Error};

use super::CloudBucket;
use crate::blocking::run_blocking;
use crate::broker::{BrokerRequest, request_value};

/// Fetches a token from the broker before each request, because the broker knows when tokens
/// expire.
#[derive(Debug)]
pub(super) struct BrokerTokenProvider<T> {
    /// The bucket URI, including its scheme.
    pub(super) bucket: String,
    pub(super) to_credential: fn(String) -> T,
}

#[async_trait]
impl<T: fmt::Debug + Send + Sync> CredentialProvider for BrokerTokenProvider<T> {
    type Credential = T;

    async fn get_credential(&self) -> Result<Arc<T>, Error> {
        let request = BrokerRequest::Token(self.bucket.clone());
        let token = run_blocking(move || request_value::<String>(&request)).await;
        let token =
            token.map_err(|error| Error::Generic { store: "broker", source: error.into() })?;
        Ok(Arc::new((self.to_credential)(token)))
    }
}

impl CloudBucket {
    /// Returns the bearer token that this process would use for a request right now.
    pub(crate) async fn current_token(&self) -> io::Result<String> {
        let store: &dyn Any = &*self.store;
        let google = store.downcast_ref::<GoogleCloudStorage>().map(|it| it.credentials().clone());
        let azure = store.downcast_ref::<MicrosoftAzure>().map(|it| it.credentials().clone());

        if let Some(google) = google {
            return Ok(google.get_credential().await.map_err(io::Error::other)?.bearer.clone());
        }
        if let Some(azure) = azure
            && let AzureCredential::BearerToken(token) =
                &*azure.get_credential().await.map_err(io::Error::other)?
        {
            return Ok(token.clone());
        }

        Err(io::Error::other("this bucket is used without a token"))
    }
}
