//! Provides the credentials that sign S3 requests, refreshing temporary ones before they expire.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use api::config::CredentialIssuer;
use chrono::DateTime;
use object_store::aws::{AwsCredential, AwsCredentialProvider};
use object_store::client::{HttpError, HttpErrorKind};
use serde::Deserialize;
use tokio::sync::Mutex;

use super::profile::{AwsProfile, ProfileFiles};
use crate::command::capture_output;
use crate::error::StoreError;

/// Credentials are refreshed this long before they expire, or halfway through their lifetime if
/// that is later.
const REFRESH_MARGIN: Duration = Duration::from_secs(600);
/// How often profile files are reread, since tools write temporary credentials to them. Also the
/// delay after a failed refresh.
const RELOAD_INTERVAL: Duration = Duration::from_secs(30);
/// Time limit for a credential process, which has no terminal and so cannot prompt.
const PROCESS_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum bytes read from a credential process. Session tokens take a few thousand.
const MAX_OUTPUT_BYTES: u64 = 64 << 10;
/// A profile section has credentials if it has this setting.
pub(super) const ACCESS_KEY_ID_SETTING: &str = "aws_access_key_id";

/// A source of refreshable credentials.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum CredentialSource {
    /// The AWS config and credentials files.
    Files(ProfileFiles),
    /// The profile's `credential_process`.
    Process { profile: String, command: String },
    /// The AWS CLI, which handles single sign-on and assumed roles.
    Export { profile: String },
    /// A coordinator that issues temporary credentials.
    Coordinator(CredentialIssuer),
    /// The broker, a privileged process that accesses the store on this one's behalf.
    Broker { bucket: String },
}

/// Provides the current credentials for a bucket.
pub(super) enum S3CredentialProvider {
    Fixed(Arc<AwsCredential>),
    /// A container or instance role, which `object_store` refreshes.
    Role(AwsCredentialProvider),
    Profile(CredentialSource, Mutex<Option<CachedCredentials>>),
}

/// Credentials with their refresh and expiry times, where `None` means never.
pub(super) struct CachedCredentials {
    credentials: Arc<AwsCredential>,
    refresh_at: Option<SystemTime>,
    expires_at: Option<SystemTime>,
}

/// The JSON output of a `credential_process`.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ProcessCredentials {
    version: u32,
    access_key_id: String,
    secret_access_key: String,
    session_token: Option<String>,
    expiration: Option<String>,
}

impl S3CredentialProvider {
    pub(super) async fn get(&self) -> Result<Arc<AwsCredential>, HttpError> {
        let error_kind = HttpErrorKind::Unknown;
        let (source, mut cache) = match self {
            Self::Fixed(credentials) => return Ok(credentials.clone()),
            Self::Role(role) => {
                return role
                    .get_credential()
                    .await
                    .map_err(|error| HttpError::new(error_kind, error));
            }
            Self::Profile(source, cache) => (source.clone(), cache.lock().await),
        };

        let is_in_future =
            |time: Option<SystemTime>| time.is_none_or(|time| SystemTime::now() < time);
        if let Some(cached) = cache.as_ref().filter(|cached| is_in_future(cached.refresh_at)) {
            return Ok(cached.credentials.clone());
        }

        let mut is_transient_error = false;
        let load_result = match source {
            CredentialSource::Coordinator(issuer) => {
                match super::sts::fetch_credentials(&issuer).await {
                    // An unlimited margin schedules the refresh halfway through the lifetime, so
                    // that the other half can cover a coordinator outage.
                    Ok(response) => parse_process_output(&response, Duration::MAX),
                    Err((problem, is_retryable)) => {
                        is_transient_error = is_retryable;
                        Err(problem)
                    }
                }
            }
            source => (tokio::task::spawn_blocking(move || source.load()).await)
                .unwrap_or_else(|error| Err(error.to_string())),
        };

        match (load_result, &mut *cache) {
            (Ok(fresh), cache) => Ok(cache.insert(fresh).credentials.clone()),
            (Err(problem), Some(previous)) if is_in_future(previous.expires_at) => {
                tracing::warn!(problem, "cannot renew the S3 credentials; using the old ones");
                let next_attempt = SystemTime::now() + RELOAD_INTERVAL;
                previous.refresh_at = Some(
                    previous
                        .expires_at
                        .map_or(next_attempt, |expires_at| expires_at.min(next_attempt)),
                );
                Ok(previous.credentials.clone())
            }
            (Err(problem), _) if is_transient_error => {
                Err(HttpError::new_boxed(HttpErrorKind::Connect, problem.into()))
            }
            // The source has worked before, so the caller may retry.
            (Err(problem), Some(_)) => Err(HttpError::new_boxed(error_kind, problem.into())),
            (Err(problem), None) => Err(HttpError::new(error_kind, StoreError::Settings(problem))),
        }
    }

    /// Refreshes credentials that the server rejected, and returns whether different ones are now
    /// available.
    pub(super) async fn refresh_rejected(
        &self,
        rejected: &Arc<AwsCredential>,
    ) -> Result<bool, HttpError> {
        let Self::Profile(_, cache) = self else { return Ok(false) };
        if let Some(cached) =
            cache.lock().await.as_mut().filter(|it| Arc::ptr_eq(&it.credentials, rejected))
        {
            cached.refresh_at = Some(SystemTime::UNIX_EPOCH);
        }
        Ok(self.get().await? != *rejected)
    }
}

impl CredentialSource {
    fn load(&self) -> Result<CachedCredentials, String> {
        match self {
            Self::Broker { bucket } => {
                let credentials = crate::broker::request_value(
                    &crate::broker::BrokerRequest::S3Keys(bucket.clone()),
                );
                let (key_id, secret_key, token) = credentials.map_err(|error| error.to_string())?;
                let credentials = Arc::new(AwsCredential { key_id, secret_key, token });
                Ok(CachedCredentials {
                    credentials,
                    refresh_at: Some(SystemTime::now() + RELOAD_INTERVAL),
                    expires_at: None,
                })
            }
            Self::Coordinator(_) => Err("these credentials do not come from a profile".into()),
            Self::Files(files) => {
                let credentials = profile_credentials(&files.read()).map_err(|problem| {
                    format!("the AWS profile `{}` {problem}: run `aws configure`", files.name)
                })?;
                Ok(CachedCredentials {
                    credentials,
                    refresh_at: Some(SystemTime::now() + RELOAD_INTERVAL),
                    expires_at: None,
                })
            }
            Self::Process { profile, command } => {
                let command_line =
                    shlex::split(command).ok_or_else(|| "a quote is not closed".to_owned());
                command_line.and_then(|command_line| run_credential_process(&command_line)).map_err(|problem| {
                    format!(
                        "the `credential_process` of the AWS profile `{profile}` returned no keys: {problem}"
                    )
                })
            }
            Self::Export { profile } => {
                let profile_flag = format!("--profile={profile}");
                let command_line =
                    ["aws", "configure", "export-credentials", "--format=process", &profile_flag];
                run_credential_process(&command_line.map(str::to_owned)).map_err(|problem| {
                    format!(
                        "the AWS profile `{profile}` needs `aws configure export-credentials`, but \
                         {problem}; install version 2 of the AWS CLI on this host, and for single \
                         sign-on run `aws sso login {profile_flag}`"
                    )
                })
            }
        }
    }
}

/// Reads the static credentials in a profile. Values from the two files are never mixed.
fn profile_credentials(profile: &AwsProfile) -> Result<Arc<AwsCredential>, String> {
    let section: &BTreeMap<String, String> =
        match profile.credentials.contains_key(ACCESS_KEY_ID_SETTING) {
            true => &profile.credentials,
            false => &profile.config,
        };
    let get = |name: &str| section.get(name).cloned().ok_or_else(|| format!("has no `{name}`"));
    let token = get("aws_session_token").or_else(|_| get("aws_security_token")).ok();
    validate_credentials(get(ACCESS_KEY_ID_SETTING)?, get("aws_secret_access_key")?, token)
}

/// Rejects credentials that cannot be sent in a header.
fn validate_credentials(
    key_id: String,
    secret_key: String,
    token: Option<String>,
) -> Result<Arc<AwsCredential>, String> {
    let token = token.filter(|token| !token.is_empty());
    let has_control_chars =
        token.iter().chain([&key_id]).any(|text| text.contains(char::is_control));
    match has_control_chars {
        true => Err("has a control character in its key id or session token".to_owned()),
        false => Ok(Arc::new(AwsCredential { key_id, secret_key, token })),
    }
}

/// Runs a command that prints credentials. Errors never quote its output.
fn run_credential_process(command_line: &[String]) -> Result<CachedCredentials, String> {
    let (program, arguments) = command_line.split_first().ok_or("it is empty")?;
    parse_process_output(
        &capture_output(program, arguments, PROCESS_TIMEOUT, MAX_OUTPUT_BYTES)?,
        REFRESH_MARGIN,
    )
}

/// Parses `credential_process` output. The refresh is scheduled at most `refresh_margin` before
/// expiry.
fn parse_process_output(
    output: &[u8],
    refresh_margin: Duration,
) -> Result<CachedCredentials, String> {
    let parsed_output =
        serde_json::from_slice::<ProcessCredentials>(output).ok().filter(|it| it.version == 1);
    let parsed_output = parsed_output.ok_or(
        "its output is not JSON with `\"Version\": 1`, `AccessKeyId` and `SecretAccessKey`",
    )?;

    let expires_at =
        parsed_output.expiration.as_deref().map(DateTime::parse_from_rfc3339).transpose();
    let expires_at =
        expires_at.map_err(|_| "its `Expiration` is not a time like 2030-01-31T12:00:00Z")?;
    let expires_at = expires_at.map(SystemTime::from);
    let refresh_at = expires_at.map(|expires_at| {
        let remaining = expires_at.duration_since(SystemTime::now());
        remaining
            .map(|remaining| expires_at - refresh_margin.min(remaining / 2))
            .map_err(|_| "its keys have expired")
    });

    let credentials = validate_credentials(
        parsed_output.access_key_id,
        parsed_output.secret_access_key,
        parsed_output.session_token,
    );
    Ok(CachedCredentials {
        credentials: credentials.map_err(|problem| format!("it {problem}"))?,
        refresh_at: refresh_at.transpose()?,
        expires_at,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn process_credentials_are_cached_until_they_expire_or_are_rejected() {
        let folder = tempfile::tempdir().expect("a folder");
        let file = folder.path().join("my keys");
        let write_credentials = |id: &str, expiration: &str| {
            let credentials = serde_json::json!({
                "Version": 1, "AccessKeyId": id, "SecretAccessKey": "hidden", "Expiration": expiration,
            });
            std::fs::write(&file, credentials.to_string()).expect("written");
        };

        let command = format!("cat '{}'", file.display());
        let provider = S3CredentialProvider::Profile(
            CredentialSource::Process { profile: "p".into(), command },
            Mutex::default(),
        );
        let S3CredentialProvider::Profile(_, cache) = &provider else { unreachable!() };

        for (expiration, expected_text) in
            [("2001-01-01T00:00:00Z", "have expired"), ("soon", "not a time")]
        {
            write_credentials("old", expiration);
            let message = provider.get().await.expect_err("refused").to_string();
            assert!(message.contains(expected_text) && !message.contains("hidden"), "{message}");
        }

        let far_future = "2999-01-01T00:00:00+00:00";
        write_credentials("first", far_future);
        let first = provider.get().await.expect("keys");
        write_credentials("second", far_future);
        assert_eq!(provider.get().await.expect("keys").key_id, "first");
        assert!(provider.refresh_rejected(&first).await.expect("keys"));
        assert_eq!(provider.get().await.expect("keys").key_id, "second");

        let force_refresh = async |is_expired: bool| {
            let mut cache = cache.lock().await;
            let cached = cache.as_mut().expect("held");
            cached.refresh_at = Some(SystemTime::UNIX_EPOCH);
            cached.expires_at = if is_expired { cached.refresh_at } else { cached.expires_at };
        };

        write_credentials("third", far_future);
        force_refresh(false).await;
        assert_eq!(provider.get().await.expect("keys").key_id, "third");

        // An invalid expiry time makes the refresh fail.
        write_credentials("fourth", "never");
        force_refresh(false).await;
        assert_eq!(provider.get().await.expect("still valid").key_id, "third");

        force_refresh(true).await;
        provider.get().await.expect_err("expired");
    }
}
