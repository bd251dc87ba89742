//! Short-lived S3 credentials, which a coordinator requests from the server's Security Token
//! Service (STS) for a worker or a single task.
//!
//! Sources: the AWS IAM documentation on `AssumeRole` and session policies, and MinIO's STS
//! documentation.

mod dialect;
mod error;

use std::collections::{BTreeMap, BTreeSet};

use api::config::{CredentialIssuer, StoreSection};
use api::protocol::tenant::AccessScope;
use object_store::aws::AwsAuthorizer;
use object_store::client::{HttpConnector, HttpRequest};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use reqwest::Method;
use reqwest::header::{CONTENT_TYPE, HeaderValue};
use ring::digest::{SHA256, digest};
use serde::Deserialize;
use serde_json::{Value, json};

pub use self::dialect::PolicyDialect;
pub use self::error::IssueError;
use super::settings::{
    STS_VARIABLE, aws_endpoint, check_endpoint, is_aws_endpoint, load_ca_bundle, non_empty,
    read_env_var, resolve_settings, server_url,
};
use crate::default_bucket::default_uri;
use crate::error::{root_cause, xml_element_text};
use crate::transport::{self, CONNECT_TIMEOUT, IDLE_TIMEOUT};

/// The path on a coordinator's HTTP port that issues credentials.
pub const CREDENTIALS_PATH: &str = "/store-keys";
/// The longest session that AWS allows for role chaining.
const SESSION_SECONDS: u32 = 3_600;
/// The session policy size limit of both AWS and MinIO.
const MAX_POLICY_BYTES: usize = 2_048;

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct AssumeRoleResponse {
    assume_role_result: AssumeRoleResult,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct AssumeRoleResult {
    credentials: BTreeMap<String, String>,
}

/// Returns the URI prefixes that a policy grants to a project's task. `task_uris` are the URIs in
/// the task's spec.
///
/// The default project may access everything in `files/` except other projects' folders in
/// `files/projects/`. A policy cannot deny `files/projects/` and still allow
/// `files/projects/default/`, because a Deny overrides every Allow. If a task uses
/// `files/projects/default/`, the policy therefore grants only those other folders of `files/` that
/// the task refers to.
fn project_prefixes(scope: &AccessScope, store_uri: &str, task_uris: &[String]) -> Vec<String> {
    // Skip any prefix that contains the store. It would need a Deny for the store, which would also
    // block the task's own keys.
    let mut allowed_prefixes =
        Vec::from_iter(scope.allowed.iter().filter(|it| !store_uri.starts_with(*it)).cloned());
    let files_prefix = default_uri(store_uri, "");
    let project_prefix = format!("{files_prefix}projects/{}/", scope.project);

    if !allowed_prefixes.contains(&files_prefix) {
        return allowed_prefixes;
    }
    if !task_uris.iter().any(|it| format!("{it}/").starts_with(&project_prefix)) {
        allowed_prefixes.retain(|it| *it != project_prefix);
        return allowed_prefixes;
    }

    allowed_prefixes.retain(|it| *it != files_prefix);
    let top_level_folder = |uri: &String| {
        let name = uri.strip_prefix(&files_prefix)?.split_inclusive('/').next()?;
        (!"projects/".starts_with(name)).then(|| format!("{files_prefix}{name}"))
    };
    allowed_prefixes.extend(task_uris.iter().filter_map(top_level_folder));
    allowed_prefixes
}

/// Builds a task's session policy. It grants the project's prefixes, and the store `keys`, given as
/// `(key, is_writable)` pairs. `task_uris` are the URIs in the task's spec.
///
/// [`issue_credentials`] adapts the policy to the server's [`PolicyDialect`].
pub fn session_policy(
    scope: &AccessScope,
    store_uri: &str,
    keys: &[(String, bool)],
    task_uris: &[String],
) -> Value {
    let store_uri = format!("{}/", store_uri.trim_end_matches('/'));
    let is_under = |inner: &String, outer: &String| inner.starts_with(outer.as_str());
    let allowed_prefixes = project_prefixes(scope, &store_uri, task_uris);
    let denied_prefixes =
        scope.denied.iter().filter(|it| allowed_prefixes.iter().any(|prefix| is_under(it, prefix)));
    let store_uris = |is_writable: bool| {
        let keys = keys.iter().filter(move |it| it.1 == is_writable);
        keys.map(|(key, _)| format!("{store_uri}{key}"))
    };
    let write_patterns =
        resource_patterns(allowed_prefixes.iter().cloned().chain(store_uris(true)));
    let read_patterns = resource_patterns(store_uris(false));
    let deny_patterns = resource_patterns(denied_prefixes.cloned());

    let mut statements = Vec::new();
    let write_actions =
        ["s3:GetObject", "s3:PutObject", "s3:DeleteObject", "s3:AbortMultipartUpload"];
    for (effect, actions, resources) in [
        ("Allow", &write_actions[..], &write_patterns),
        ("Allow", &write_actions[..1], &read_patterns),
        ("Deny", &write_actions[..], &deny_patterns),
    ] {
        let arns = Vec::from_iter(resources.iter().map(|it| format!("arn:aws:s3:::{it}")));
        if !arns.is_empty() {
            statements.push(json!({ "Effect": effect, "Action": actions, "Resource": arns }));
        }
    }

    let mut prefixes_by_bucket = BTreeMap::<&str, Vec<&str>>::new();
    for (bucket, prefix) in write_patterns.union(&read_patterns).filter_map(|it| it.split_once('/'))
    {
        prefixes_by_bucket.entry(bucket).or_default().push(prefix);
    }
    let (whole_buckets, partial_buckets): (Vec<_>, Vec<_>) =
        prefixes_by_bucket.into_iter().partition(|it| it.1.contains(&"*"));
    let bucket_arn = |bucket: &str| format!("arn:aws:s3:::{bucket}");
    if !whole_buckets.is_empty() {
        let arns = Vec::from_iter(whole_buckets.iter().map(|it| bucket_arn(it.0)));
        statements.push(json!({ "Effect": "Allow", "Action": "s3:ListBucket", "Resource": arns }));
    }
    statements.extend(partial_buckets.into_iter().map(|(bucket, prefixes)| {
        json!({
            "Effect": "Allow", "Action": "s3:ListBucket", "Resource": bucket_arn(bucket),
            "Condition": { "StringLike": { "s3:prefix": prefixes } },
        })
    }));

    let files_patterns = resource_patterns(
        allowed_prefixes.into_iter().filter(|it| *it == default_uri(&store_uri, "")),
    );
    if let Some((bucket, files_prefix)) =
        files_patterns.first().and_then(|it| it.strip_suffix('*')?.split_once('/'))
    {
        // Deny listings that would reveal other projects' file names: those whose prefix under
        // `files/` is empty, `p`, `pr` and so on up to `projects`, or matches `projects/*`.
        let projects_pattern = "projects/*";
        let prefix_lengths =
            (0..=projects_pattern.len()).filter(|end| *end != projects_pattern.len() - 1);
        let prefixes = Vec::from_iter(
            prefix_lengths.map(|end| format!("{files_prefix}{}", &projects_pattern[..end])),
        );
        statements.push(json!({
            "Effect": "Deny", "Action": "s3:ListBucket", "Resource": bucket_arn(bucket),
            "Condition": { "StringLike": { "s3:prefix": prefixes } },
        }));
    }

    json!({ "Version": "2012-10-17", "Statement": statements })
}

/// Converts each S3 URI to a `BUCKET/PREFIX*` pattern, escaping the characters that are special in
/// policies.
fn resource_patterns(uris: impl Iterator<Item = String>) -> BTreeSet<String> {
    let escape_char =
        |it: char| if "*?$".contains(it) { format!("${{{it}}}") } else { it.to_string() };
    let pattern = |uri: String| {
        let path = uri.strip_prefix("s3://").filter(|path| path.contains('/'))?;
        Some(String::from_iter(path.chars().map(escape_char)) + "*")
    };
    uris.filter_map(pattern).collect()
}

/// Requests new credentials and returns them in `credential_process` format. `session_name` appears
/// in the server's log. Without a `policy`, the credentials have all of the role's permissions.
///
/// # Errors
/// Returns a user-facing message.
pub async fn issue_credentials(
    store: &StoreSection,
    session_name: &str,
    policy: Option<&Value>,
) -> Result<Value, IssueError> {
    let config = &store.s3;
    let policy = policy.map(|policy| PolicyDialect::from_config(config).encode(policy));
    if let Some(oversized_policy) = policy.as_ref().filter(|it| it.len() > MAX_POLICY_BYTES) {
        return Err(IssueError::PolicyTooLarge { bytes: oversized_policy.len() });
    }

    let bucket = store.uri.split('/').nth(2).unwrap_or_default();
    let settings = resolve_settings(config, bucket, &read_env_var)?;
    let server = match non_empty(&config.sts_endpoint).or_else(|| read_env_var(STS_VARIABLE)) {
        Some(endpoint) => endpoint,
        None if is_aws_endpoint(settings.endpoint.as_deref()) => {
            api::offline::check_host_allowed(
                "AWS's STS",
                "specify it with `sts_endpoint` under [store.s3]",
            )?;
            aws_endpoint(&settings.region).replace("//s3.", "//sts.")
        }
        None => server_url(&settings),
    };
    check_endpoint("STS", "s3", &server, config.allow_http)?;

    super::install_crypto();
    let ca_bundle = load_ca_bundle(config, &settings)?;
    let client = ca_bundle.connect(&transport::client_options(&server))?;
    let provider = super::credential_provider(&settings, bucket, ca_bundle)?;
    let request_error =
        |error| IssueError::Unreachable { server: server.clone(), cause: root_cause(&error) };
    let credentials = provider.get().await.map_err(request_error)?;

    let session_name = format!("{session_name:.64}");
    let seconds = SESSION_SECONDS.to_string();
    let fields = [
        ("Action", "AssumeRole"),
        ("Version", "2011-06-15"),
        ("RoleArn", config.role.as_str()),
        ("RoleSessionName", session_name.as_str()),
        ("DurationSeconds", seconds.as_str()),
    ];
    let fields = fields.into_iter().chain(policy.as_deref().map(|it| ("Policy", it)));
    let field = |(name, value)| format!("{name}={}", utf8_percent_encode(value, NON_ALPHANUMERIC));
    let body = Vec::from_iter(fields.map(field)).join("&");
    let hash = digest(&SHA256, body.as_bytes());

    let mut request = HttpRequest::new(body.into());
    *request.method_mut() = Method::POST;
    let url = format!("{}/", server.trim_end_matches('/'));
    *request.uri_mut() =
        url.parse().map_err(|_| IssueError::InvalidEndpoint { address: url.clone() })?;
    let form_content_type = HeaderValue::from_static("application/x-www-form-urlencoded");
    request.headers_mut().insert(CONTENT_TYPE, form_content_type);
    AwsAuthorizer::new(&credentials, "sts", &settings.region)
        .try_authorize(&mut request, Some(hash.as_ref()))?;

    let (head, body) = client.execute(request).await.map_err(request_error)?.into_parts();
    let body = body.bytes().await.map_err(request_error)?;
    // Report only the error code, because the rest of the body may contain the cluster's
    // credentials.
    let response: AssumeRoleResponse = quick_xml::de::from_reader(&*body).map_err(|_| {
        let text = String::from_utf8_lossy(&body);
        IssueError::Refused {
            server: server.clone(),
            code: xml_element_text(&text, "Code").unwrap_or(head.status.as_str()).to_owned(),
        }
    })?;

    let mut output = json!(response.assume_role_result.credentials);
    output["Version"] = 1.into();
    Ok(output)
}

/// Requests credentials from a coordinator. The error is a message and whether a retry could help.
pub(super) async fn fetch_credentials(
    issuer: &CredentialIssuer,
) -> Result<Vec<u8>, (String, bool)> {
    let request_error = |error: reqwest::Error| {
        (format!("no coordinator issued credentials for the store: {}", root_cause(&error)), true)
    };

    // The URL points to the worker's local tunnel to the coordinators, so no proxy or CA
    // certificates are needed.
    let client = reqwest::Client::builder().no_proxy().tls_certs_only([]);
    let client = client.connect_timeout(CONNECT_TIMEOUT).timeout(IDLE_TIMEOUT).build();
    let request = client.map_err(request_error)?.post(format!("{}{CREDENTIALS_PATH}", issuer.url));

    let key = match &issuer.key {
        Some(key) => key.reveal().to_owned(),
        None => std::fs::read_to_string(&issuer.key_file)
            .map_err(|error| (format!("cannot read the worker's key: {error}"), false))?,
    };
    let request =
        request.bearer_auth(key.trim_start_matches('\u{feff}').trim()).body(issuer.grant.clone());

    let response = request.send().await.map_err(request_error)?;
    let status = response.status();
    let body = response.bytes().await.map_err(request_error)?;
    if status.is_success() {
        return Ok(body.into());
    }

    let message = format!("no keys for the store: {:.400}", String::from_utf8_lossy(&body));
    Err((message, status.is_server_error()))
}

#[cfg(test)]
mod tests {
    use api::protocol::tenant::Tenant;

    use super::*;

    fn policy_resources(project: &str, buckets: &[&str], effect: &str) -> Vec<String> {
        let tenant = Tenant {
            project: project.into(),
            buckets: buckets.iter().map(|it| (*it).into()).collect(),
            denied_uris: vec!["s3://own/backups".into()],
            ..Tenant::default()
        };
        let keys = [("jobs/a*/".to_owned(), true)];
        let policy = session_policy(
            &crate::access_scope::for_project(&tenant, "s3://b/c", &[]),
            "s3://b/c",
            &keys,
            &[],
        );

        let statements = policy["Statement"].as_array().expect("statements");
        let statement = statements.iter().find(|it| it["Effect"] == effect).expect("a statement");
        let arns = statement["Resource"].as_array().expect("names").iter();
        arns.filter_map(|it| Some(it.as_str()?.strip_prefix("arn:aws:s3:::")?.into())).collect()
    }

    #[test]
    fn policy_never_grants_the_whole_store_or_a_restricted_location() {
        let expected =
            ["b/c/files/projects/v/*", "b/c/jobs/a${*}/*", "cohort/projects/v/*", "own/*"];
        assert_eq!(policy_resources("v", &["own", "b"], "Allow"), expected);
        assert_eq!(policy_resources("v", &["own"], "Deny"), ["own/backups/*"]);
        assert_eq!(policy_resources("default", &[], "Deny"), ["b/c/files/projects/*"]);
        assert!(!policy_resources("default", &[], "Allow").contains(&"*".to_owned()));
    }
}
