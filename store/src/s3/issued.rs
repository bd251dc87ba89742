//! Short-lived keys. A coordinator has the server's security token service issue them, for a worker or for one task.
//!
//! Sources: `AssumeRole` and the session policies in AWS's documentation of IAM, and MinIO's of its STS.

mod error;

use std::collections::{BTreeMap, BTreeSet};

use api::config::{Issuer, StoreSection};
use api::protocol::tenant::Reach;
use object_store::aws::AwsAuthorizer;
use object_store::client::{HttpConnector, HttpRequest};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use reqwest::Method;
use reqwest::header::{CONTENT_TYPE, HeaderValue};
use ring::digest::{SHA256, digest};
use serde::Deserialize;
use serde_json::{Value, json};

pub use self::error::IssueError;
use super::{STS_VARIABLE, given, variable};
use crate::error::{element, root_cause};
use crate::own_bucket::default_uri;
use crate::transport::{self, CONNECT_TIMEOUT, SILENCE_MAX};

/// Where a coordinator's HTTP port gives them out.
pub const PATH: &str = "/store-keys";
/// The longest time that AWS allows a role to give to another.
const SECONDS: u32 = 3_600;
/// AWS's limit, and MinIO's.
const POLICY_BYTES_MAX: usize = 2_048;

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Answer {
    assume_role_result: Assumed,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Assumed {
    credentials: BTreeMap<String, String>,
}

/// The places of a project in a policy. `named`: the addresses that its task names.
///
/// The default project has `files/` without `files/projects/`, but again with `files/projects/default/`. No policy can say that,
/// because a denial wins over everything. So a task that names the latter gets, of the rest of `files/`, the folders that it names.
fn places(reach: &Reach, store: &str, named: &[String]) -> Vec<String> {
    // For the same reason, a place that contains the store is left out.
    let mut own =
        Vec::from_iter(reach.allowed.iter().filter(|it| !store.starts_with(*it)).cloned());
    let files = default_uri(store, "");
    let inner = format!("{files}projects/{}/", reach.project);
    if !own.contains(&files) {
        return own;
    }
    if !named.iter().any(|it| format!("{it}/").starts_with(&inner)) {
        own.retain(|it| *it != inner);
        return own;
    }
    own.retain(|it| *it != files);
    let first = |it: &String| {
        let first = it.strip_prefix(&files)?.split_inclusive('/').next()?;
        (!"projects/".starts_with(first)).then(|| format!("{files}{first}"))
    };
    own.extend(named.iter().filter_map(first));
    own
}

/// What the keys of a task allow: the places of its project, and `keys` in the store, each with whether it is written.
/// `named`: the addresses in its specification.
pub fn policy(reach: &Reach, store: &str, keys: &[(String, bool)], named: &[String]) -> Value {
    let store = format!("{}/", store.trim_end_matches('/'));
    let below = |inner: &String, outer: &String| inner.starts_with(outer.as_str());
    let own = places(reach, &store, named);
    let denied = reach.denied.iter().filter(|it| own.iter().any(|own| below(it, own)));
    let in_store = |is_written: bool| {
        let keys = keys.iter().filter(move |it| it.1 == is_written);
        keys.map(|(key, _)| format!("{store}{key}"))
    };
    let written = patterns(own.iter().cloned().chain(in_store(true)));
    let (read, denied) = (patterns(in_store(false)), patterns(denied.cloned()));
    let mut statements = Vec::new();
    let writing = ["s3:GetObject", "s3:PutObject", "s3:DeleteObject", "s3:AbortMultipartUpload"];
    for (effect, actions, places) in [
        ("Allow", &writing[..], &written),
        ("Allow", &writing[..1], &read),
        ("Deny", &writing[..], &denied),
    ] {
        let names = Vec::from_iter(places.iter().map(|it| format!("arn:aws:s3:::{it}")));
        if !names.is_empty() {
            statements.push(json!({ "Effect": effect, "Action": actions, "Resource": names }));
        }
    }
    let mut listed = BTreeMap::<&str, Vec<&str>>::new();
    for (bucket, prefix) in written.union(&read).filter_map(|it| it.split_once('/')) {
        listed.entry(bucket).or_default().push(prefix);
    }
    let (whole, parts): (Vec<_>, Vec<_>) = listed.into_iter().partition(|it| it.1.contains(&"*"));
    let name = |bucket: &str| format!("arn:aws:s3:::{bucket}");
    if !whole.is_empty() {
        let names = Vec::from_iter(whole.iter().map(|it| name(it.0)));
        statements.push(json!({ "Effect": "Allow", "Action": "s3:ListBucket", "Resource": names }));
    }
    statements.extend(parts.into_iter().map(|(bucket, prefixes)| {
        json!({
            "Effect": "Allow", "Action": "s3:ListBucket", "Resource": name(bucket),
            "Condition": { "StringLike": { "s3:prefix": prefixes } },
        })
    }));
    let files = patterns(own.into_iter().filter(|it| *it == default_uri(&store, "")));
    if let Some((bucket, files)) =
        files.first().and_then(|it| it.strip_suffix('*')?.split_once('/'))
    {
        // A listing with any of these prefixes would have the names of other projects' files.
        let all = "projects/*";
        let ends = (0..=all.len()).filter(|end| *end != all.len() - 1);
        let prefixes = Vec::from_iter(ends.map(|end| format!("{files}{}", &all[..end])));
        statements.push(json!({
            "Effect": "Deny", "Action": "s3:ListBucket", "Resource": name(bucket),
            "Condition": { "StringLike": { "s3:prefix": prefixes } },
        }));
    }
    json!({ "Version": "2012-10-17", "Statement": statements })
}

/// `BUCKET/PREFIX*` of each address in S3. The characters that a policy would interpret are escaped.
fn patterns(addresses: impl Iterator<Item = String>) -> BTreeSet<String> {
    let escaped = |it: char| if "*?$".contains(it) { format!("${{{it}}}") } else { it.to_string() };
    let pattern = |address: String| {
        let path = address.strip_prefix("s3://").filter(|path| path.contains('/'))?;
        Some(String::from_iter(path.chars().map(escaped)) + "*")
    };
    addresses.filter_map(pattern).collect()
}

/// New keys, as a `credential_process` prints them. `holder` appears in the server's log. Without a `policy`, they have all
/// rights of the role.
///
/// # Errors
/// A message for the user.
pub async fn issue(
    store: &StoreSection,
    holder: &str,
    policy: Option<&Value>,
) -> Result<Value, IssueError> {
    let section = &store.s3;
    let policy = policy.map(Value::to_string);
    if let Some(long) = policy.as_ref().filter(|it| it.len() > POLICY_BYTES_MAX) {
        return Err(IssueError::PolicyTooLarge { bytes: long.len() });
    }
    let bucket = store.uri.split('/').nth(2).unwrap_or_default();
    let settings = super::resolve(section, bucket, &variable)?;
    let server = match given(&section.sts_endpoint).or_else(|| variable(STS_VARIABLE)) {
        Some(named) => named,
        None if super::is_aws(settings.endpoint.as_deref()) => {
            api::outside::check("AWS's STS", "name it with `sts_endpoint` under [store.s3]")?;
            super::aws_server(&settings.region).replace("//s3.", "//sts.")
        }
        None => super::server(&settings),
    };
    super::check_endpoint(("STS", "s3"), &server, section.allow_http)?;
    super::install_crypto();
    let authorities = super::authorities(section, &settings)?;
    let client = authorities.connect(&transport::options(&server))?;
    let keys = super::keys(&settings, bucket, authorities)?;
    let failed =
        |error| IssueError::Unreachable { server: server.clone(), cause: root_cause(&error) };
    let keys = keys.get().await.map_err(failed)?;

    let (holder, seconds) = (format!("{holder:.64}"), SECONDS.to_string());
    let fields = [
        ("Action", "AssumeRole"),
        ("Version", "2011-06-15"),
        ("RoleArn", section.role.as_str()),
        ("RoleSessionName", holder.as_str()),
        ("DurationSeconds", seconds.as_str()),
    ];
    let fields = fields.into_iter().chain(policy.as_deref().map(|it| ("Policy", it)));
    let field = |(name, value)| format!("{name}={}", utf8_percent_encode(value, NON_ALPHANUMERIC));
    let body = Vec::from_iter(fields.map(field)).join("&");
    let hash = digest(&SHA256, body.as_bytes());
    let mut request = HttpRequest::new(body.into());
    *request.method_mut() = Method::POST;
    let address = format!("{}/", server.trim_end_matches('/'));
    *request.uri_mut() =
        address.parse().map_err(|_| IssueError::InvalidEndpoint { address: address.clone() })?;
    let form = HeaderValue::from_static("application/x-www-form-urlencoded");
    request.headers_mut().insert(CONTENT_TYPE, form);
    AwsAuthorizer::new(&keys, "sts", &settings.region)
        .try_authorize(&mut request, Some(hash.as_ref()))?;
    let (head, body) = client.execute(request).await.map_err(failed)?.into_parts();
    let body = body.bytes().await.map_err(failed)?;
    // The rest of an error may contain the cluster's keys.
    let answer: Answer = quick_xml::de::from_reader(&*body).map_err(|_| {
        let text = String::from_utf8_lossy(&body);
        IssueError::Refused {
            server: server.clone(),
            code: element(&text, "Code").unwrap_or(head.status.as_str()).to_owned(),
        }
    })?;
    let mut printed = json!(answer.assume_role_result.credentials);
    printed["Version"] = 1.into();
    Ok(printed)
}

/// Asks a coordinator for keys. The error says whether another attempt could help.
pub(super) async fn fetch(issuer: &Issuer) -> Result<Vec<u8>, (String, bool)> {
    let failed = |error: reqwest::Error| {
        (format!("no coordinator gives keys for the store: {}", root_cause(&error)), true)
    };
    // The address is that of the worker's tunnel.
    let client = reqwest::Client::builder().no_proxy().tls_certs_only([]);
    let client = client.connect_timeout(CONNECT_TIMEOUT).timeout(SILENCE_MAX).build();
    let request = client.map_err(failed)?.post(format!("{}{PATH}", issuer.url));
    let key = match &issuer.key {
        Some(key) => key.reveal().to_owned(),
        None => std::fs::read_to_string(&issuer.key_file)
            .map_err(|error| (format!("cannot read the worker's key: {error}"), false))?,
    };
    let request =
        request.bearer_auth(key.trim_start_matches('\u{feff}').trim()).body(issuer.grant.clone());
    let answer = request.send().await.map_err(failed)?;
    let (status, body) = (answer.status(), answer.bytes().await.map_err(failed)?);
    if status.is_success() {
        return Ok(body.into());
    }
    let text = format!("no keys for the store: {:.400}", String::from_utf8_lossy(&body));
    Err((text, status.is_server_error()))
}

#[cfg(test)]
mod tests {
    use api::protocol::tenant::Tenant;

    use super::*;

    fn resources(project: &str, buckets: &[&str], effect: &str) -> Vec<String> {
        let tenant = Tenant {
            project: project.into(),
            buckets: buckets.iter().map(|it| (*it).into()).collect(),
            closed: vec!["s3://own/backups".into()],
            ..Tenant::default()
        };
        let keys = [("jobs/a*/".to_owned(), true)];
        let policy = policy(&crate::reach::of(&tenant, "s3://b/c", &[]), "s3://b/c", &keys, &[]);
        let statements = policy["Statement"].as_array().expect("statements");
        let found = statements.iter().find(|it| it["Effect"] == effect).expect("a statement");
        let names = found["Resource"].as_array().expect("names").iter();
        names.filter_map(|it| Some(it.as_str()?.strip_prefix("arn:aws:s3:::")?.into())).collect()
    }

    #[test]
    fn a_policy_never_has_the_whole_store_or_a_closed_place() {
        let own = ["b/c/files/projects/v/*", "b/c/jobs/a${*}/*", "cohort/projects/v/*", "own/*"];
        assert_eq!(resources("v", &["own", "b"], "Allow"), own);
        assert_eq!(resources("v", &["own"], "Deny"), ["own/backups/*"]);
        assert_eq!(resources("default", &[], "Deny"), ["b/c/files/projects/*"]);
        assert!(!resources("default", &[], "Allow").contains(&"*".to_owned()));
    }
}
