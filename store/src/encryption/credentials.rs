//! Credentials for API keys and jobs. Each secret is derived from a signing key and an ID, so
//! secrets are never stored. The cluster's records determine whether the API key or job is still
//! valid.

use api::caller::{AuthMethod, Caller};
use api::{Generation, Name, Rank, Secret, TaskId};

use super::secrets::derive_secret;

/// The prefix of API key IDs.
const API_KEY_PREFIX: &str = "key-";
const SECRET_DIGITS: usize = 64;
/// Number of leading hex digits in an API key ID that encode its creation time.
const TIME_DIGITS: usize = 11;

/// Identifies which of the cluster's signing keys a credential was derived from. The ID must reveal
/// this, because a signed S3 request can be checked against only one secret.
pub(super) enum SigningKeyRef {
    /// The key that was current at this time.
    CurrentAt(u64),
    /// The key at this index in the cluster's list of signing keys.
    Index(usize),
}

/// The ID and secret that an API key's holder or a job process authenticates with.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Credential {
    /// The ID, which also serves as the access key ID for AWS clients.
    ///
    /// - API keys: `key-DIGITS[_PROJECT]`.
    /// - Jobs: `job_WORKLOAD_GENERATION_RANK[_NUMBER[_WORKER]]`, where `NUMBER` is the signing
    ///   key's index and defaults to the first key.
    pub id: String,
    /// The secret, which also serves as the secret access key for AWS clients.
    pub secret: Secret,
}

/// Parses a credential ID into the identity it proves and the project it selects.
fn parse_id(id: &str) -> Option<(AuthMethod, &str)> {
    let parse_api_key = |id: &str| {
        let digits =
            id.strip_prefix(API_KEY_PREFIX).filter(|digits| (1..=40).contains(&digits.len()))?;
        digits.bytes().all(|byte| byte.is_ascii_hexdigit()).then(|| AuthMethod::Key(id.to_owned()))
    };
    let is_number = |text: &str| text.parse::<usize>().is_ok();

    match Vec::from_iter(id.splitn(5, '_'))[..] {
        [id] => Some((parse_api_key(id)?, "")),
        [id, project] if project.parse::<Name>().is_ok() => Some((parse_api_key(id)?, project)),
        ["job", workload, generation, rank, ref suffix @ ..]
            if suffix.iter().filter_map(|it| it.split('_').next()).all(is_number) =>
        {
            let generation = Generation(generation.parse().ok()?);
            let rank = Rank(rank.parse().ok()?);
            Some((
                AuthMethod::Job(TaskId { workload: workload.parse().ok()?, generation, rank }),
                "",
            ))
        }
        _ => None,
    }
}

impl Credential {
    /// Derives the credential for `id`. Returns `None` unless `id` is an API key ID or a job ID.
    pub fn derive(signing_key: &Secret, id: &str) -> Option<Self> {
        // An API key's secret does not cover the project suffix, which only selects among the
        // user's own projects.
        let signed_id = match parse_id(id)?.0 {
            AuthMethod::Key(key) => key,
            _ => id.to_owned(),
        };
        Some(Self { id: id.to_owned(), secret: derive_credential_secret(signing_key, &signed_id) })
    }

    /// Derives a task's credential from the signing key at `key_index`. The ID includes `worker`,
    /// so revoking the worker invalidates it.
    pub(super) fn for_task(
        signing_key: &Secret,
        key_index: usize,
        task: &TaskId,
        worker: &str,
    ) -> Self {
        let suffix = match (key_index, worker) {
            (0, "") => String::new(),
            (_, "") => format!("_{key_index}"),
            _ => format!("_{key_index}_{worker}"),
        };
        let id = format!("job_{}_{}_{}{suffix}", task.workload, task.generation.0, task.rank.0);
        Self { secret: derive_credential_secret(signing_key, &id), id }
    }

    pub(super) fn signing_key_ref(id: &str) -> Option<SigningKeyRef> {
        Some(match parse_id(id)?.0 {
            AuthMethod::Key(key) => {
                let time = key
                    .get(API_KEY_PREFIX.len()..API_KEY_PREFIX.len() + TIME_DIGITS)
                    .unwrap_or("0");
                SigningKeyRef::CurrentAt(u64::from_str_radix(time, 16).ok()?)
            }
            // The key's index is the fifth field of a job ID.
            _ => SigningKeyRef::Index(id.split('_').nth(4).unwrap_or("0").parse().ok()?),
        })
    }

    /// Joins the ID and the secret into one string, for use as a bearer token or in a file.
    pub fn to_token(&self) -> Secret {
        Secret::new(format!("{}.{}", self.id, self.secret.reveal()))
    }

    /// Parses the output of `to_token` without verifying the secret.
    pub fn parse(text: &str) -> Option<Self> {
        let (id, secret) = text.split_once('.')?;
        let is_valid_secret =
            secret.len() == SECRET_DIGITS && secret.bytes().all(|byte| byte.is_ascii_hexdigit());
        parse_id(id)
            .filter(|_| is_valid_secret)
            .map(|_| Self { id: id.to_owned(), secret: Secret::new(secret) })
    }

    /// Scopes an API key to `project`, unless that is empty. Job credentials are unchanged, because
    /// a job has only one project.
    #[must_use]
    pub fn in_project(&self, project: &str) -> Self {
        match parse_id(&self.id) {
            Some((AuthMethod::Key(key), _)) if !project.is_empty() => {
                Self { id: format!("{key}_{project}"), secret: self.secret.clone() }
            }
            _ => self.clone(),
        }
    }

    /// Returns the caller that this credential identifies.
    pub fn caller(&self) -> Caller {
        // Fall back to an empty ID, which matches no API key.
        let (proof, project) = parse_id(&self.id).unwrap_or((AuthMethod::Key(String::new()), ""));
        // The worker is the sixth field of a job ID, and may itself contain `_`.
        let worker = self.id.splitn(6, '_').nth(5).unwrap_or_default().to_owned();
        Caller { auth_method: proof, project: project.to_owned(), worker, ..Caller::default() }
    }
}

fn derive_credential_secret(signing_key: &Secret, id: &str) -> Secret {
    derive_secret(signing_key, &format!("credential {id}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::SigningKeys;

    #[test]
    fn only_unmodified_tokens_from_this_cluster_verify() {
        let token = Secret::new("token");
        let api_key = Credential::derive(&token, "key-19af3").expect("a key");
        let workload = "train-7".parse().expect("a name");
        let task = TaskId { workload, generation: Generation(2), rank: Rank(1) };
        let [keys, other_cluster_keys] =
            [token.clone(), Secret::new("other")].map(SigningKeys::from_token);

        let job = keys.task_credential(&task, "");
        let job_with_worker = keys.task_credential(&task, "w1_7");
        assert_eq!([&job.id, &job_with_worker.id], ["job_train-7_2_1", "job_train-7_2_1_0_w1_7"]);
        assert_eq!(job.in_project("other").caller().auth_method, AuthMethod::Job(task));

        let project_credential = keys.verify(api_key.in_project("vision").to_token().reveal());
        let Caller { auth_method: proof, project, .. } =
            project_credential.expect("the same key").caller();
        assert_eq!((proof, project.as_str()), (AuthMethod::Key("key-19af3".into()), "vision"));

        for credential in [api_key, job, job_with_worker] {
            let text = credential.to_token().reveal().to_owned();
            assert_eq!(keys.verify(&text), Some(credential));
            assert_eq!(other_cluster_keys.verify(&text), None);

            for index in 0..text.len() {
                assert_eq!(keys.verify(&text[..index]), None);
                for replacement in ["0", "1", "_", ".", "é"] {
                    let tampered_token =
                        format!("{}{replacement}{}", &text[..index], &text[index + 1..]);
                    assert!(
                        tampered_token == text || keys.verify(&tampered_token).is_none(),
                        "{tampered_token}"
                    );
                }
            }
        }

        assert_eq!(Credential::derive(&token, "alice"), None);
    }
}
