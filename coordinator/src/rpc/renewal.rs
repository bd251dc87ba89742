//! Rotates the cluster token and the signing keys, on the leader. *Renewing* adds a new version of
//! a secret, and *retiring* stops accepting the older versions. The *ring* holds all versions of
//! both secrets.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use api::caller::{AuthMethod, Caller};
use api::protocol::command::Command;
use api::protocol::renewal::{
    NumberedSecret, RenewalAction, RenewalResponse, SecretKind, SecretState,
};
use api::random::{SECRET_BYTES, random_hex};
use api::records::{KIND_MODEL, Workload};
use api::spec::WorkloadSpec;
use api::{Secret, now_ms};
use coordinator_core::Records;
use coordinator_core::kinds::model::{Model, to_flat_record};
use coordinator_core::kinds::team::{self, ApiKey};
use coordinator_core::kinds::{Kind, RecordOf};
use futures::future::join_all;
use store::SigningKeys;
use store::signing::{SecretRing, SecretVersion, active_index, token_id};
use tonic::{Code, Status};

use crate::leader::leadership::LeaderHandle;
use crate::raft_node::{KEYS_LOCKED_MESSAGE, keys_record};
use crate::rpc::authenticator::Authenticator;
use crate::rpc::peers::PeerClients;
use crate::token_file::token_id_in_file;

/// A new secret takes effect after this delay, so that every coordinator has it by then.
const ACTIVATION_DELAY_MS: u64 = 2_000;
/// How long a coordinator may take to report which token it has.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
const MAX_LISTED_NAMES: usize = 10;

/// Handles one request to list, renew or retire secrets.
pub(crate) struct SecretRotation<'a> {
    pub(crate) authenticator: &'a Authenticator,
    pub(crate) peers: &'a PeerClients,
    pub(crate) leadership: &'a LeaderHandle,
    pub(crate) token_file: &'a Path,
    /// Whether every task uses its credentials to get short-lived store keys.
    pub(crate) has_store_role: bool,
    pub(crate) caller: &'a Caller,
    pub(crate) request_id: &'a str,
    pub(crate) secret_kind: SecretKind,
}

/// A host, key or workload that stops working when a secret is retired.
struct SecretDependent {
    /// The version number of that secret.
    number: usize,
    description: String,
}

fn format_names(items: impl ExactSizeIterator<Item = String>) -> String {
    let omitted_count = items.len().saturating_sub(MAX_LISTED_NAMES);
    let list = Vec::from_iter(items.take(MAX_LISTED_NAMES)).join(", ");
    if omitted_count == 0 { list } else { format!("{list} and {omitted_count} more") }
}

impl SecretRotation<'_> {
    pub(crate) async fn execute_action(
        &self,
        action: RenewalAction,
    ) -> Result<RenewalResponse, Status> {
        let is_token_renewal =
            (self.secret_kind, action) == (SecretKind::Token, RenewalAction::Renew);
        if is_token_renewal && self.caller.auth_method != AuthMethod::Token {
            let text = "this needs the cluster's token, not a key";
            self.authenticator.audit.record_refusal(self.caller, "renew", "token", text);
            return Err(Status::permission_denied(text));
        }

        // Clients resend a slow request to other coordinators, so several copies of it can run here
        // at once. Each change stores its request id in the ring, and the loop ends as soon as that
        // id appears.
        let (keys, version_changed_by_request) = loop {
            // Read the keys from the record itself, because the coordinator's copy lags slightly
            // behind.
            let stored_json =
                keys_record(&self.peers.raft.records()).map(|it| Arc::clone(&it.json));
            let keys = SigningKeys::from_token(self.peers.raft.keys().current_token());
            let cannot_decrypt = stored_json.as_ref().is_some_and(|it| !keys.load(it));
            if cannot_decrypt
                && (self.secret_kind, action)
                    != (SecretKind::SigningKey, RenewalAction::ForceRetire)
            {
                return Err(Status::failed_precondition(KEYS_LOCKED_MESSAGE));
            }

            let mut ring = keys.ring();
            let versions = self.versions(&mut ring);
            let version_changed_by_request =
                versions.iter().find(|it| it.request == self.request_id).cloned();
            if version_changed_by_request.is_some() || action == RenewalAction::List {
                break (keys, version_changed_by_request);
            }

            let operation = if action == RenewalAction::Renew { "renew" } else { "retire" };
            match action {
                // The token that decrypts the keys is lost, so start over from the current token.
                _ if cannot_decrypt => self.request_id.clone_into(&mut versions[0].request),
                RenewalAction::Renew => self.renew(versions)?,
                _ => self.retire(&keys, versions, action == RenewalAction::ForceRetire).await?,
            }

            let encrypted_ring = ring.seal().ok_or_else(|| {
                Status::failed_precondition("the cluster cannot store more tokens and signing keys")
            })?;
            if self.leadership.replace_keys(stored_json, encrypted_ring).await? {
                self.authenticator.audit.record_change(
                    self.caller,
                    operation,
                    self.secret_kind.subcommand_name(),
                );
            }
        };

        // Respond only once the new version has taken effect.
        let wait_ms = version_changed_by_request
            .as_ref()
            .map_or(0, |it| (it.since_ms + 1).saturating_sub(now_ms()));
        tokio::time::sleep(Duration::from_millis(wait_ms.min(2 * ACTIVATION_DELAY_MS))).await;

        let mut ring = keys.ring();
        // True if only one of the original token and the original signing key is retired.
        let is_half_retired = ring.tokens[0].is_retired != ring.keys[0].is_retired;
        let versions = self.versions(&mut ring);
        let current_number = active_index(versions);
        let dependents = self.find_dependents(&keys, versions).await;
        let version_infos = versions.iter().enumerate().map(|(number, version)| {
            let state = match version.is_retired {
                true => SecretState::Retired,
                false if number == current_number => SecretState::Current,
                false => SecretState::Accepted,
            };
            let dependents = dependents
                .iter()
                .filter(|it| it.number == number && state == SecretState::Accepted);
            let needed_by = dependents.map(|it| it.description.clone()).collect();
            NumberedSecret {
                number,
                state,
                since_ms: (number > 0).then_some(version.since_ms),
                needed_by,
            }
        });

        let token = version_changed_by_request.filter(|_| is_token_renewal).map(|it| it.secret);
        Ok(RenewalResponse { versions: version_infos.collect(), token, is_half_retired })
    }

    fn versions<'r>(&self, ring: &'r mut SecretRing) -> &'r mut Vec<SecretVersion> {
        match self.secret_kind {
            SecretKind::Token => &mut ring.tokens,
            SecretKind::SigningKey => &mut ring.keys,
        }
    }

    fn renew(&self, versions: &mut Vec<SecretVersion>) -> Result<(), Status> {
        let secret = random_hex::<SECRET_BYTES>().map_err(|it| Status::internal(it.to_string()))?;
        let last_since_ms = versions.last().map_or(0, |it| it.since_ms);
        versions.push(SecretVersion {
            secret: Secret::new(secret),
            since_ms: (now_ms() + ACTIVATION_DELAY_MS).max(last_since_ms + 1),
            is_retired: false,
            request: self.request_id.to_owned(),
        });
        Ok(())
    }

    async fn retire(
        &self,
        keys: &SigningKeys,
        versions: &mut [SecretVersion],
        is_forced: bool,
    ) -> Result<(), Status> {
        let current_number = active_index(versions);
        let noun = self.secret_kind.display_name();
        if versions[..current_number].iter().all(|it| it.is_retired) {
            return Err(Status::failed_precondition(format!(
                "there is no previous {noun} to retire: first run `cluster {} renew`",
                self.secret_kind.subcommand_name()
            )));
        }

        let dependents =
            if is_forced { Vec::new() } else { self.find_dependents(keys, versions).await };
        if !dependents.is_empty() {
            let advice = match self.secret_kind {
                SecretKind::Token => "copy the new token to their cluster.token_file",
                SecretKind::SigningKey => {
                    "replace and revoke the keys, and let the programs finish"
                }
            };
            return Err(Status::failed_precondition(format!(
                "a previous {noun} is still needed by {}: {advice}, or cut them off with --force",
                format_names(dependents.into_iter().map(|it| it.description))
            )));
        }

        if self.secret_kind == SecretKind::SigningKey {
            self.revoke_user_keys(keys, current_number).await?;
        }
        for version in versions[..current_number].iter_mut().filter(|it| !it.is_retired) {
            version.is_retired = true;
            version.request = self.request_id.to_owned();
        }
        Ok(())
    }

    /// Deletes the user keys signed with an older version. Otherwise they would still be listed as
    /// valid, and their sessions would continue.
    async fn revoke_user_keys(
        &self,
        keys: &SigningKeys,
        current_number: usize,
    ) -> Result<(), Status> {
        let records = self.peers.raft.records();
        let ids =
            Vec::from_iter(records.list_live(ApiKey::NAME, "").map(|(key, _)| key.id.clone()));

        // Act with the cluster token, because the caller's own key may be among those deleted.
        let caller = Caller {
            auth_method: AuthMethod::Token,
            project: String::new(),
            ..self.caller.clone()
        };
        for name in ids
            .into_iter()
            .filter(|id| keys.key_index_for(id).is_some_and(|it| it < current_number))
        {
            let id = format!("{}-{name}", self.request_id);
            let delete =
                Command::Delete { kind: ApiKey::NAME.to_owned(), name, when_unused: false };
            match self.leadership.request(caller.clone(), delete, id).await {
                Err(status) if status.code() != Code::NotFound => return Err(status),
                _ => {}
            }
        }
        Ok(())
    }

    /// Returns everything that depends on an older secret that is still accepted.
    async fn find_dependents(
        &self,
        keys: &SigningKeys,
        versions: &[SecretVersion],
    ) -> Vec<SecretDependent> {
        let current_number = active_index(versions);
        let Some(oldest_accepted) = versions[..current_number].iter().position(|it| !it.is_retired)
        else {
            return Vec::new();
        };

        let candidates = match self.secret_kind {
            SecretKind::Token => self.token_dependents(versions, oldest_accepted).await,
            SecretKind::SigningKey => signing_key_dependents(
                &self.peers.raft.records(),
                keys,
                versions,
                self.has_store_role,
            ),
        };
        candidates
            .into_iter()
            .filter(|it| (oldest_accepted..current_number).contains(&it.number))
            .collect()
    }

    /// Returns the token version of each coordinator, and of each worker that uses a token. An
    /// unknown token counts as `oldest_accepted`.
    async fn token_dependents(
        &self,
        tokens: &[SecretVersion],
        oldest_accepted: usize,
    ) -> Vec<SecretDependent> {
        let version_of = |id: &str| {
            tokens
                .iter()
                .position(|it| token_id(&it.secret) == id)
                .unwrap_or(0)
                .max(oldest_accepted)
        };

        let coordinators =
            self.coordinator_token_ids().await.into_iter().map(|(name, id)| match id {
                Some(id) => SecretDependent { number: version_of(&id), description: name },
                None => SecretDependent {
                    number: oldest_accepted,
                    description: format!("{name} (not responding)"),
                },
            });
        let workers = self.authenticator.token_check.workers.all().into_iter().map(|worker| {
            SecretDependent {
                number: version_of(&token_id(&worker.token)),
                description: format!("worker {}", worker.name),
            }
        });
        coordinators.chain(workers).collect()
    }

    /// Returns the id of the token that each coordinator would restart with. The id is `None` for
    /// an unreachable coordinator.
    async fn coordinator_token_ids(&self) -> BTreeMap<String, Option<String>> {
        let probes = self.peers.raft.members().members.into_iter().map(|member| async move {
            let id = match member.node == self.peers.node {
                true => Some(token_id_in_file(self.token_file)),
                false => self
                    .peers
                    .probe(member.node, member.address, PROBE_TIMEOUT)
                    .await
                    .map(|it| it.token_id),
            };
            (format!("coordinator {}", member.node), id)
        });
        join_all(probes).await.into_iter().collect()
    }
}

/// Returns the signing key version of each unexpired user key, and the oldest version from which
/// each running program could hold credentials.
fn signing_key_dependents(
    records: &Records,
    keys: &SigningKeys,
    versions: &[SecretVersion],
    has_store_role: bool,
) -> Vec<SecretDependent> {
    let user_keys = records.list_live(ApiKey::NAME, "").filter_map(|(key, _)| {
        let key = team::read::<ApiKey>(records, &key.id)?;
        let description = format!("key {} of {}", key.id, key.spec.user);
        let number = keys.key_index_for(&key.id)?;
        key.spec
            .expires_ms
            .is_none_or(|end| now_ms() < end)
            .then_some(SecretDependent { number, description })
    });

    let oldest_accepted = versions.iter().position(|it| !it.is_retired).unwrap_or(0);
    let workloads = WorkloadSpec::KINDS.iter().flat_map(|kind| records.list_live(kind, ""));
    let programs = workloads.filter_map(|(key, entry)| {
        let Workload::<WorkloadSpec> { spec, status, .. } =
            serde_json::from_slice(&entry.json).ok()?;
        let has_processes = !status.phase.is_terminal() && !status.gang.is_empty();
        let started_ms = status.started_ms.unwrap_or(status.submitted_ms);
        let number = versions
            .iter()
            .rposition(|it| it.since_ms <= started_ms)
            .unwrap_or(0)
            .max(oldest_accepted);
        let description = format!("{} {}", key.kind, key.id);
        (has_processes && (has_store_role || may_run_user_code(records, &spec)))
            .then_some(SecretDependent { number, description })
    });

    user_keys.chain(programs).collect()
}

/// Returns whether a workload may run user code. Built-in jobs and Cohort's own model servers use
/// their credentials only to get store keys.
fn may_run_user_code(records: &Records, spec: &WorkloadSpec) -> bool {
    match spec {
        WorkloadSpec::Job(_) => false,
        WorkloadSpec::Command(_) => true,
        WorkloadSpec::Replicas(replicas) => {
            let model = records.read::<RecordOf<Model>>(KIND_MODEL, &replicas.model.to_string());
            model.ok().flatten().is_none_or(|(_, model)| {
                let artifact = to_flat_record(&model).fact;
                artifact.program.is_some()
                    || artifact.chain.is_some()
                    || artifact.multi_model_uri.is_some()
            })
        }
    }
}
