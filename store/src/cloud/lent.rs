//! The tokens of Google and Azure, as a broker gives them to its process.

use std::any::Any;
use std::sync::Arc;
use std::{fmt, io};

use async_trait::async_trait;
use object_store::azure::{AzureCredential, MicrosoftAzure};
use object_store::gcp::GoogleCloudStorage;
use object_store::{CredentialProvider, Error};

use super::Cloud;
use crate::blocking::blocking;
use crate::broker::{Request, value};

/// Asks the broker before each request, since that knows when a token expires.
#[derive(Debug)]
pub(super) struct Lent<T> {
    /// With its scheme.
    pub(super) bucket: String,
    pub(super) credential: fn(String) -> T,
}

#[async_trait]
impl<T: fmt::Debug + Send + Sync> CredentialProvider for Lent<T> {
    type Credential = T;

    async fn get_credential(&self) -> Result<Arc<T>, Error> {
        let request = Request::Token(self.bucket.clone());
        let token = blocking(move || value::<String>(&request)).await;
        let token = token.map_err(|it| Error::Generic { store: "broker", source: it.into() })?;
        Ok(Arc::new((self.credential)(token)))
    }
}

impl Cloud {
    /// The token with which this process would send a request now.
    pub(crate) async fn token(&self) -> io::Result<String> {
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
