//! Users' API keys. A record holds no secret: the secret is derived from its id and the cluster's
//! token. Deleting the record revokes the key.

use api::ids::Name;
use api::records::{AnyRecord, Reference};
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::{User, all, read, row};
use crate::decision::{Millis, Refusal};
use crate::draft::Draft;
use crate::kinds::Hooks;
use crate::kinds::{Kind, Plan, RecordOf, Row, View};
use crate::records::Records;
use crate::text::quoted;
use crate::transaction::RecordKey;

/// Maximum number of keys per user.
const KEYS_MAX: usize = 200;
/// How long an expired key's record is kept, so that its user can be told why it is refused.
const KEPT_MS: u64 = 30 * 86_400_000;

/// The record kind for API keys. A key's name is only a label.
#[derive(Debug)]
pub struct Key;

/// A key's user and restrictions. Requests cannot change them.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct KeySpec {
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
pub(crate) fn bind_keys(draft: &mut Draft, records: &Records, endpoint: &AnyRecord) {
    for mut key in all::<Key>(records) {
        if key.spec.endpoint.as_ref() == Some(&endpoint.name) && key.spec.project.is_none() {
            key.spec.project = Some(endpoint.project().to_owned());
            draft.put(RecordKey::new(Key::NAME, &key.id), &key);
        }
    }
}

/// Revokes the keys for a removed project's endpoints.
pub(super) fn revoke_keys(draft: &mut Draft, records: &Records, project: &str) {
    for key in all::<Key>(records) {
        if key.spec.project.as_deref() == Some(project) {
            draft.delete(RecordKey::new(Key::NAME, key.id));
        }
    }
}

impl Kind for Key {
    const NAME: &'static str = "key";
    const COLUMNS: &'static [&'static str] = &["expires", "endpoint", "rate"];
    const FIRST: [&'static str; 2] = super::Roles::FIRST;
    const HOOKS: &'static Hooks = &Hooks { is_of_rights: true, ..Hooks::NONE };
    type Spec = KeySpec;
    /// Whether the key has expired, for display in lists.
    type Status = bool;

    fn id(_: &Name, _: &KeySpec, view: &View<'_>) -> Result<String, Refusal> {
        // The id includes the time, because a cluster restored from a backup reuses transaction
        // numbers.
        Ok(format!("key-{:x}{:x}", view.now.0, view.records().applied()))
    }

    fn admit(
        key: &mut RecordOf<Self>,
        former: Option<&RecordOf<Self>>,
        view: &View<'_>,
    ) -> Result<(), Refusal> {
        if former.is_some() {
            return Err(Refusal::Conflict("a key cannot be changed: create another one".into()));
        }

        if key.spec.user.is_empty() {
            key.spec.user.clone_from(&view.user);
        }
        let user = &key.spec.user;
        if user.is_empty() {
            return Err(Refusal::Invalid("a key needs a user: name one with --user".into()));
        }
        if read::<User>(view.records(), user).is_none() {
            return Err(Refusal::NotFound(format!(
                "no user {}: name one with --user, or add one with `cluster user add`",
                quoted(user)
            )));
        }

        if let Some(project) = &key.spec.project {
            super::check_exists(view.records(), project)?;
        }
        if key.spec.rate == Some(0) {
            return Err(Refusal::Invalid("found the rate 0, expected at least 1".into()));
        }
        if all::<Self>(view.records()).iter().filter(|it| it.owner == *user).count() >= KEYS_MAX {
            return Err(Refusal::Conflict(format!(
                "user `{user}` has {KEYS_MAX} keys already: revoke some with `cluster key revoke`"
            )));
        }

        key.owner.clone_from(user);
        key.parent = Some(Reference { kind: User::NAME.to_owned(), id: user.clone() });
        Ok(())
    }

    fn row(key: &RecordOf<Self>) -> Row {
        let KeySpec { expires_ms, endpoint, rate, .. } = &key.spec;
        let values = vec![json!(expires_ms), json!(endpoint), json!(rate)];
        row::<Self>(key, if key.status { "expired" } else { "valid" }, values)
    }

    fn reconcile(key: &mut RecordOf<Self>, view: &View<'_>) -> Plan {
        let Some(expires) = key.spec.expires_ms.map(Millis) else { return Plan::default() };
        key.status = expires <= view.now;
        let removed = expires.max(Millis(key.created_ms)).plus(KEPT_MS);
        let wake = Some(if key.status { removed } else { expires });
        Plan { wake, is_over: removed <= view.now, ..Plan::default() }
    }
}
