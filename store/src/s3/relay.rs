//! Requests that a coordinator sends to the S3 server for its own callers, with the cluster's keys.

use api::config::StoreSection;
use api::spec::buckets::is_outside_s3;
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use object_store::client::HttpRequest;
use reqwest::header::{CONTENT_LENGTH, HeaderMap};
use reqwest::{Method, StatusCode};

use super::Access;
use crate::cloud::access;
use crate::error::{Attempt, StoreError, element};
use crate::objects::Content;
use crate::own_bucket::OWN;

/// The way to one bucket.
pub struct Relay(Access);

impl Relay {
    /// Sends no request.
    pub fn open(section: &StoreSection, bucket: &str) -> Result<Self, StoreError> {
        if is_outside_s3(&section.uri) && bucket != OWN {
            return Err(StoreError::Address(format!(
                "there is no bucket `{bucket}`, and none can be created: the store is not S3, so \
                 the cluster has only the bucket `{OWN}`; use a folder in it"
            )));
        }
        access(section, bucket).map(Self)
    }

    /// Signs and sends a request. `rest`: what follows the bucket in its address, encoded. Of an error, only the code is
    /// returned, because its text may contain the cluster's keys.
    pub async fn send(
        &self,
        method: Method,
        rest: &str,
        mut headers: HeaderMap,
        body: Bytes,
    ) -> Result<(StatusCode, HeaderMap, Content), StoreError> {
        let attempt = Attempt { place: &self.0.place, operation: "reach", key: rest };
        let address = format!("{}{rest}", self.0.url).parse();
        let address = address.map_err(|_| StoreError::Address(format!("cannot use `{rest}`")))?;
        if matches!(method, Method::PUT | Method::POST) {
            headers.insert(CONTENT_LENGTH, body.len().into());
        }
        let mut request = HttpRequest::new(body.into());
        *request.method_mut() = method;
        *request.uri_mut() = address;
        *request.headers_mut() = headers;
        let answer = self.0.client.execute(request).await;
        let answer = answer.map_err(|error| attempt.unavailable(error.to_string(), true))?;
        let (head, body) = answer.into_parts();
        if head.status.as_u16() < 400 {
            let broken = attempt.unavailable("its answer has broken off".into(), false);
            let content = body.bytes_stream().map_err(move |_| broken.clone());
            return Ok((head.status, head.headers, content.boxed()));
        }
        let text = body.bytes().await.unwrap_or_default();
        let text = String::from_utf8_lossy(&text);
        let code = element(&text, "Code").unwrap_or("Unknown");
        let xml = format!(
            "<Error><Code>{code}</Code><Message>the S3 server of the cluster has answered {code}</Message></Error>"
        );
        Ok((head.status, HeaderMap::new(), stream::iter([Ok(Bytes::from(xml))]).boxed()))
    }
}
