//! Forwards S3 requests from a coordinator's callers to the storage server, signed with the
//! cluster's credentials.

use api::config::StoreSection;
use api::spec::buckets::is_outside_s3;
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use object_store::client::HttpRequest;
use reqwest::header::{CONTENT_LENGTH, HeaderMap};
use reqwest::{Method, StatusCode};

use super::BucketConnection;
use crate::cloud::connect_bucket;
use crate::default_bucket::DEFAULT_BUCKET;
use crate::error::{ErrorContext, StoreError, xml_element_text};
use crate::objects::ContentStream;

/// Forwards requests to one bucket.
pub struct S3Relay(BucketConnection);

impl S3Relay {
    /// Creates a relay without sending any request.
    pub fn open(config: &StoreSection, bucket: &str) -> Result<Self, StoreError> {
        if is_outside_s3(&config.uri) && bucket != DEFAULT_BUCKET {
            return Err(StoreError::InvalidAddress(format!(
                "there is no bucket `{bucket}`, and none can be created: the store is not S3, so \
                 the cluster has only the bucket `{DEFAULT_BUCKET}`; use a folder in it"
            )));
        }
        connect_bucket(config, bucket).map(Self)
    }

    /// Signs and sends a request. `path_and_query` is the encoded part of the URL after the bucket.
    /// Error responses are reduced to their code, because the body may contain the cluster's
    /// credentials.
    pub async fn send(
        &self,
        method: Method,
        path_and_query: &str,
        mut headers: HeaderMap,
        body: Bytes,
    ) -> Result<(StatusCode, HeaderMap, ContentStream), StoreError> {
        let context =
            ErrorContext { location: &self.0.location, operation: "reach", key: path_and_query };
        let url = format!("{}{path_and_query}", self.0.url).parse();
        let url =
            url.map_err(|_| StoreError::InvalidAddress(format!("cannot use `{path_and_query}`")))?;
        if matches!(method, Method::PUT | Method::POST) {
            headers.insert(CONTENT_LENGTH, body.len().into());
        }

        let mut request = HttpRequest::new(body.into());
        *request.method_mut() = method;
        *request.uri_mut() = url;
        *request.headers_mut() = headers;

        let response = self.0.client.execute(request).await;
        let response =
            response.map_err(|error| context.unavailable_error(error.to_string(), true))?;
        let (head, body) = response.into_parts();
        if head.status.as_u16() < 400 {
            let interrupted_error =
                context.unavailable_error("its response was interrupted".into(), false);
            let content = body.bytes_stream().map_err(move |_| interrupted_error.clone());
            return Ok((head.status, head.headers, content.boxed()));
        }

        let text = body.bytes().await.unwrap_or_default();
        let text = String::from_utf8_lossy(&text);
        let code = xml_element_text(&text, "Code").unwrap_or("Unknown");
        let xml = format!(
            "<Error><Code>{code}</Code><Message>the cluster's S3 server returned {code}</Message></Error>"
        );
        Ok((head.status, HeaderMap::new(), stream::iter([Ok(Bytes::from(xml))]).boxed()))
    }
}
