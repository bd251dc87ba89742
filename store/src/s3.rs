//! The settings of S3 buckets: from cluster.toml, and otherwise from where AWS's SDKs find them, in
//! the order of boto3.
//!
//! Nothing here sends a request.

mod batches;
pub(crate) mod coordinator;
mod credentials;
pub mod issued;
mod lent;
mod link;
mod names;
mod profile;
pub(crate) mod relay;

use std::fmt;
use std::path::PathBuf;
use std::sync::{Arc, Once};
use std::time::Duration;

use api::config::{AddressingStyle, S3Section, StoreSection};
use api::ids::Secret;
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey, AwsCredential, S3ConditionalPut};
use object_store::client::{HttpClient, HttpConnector};
use object_store::{BackoffConfig, ObjectStore, RetryConfig};

use crate::error::{Place, StoreError};
use crate::transport::{self, Authorities};
use batches::Batches;
use credentials::{KEY_ID, Keys, Source};
pub(crate) use lent::Lender;
pub use lent::settle_s3;
use link::{Connected, Link};
use profile::{Files, Profile};

/// Retries by the library of a request that was throttled or interrupted.
const RETRIES_MAX: usize = 8;
/// No retry begins after this time, so that a dead server is reported within about a minute.
pub(crate) const RETRY_TIMEOUT: Duration = Duration::from_secs(45);
/// First pause between retries. It doubles up to the second value.
const BACKOFF_FIRST: Duration = Duration::from_millis(100);
const BACKOFF_MAX: Duration = Duration::from_secs(5);

/// Variables with which clusters and hosts assign roles.
const ROLE_VARIABLES: [(&str, AmazonS3ConfigKey); 6] = [
    ("AWS_WEB_IDENTITY_TOKEN_FILE", AmazonS3ConfigKey::WebIdentityTokenFile),
    ("AWS_ROLE_ARN", AmazonS3ConfigKey::RoleArn),
    ("AWS_ROLE_SESSION_NAME", AmazonS3ConfigKey::RoleSessionName),
    ("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI", AmazonS3ConfigKey::ContainerCredentialsRelativeUri),
    ("AWS_CONTAINER_CREDENTIALS_FULL_URI", AmazonS3ConfigKey::ContainerCredentialsFullUri),
    ("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE", AmazonS3ConfigKey::ContainerAuthorizationTokenFile),
];

/// Variables that name the hosts from which roles get their keys.
const METADATA_VARIABLE: &str = "AWS_EC2_METADATA_SERVICE_ENDPOINT";
const STS_VARIABLE: &str = "AWS_ENDPOINT_URL_STS";

/// Settings of a profile whose keys only AWS's command line can provide.
const EXPORTED: [&str; 4] = ["role_arn", "sso_session", "sso_start_url", "login_session"];

/// The settings of a bucket from all sources.
#[derive(Clone, Debug, PartialEq)]
struct Settings {
    endpoint: Option<String>,
    region: String,
    credentials: Credentials,
    is_virtual: bool,
    ca_bundle: Option<PathBuf>,
}

/// How requests are signed.
#[derive(Clone, PartialEq)]
enum Credentials {
    /// A key pair, and the session token that belongs to it.
    Static { key_id: String, secret: Secret, token: Option<Secret> },
    /// A profile of `~/.aws`.
    Profile(Source),
    /// The role of a container, or one for a web identity.
    Role(Vec<(AmazonS3ConfigKey, String)>),
    /// The machine's role from its metadata service, which only AWS has.
    Instance,
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Static { .. } => "static",
            Self::Profile(_) => "profile",
            Self::Role(_) => "role",
            Self::Instance => "instance",
        })
    }
}

/// Opens a bucket.
pub(crate) fn open(
    section: &StoreSection,
    bucket: &str,
) -> Result<(Arc<dyn ObjectStore>, Place), StoreError> {
    let Access { client, server, place, .. } = signed(section, bucket)?;
    let store = builder(bucket)
        .with_endpoint(server)
        .with_http_connector(Connected(client))
        // The link signs, so the library uses no keys.
        .with_skip_signature(true)
        .with_conditional_put(S3ConditionalPut::ETagMatch);
    // A coordinator checks the right to each object by its address.
    let store = Batches::build(store, section.s3.coordinator.is_none());
    let store = store.map_err(|error| unusable(&place, &error))?;
    Ok((Arc::new(store), place))
}

/// What is needed to send requests that the library does not support.
pub(crate) struct Access {
    /// Signs what it sends.
    pub client: HttpClient,
    pub server: String,
    /// The bucket's address, without a slash at the end.
    pub url: String,
    pub place: Place,
}

/// A variable of this process, unless it is empty.
pub(crate) fn variable(name: &str) -> Option<String> {
    match name {
        // A service may have a home without the variable.
        "HOME" => std::env::home_dir()?.into_os_string().into_string().ok(),
        _ => std::env::var(name).ok().filter(|value| !value.is_empty()),
    }
}

/// Whether the server is AWS, where anybody can own a name.
pub(crate) fn is_at_aws(section: &S3Section) -> bool {
    let endpoint = || endpoint(section, &profile(section, &variable), &variable);
    section.coordinator.is_none() && is_aws(endpoint().as_deref())
}

fn is_aws(endpoint: Option<&str>) -> bool {
    let is_host = |host: &str| host.strip_suffix(".cn").unwrap_or(host).ends_with(".amazonaws.com");
    endpoint.is_none_or(|it| {
        reqwest::Url::parse(it).is_ok_and(|url| url.host_str().is_some_and(is_host))
    })
}

/// Opens a bucket of S3 for such requests.
pub(crate) fn signed(store: &StoreSection, bucket: &str) -> Result<Access, StoreError> {
    let section = &store.s3;
    if is_at_aws(section) {
        crate::unnamed::check(store, bucket)?;
    }
    let settings = resolve(section, bucket, &variable)?;
    check_offline(&settings.credentials)?;
    let (server, place) = (server(&settings), place(&settings, bucket));
    let unusable = |error| unusable(&place, &error);
    install_crypto();
    let authorities = authorities(section, &settings)?;
    let (client, server) = match &section.coordinator {
        Some(tls) => coordinator::client(tls, &server)?,
        None => (authorities.connect(&transport::options(&server)).map_err(unusable)?, server),
    };
    let keys = keys(&settings, bucket, authorities).map_err(unusable)?;
    let is_to_coordinator = section.coordinator.is_some();
    let client = Link::client(keys, &server, bucket, &settings, client, is_to_coordinator);
    Ok(Access { client, url: format!("{server}/{bucket}"), server, place })
}

/// Offline, keys may only come from a host that the user has named.
fn check_offline(credentials: &Credentials) -> Result<(), StoreError> {
    let (host, naming) = match credentials {
        Credentials::Instance => ("the metadata service of EC2", METADATA_VARIABLE),
        Credentials::Role(role)
            if role.iter().any(|(key, _)| *key == AmazonS3ConfigKey::WebIdentityTokenFile) =>
        {
            ("AWS's STS", STS_VARIABLE)
        }
        _ => return Ok(()),
    };
    if variable(naming).is_some() {
        return Ok(());
    }
    api::outside::check(host, &format!("set keys under [store.s3], or name it with {naming}"))
        .map_err(|error| StoreError::Settings(error.to_string()))
}

/// Those of `ca_bundle`.
fn authorities(section: &S3Section, settings: &Settings) -> Result<Authorities, StoreError> {
    let is_used = section.coordinator.is_none() && server(settings).starts_with("https:");
    let Some(file) = settings.ca_bundle.as_ref().filter(|_| is_used) else {
        return Ok(Authorities::default());
    };
    let problem = match crate::broker::read_setting(file) {
        Ok(pem) if reqwest::Certificate::from_pem_bundle(&pem).is_ok_and(|it| !it.is_empty()) => {
            return Ok(Authorities(pem.into()));
        }
        Ok(_) => "expected certificates in PEM".to_owned(),
        Err(error) => error.to_string(),
    };
    let text = format!("cannot use the certificate authorities in `{}`: {problem}", file.display());
    if *file == section.ca_bundle {
        return Err(StoreError::Settings(format!("{text}; correct `ca_bundle` under [store.s3]")));
    }
    // It was set for other programs, and the system's authorities may suffice.
    tracing::warn!("{text}; check AWS_CA_BUNDLE, and `ca_bundle` in the AWS profile");
    Ok(Authorities::default())
}

/// The library's message contains the names of settings, not their values.
pub(crate) fn unusable(place: &Place, error: &object_store::Error) -> StoreError {
    StoreError::Settings(format!("{place}: {error}"))
}

/// TLS needs one provider per process. It does not matter which crate installs it.
pub(crate) fn install_crypto() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        let _ = rustls::crypto::ring::default_provider().install_default();
    });
}

fn place(settings: &Settings, bucket: &str) -> Place {
    Place::Bucket { bucket: bucket.to_owned(), endpoint: server(settings) }
}

fn server(settings: &Settings) -> String {
    settings.endpoint.clone().unwrap_or_else(|| aws_server(&settings.region))
}

fn aws_server(region: &str) -> String {
    let country = if region.starts_with("cn-") { ".cn" } else { "" };
    format!("https://s3.{region}.amazonaws.com{country}")
}

/// A setting, unless it is empty.
pub(crate) fn given(text: &str) -> Option<String> {
    (!text.is_empty()).then(|| text.to_owned())
}

pub(crate) fn is_true(value: Option<String>) -> bool {
    value.is_some_and(|it| it.eq_ignore_ascii_case("true"))
}

fn profile(section: &S3Section, variable: &dyn Fn(&str) -> Option<String>) -> Profile {
    // Keys of cluster.toml must not go to the server of somebody's profile. A worker gives the key
    // of its environment to its ranks in the same setting.
    let has_own_key =
        given(&section.access_key_id).is_some_and(|key| Some(key) != variable("AWS_ACCESS_KEY_ID"));
    if has_own_key { Profile::default() } else { Files::new(variable).read() }
}

fn endpoint(
    section: &S3Section,
    profile: &Profile,
    variable: &dyn Fn(&str) -> Option<String>,
) -> Option<String> {
    let is_ignored = variable("AWS_IGNORE_CONFIGURED_ENDPOINT_URLS")
        .or_else(|| profile.get("ignore_configured_endpoint_urls"));
    let names = ["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT"];
    given(&section.endpoint)
        .or_else(|| names.into_iter().find_map(variable))
        .or_else(|| profile.endpoint().filter(|_| !is_true(is_ignored)))
        .map(|endpoint| endpoint.trim_end_matches('/').to_owned())
}

fn resolve(
    section: &S3Section,
    bucket: &str,
    variable: &dyn Fn(&str) -> Option<String>,
) -> Result<Settings, StoreError> {
    let first = |names: &[&str]| names.iter().find_map(|name| variable(name));
    let (files, profile) = (Files::new(variable), profile(section, variable));
    let endpoint = endpoint(section, &profile, variable);
    let region = given(&section.region)
        .or_else(|| first(&["AWS_REGION", "AWS_DEFAULT_REGION"]))
        .or_else(|| profile.get("region"))
        .unwrap_or_else(|| "us-east-1".to_owned());
    if !region.bytes().all(|byte| byte.is_ascii_graphic()) {
        let text = format!("S3 region {region:?} cannot be used: expected a name like `eu-west-1`");
        return Err(StoreError::Settings(text));
    }
    if let Some(endpoint) = &endpoint {
        let allow_http = section.allow_http || is_true(variable("AWS_ALLOW_HTTP"));
        check_endpoint(("S3", "s3"), endpoint, allow_http)?;
    }
    let credentials = match &section.issuer {
        Some(issuer) => Credentials::Profile(Source::Coordinator(issuer.clone())),
        None => match given_keys(section, variable)? {
            Some(keys) => keys,
            None if crate::broker::is_installed() => {
                Credentials::Profile(Source::Broker { bucket: bucket.to_owned() })
            }
            None => found_keys(files, &profile, variable)?,
        },
    };
    let is_virtual = match section.addressing_style {
        _ if section.coordinator.is_some() => false,
        AddressingStyle::Auto => {
            profile.get("s3.addressing_style").is_some_and(|it| it == "virtual")
        }
        style => style == AddressingStyle::Virtual,
    };
    let ca_bundle =
        Some(section.ca_bundle.clone()).filter(|file| !file.as_os_str().is_empty()).or_else(|| {
            variable("AWS_CA_BUNDLE").or_else(|| profile.get("ca_bundle")).map(PathBuf::from)
        });
    let settings = Settings { endpoint, region, credentials, is_virtual, ca_bundle };
    // Other servers have no metadata service, and asking for it would take long.
    let has_service = (is_aws(settings.endpoint.as_deref())
        || variable(METADATA_VARIABLE).is_some())
        && !is_true(variable("AWS_EC2_METADATA_DISABLED"));
    if settings.credentials == Credentials::Instance && !has_service {
        let place = place(&settings, bucket);
        return Err(StoreError::Denied { place, code: "none given".into() });
    }
    Ok(settings)
}

/// `table`: where the settings of this service are, below `[store]`.
pub(crate) fn check_endpoint(
    (service, table): (&str, &str),
    endpoint: &str,
    allow_http: bool,
) -> Result<(), StoreError> {
    let bad = |problem: &str| {
        // A query can be a signature.
        let shown = endpoint.split('?').next().unwrap_or_default();
        Err(StoreError::Settings(format!("{service} endpoint `{shown}` cannot be used: {problem}")))
    };
    let rest = match (endpoint.strip_prefix("https://"), endpoint.strip_prefix("http://")) {
        (Some(rest), _) => rest,
        (None, Some(_)) if !allow_http && !is_this_host(endpoint) => {
            return bad(&format!(
                "it is not encrypted: use https://, or set `allow_http = true` under \
                 [store.{table}] on a network you trust"
            ));
        }
        (None, Some(rest)) => rest,
        (None, None) => return bad("expected https://host or http://host"),
    };
    let is_address = reqwest::Url::parse(endpoint).is_ok();
    if !is_address || rest.contains(['@', '?', '#', ' ']) {
        return bad("expected https://host or http://host, without user, query or fragment");
    }
    Ok(())
}

fn is_this_host(endpoint: &str) -> bool {
    let url = reqwest::Url::parse(endpoint).ok();
    url.as_ref().and_then(|url| url.host_str()).is_some_and(api::outside::is_loopback)
}

/// The keys of cluster.toml or of the environment.
fn given_keys(
    section: &S3Section,
    variable: &dyn Fn(&str) -> Option<String>,
) -> Result<Option<Credentials>, StoreError> {
    let from_file = !section.access_key_id.is_empty();
    let key_id = match from_file {
        true => Some(section.access_key_id.clone()),
        false => variable("AWS_ACCESS_KEY_ID"),
    };
    let present = |secret: &Option<Secret>| secret.clone().filter(|s| !s.reveal().is_empty());
    let secret = present(&section.secret_access_key)
        .or_else(|| variable("AWS_SECRET_ACCESS_KEY").map(Secret::new));
    // A token belongs to its key, so one from the environment must not be used with a key from the
    // file.
    let token = present(&section.session_token).or_else(|| {
        let token = variable("AWS_SESSION_TOKEN").filter(|_| !from_file);
        token.map(Secret::new)
    });
    match (key_id, secret) {
        (Some(key_id), Some(secret)) => Ok(Some(Credentials::Static { key_id, secret, token })),
        (Some(_), None) => Err(StoreError::Settings(
            "an S3 access key id is set but no secret: set `secret_access_key` under [store.s3] \
             in cluster.toml, or AWS_SECRET_ACCESS_KEY"
                .into(),
        )),
        (None, Some(_)) => Err(StoreError::Settings(
            "an S3 secret is set but no access key id: set `access_key_id` under [store.s3] in \
             cluster.toml, or AWS_ACCESS_KEY_ID"
                .into(),
        )),
        (None, None) => Ok(None),
    }
}

/// The keys of a profile or of a role.
fn found_keys(
    files: Files,
    profile: &Profile,
    variable: &dyn Fn(&str) -> Option<String>,
) -> Result<Credentials, StoreError> {
    let name = files.name.clone();
    if !profile.exists && name != "default" {
        return Err(StoreError::Settings(format!(
            "the AWS profile `{name}` is neither in `{}` nor in `{}`: correct AWS_PROFILE, or run \
             `aws configure`",
            files.config.display(),
            files.credentials.display()
        )));
    }
    if let (Some(file), Some(arn)) =
        (profile.get("web_identity_token_file"), profile.get("role_arn"))
    {
        let mut role = vec![
            (AmazonS3ConfigKey::WebIdentityTokenFile, file),
            (AmazonS3ConfigKey::RoleArn, arn),
        ];
        role.extend(
            profile.get("role_session_name").map(|it| (AmazonS3ConfigKey::RoleSessionName, it)),
        );
        return Ok(Credentials::Role(role));
    }
    let role = ROLE_VARIABLES.iter().filter_map(|(name, key)| Some((*key, variable(name)?)));
    let role: Vec<_> = role.collect();
    let has = |setting: &str| profile.get(setting).is_some();
    let command = profile.get("credential_process");
    let source = match command {
        _ if variable("AWS_WEB_IDENTITY_TOKEN_FILE").is_some() && !has("role_arn") => None,
        _ if EXPORTED.iter().any(|setting| has(setting)) => Some(Source::Export { profile: name }),
        Some(command) if !profile.credentials.contains_key(KEY_ID) => {
            Some(Source::Process { profile: name, command })
        }
        _ => has(KEY_ID).then_some(Source::Files(files)),
    };
    Ok(match source {
        Some(source) => Credentials::Profile(source),
        None if role.is_empty() => Credentials::Instance,
        None => Credentials::Role(role),
    })
}

fn keys(settings: &Settings, bucket: &str, authorities: Authorities) -> object_store::Result<Keys> {
    let role = match settings.credentials.clone() {
        Credentials::Static { key_id, secret, token } => {
            let secret_key = secret.reveal().to_owned();
            let token = token.map(|token| token.reveal().to_owned());
            return Ok(Keys::Fixed(Arc::new(AwsCredential { key_id, secret_key, token })));
        }
        Credentials::Profile(source) => return Ok(Keys::Profile(source, Default::default())),
        Credentials::Role(role) => role,
        Credentials::Instance => Vec::new(),
    };
    let hosts = [
        (AmazonS3ConfigKey::MetadataEndpoint, METADATA_VARIABLE),
        (AmazonS3ConfigKey::StsEndpoint, STS_VARIABLE),
    ];
    let hosts = hosts
        .into_iter()
        .filter_map(|(key, name)| Some((key, variable(name)?.trim_end_matches('/').to_owned())));
    let start = builder(bucket).with_region(&settings.region).with_http_connector(authorities);
    let store =
        role.into_iter().chain(hosts).fold(start, |all, (key, value)| all.with_config(key, value));
    Ok(Keys::Role(store.build()?.credentials().clone()))
}

/// How the library repeats requests.
pub(crate) fn retries() -> RetryConfig {
    RetryConfig {
        backoff: BackoffConfig { init_backoff: BACKOFF_FIRST, max_backoff: BACKOFF_MAX, base: 2.0 },
        max_retries: RETRIES_MAX,
        retry_timeout: RETRY_TIMEOUT,
    }
}

fn builder(bucket: &str) -> AmazonS3Builder {
    AmazonS3Builder::new().with_bucket_name(bucket).with_retry(retries())
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use super::*;

    fn resolved(section: &S3Section, variables: &[(&str, &str)]) -> Result<Settings, StoreError> {
        let variables: HashMap<&str, &str> = variables.iter().copied().collect();
        resolve(section, "b", &|name| variables.get(name).map(|value| (*value).to_owned()))
    }

    #[test]
    fn the_file_comes_first_and_the_environment_fills_what_is_empty() {
        let env = [
            ("AWS_ACCESS_KEY_ID", "env-key"),
            ("AWS_SECRET_ACCESS_KEY", "env-secret"),
            ("AWS_SESSION_TOKEN", "env-token"),
            ("AWS_DEFAULT_REGION", "eu-west-3"),
            ("AWS_ENDPOINT_URL", "https://s3.example/"),
        ];
        let settings = resolved(&S3Section::default(), &env).expect("resolves");
        assert_eq!(settings.region, "eu-west-3");
        assert_eq!(settings.endpoint.as_deref(), Some("https://s3.example"));
        let expected = Credentials::Static {
            key_id: "env-key".into(),
            secret: Secret::new("env-secret"),
            token: Some(Secret::new("env-token")),
        };
        assert!(settings.credentials == expected);
        assert!(!format!("{settings:?}").contains("secret"), "{settings:?}");

        let section = S3Section {
            region: "here".into(),
            access_key_id: "file-key".into(),
            secret_access_key: Some(Secret::new("file-secret")),
            ..S3Section::default()
        };
        let settings = resolved(&section, &env).expect("resolves");
        assert_eq!(settings.region, "here");
        let expected = Credentials::Static {
            key_id: "file-key".into(),
            secret: Secret::new("file-secret"),
            token: None,
        };
        assert!(settings.credentials == expected, "the environment's token has another key");
    }

    #[test]
    fn profiles_are_used_in_the_order_of_boto3() {
        let home = tempfile::tempdir().expect("a folder");
        let aws = home.path().join(".aws");
        let config = "[default]\nregion = eu-north-1\ncredential_process = unused\n\
            [profile 'my tool']\ncredential_process = tool x\naws_access_key_id = unused\n\
            endpoint_url = https://all\nservices = lan\n\
            [services lan]\ns3 =\n  endpoint_url = http://127.0.0.1:9000\n\
            [profile sso]\nsso_session = work\nendpoint_url = https://all\n\
            [profile role]\nrole_arn = arn\n[profile bare]\n";
        let keys = "[default]\naws_access_key_id = a\n[role]\naws_access_key_id = unused\n";
        std::fs::create_dir(&aws).expect("created");
        std::fs::write(aws.join("config"), config).expect("written");
        std::fs::write(aws.join("credentials"), keys).expect("written");
        let home = ("HOME", home.path().to_str().expect("UTF-8"));
        let with = |env: &[(&str, &str)]| resolved(&S3Section::default(), &[&[home], env].concat());
        let of = |name: &str| with(&[("AWS_PROFILE", name)]).expect("resolves");

        let default = with(&[]).expect("resolves");
        assert_eq!((default.region.as_str(), &default.endpoint), ("eu-north-1", &None));
        assert!(matches!(default.credentials, Credentials::Profile(Source::Files(_))));
        let process = Source::Process { profile: "my tool".into(), command: "tool x".into() };
        assert_eq!(of("my tool").credentials, Credentials::Profile(process));
        assert_eq!(of("my tool").endpoint.as_deref(), Some("http://127.0.0.1:9000"));
        assert_eq!(of("sso").endpoint.as_deref(), Some("https://all"));
        for name in ["sso", "role"] {
            assert_eq!(
                of(name).credentials,
                Credentials::Profile(Source::Export { profile: name.into() })
            );
        }
        assert_eq!(of("bare").credentials, Credentials::Instance);
        with(&[("AWS_PROFILE", "bare"), ("AWS_EC2_METADATA_DISABLED", "true")])
            .expect_err("no keys");
        let missing = with(&[("AWS_PROFILE", "typo")]).expect_err("refused").to_string();
        assert!(missing.contains("`typo`") && missing.contains(".aws/config"), "{missing}");
        let moved = with(&[("AWS_SHARED_CREDENTIALS_FILE", "~/none")]).expect("resolves");
        assert!(matches!(moved.credentials, Credentials::Profile(Source::Process { .. })));

        // Keys of the environment come first, also in a rank, but the profile still names the server.
        let env = [
            home,
            ("AWS_PROFILE", "sso"),
            ("AWS_ACCESS_KEY_ID", "env"),
            ("AWS_SECRET_ACCESS_KEY", "s"),
        ];
        for (key, endpoint) in
            [("", Some("https://all")), ("env", Some("https://all")), ("own", None)]
        {
            let section = S3Section { access_key_id: key.into(), ..S3Section::default() };
            let found = resolved(&section, &env).expect("resolves");
            assert!(matches!(found.credentials, Credentials::Static { .. }));
            assert_eq!(found.endpoint.as_deref(), endpoint);
        }
    }

    #[test]
    fn addressing_and_authorities_come_from_the_file_the_environment_or_the_profile() {
        let home = tempfile::tempdir().expect("a folder");
        let config = home.path().join("config");
        let text = "[default]\nca_bundle = /profile.pem\ns3 =\n  addressing_style = virtual\n";
        std::fs::write(&config, text).expect("written");
        let config = ("AWS_CONFIG_FILE", config.to_str().expect("UTF-8"));
        let found = |section: &S3Section, env: &[(&str, &str)]| {
            let settings = resolved(section, env).expect("resolves");
            (settings.is_virtual, settings.ca_bundle)
        };
        let (plain, both) = (S3Section::default(), [config, ("AWS_CA_BUNDLE", "/env.pem")]);
        assert_eq!(found(&plain, &[]), (false, None));
        assert_eq!(found(&plain, &[config]), (true, Some("/profile.pem".into())));
        assert_eq!(found(&plain, &both), (true, Some("/env.pem".into())));
        let (addressing_style, ca_bundle) = (AddressingStyle::Path, "/own.pem".into());
        let own = S3Section { addressing_style, ca_bundle, ..S3Section::default() };
        assert_eq!(found(&own, &both), (false, Some("/own.pem".into())));

        let refused = authorities(&own, &resolved(&own, &[]).expect("resolves"));
        assert!(refused.expect_err("no file").to_string().contains("`/own.pem`"));
    }

    #[test]
    fn missing_and_unsafe_settings_are_refused() {
        let text = |section: &S3Section, env: &[(&str, &str)]| {
            resolved(section, env).expect_err("refused").to_string()
        };
        let plain = S3Section { endpoint: "http://s3.lan:9000".into(), ..S3Section::default() };
        assert!(text(&plain, &[]).contains("allow_http = true"), "{}", text(&plain, &[]));
        let tls = S3Section { endpoint: "https://s3.lan:9000".into(), ..S3Section::default() };
        let none = text(&tls, &[]);
        assert!(none.contains("`b` at `https://s3.lan:9000`"), "{none}");
        assert!(none.contains("AWS_ACCESS_KEY_ID") && none.contains("[store.s3]"), "{none}");
        let half = text(&tls, &[("AWS_ACCESS_KEY_ID", "k")]);
        assert!(half.contains("AWS_SECRET_ACCESS_KEY"), "{half}");
        let half = text(&tls, &[("AWS_SECRET_ACCESS_KEY", "hidden")]);
        assert!(half.contains("AWS_ACCESS_KEY_ID") && !half.contains("hidden"), "{half}");
        let aws = resolved(&S3Section::default(), &[]).expect("the machine's role");
        assert_eq!(aws.credentials, Credentials::Instance);
        for bad in ["s3.lan:9000", "https://", "https://me@s3.lan"] {
            let section = S3Section { endpoint: bad.into(), ..S3Section::default() };
            assert!(resolved(&section, &[]).is_err(), "{bad} was accepted");
        }
    }
}
