//! The keys with which requests are signed. Those of a profile are renewed before they expire.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use api::config::Issuer;
use chrono::DateTime;
use object_store::aws::{AwsCredential, AwsCredentialProvider};
use object_store::client::{HttpError, HttpErrorKind};
use serde::Deserialize;
use tokio::sync::Mutex;

use super::profile::{Files, Profile};
use crate::command::output_of;
use crate::error::StoreError;

/// Keys are renewed so long before they expire, or after half of their life.
const RENEW_AHEAD: Duration = Duration::from_secs(600);
/// How often files are read again, since tools write temporary keys into them. Also the pause
/// after a renewal that has failed.
const REREAD: Duration = Duration::from_secs(30);
/// Time for a program, which has no terminal and so cannot ask for anything.
const PROGRAM_WAIT: Duration = Duration::from_secs(60);
/// Bytes that are read of its output. Session tokens have a few thousand.
const OUTPUT_BYTES_MAX: u64 = 64 << 10;
/// The setting that tells whether a section has keys.
pub(super) const KEY_ID: &str = "aws_access_key_id";

/// Where the keys of a profile come from.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Source {
    /// The files themselves.
    Files(Files),
    /// The profile's `credential_process`.
    Process { profile: String, command: String },
    /// AWS's command line, which knows single sign-on and assumes roles.
    Export { profile: String },
    /// Not a profile: a coordinator.
    Coordinator(Issuer),
    /// Not a profile: the broker of this process.
    Broker { bucket: String },
}

/// Provides keys.
pub(super) enum Keys {
    Fixed(Arc<AwsCredential>),
    /// A role of the container or the host, which the library renews.
    Role(AwsCredentialProvider),
    Profile(Source, Mutex<Option<Held>>),
}

/// Keys of a profile. `None` stands for never.
pub(super) struct Held {
    keys: Arc<AwsCredential>,
    renew: Option<SystemTime>,
    expires: Option<SystemTime>,
}

/// What a `credential_process` prints.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Printed {
    version: u32,
    access_key_id: String,
    secret_access_key: String,
    session_token: Option<String>,
    expiration: Option<String>,
}

impl Keys {
    pub(super) async fn get(&self) -> Result<Arc<AwsCredential>, HttpError> {
        let kind = HttpErrorKind::Unknown;
        let (source, mut held) = match self {
            Self::Fixed(keys) => return Ok(keys.clone()),
            Self::Role(role) => {
                return role.get_credential().await.map_err(|error| HttpError::new(kind, error));
            }
            Self::Profile(source, held) => (source.clone(), held.lock().await),
        };
        let is_ahead = |time: Option<SystemTime>| time.is_none_or(|time| SystemTime::now() < time);
        if let Some(held) = held.as_ref().filter(|held| is_ahead(held.renew)) {
            return Ok(held.keys.clone());
        }
        let mut is_temporary = false;
        let loaded = match source {
            Source::Coordinator(issuer) => match super::issued::fetch(&issuer).await {
                // Half of their life is left for a time without coordinators.
                Ok(printed) => read(&printed, Duration::MAX),
                Err((problem, may_pass)) => {
                    is_temporary = may_pass;
                    Err(problem)
                }
            },
            source => (tokio::task::spawn_blocking(move || source.load()).await)
                .unwrap_or_else(|error| Err(error.to_string())),
        };
        match (loaded, &mut *held) {
            (Ok(new), held) => Ok(held.insert(new).keys.clone()),
            (Err(problem), Some(old)) if is_ahead(old.expires) => {
                tracing::warn!(problem, "cannot renew the keys for S3; the old ones are used");
                let next = SystemTime::now() + REREAD;
                old.renew = Some(old.expires.map_or(next, |expires| expires.min(next)));
                Ok(old.keys.clone())
            }
            (Err(problem), _) if is_temporary => {
                Err(HttpError::new_boxed(HttpErrorKind::Connect, problem.into()))
            }
            // It has worked before, so the caller may try again.
            (Err(problem), Some(_)) => Err(HttpError::new_boxed(kind, problem.into())),
            (Err(problem), None) => Err(HttpError::new(kind, StoreError::Settings(problem))),
        }
    }

    /// Whether there are other keys than those that the server has refused.
    pub(super) async fn replace(&self, refused: &Arc<AwsCredential>) -> Result<bool, HttpError> {
        let Self::Profile(_, held) = self else { return Ok(false) };
        if let Some(held) = held.lock().await.as_mut().filter(|it| Arc::ptr_eq(&it.keys, refused)) {
            held.renew = Some(SystemTime::UNIX_EPOCH);
        }
        Ok(self.get().await? != *refused)
    }
}

impl Source {
    fn load(&self) -> Result<Held, String> {
        match self {
            Self::Broker { bucket } => {
                let keys = crate::broker::value(&crate::broker::Request::S3Keys(bucket.clone()));
                let (key_id, secret_key, token) = keys.map_err(|error| error.to_string())?;
                let keys = Arc::new(AwsCredential { key_id, secret_key, token });
                Ok(Held { keys, renew: Some(SystemTime::now() + REREAD), expires: None })
            }
            Self::Coordinator(_) => Err("these keys are in no profile".into()),
            Self::Files(files) => {
                let keys = keys_in(&files.read()).map_err(|problem| {
                    format!("the AWS profile `{}` {problem}: run `aws configure`", files.name)
                })?;
                Ok(Held { keys, renew: Some(SystemTime::now() + REREAD), expires: None })
            }
            Self::Process { profile, command } => {
                let words = shlex::split(command).ok_or_else(|| "a quote is not closed".to_owned());
                words.and_then(|words| run(&words)).map_err(|problem| {
                    format!(
                        "the `credential_process` of the AWS profile `{profile}` gives no keys: {problem}"
                    )
                })
            }
            Self::Export { profile } => {
                let named = format!("--profile={profile}");
                let words = ["aws", "configure", "export-credentials", "--format=process", &named];
                run(&words.map(str::to_owned)).map_err(|problem| {
                    format!(
                        "the AWS profile `{profile}` needs `aws configure export-credentials`, but \
                         {problem}; install version 2 of the AWS CLI on this host, and for single \
                         sign-on run `aws sso login {named}`"
                    )
                })
            }
        }
    }
}

/// The keys that are written in a profile. They are never mixed from both files.
fn keys_in(profile: &Profile) -> Result<Arc<AwsCredential>, String> {
    let section: &BTreeMap<String, String> = match profile.credentials.contains_key(KEY_ID) {
        true => &profile.credentials,
        false => &profile.config,
    };
    let get = |name: &str| section.get(name).cloned().ok_or_else(|| format!("has no `{name}`"));
    let token = get("aws_session_token").or_else(|_| get("aws_security_token")).ok();
    checked(get(KEY_ID)?, get("aws_secret_access_key")?, token)
}

/// Refuses keys that cannot be sent in a header.
fn checked(
    key_id: String,
    secret_key: String,
    token: Option<String>,
) -> Result<Arc<AwsCredential>, String> {
    let token = token.filter(|token| !token.is_empty());
    let is_unusable = token.iter().chain([&key_id]).any(|text| text.contains(char::is_control));
    match is_unusable {
        true => Err("has a control character in its key id or session token".to_owned()),
        false => Ok(Arc::new(AwsCredential { key_id, secret_key, token })),
    }
}

/// Runs a program that prints keys. No error quotes its output.
fn run(words: &[String]) -> Result<Held, String> {
    let (program, arguments) = words.split_first().ok_or("it is empty")?;
    read(&output_of(program, arguments, PROGRAM_WAIT, OUTPUT_BYTES_MAX)?, RENEW_AHEAD)
}

/// The keys are renewed at most `ahead` of their end.
fn read(output: &[u8], ahead: Duration) -> Result<Held, String> {
    let printed = serde_json::from_slice::<Printed>(output).ok().filter(|it| it.version == 1);
    let printed = printed.ok_or(
        "its output is not JSON with `\"Version\": 1`, `AccessKeyId` and `SecretAccessKey`",
    )?;
    let expires = printed.expiration.as_deref().map(DateTime::parse_from_rfc3339).transpose();
    let expires =
        expires.map_err(|_| "its `Expiration` is not a time like 2030-01-31T12:00:00Z")?;
    let expires = expires.map(SystemTime::from);
    let renew = expires.map(|expires| {
        let life = expires.duration_since(SystemTime::now());
        life.map(|life| expires - ahead.min(life / 2)).map_err(|_| "its keys have expired")
    });
    let keys = checked(printed.access_key_id, printed.secret_access_key, printed.session_token);
    Ok(Held { keys: keys.map_err(|it| format!("it {it}"))?, renew: renew.transpose()?, expires })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn keys_of_a_program_are_kept_until_they_expire_or_are_refused() {
        let folder = tempfile::tempdir().expect("a folder");
        let file = folder.path().join("my keys");
        let print = |id: &str, expiration: &str| {
            let keys = serde_json::json!({
                "Version": 1, "AccessKeyId": id, "SecretAccessKey": "hidden", "Expiration": expiration,
            });
            std::fs::write(&file, keys.to_string()).expect("written");
        };
        let command = format!("cat '{}'", file.display());
        let keys =
            Keys::Profile(Source::Process { profile: "p".into(), command }, Mutex::default());
        let Keys::Profile(_, held) = &keys else { unreachable!() };
        for (expiration, words) in
            [("2001-01-01T00:00:00Z", "have expired"), ("soon", "not a time")]
        {
            print("old", expiration);
            let text = keys.get().await.expect_err("refused").to_string();
            assert!(text.contains(words) && !text.contains("hidden"), "{text}");
        }
        let far = "2999-01-01T00:00:00+00:00";
        print("first", far);
        let first = keys.get().await.expect("keys");
        print("second", far);
        assert_eq!(keys.get().await.expect("keys").key_id, "first");
        assert!(keys.replace(&first).await.expect("keys"));
        assert_eq!(keys.get().await.expect("keys").key_id, "second");

        let age = async |is_expired: bool| {
            let mut held = held.lock().await;
            let held = held.as_mut().expect("held");
            held.renew = Some(SystemTime::UNIX_EPOCH);
            held.expires = if is_expired { held.renew } else { held.expires };
        };
        print("third", far);
        age(false).await;
        assert_eq!(keys.get().await.expect("keys").key_id, "third");
        print("fourth", "never");
        age(false).await;
        assert_eq!(keys.get().await.expect("still valid").key_id, "third");
        age(true).await;
        keys.get().await.expect_err("expired");
    }
}
