//! Users' API keys. A key's secret is not stored: it is derived from the key's id and the cluster's
//! token. Deleting the record revokes the key.

use api::ids::Name;
use api::records::{AnyRecord, RecordRef};
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::{User, never_archived_row, read, read_all};
use crate::decision::{Millis, Rejection};
use crate::draft::DecisionBuilder;
use crate::kinds::KindHooks;
use crate::kinds::{Kind, ListRow, ReconcilePlan, ReconcileView, RecordOf};
use crate::records::Records;
use crate::text::quoted;
use crate::transaction::RecordKey;

/// Maximum number of keys per user.
const MAX_KEYS_PER_USER: usize = 200;
/// How long an expired key's record is retained, so that its user can be told why the key is
/// rejected.
const EXPIRED_RETENTION_MS: u64 = 30 * 86_400_000;

/// The record kind for API keys. A key's name is only a label.
#[derive(Debug)]
pub struct ApiKey;

/// A key's user and restrictions. Requests cannot change them.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ApiKeySpec {
    /// The key's user. In a request, empty means the caller.
    pub user: String,
    /// When the key expires. `None` means never.
    pub expires_ms: Option<u64>,
    /// The only endpoint that the key can call.
    pub endpoint: Option<Name>,
    /// Maximum requests per second.
    pub rate: Option<u32>,
    /// The project that the endpoint must belong to. `None` means the first project to have an
    /// endpoint with that name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub project: Option<String>,
}

/// Binds a removed endpoint's keys to its project, so that they do not work for another project
/// that reuses the name.
pub(crate) fn bind_endpoint_keys_to_project(
    draft: &mut DecisionBuilder,
    records: &Records,
    endpoint: &AnyRecord,
) {
    for mut key in read_all::<ApiKey>(records) {
        if key.spec.endpoint.as_ref() == Some(&endpoint.name) && key.spec.project.is_none() {
            key.spec.project = Some(endpoint.project().to_owned());
            draft.put(RecordKey::new(ApiKey::NAME, &key.id), &key);
        }
    }
}

/// Revokes the keys for a removed project's endpoints.
pub(super) fn revoke_keys(draft: &mut DecisionBuilder, records: &Records, project: &str) {
    for key in read_all::<ApiKey>(records) {
        if key.spec.project.as_deref() == Some(project) {
            draft.delete(RecordKey::new(ApiKey::NAME, key.id));
        }
    }
}

impl Kind for ApiKey {
    const NAME: &'static str = "key";
    const COLUMNS: &'static [&'static str] = &["expires", "endpoint", "rate"];
    const EMPTY_LIST_HELP: [&'static str; 2] = super::Roles::EMPTY_LIST_HELP;
    const HOOKS: &'static KindHooks = &KindHooks { defines_permissions: true, ..KindHooks::NONE };
    type Spec = ApiKeySpec;
    /// Whether the key has expired, for display in lists.
    type Status = bool;

    fn id(_: &Name, _: &ApiKeySpec, view: &ReconcileView<'_>) -> Result<String, Rejection> {
        // The Raft log index alone is not unique, because a cluster restored from a backup reuses
        // indexes. So the id also includes the time.
        Ok(format!("key-{:x}{:x}", view.now.0, view.records().applied_index()))
    }

    fn admit(
        key: &mut RecordOf<Self>,
        previous: Option<&RecordOf<Self>>,
        view: &ReconcileView<'_>,
    ) -> Result<(), Rejection> {
        if previous.is_some() {
            return Err(Rejection::Conflict("a key cannot be changed: create another one".into()));
        }

        if key.spec.user.is_empty() {
            key.spec.user.clone_from(&view.user);
        }
        let user = &key.spec.user;
        if user.is_empty() {
            return Err(Rejection::Invalid("a key needs a user: specify one with --user".into()));
        }
        if read::<User>(view.records(), user).is_none() {
            return Err(Rejection::NotFound(format!(
                "no user {}: specify one with --user, or add one with `cluster user add`",
                quoted(user)
            )));
        }

        if let Some(project) = &key.spec.project {
            super::check_exists(view.records(), project)?;
        }
        if key.spec.rate == Some(0) {
            return Err(Rejection::Invalid("found the rate 0, expected at least 1".into()));
        }
        if read_all::<Self>(view.records()).iter().filter(|it| it.owner == *user).count()
            >= MAX_KEYS_PER_USER
        {
            return Err(Rejection::Conflict(format!(
                "user `{user}` has {MAX_KEYS_PER_USER} keys already: revoke some with `cluster key revoke`"
            )));
        }

        key.owner.clone_from(user);
        key.parent = Some(RecordRef { kind: User::NAME.to_owned(), id: user.clone() });
        Ok(())
    }

    fn row(key: &RecordOf<Self>) -> ListRow {
        let ApiKeySpec { expires_ms, endpoint, rate, .. } = &key.spec;
        let values = vec![json!(expires_ms), json!(endpoint), json!(rate)];
        never_archived_row::<Self>(key, if key.status { "expired" } else { "valid" }, values)
    }

    fn reconcile(key: &mut RecordOf<Self>, view: &ReconcileView<'_>) -> ReconcilePlan {
        let Some(expires_at) = key.spec.expires_ms.map(Millis) else {
            return ReconcilePlan::default();
        };
        key.status = expires_at <= view.now;
        let remove_at = expires_at.max(Millis(key.created_ms)).plus(EXPIRED_RETENTION_MS);
        let wake_at = Some(if key.status { remove_at } else { expires_at });
        ReconcilePlan { wake_at, remove_record: remove_at <= view.now, ..ReconcilePlan::default() }
    }
}
