//! Rotates the cluster token and the signing keys, on the leader. *Renewing* adds a new version of
//! a secret, and *retiring* stops accepting the older versions.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use api::caller::{Caller, Proof};
use api::protocol::command::Command;
use api::protocol::renewal::{Answer, Numbered, State, Step, Subject};
use api::random::{SECRET_BYTES, random_hex};
use api::records::{KIND_MODEL, Workload};
use api::spec::Spec;
use api::{Secret, now_ms};
use coordinator_core::Records;
use coordinator_core::kinds::model::{Model, flat};
use coordinator_core::kinds::team::{self, Key};
use coordinator_core::kinds::{Kind, RecordOf};
use futures::future::join_all;
use store::SigningKeys;
use store::signing::{Ring, Version, number_in_use, token_id};
use tonic::{Code, Status};

use crate::leader::leadership::Leadership;
use crate::raft_node::{KEYS_LOCKED, stored_keys};
use crate::rpc::entrance::Entrance;
use crate::rpc::peers::Peers;
use crate::token_file::id_in_file;

/// A new secret takes effect after this delay, so that every coordinator has it by then.
const NOTICE_MS: u64 = 2_000;
/// How long a coordinator may take to report which token it has.
const ANSWER_WAIT: Duration = Duration::from_secs(2);
const NAMES_MAX: usize = 10;

/// Handles one request to list, renew or retire secrets.
pub(crate) struct Renewal<'a> {
    pub(crate) entrance: &'a Entrance,
    pub(crate) peers: &'a Peers,
    pub(crate) leadership: &'a Leadership,
    pub(crate) token_file: &'a Path,
    /// Whether every task uses its credentials to get short-lived store keys.
    pub(crate) has_store_role: bool,
    pub(crate) caller: &'a Caller,
    pub(crate) request_id: &'a str,
    pub(crate) subject: Subject,
}

/// A host, key or workload that stops working when a secret is retired.
struct Need {
    /// The version number of that secret.
    number: usize,
    what: String,
}

fn names(all: impl ExactSizeIterator<Item = String>) -> String {
    let more = all.len().saturating_sub(NAMES_MAX);
    let shown = Vec::from_iter(all.take(NAMES_MAX)).join(", ");
    if more == 0 { shown } else { format!("{shown} and {more} more") }
}

impl Renewal<'_> {
    pub(crate) async fn take(&self, step: Step) -> Result<Answer, Status> {
        let is_new_token = (self.subject, step) == (Subject::Token, Step::Renew);
        if is_new_token && self.caller.proof != Proof::Token {
            let text = "this needs the cluster's token, not a key";
            self.entrance.audit.refused(self.caller, "renew", "token", text);
            return Err(Status::permission_denied(text));
        }

        // Clients resend a slow request to other coordinators, so several copies of it can run here
        // at once.
        let (keys, own) = loop {
            // Read the keys from the record itself, because the coordinator's copy lags slightly
            // behind.
            let stored = stored_keys(&self.peers.raft.records()).map(|it| Arc::clone(&it.json));
            let keys = SigningKeys::of_token(self.peers.raft.keys().token());
            let is_locked = stored.as_ref().is_some_and(|it| !keys.load(it));
            if is_locked && (self.subject, step) != (Subject::SigningKey, Step::RetireAnyway) {
                return Err(Status::failed_precondition(KEYS_LOCKED));
            }

            let mut ring = keys.ring();
            let versions = self.versions(&mut ring);
            let own = versions.iter().find(|it| it.request == self.request_id).cloned();
            if own.is_some() || step == Step::List {
                break (keys, own);
            }

            let what = if step == Step::Renew { "renew" } else { "retire" };
            match step {
                // The token that decrypts the keys is lost, so start over from the current token.
                _ if is_locked => self.request_id.clone_into(&mut versions[0].request),
                Step::Renew => self.renew(versions).await?,
                _ => self.retire(&keys, versions, step == Step::RetireAnyway).await?,
            }

            let next = ring.seal().ok_or_else(|| {
                Status::failed_precondition("the cluster cannot store more tokens and signing keys")
            })?;
            if self.leadership.replace_keys(stored, next).await? {
                self.entrance.audit.changed(self.caller, what, self.subject.command());
            }
        };

        let wait = own.as_ref().map_or(0, |it| (it.since_ms + 1).saturating_sub(now_ms()));
        tokio::time::sleep(Duration::from_millis(wait.min(2 * NOTICE_MS))).await;

        let mut ring = keys.ring();
        let is_half_retired = ring.tokens[0].is_retired != ring.keys[0].is_retired;
        let versions = self.versions(&mut ring);
        let (in_use, needs) = (number_in_use(versions), self.needs(&keys, versions).await);
        let all = versions.iter().enumerate().map(|(number, version)| {
            let state = match version.is_retired {
                true => State::Retired,
                false if number == in_use => State::Current,
                false => State::Accepted,
            };
            let needs = needs.iter().filter(|it| it.number == number && state == State::Accepted);
            let needed_by = needs.map(|it| it.what.clone()).collect();
            Numbered {
                number,
                state,
                since_ms: (number > 0).then_some(version.since_ms),
                needed_by,
            }
        });

        let token = own.filter(|_| is_new_token).map(|it| it.secret);
        Ok(Answer { all: all.collect(), token, is_half_retired })
    }

    fn versions<'r>(&self, ring: &'r mut Ring) -> &'r mut Vec<Version> {
        match self.subject {
            Subject::Token => &mut ring.tokens,
            Subject::SigningKey => &mut ring.keys,
        }
    }

    async fn renew(&self, versions: &mut Vec<Version>) -> Result<(), Status> {
        let coordinators = self.token_ids().await;
        let earlier = coordinators.iter().filter(|(_, id)| id.as_deref() == Some(""));
        let workers = self.entrance.token.workers.all().into_iter().filter(|it| it.is_earlier);
        let earlier = Vec::from_iter(
            (earlier.map(|(name, _)| name.clone()))
                .chain(workers.map(|it| format!("worker {}", it.name))),
        );
        if !earlier.is_empty() {
            return Err(Status::failed_precondition(format!(
                "hosts of an earlier release cannot follow a new {}: first upgrade {}",
                self.subject.noun(),
                names(earlier.into_iter())
            )));
        }

        let secret = random_hex::<SECRET_BYTES>().map_err(|it| Status::internal(it.to_string()))?;
        let last = versions.last().map_or(0, |it| it.since_ms);
        versions.push(Version {
            secret: Secret::new(secret),
            since_ms: (now_ms() + NOTICE_MS).max(last + 1),
            is_retired: false,
            request: self.request_id.to_owned(),
        });
        Ok(())
    }

    async fn retire(
        &self,
        keys: &SigningKeys,
        versions: &mut [Version],
        is_forced: bool,
    ) -> Result<(), Status> {
        let (in_use, noun) = (number_in_use(versions), self.subject.noun());
        if versions[..in_use].iter().all(|it| it.is_retired) {
            return Err(Status::failed_precondition(format!(
                "there is no former {noun} to retire: first run `cluster {} renew`",
                self.subject.command()
            )));
        }

        let needs = if is_forced { Vec::new() } else { self.needs(keys, versions).await };
        if !needs.is_empty() {
            let advice = match self.subject {
                Subject::Token => "copy the new token to their cluster.token_file",
                Subject::SigningKey => "replace and revoke the keys, and let the programs end",
            };
            return Err(Status::failed_precondition(format!(
                "a former {noun} is still needed by {}: {advice}, or cut them off with --force",
                names(needs.into_iter().map(|it| it.what))
            )));
        }

        if self.subject == Subject::SigningKey {
            self.revoke_keys(keys, in_use).await?;
        }
        for version in versions[..in_use].iter_mut().filter(|it| !it.is_retired) {
            (version.is_retired, version.request) = (true, self.request_id.to_owned());
        }
        Ok(())
    }

    /// Deletes the user keys signed with an older version. Otherwise they would still be listed as
    /// valid, and their sessions would continue.
    async fn revoke_keys(&self, keys: &SigningKeys, in_use: usize) -> Result<(), Status> {
        let records = self.peers.raft.records();
        let ids = Vec::from_iter(records.live(Key::NAME, "").map(|(key, _)| key.id.clone()));

        // Act with the cluster token, because the caller's own key may be among those deleted.
        let caller = Caller { proof: Proof::Token, project: String::new(), ..self.caller.clone() };
        for name in ids.into_iter().filter(|id| keys.number_of(id).is_some_and(|it| it < in_use)) {
            let id = format!("{}-{name}", self.request_id);
            let delete = Command::Delete { kind: Key::NAME.to_owned(), name, when_unused: false };
            match self.leadership.request(caller.clone(), delete, id).await {
                Err(status) if status.code() != Code::NotFound => return Err(status),
                _ => {}
            }
        }
        Ok(())
    }

    /// Returns everything that depends on an older secret that is still accepted.
    async fn needs(&self, keys: &SigningKeys, versions: &[Version]) -> Vec<Need> {
        let in_use = number_in_use(versions);
        let Some(oldest) = versions[..in_use].iter().position(|it| !it.is_retired) else {
            return Vec::new();
        };

        let all = match self.subject {
            Subject::Token => self.hosts(versions, oldest).await,
            Subject::SigningKey => {
                credentials(&self.peers.raft.records(), keys, versions, self.has_store_role)
            }
        };
        all.into_iter().filter(|it| (oldest..in_use).contains(&it.number)).collect()
    }

    /// Returns the token version of each coordinator, and of each worker that uses a token. An
    /// unknown token counts as `oldest`.
    async fn hosts(&self, tokens: &[Version], oldest: usize) -> Vec<Need> {
        let number = |id: &str| {
            tokens.iter().position(|it| token_id(&it.secret) == id).unwrap_or(0).max(oldest)
        };

        let coordinators = self.token_ids().await.into_iter().map(|(name, id)| match id {
            Some(id) => Need { number: number(&id), what: name },
            None => Need { number: oldest, what: format!("{name} (does not answer)") },
        });
        let workers = self.entrance.token.workers.all().into_iter().map(|it| Need {
            number: number(&token_id(&it.token)),
            what: format!("worker {}", it.name),
        });
        coordinators.chain(workers).collect()
    }

    /// Returns the id of the token that each coordinator would restart with. The id is empty for an
    /// earlier release, and `None` for an unreachable coordinator.
    async fn token_ids(&self) -> BTreeMap<String, Option<String>> {
        let asked = self.peers.raft.members().seats.into_iter().map(|seat| async move {
            let id = match seat.node == self.peers.node {
                true => Some(id_in_file(self.token_file)),
                false => self
                    .peers
                    .probe(seat.node, seat.address, ANSWER_WAIT)
                    .await
                    .map(|it| it.token_id),
            };
            (format!("coordinator {}", seat.node), id)
        });
        join_all(asked).await.into_iter().collect()
    }
}

/// Returns the signing key version of each unexpired user key, and the oldest version from which
/// each running program could hold credentials.
fn credentials(
    records: &Records,
    keys: &SigningKeys,
    versions: &[Version],
    has_store_role: bool,
) -> Vec<Need> {
    let of_users = records.live(Key::NAME, "").filter_map(|(key, _)| {
        let key = team::read::<Key>(records, &key.id)?;
        let what = format!("key {} of {}", key.id, key.spec.user);
        let number = keys.number_of(&key.id)?;
        key.spec.expires_ms.is_none_or(|end| now_ms() < end).then_some(Need { number, what })
    });

    let oldest = versions.iter().position(|it| !it.is_retired).unwrap_or(0);
    let workloads = Spec::KINDS.iter().flat_map(|kind| records.live(kind, ""));
    let of_programs = workloads.filter_map(|(key, found)| {
        let Workload::<Spec> { spec, status, .. } = serde_json::from_slice(&found.json).ok()?;
        let has_processes = !status.phase.is_terminal() && !status.gang.is_empty();
        let since = status.started_ms.unwrap_or(status.submitted_ms);
        let number = versions.iter().rposition(|it| it.since_ms <= since).unwrap_or(0).max(oldest);
        let what = format!("{} {}", key.kind, key.id);
        (has_processes && (has_store_role || is_program(records, &spec)))
            .then_some(Need { number, what })
    });

    of_users.chain(of_programs).collect()
}

/// Returns whether a workload may run user code. Built-in jobs and Cohort's own model servers use
/// their credentials only to get store keys.
fn is_program(records: &Records, spec: &Spec) -> bool {
    match spec {
        Spec::Job(_) => false,
        Spec::Command(_) => true,
        Spec::Replicas(replicas) => {
            let model = records.read::<RecordOf<Model>>(KIND_MODEL, &replicas.model.to_string());
            model.ok().flatten().is_none_or(|(_, model)| {
                let fact = flat(&model).fact;
                fact.program.is_some() || fact.chain.is_some() || fact.many.is_some()
            })
        }
    }
}
