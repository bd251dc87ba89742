//! The credentials of keys and of jobs. A secret follows from a signing key and an id, so nobody stores it. The records
//! say whether the key or the job still holds.

use api::caller::{Caller, Proof};
use api::{Generation, Name, Rank, Secret, TaskId};

use super::secrets::derive_secret;

/// How the ids of keys begin.
const KEY: &str = "key-";
const SECRET_DIGITS: usize = 64;
/// So many digits of the id of a key are the time of its creation.
const TIME_DIGITS: usize = 11;

/// How an id names its signing key. A signed request for S3 can be checked against only one secret.
pub(super) enum Signer {
    /// The one that was current at this time.
    At(u64),
    Number(usize),
}

/// What a key or a process shows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Credential {
    /// `key-DIGITS`, perhaps with `_PROJECT`, or `job_WORKLOAD_GENERATION_RANK`, with `_NUMBER` unless its signing key is the
    /// first, or with `_NUMBER_WORKER`. It is also the access key for AWS's clients.
    pub id: String,
    /// The secret, which is also their secret key.
    pub secret: Secret,
}

/// What an id stands for, and the project that it chooses.
fn read(id: &str) -> Option<(Proof, &str)> {
    let key = |id: &str| {
        let digits = id.strip_prefix(KEY).filter(|digits| (1..=40).contains(&digits.len()))?;
        digits.bytes().all(|byte| byte.is_ascii_hexdigit()).then(|| Proof::Key(id.to_owned()))
    };
    let is_number = |text: &str| text.parse::<usize>().is_ok();
    match Vec::from_iter(id.splitn(5, '_'))[..] {
        [id] => Some((key(id)?, "")),
        [id, project] if project.parse::<Name>().is_ok() => Some((key(id)?, project)),
        ["job", workload, generation, rank, ref number @ ..]
            if number.iter().filter_map(|it| it.split('_').next()).all(is_number) =>
        {
            let (generation, rank) =
                (Generation(generation.parse().ok()?), Rank(rank.parse().ok()?));
            Some((Proof::Job(TaskId { workload: workload.parse().ok()?, generation, rank }), ""))
        }
        _ => None,
    }
}

impl Credential {
    /// The one with this id. `None`: it is not the id of a key or a job.
    pub fn of(token: &Secret, id: &str) -> Option<Self> {
        // The project is only a choice among those of the key's user.
        let signed = match read(id)?.0 {
            Proof::Key(key) => key,
            _ => id.to_owned(),
        };
        Some(Self { id: id.to_owned(), secret: secret(token, &signed) })
    }

    /// That of a process, from the signing key with this number. Its id names the `worker`, so it ends when that is revoked.
    pub(super) fn of_task(key: &Secret, number: usize, task: &TaskId, worker: &str) -> Self {
        let end = match (number, worker) {
            (0, "") => String::new(),
            (_, "") => format!("_{number}"),
            _ => format!("_{number}_{worker}"),
        };
        let id = format!("job_{}_{}_{}{end}", task.workload, task.generation.0, task.rank.0);
        Self { secret: secret(key, &id), id }
    }

    pub(super) fn signer(id: &str) -> Option<Signer> {
        Some(match read(id)?.0 {
            Proof::Key(key) => {
                let time = key.get(KEY.len()..KEY.len() + TIME_DIGITS).unwrap_or("0");
                Signer::At(u64::from_str_radix(time, 16).ok()?)
            }
            _ => Signer::Number(id.split('_').nth(4).unwrap_or("0").parse().ok()?),
        })
    }

    /// Both parts as one word, for a bearer token or a file.
    pub fn text(&self) -> Secret {
        Secret::new(format!("{}.{}", self.id, self.secret.reveal()))
    }

    /// Reads such a word, without checking the secret.
    pub fn parse(text: &str) -> Option<Self> {
        let (id, secret) = text.split_once('.')?;
        let is_whole =
            secret.len() == SECRET_DIGITS && secret.bytes().all(|byte| byte.is_ascii_hexdigit());
        read(id)
            .filter(|_| is_whole)
            .map(|_| Self { id: id.to_owned(), secret: Secret::new(secret) })
    }

    /// The same key for a project, unless `project` is empty. A job has only one.
    #[must_use]
    pub fn in_project(&self, project: &str) -> Self {
        match read(&self.id) {
            Some((Proof::Key(key), _)) if !project.is_empty() => {
                Self { id: format!("{key}_{project}"), secret: self.secret.clone() }
            }
            _ => self.clone(),
        }
    }

    /// Who shows it.
    pub fn caller(&self) -> Caller {
        // No key has an empty id.
        let (proof, project) = read(&self.id).unwrap_or((Proof::Key(String::new()), ""));
        let worker = self.id.splitn(6, '_').nth(5).unwrap_or_default().to_owned();
        Caller { proof, project: project.to_owned(), worker, ..Caller::default() }
    }
}

fn secret(token: &Secret, id: &str) -> Secret {
    derive_secret(token, &format!("credential {id}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::SigningKeys;

    #[test]
    fn only_the_unchanged_text_of_this_cluster_passes() {
        let token = Secret::new("token");
        let key = Credential::of(&token, "key-19af3").expect("a key");
        let workload = "train-7".parse().expect("a name");
        let task = TaskId { workload, generation: Generation(2), rank: Rank(1) };
        let [keys, others] = [token.clone(), Secret::new("other")].map(SigningKeys::of_token);
        let job = keys.credential_of_task(&task, "");
        let bound = keys.credential_of_task(&task, "w1_7");
        assert_eq!([&job.id, &bound.id], ["job_train-7_2_1", "job_train-7_2_1_0_w1_7"]);
        assert_eq!(job.in_project("other").caller().proof, Proof::Job(task));
        let chosen = keys.verify(key.in_project("vision").text().reveal());
        let Caller { proof, project, .. } = chosen.expect("the same key").caller();
        assert_eq!((proof, project.as_str()), (Proof::Key("key-19af3".into()), "vision"));
        for own in [key, job, bound] {
            let text = own.text().reveal().to_owned();
            assert_eq!(keys.verify(&text), Some(own));
            assert_eq!(others.verify(&text), None);
            for at in 0..text.len() {
                assert_eq!(keys.verify(&text[..at]), None);
                for other in ["0", "1", "_", ".", "é"] {
                    let changed = format!("{}{other}{}", &text[..at], &text[at + 1..]);
                    assert!(changed == text || keys.verify(&changed).is_none(), "{changed}");
                }
            }
        }
        assert_eq!(Credential::of(&token, "alice"), None);
    }
}
