//! Resolves S3 settings from cluster.toml, falling back to the sources that the AWS SDKs use, with
//! boto3's precedence.
//!
//! Nothing here sends a request.

use std::fmt;
use std::path::PathBuf;

use api::config::{AddressingStyle, S3Section};
use api::ids::Secret;
use object_store::aws::AmazonS3ConfigKey;

use super::credentials::{ACCESS_KEY_ID_SETTING, CredentialSource};
use super::profile::{AwsProfile, ProfileFiles};
use crate::error::{StoreError, StoreLocation};
use crate::transport::CaBundle;

/// Environment variables that container platforms set to assign an IAM role.
const ROLE_VARIABLES: [(&str, AmazonS3ConfigKey); 6] = [
    ("AWS_WEB_IDENTITY_TOKEN_FILE", AmazonS3ConfigKey::WebIdentityTokenFile),
    ("AWS_ROLE_ARN", AmazonS3ConfigKey::RoleArn),
    ("AWS_ROLE_SESSION_NAME", AmazonS3ConfigKey::RoleSessionName),
    ("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI", AmazonS3ConfigKey::ContainerCredentialsRelativeUri),
    ("AWS_CONTAINER_CREDENTIALS_FULL_URI", AmazonS3ConfigKey::ContainerCredentialsFullUri),
    ("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE", AmazonS3ConfigKey::ContainerAuthorizationTokenFile),
];

/// These variables override the endpoints that role credentials are fetched from.
pub(super) const METADATA_VARIABLE: &str = "AWS_EC2_METADATA_SERVICE_ENDPOINT";
pub(super) const STS_VARIABLE: &str = "AWS_ENDPOINT_URL_STS";

/// Profile settings whose credentials only the AWS CLI can resolve.
const CLI_ONLY_SETTINGS: [&str; 4] = ["role_arn", "sso_session", "sso_start_url", "login_session"];

/// A bucket's settings, merged from all sources.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct S3Settings {
    pub(super) endpoint: Option<String>,
    pub(super) region: String,
    pub(super) credentials: CredentialConfig,
    pub(super) is_virtual_hosted: bool,
    pub(super) ca_bundle: Option<PathBuf>,
}

/// How requests are signed.
#[derive(Clone, PartialEq)]
pub(super) enum CredentialConfig {
    /// A key pair, and the session token that belongs to it.
    Static { key_id: String, secret: Secret, token: Option<Secret> },
    /// A profile in `~/.aws`, or another refreshable source.
    Profile(CredentialSource),
    /// A container role or a web identity role.
    Role(Vec<(AmazonS3ConfigKey, String)>),
    /// The machine's role from its metadata service, which only AWS has.
    Instance,
}

impl fmt::Debug for CredentialConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Static { .. } => "static",
            Self::Profile(_) => "profile",
            Self::Role(_) => "role",
            Self::Instance => "instance",
        })
    }
}

/// Reads an environment variable, treating an empty value as unset.
pub(crate) fn read_env_var(name: &str) -> Option<String> {
    match name {
        // A system service may have a home folder without `HOME` being set.
        "HOME" => std::env::home_dir()?.into_os_string().into_string().ok(),
        _ => std::env::var(name).ok().filter(|value| !value.is_empty()),
    }
}

/// Returns whether the server is AWS, where a bucket name may belong to anyone.
pub(crate) fn targets_aws(config: &S3Section) -> bool {
    let endpoint = || resolve_endpoint(config, &load_profile(config, &read_env_var), &read_env_var);
    config.coordinator.is_none() && is_aws_endpoint(endpoint().as_deref())
}

pub(super) fn is_aws_endpoint(endpoint: Option<&str>) -> bool {
    let is_aws_host =
        |host: &str| host.strip_suffix(".cn").unwrap_or(host).ends_with(".amazonaws.com");
    endpoint.is_none_or(|it| {
        reqwest::Url::parse(it).is_ok_and(|url| url.host_str().is_some_and(is_aws_host))
    })
}

/// Loads the certificate authorities from the `ca_bundle` file.
pub(super) fn load_ca_bundle(
    config: &S3Section,
    settings: &S3Settings,
) -> Result<CaBundle, StoreError> {
    let needs_bundle = config.coordinator.is_none() && server_url(settings).starts_with("https:");
    let Some(file) = settings.ca_bundle.as_ref().filter(|_| needs_bundle) else {
        return Ok(CaBundle::default());
    };

    let problem = match crate::broker::read_config_file(file) {
        Ok(pem) if reqwest::Certificate::from_pem_bundle(&pem).is_ok_and(|it| !it.is_empty()) => {
            return Ok(CaBundle(pem.into()));
        }
        Ok(_) => "expected certificates in PEM".to_owned(),
        Err(error) => error.to_string(),
    };

    let message =
        format!("cannot use the certificate authorities in `{}`: {problem}", file.display());
    if *file == config.ca_bundle {
        return Err(StoreError::Settings(format!(
            "{message}; correct `ca_bundle` under [store.s3]"
        )));
    }
    // The bundle comes from the environment or the AWS profile, so it may be meant for other tools.
    // Only warn, because the system's CAs may be enough.
    tracing::warn!("{message}; check AWS_CA_BUNDLE, and `ca_bundle` in the AWS profile");
    Ok(CaBundle::default())
}

pub(super) fn bucket_location(settings: &S3Settings, bucket: &str) -> StoreLocation {
    StoreLocation::Bucket { bucket: bucket.to_owned(), endpoint: server_url(settings) }
}

pub(super) fn server_url(settings: &S3Settings) -> String {
    settings.endpoint.clone().unwrap_or_else(|| aws_endpoint(&settings.region))
}

/// Returns the URL of AWS's S3 service in a region.
pub fn aws_endpoint(region: &str) -> String {
    let china_suffix = if region.starts_with("cn-") { ".cn" } else { "" };
    format!("https://s3.{region}.amazonaws.com{china_suffix}")
}

/// Returns the string unless it is empty.
pub(crate) fn non_empty(text: &str) -> Option<String> {
    (!text.is_empty()).then(|| text.to_owned())
}

pub(crate) fn is_true(value: Option<String>) -> bool {
    value.is_some_and(|it| it.eq_ignore_ascii_case("true"))
}

fn load_profile(config: &S3Section, env_var: &dyn Fn(&str) -> Option<String>) -> AwsProfile {
    // Ignore the profile if cluster.toml has its own access key, which must not be sent to the
    // profile's endpoint. A key that equals `AWS_ACCESS_KEY_ID` does not count, because a worker
    // passes the environment's key to its training processes through the same setting.
    let has_configured_key = non_empty(&config.access_key_id)
        .is_some_and(|key| Some(key) != env_var("AWS_ACCESS_KEY_ID"));
    if has_configured_key { AwsProfile::default() } else { ProfileFiles::new(env_var).read() }
}

fn resolve_endpoint(
    config: &S3Section,
    profile: &AwsProfile,
    env_var: &dyn Fn(&str) -> Option<String>,
) -> Option<String> {
    let ignore_setting = env_var("AWS_IGNORE_CONFIGURED_ENDPOINT_URLS")
        .or_else(|| profile.get("ignore_configured_endpoint_urls"));
    let names = ["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT"];
    non_empty(&config.endpoint)
        .or_else(|| names.into_iter().find_map(env_var))
        .or_else(|| profile.endpoint().filter(|_| !is_true(ignore_setting)))
        .map(|endpoint| endpoint.trim_end_matches('/').to_owned())
}

pub(super) fn resolve_settings(
    config: &S3Section,
    bucket: &str,
    env_var: &dyn Fn(&str) -> Option<String>,
) -> Result<S3Settings, StoreError> {
    let first_env_var = |names: &[&str]| names.iter().find_map(|name| env_var(name));
    let files = ProfileFiles::new(env_var);
    let profile = load_profile(config, env_var);
    let endpoint = resolve_endpoint(config, &profile, env_var);

    let region = non_empty(&config.region)
        .or_else(|| first_env_var(&["AWS_REGION", "AWS_DEFAULT_REGION"]))
        .or_else(|| profile.get("region"))
        .unwrap_or_else(|| "us-east-1".to_owned());
    if !region.bytes().all(|byte| byte.is_ascii_graphic()) {
        let message =
            format!("S3 region {region:?} cannot be used: expected a name like `eu-west-1`");
        return Err(StoreError::Settings(message));
    }

    if let Some(endpoint) = &endpoint {
        let allow_http = config.allow_http || is_true(env_var("AWS_ALLOW_HTTP"));
        check_endpoint("S3", "s3", endpoint, allow_http)?;
    }

    let credentials = match &config.issuer {
        Some(issuer) => CredentialConfig::Profile(CredentialSource::Coordinator(issuer.clone())),
        None => match static_credentials(config, env_var)? {
            Some(keys) => keys,
            None if crate::broker::is_installed() => {
                CredentialConfig::Profile(CredentialSource::Broker { bucket: bucket.to_owned() })
            }
            None => discover_credentials(files, &profile, env_var)?,
        },
    };

    let is_virtual_hosted = match config.addressing_style {
        _ if config.coordinator.is_some() => false,
        AddressingStyle::Auto => {
            profile.get("s3.addressing_style").is_some_and(|it| it == "virtual")
        }
        style => style == AddressingStyle::Virtual,
    };

    let ca_bundle =
        Some(config.ca_bundle.clone()).filter(|file| !file.as_os_str().is_empty()).or_else(|| {
            env_var("AWS_CA_BUNDLE").or_else(|| profile.get("ca_bundle")).map(PathBuf::from)
        });
    let settings = S3Settings { endpoint, region, credentials, is_virtual_hosted, ca_bundle };

    // Non-AWS endpoints have no metadata service, and probing for one would be slow.
    let has_metadata_service = (is_aws_endpoint(settings.endpoint.as_deref())
        || env_var(METADATA_VARIABLE).is_some())
        && !is_true(env_var("AWS_EC2_METADATA_DISABLED"));
    if settings.credentials == CredentialConfig::Instance && !has_metadata_service {
        let location = bucket_location(&settings, bucket);
        return Err(StoreError::Denied { location, code: "none given".into() });
    }
    Ok(settings)
}

/// Validates an endpoint URL. `config_section` names the service's section under `[store]`, for
/// error messages.
pub(crate) fn check_endpoint(
    service: &str,
    config_section: &str,
    endpoint: &str,
    allow_http: bool,
) -> Result<(), StoreError> {
    let invalid_endpoint = |problem: &str| {
        // Hide the query, which may contain a signature.
        let redacted_endpoint = endpoint.split('?').next().unwrap_or_default();
        Err(StoreError::Settings(format!(
            "{service} endpoint `{redacted_endpoint}` cannot be used: {problem}"
        )))
    };

    let rest = match (endpoint.strip_prefix("https://"), endpoint.strip_prefix("http://")) {
        (Some(rest), _) => rest,
        (None, Some(_)) if !allow_http && !is_loopback_endpoint(endpoint) => {
            return invalid_endpoint(&format!(
                "it is not encrypted: use https://, or set `allow_http = true` under \
                 [store.{config_section}] on a network you trust"
            ));
        }
        (None, Some(rest)) => rest,
        (None, None) => return invalid_endpoint("expected https://host or http://host"),
    };

    let is_valid_url = reqwest::Url::parse(endpoint).is_ok();
    if !is_valid_url || rest.contains(['@', '?', '#', ' ']) {
        return invalid_endpoint(
            "expected https://host or http://host, without user, query or fragment",
        );
    }
    Ok(())
}

fn is_loopback_endpoint(endpoint: &str) -> bool {
    let url = reqwest::Url::parse(endpoint).ok();
    url.as_ref().and_then(|url| url.host_str()).is_some_and(api::offline::is_loopback)
}

/// Returns the access key from cluster.toml or the environment, if there is one.
fn static_credentials(
    config: &S3Section,
    env_var: &dyn Fn(&str) -> Option<String>,
) -> Result<Option<CredentialConfig>, StoreError> {
    let is_from_config = !config.access_key_id.is_empty();
    let key_id = match is_from_config {
        true => Some(config.access_key_id.clone()),
        false => env_var("AWS_ACCESS_KEY_ID"),
    };

    let non_empty_secret =
        |secret: &Option<Secret>| secret.clone().filter(|secret| !secret.reveal().is_empty());
    let secret = non_empty_secret(&config.secret_access_key)
        .or_else(|| env_var("AWS_SECRET_ACCESS_KEY").map(Secret::new));

    // A session token is valid only with its own access key. Ignore the environment's token if the
    // key comes from cluster.toml.
    let token = non_empty_secret(&config.session_token).or_else(|| {
        let token = env_var("AWS_SESSION_TOKEN").filter(|_| !is_from_config);
        token.map(Secret::new)
    });

    match (key_id, secret) {
        (Some(key_id), Some(secret)) => {
            Ok(Some(CredentialConfig::Static { key_id, secret, token }))
        }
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

/// Finds credentials in an AWS profile or an IAM role.
fn discover_credentials(
    files: ProfileFiles,
    profile: &AwsProfile,
    env_var: &dyn Fn(&str) -> Option<String>,
) -> Result<CredentialConfig, StoreError> {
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
        return Ok(CredentialConfig::Role(role));
    }

    let role = ROLE_VARIABLES.iter().filter_map(|(name, key)| Some((*key, env_var(name)?)));
    let role: Vec<_> = role.collect();
    let has_setting = |setting: &str| profile.get(setting).is_some();
    let command = profile.get("credential_process");
    let source = match command {
        _ if env_var("AWS_WEB_IDENTITY_TOKEN_FILE").is_some() && !has_setting("role_arn") => None,
        _ if CLI_ONLY_SETTINGS.iter().any(|setting| has_setting(setting)) => {
            Some(CredentialSource::Export { profile: name })
        }
        Some(command) if !profile.credentials.contains_key(ACCESS_KEY_ID_SETTING) => {
            Some(CredentialSource::Process { profile: name, command })
        }
        _ => has_setting(ACCESS_KEY_ID_SETTING).then_some(CredentialSource::Files(files)),
    };

    Ok(match source {
        Some(source) => CredentialConfig::Profile(source),
        None if role.is_empty() => CredentialConfig::Instance,
        None => CredentialConfig::Role(role),
    })
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use super::*;

    fn resolve_with_env(
        config: &S3Section,
        variables: &[(&str, &str)],
    ) -> Result<S3Settings, StoreError> {
        let variables: HashMap<&str, &str> = variables.iter().copied().collect();
        resolve_settings(config, "b", &|name| variables.get(name).map(|value| (*value).to_owned()))
    }

    #[test]
    fn config_file_takes_precedence_over_the_environment() {
        let env = [
            ("AWS_ACCESS_KEY_ID", "env-key"),
            ("AWS_SECRET_ACCESS_KEY", "env-secret"),
            ("AWS_SESSION_TOKEN", "env-token"),
            ("AWS_DEFAULT_REGION", "eu-west-3"),
            ("AWS_ENDPOINT_URL", "https://s3.example/"),
        ];

        let settings = resolve_with_env(&S3Section::default(), &env).expect("resolves");
        assert_eq!(settings.region, "eu-west-3");
        assert_eq!(settings.endpoint.as_deref(), Some("https://s3.example"));
        let expected = CredentialConfig::Static {
            key_id: "env-key".into(),
            secret: Secret::new("env-secret"),
            token: Some(Secret::new("env-token")),
        };
        assert!(settings.credentials == expected);
        assert!(!format!("{settings:?}").contains("secret"), "{settings:?}");

        let config = S3Section {
            region: "here".into(),
            access_key_id: "file-key".into(),
            secret_access_key: Some(Secret::new("file-secret")),
            ..S3Section::default()
        };
        let settings = resolve_with_env(&config, &env).expect("resolves");
        assert_eq!(settings.region, "here");
        let expected = CredentialConfig::Static {
            key_id: "file-key".into(),
            secret: Secret::new("file-secret"),
            token: None,
        };
        assert!(settings.credentials == expected, "the environment's token has another key");
    }

    #[test]
    fn profile_precedence_matches_boto3() {
        let home = tempfile::tempdir().expect("a folder");
        let aws = home.path().join(".aws");
        let config_text = "[default]\nregion = eu-north-1\ncredential_process = unused\n\
            [profile 'my tool']\ncredential_process = tool x\naws_access_key_id = unused\n\
            endpoint_url = https://all\nservices = lan\n\
            [services lan]\ns3 =\n  endpoint_url = http://127.0.0.1:9000\n\
            [profile sso]\nsso_session = work\nendpoint_url = https://all\n\
            [profile role]\nrole_arn = arn\n[profile bare]\n";
        let keys = "[default]\naws_access_key_id = a\n[role]\naws_access_key_id = unused\n";

        std::fs::create_dir(&aws).expect("created");
        std::fs::write(aws.join("config"), config_text).expect("written");
        std::fs::write(aws.join("credentials"), keys).expect("written");

        let home = ("HOME", home.path().to_str().expect("UTF-8"));
        let with_env = |env: &[(&str, &str)]| {
            resolve_with_env(&S3Section::default(), &[&[home], env].concat())
        };
        let with_profile = |name: &str| with_env(&[("AWS_PROFILE", name)]).expect("resolves");

        let default = with_env(&[]).expect("resolves");
        assert_eq!((default.region.as_str(), &default.endpoint), ("eu-north-1", &None));
        assert!(matches!(
            default.credentials,
            CredentialConfig::Profile(CredentialSource::Files(_))
        ));

        let process =
            CredentialSource::Process { profile: "my tool".into(), command: "tool x".into() };
        assert_eq!(with_profile("my tool").credentials, CredentialConfig::Profile(process));
        assert_eq!(with_profile("my tool").endpoint.as_deref(), Some("http://127.0.0.1:9000"));
        assert_eq!(with_profile("sso").endpoint.as_deref(), Some("https://all"));
        for name in ["sso", "role"] {
            assert_eq!(
                with_profile(name).credentials,
                CredentialConfig::Profile(CredentialSource::Export { profile: name.into() })
            );
        }

        assert_eq!(with_profile("bare").credentials, CredentialConfig::Instance);
        with_env(&[("AWS_PROFILE", "bare"), ("AWS_EC2_METADATA_DISABLED", "true")])
            .expect_err("no keys");
        let missing_profile_error =
            with_env(&[("AWS_PROFILE", "typo")]).expect_err("refused").to_string();
        assert!(
            missing_profile_error.contains("`typo`")
                && missing_profile_error.contains(".aws/config"),
            "{missing_profile_error}"
        );

        let relocated_settings =
            with_env(&[("AWS_SHARED_CREDENTIALS_FILE", "~/none")]).expect("resolves");
        assert!(matches!(
            relocated_settings.credentials,
            CredentialConfig::Profile(CredentialSource::Process { .. })
        ));

        // Credentials from the environment take precedence, but the profile still sets the
        // endpoint. This also holds if a worker has copied them into the configuration (`env`), but
        // not for a different configured key (`own`).
        let env = [
            home,
            ("AWS_PROFILE", "sso"),
            ("AWS_ACCESS_KEY_ID", "env"),
            ("AWS_SECRET_ACCESS_KEY", "s"),
        ];
        for (key, endpoint) in
            [("", Some("https://all")), ("env", Some("https://all")), ("own", None)]
        {
            let config = S3Section { access_key_id: key.into(), ..S3Section::default() };
            let settings = resolve_with_env(&config, &env).expect("resolves");
            assert!(matches!(settings.credentials, CredentialConfig::Static { .. }));
            assert_eq!(settings.endpoint.as_deref(), endpoint);
        }
    }

    #[test]
    fn addressing_style_and_ca_bundle_come_from_config_env_or_profile() {
        let home = tempfile::tempdir().expect("a folder");
        let config_path = home.path().join("config");
        let text = "[default]\nca_bundle = /profile.pem\ns3 =\n  addressing_style = virtual\n";
        std::fs::write(&config_path, text).expect("written");
        let config_variable = ("AWS_CONFIG_FILE", config_path.to_str().expect("UTF-8"));
        let addressing_and_bundle = |config: &S3Section, env: &[(&str, &str)]| {
            let settings = resolve_with_env(config, env).expect("resolves");
            (settings.is_virtual_hosted, settings.ca_bundle)
        };

        let default_config = S3Section::default();
        let profile_and_env = [config_variable, ("AWS_CA_BUNDLE", "/env.pem")];
        assert_eq!(addressing_and_bundle(&default_config, &[]), (false, None));
        assert_eq!(
            addressing_and_bundle(&default_config, &[config_variable]),
            (true, Some("/profile.pem".into()))
        );
        assert_eq!(
            addressing_and_bundle(&default_config, &profile_and_env),
            (true, Some("/env.pem".into()))
        );

        let addressing_style = AddressingStyle::Path;
        let ca_bundle = "/own.pem".into();
        let explicit_config = S3Section { addressing_style, ca_bundle, ..S3Section::default() };
        assert_eq!(
            addressing_and_bundle(&explicit_config, &profile_and_env),
            (false, Some("/own.pem".into()))
        );

        let result = load_ca_bundle(
            &explicit_config,
            &resolve_with_env(&explicit_config, &[]).expect("resolves"),
        );
        assert!(result.expect_err("no file").to_string().contains("`/own.pem`"));
    }

    #[test]
    fn missing_and_unsafe_settings_are_rejected() {
        let error_message = |config: &S3Section, env: &[(&str, &str)]| {
            resolve_with_env(config, env).expect_err("refused").to_string()
        };

        let http_config =
            S3Section { endpoint: "http://s3.lan:9000".into(), ..S3Section::default() };
        assert!(
            error_message(&http_config, &[]).contains("allow_http = true"),
            "{}",
            error_message(&http_config, &[])
        );

        let https_config =
            S3Section { endpoint: "https://s3.lan:9000".into(), ..S3Section::default() };
        let no_credentials_error = error_message(&https_config, &[]);
        assert!(
            no_credentials_error.contains("`b` at `https://s3.lan:9000`"),
            "{no_credentials_error}"
        );
        assert!(
            no_credentials_error.contains("AWS_ACCESS_KEY_ID")
                && no_credentials_error.contains("[store.s3]"),
            "{no_credentials_error}"
        );

        let partial_credentials_error = error_message(&https_config, &[("AWS_ACCESS_KEY_ID", "k")]);
        assert!(
            partial_credentials_error.contains("AWS_SECRET_ACCESS_KEY"),
            "{partial_credentials_error}"
        );
        let partial_credentials_error =
            error_message(&https_config, &[("AWS_SECRET_ACCESS_KEY", "hidden")]);
        assert!(
            partial_credentials_error.contains("AWS_ACCESS_KEY_ID")
                && !partial_credentials_error.contains("hidden"),
            "{partial_credentials_error}"
        );

        let aws = resolve_with_env(&S3Section::default(), &[]).expect("the machine's role");
        assert_eq!(aws.credentials, CredentialConfig::Instance);

        for invalid_endpoint in ["s3.lan:9000", "https://", "https://me@s3.lan"] {
            let config = S3Section { endpoint: invalid_endpoint.into(), ..S3Section::default() };
            assert!(resolve_with_env(&config, &[]).is_err(), "{invalid_endpoint} was accepted");
        }
    }
}
