//! Configures how `s3s` parses and authenticates a request. Its defaults reject requests that
//! earlier releases accept.

use std::sync::Arc;

use axum::http::HeaderMap;
use s3s::config::{S3Config, S3ConfigProvider};

use super::access::{COPY_SOURCE_HEADER, MAX_XML_BYTES};

tokio::task_local! {
    /// The configuration for the current request.
    pub(super) static REQUEST_CONFIG: Arc<S3Config>;
}

/// Gives `s3s` the current request's configuration.
pub(super) struct RequestConfigProvider;

impl S3ConfigProvider for RequestConfigProvider {
    fn snapshot(&self) -> Arc<S3Config> {
        REQUEST_CONFIG.try_with(Arc::clone).unwrap_or_else(|_| Arc::new(common_config()))
    }
}

/// Returns the configuration for a request with these headers.
///
/// The signature need not cover `x-amz-*` headers, except for a copy source that the client has sent
/// as a header. With that, the holder of an upload URL could copy any object that the signer reads.
pub(super) fn config_for(headers: &HeaderMap, has_sent_copy_source: bool) -> Arc<S3Config> {
    let must_be_signed = |name: &str| has_sent_copy_source && name == COPY_SOURCE_HEADER;
    let names = headers.keys().map(|name| name.as_str());
    let exempt_names = names.filter(|name| name.starts_with("x-amz-") && !must_be_signed(name));

    let mut config = common_config();
    config.unsigned_amz_header_allowlist = exempt_names.map(str::to_owned).collect();
    Arc::new(config)
}

fn common_config() -> S3Config {
    let mut config = S3Config::default();
    config.xml_max_body_size = MAX_XML_BYTES;
    // boto3 presigns URLs with version 2 by default.
    config.enable_sig_v2 = true;
    config.presigned_url_max_expires_secs = u32::MAX;
    config.put_object_max_size = None;
    // Uploads to an S3 server pass through a custom route.
    config.custom_route_max_body_size = None;
    // The method, path and query select the operation, whatever the parameter `x-id` says.
    config.operation_id_routing = false;
    config
}
