//! Issues short-lived S3 credentials to workers and their tasks.
//!
//! When the leader starts a task, it signs a *grant* that lists the objects the task may use. Any
//! coordinator can verify the grant and issue matching credentials.

use std::sync::Arc;

use api::caller::{AuthMethod, Caller};
use api::config::StoreSection;
use api::protocol::session::Assignment;
use api::protocol::tenant::{AccessScope, Tenant};
use api::records::Workload;
use api::spec::address::{self, SpecAddress};
use api::spec::command::SourceId;
use api::spec::{WorkloadSpec, prefix};
use api::{Name, TaskId};
use axum::Router;
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode};
use axum::routing::post;
use coordinator_core::Records;
use coordinator_core::store_move::StoreBase;
use gate::{AccessError, AccessGate};
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use store::sts::PolicyDialect;
use store::{SigningKeys, access_scope, sts};

/// Labels a grant's signature, so that it is valid for nothing else. Also the action name in the
/// audit log.
const STORE_KEYS_ACTION: &str = "store-keys";
/// The objects that any worker may read: the store's encryption key marker, and the
/// `cluster doctor` probes.
const KEYS_READABLE_BY_ALL_WORKERS: [&str; 2] = ["encryption.json", "probe/"];

struct CredentialIssuer {
    gate: AccessGate,
    keys: SigningKeys,
    store: StoreSection,
}

/// Object keys or URIs, each with whether it is writable.
type AccessList = Vec<(String, bool)>;

/// The store access that the leader signs when it starts a task.
#[derive(Serialize, Deserialize)]
struct StoreGrant {
    task: TaskId,
    /// The worker's name. Empty if the worker uses the cluster token.
    worker: String,
    /// The object keys that the task uses in the store.
    keys: AccessList,
    /// The URIs of the task's data and results.
    data: AccessList,
    /// The source folders that the worker fetches for the task.
    sources: Vec<SourceId>,
    /// Whether the worker stores a copy of the task's code. `None` if the task is not a command.
    copies_code: Option<bool>,
}

/// Returns a signed grant that lists the objects that a task and its worker may use.
pub(crate) fn sign_grant(
    signing_keys: &SigningKeys,
    task: &TaskId,
    assignment: &Assignment,
    worker: Option<&Name>,
) -> String {
    let mut grant = StoreGrant {
        task: task.clone(),
        worker: worker.map(Name::to_string).unwrap_or_default(),
        keys: access_scope::task_store_keys(task, assignment),
        data: access_scope::task_data_uris(assignment),
        sources: Vec::new(),
        copies_code: None,
    };

    match assignment {
        Assignment::Command(command) => {
            let spec = &command.spec;
            let rerun_packages_digest =
                spec.origin.repeats.as_ref().and_then(|it| it.packages.as_ref());
            grant.keys.extend(
                rerun_packages_digest.map(|digest| (format!("packages/{digest}.txt"), false)),
            );
            grant.sources.extend(spec.source.iter().chain(&spec.checkpoints).cloned());
            grant.copies_code = Some(spec.source.is_none());
        }
        Assignment::Serve(serve) => {
            for reference in address::collect_addresses(&serve.serving).unwrap_or_default() {
                if let SpecAddress::Written(uri) = reference {
                    grant.data.push((uri, true));
                }
            }
        }
        Assignment::Train(_) => {}
    }

    store::sign(
        &signing_keys.current_key(),
        STORE_KEYS_ACTION,
        &serde_json::json!(grant).to_string(),
    )
}

/// Builds the session policy of a task that uses these object keys and data URIs.
fn task_policy(tenant: &Tenant, store_uri: &str, mut keys: AccessList, data: AccessList) -> Value {
    keys.extend(
        data.iter()
            .filter_map(|(uri, is_writable)| store_key_for_uri(store_uri, uri, *is_writable)),
    );
    let data_uris = Vec::from_iter(data.into_iter().map(|(uri, _)| uri));

    let scope = access_scope::for_project(tenant, store_uri, &[]);
    sts::session_policy(&scope, store_uri, &keys, &data_uris)
}

fn is_policy_too_large(
    dialect: &PolicyDialect,
    tenant: &Tenant,
    store_uri: &str,
    task: &TaskId,
    assignment: &Assignment,
) -> bool {
    let keys = access_scope::task_store_keys(task, assignment);
    let data = access_scope::task_data_uris(assignment);
    !dialect.has_room_for(&task_policy(tenant, store_uri, keys, data))
}

/// Withholds the folder of prepared data from a rank whose session policy has no room for it. The
/// rank then prepares its data alone, instead of getting no credentials at all.
pub(crate) fn fit_policy_limit(
    dialect: &PolicyDialect,
    tenant: &Tenant,
    store_uri: &str,
    task: &TaskId,
    assignment: &mut Assignment,
) {
    if is_policy_too_large(dialect, tenant, store_uri, task, assignment)
        && let Assignment::Train(train) = assignment
    {
        tracing::warn!(%task, "prepared data are not shared: the project has too many buckets");
        train.prepared_folder = None;
    }
}

/// Returns the object keys that a worker may use for a workload. A worker that never ran one of the
/// workload's tasks gets none. Once the workload has finished, the worker gets only the workload's
/// folder.
fn worker_access_list(
    records: &Records,
    worker: &Name,
    id: &Name,
    grant: Option<StoreGrant>,
) -> AccessList {
    let read = |kind| -> Option<Workload<IgnoredAny>> {
        serde_json::from_slice(&records.get_live(kind, id.as_str())?.json).ok()
    };
    let workload = WorkloadSpec::KINDS.into_iter().find_map(read);
    let grant = grant.filter(|it| it.worker == worker.as_str() && it.task.workload == *id);

    // Also accept a current placement, because the key that signed the grant may have been retired.
    let is_placed = workload
        .iter()
        .flat_map(|record| &record.status.gang)
        .any(|placement| placement.worker == *worker);
    let mut keys =
        Vec::from_iter((is_placed || grant.is_some()).then(|| (format!("jobs/{id}/"), true)));

    if let Some((workload, grant)) = workload.filter(|it| !it.status.phase.is_terminal()).zip(grant)
        && let Some(copies_code) = grant.copies_code
    {
        keys.extend(
            grant.sources.iter().flat_map(store::source_read_prefixes).map(|key| (key, false)),
        );
        keys.push(("packages/".to_owned(), true));
        if copies_code {
            let source_keys =
                store::source_write_prefixes(&prefix::for_project(workload.project()));
            keys.extend(source_keys.map(|key| (key, true)));
        }
    }
    keys
}

/// Converts a URI to an object key, if it names a step output or a model inside the store. The
/// leader has already checked who owns it.
fn store_key_for_uri(store: &str, uri: &str, is_writable: bool) -> Option<(String, bool)> {
    let key = uri.strip_prefix(store.trim_end_matches('/'))?.strip_prefix('/')?;
    let key = key.trim_end_matches('/');
    let is_writable = is_writable && key.starts_with("pipelines/");

    let parts: Vec<&str> = key.split('/').collect();
    match parts[..] {
        // An S3 policy treats the key as a prefix. The trailing slash keeps it from matching a
        // longer folder name that belongs to someone else.
        ["pipelines", _, "runs", _] | ["imported", _] => Some((format!("{key}/"), is_writable)),
        ["pipelines", _, "runs", _, ..] | ["jobs" | "imported", _, _, ..] => {
            Some((key.to_owned(), is_writable))
        }
        _ => None,
    }
}

/// Returns the credentials route, or an empty router if the store has no role configured.
pub(super) fn routes(gate: AccessGate, signing_keys: SigningKeys, store: StoreSection) -> Router {
    if store.s3.role.is_empty() {
        return Router::new();
    }

    let handler =
        async |State(issuer): State<Arc<CredentialIssuer>>, headers: HeaderMap, grant: String| {
            let result =
                issuer.issue(gateway::bearer_token(&headers).unwrap_or_default(), &grant).await;
            result.map_err(|error| (error.status, error.message))
        };
    Router::new()
        .route(sts::CREDENTIALS_PATH, post(handler))
        .with_state(Arc::new(CredentialIssuer { gate, keys: signing_keys, store }))
}

impl CredentialIssuer {
    fn verify_grant(&self, signed_grant: &str) -> Option<StoreGrant> {
        let json = self
            .keys
            .verification_secrets()
            .iter()
            .find_map(|key| store::verify(key, STORE_KEYS_ACTION, signed_grant))?;
        serde_json::from_str(&json).ok()
    }

    async fn issue(&self, bearer_token: &str, body: &str) -> Result<String, AccessError> {
        let Self { gate, store, .. } = self;
        gate.wait_until_ready().await?;

        if let Some(worker) = gate.identify_worker(bearer_token) {
            gate.check_leader()?;
            let (id, signed_grant) = body.split_once(' ').unwrap_or_default();
            let id = id.parse::<Name>().ok();
            let mut keys =
                Vec::from(KEYS_READABLE_BY_ALL_WORKERS.map(|key| (key.to_owned(), false)));
            if let Some(id) = &id {
                keys.extend(worker_access_list(
                    &gate.records(),
                    &worker,
                    id,
                    self.verify_grant(signed_grant),
                ));
            } else {
                keys.extend(
                    StoreBase::from_records(&gate.records()).map(|base| (base.marker_key(), false)),
                );
            }

            let policy = sts::session_policy(&AccessScope::default(), &store.uri, &keys, &[]);
            let credentials = self.assume_role(&format!("worker.{worker}"), Some(policy)).await?;
            // Name the workload in the audit log only if access to it was granted.
            let id = id.filter(|_| keys.len() > KEYS_READABLE_BY_ALL_WORKERS.len());
            gate.audit_worker_access(
                worker,
                STORE_KEYS_ACTION,
                &id.map(|id| format!("run/{id}")).unwrap_or_default(),
            );
            return Ok(credentials);
        }

        let caller_and_grant = gate.identify_caller(bearer_token).zip(self.verify_grant(body));
        let caller_and_grant = caller_and_grant
            .filter(|(it, grant)| it.auth_method == AuthMethod::Job(grant.task.clone()));
        let Some((caller, StoreGrant { task, keys, data, .. })) = caller_and_grant else {
            let message = "only workers and their tasks get keys for the store";
            return Err(gate.reject_unauthenticated(
                &Caller::default(),
                STORE_KEYS_ACTION,
                message,
            ));
        };

        let request = gate.admit(caller, STORE_KEYS_ACTION).await?;
        let tenant =
            coordinator_core::tenant::for_workload(&request.records(), &task.workload, String::new);
        // There is no tenant, and so no restricting policy, if role-based access control has been
        // turned off since the task started.
        let policy = tenant.map(|it| task_policy(&it, &store.uri, keys, data));

        let credentials = self.assume_role(&format!("task.{}", task.workload), policy).await?;
        request.audit_frequent_change(&format!("run/{}", task.workload));
        Ok(credentials)
    }

    async fn assume_role(
        &self,
        holder: &str,
        policy: Option<Value>,
    ) -> Result<String, AccessError> {
        let credentials = sts::issue_credentials(&self.store, holder, policy.as_ref()).await;
        let to_error = |error: sts::IssueError| {
            let message = error.to_string();
            tracing::warn!(holder, "{message}");
            AccessError { status: StatusCode::BAD_GATEWAY, message }
        };
        credentials.map(|keys| keys.to_string()).map_err(to_error)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn task_gets_access_only_to_the_outputs_and_models_it_names() {
        for (uri, expected) in [
            ("c/pipelines/p/runs/r/a/b.csv", Some(("pipelines/p/runs/r/a/b.csv", true))),
            ("c/pipelines/p/runs/r", Some(("pipelines/p/runs/r/", true))),
            ("c/jobs/j/model/g1/", Some(("jobs/j/model/g1", false))),
            ("c/imported/ab", Some(("imported/ab/", false))),
            ("c/jobs/j/", None),
            ("c2/jobs/j/model", None),
        ] {
            let actual = store_key_for_uri("s3://b/c", &format!("s3://b/{uri}"), true);
            assert_eq!(
                actual.as_ref().map(|(key, is_writable)| (key.as_str(), *is_writable)),
                expected,
                "{uri}"
            );
        }
    }

    fn rank_assignment(prepared_folder: Option<&str>) -> Assignment {
        let text = "name = \"gpt\"\nalgorithm = \"transformer\"\n[stop]\nmax_steps = 1\n";
        let spec = api::JobSpec::parse(text, "job.toml", std::path::Path::new("/"), &[]);
        Assignment::Train(api::protocol::session::TrainAssignment {
            spec: spec.expect("a job"),
            generation: api::Generation(1),
            rank: api::Rank(0),
            world_size: 1,
            local_rank: 0,
            local_world_size: 1,
            restore: None,
            secret: api::Secret::new(""),
            elapsed: api::units::TimeSpan::seconds(0),
            spare: false,
            watch: Default::default(),
            prepared_folder: prepared_folder.map(str::to_owned),
            streamed_channels: Vec::new(),
            allow_unverified_data: false,
            first_file_digests: Default::default(),
        })
    }

    #[test]
    fn prepared_folder_is_withheld_only_if_the_policy_has_no_room_for_it() {
        let dialect = PolicyDialect::Aws { partition: "aws-cn".into() };
        let store_uri = "s3://b/c";
        let workload = "gpt".parse().expect("a name");
        let task = TaskId { workload, generation: api::Generation(1), rank: api::Rank(0) };
        let with_folder = rank_assignment(Some("prepared/0123456789abcdef/vision.1798241454584"));
        let without_folder = rank_assignment(None);

        let mut tenant = Tenant { project: "vision".into(), ..Tenant::default() };
        while !is_policy_too_large(&dialect, &tenant, store_uri, &task, &with_folder) {
            let mut assignment = with_folder.clone();
            fit_policy_limit(&dialect, &tenant, store_uri, &task, &mut assignment);
            assert_eq!(assignment, with_folder);

            let bucket = format!("bucket-{}", tenant.buckets.len());
            tenant.buckets.push(bucket);
        }

        let mut assignment = with_folder;
        fit_policy_limit(&dialect, &tenant, store_uri, &task, &mut assignment);
        assert_eq!(assignment, without_folder);
        assert!(!is_policy_too_large(&dialect, &tenant, store_uri, &task, &assignment));
    }
}
