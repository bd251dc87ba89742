//! The record kinds for access control: users, projects, keys, bucket ownership, restricted
//! locations, and whether roles are enabled. `permissions.rs` reads them. They stay in the Raft
//! state and are never archived, so every coordinator can check a request immediately.

pub mod closed_locations;
pub mod identity;
mod key;
mod project;
pub(crate) mod tombstones;
mod user;
pub mod webhooks;

use api::protocol::command::{ApplyRequest, Precondition};
use api::protocol::tenant::is_unambiguous_bucket_name;
use api::records::DesiredState;
use api::records::{DEFAULT_PROJECT, Phase};
use api::spec::buckets::{is_outside_s3, object_path};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

pub use self::closed_locations::{ClosedLocations, ClosedLocationsSpec};
pub use self::identity::{Invitation, WorkerIdentity};
pub(crate) use self::key::bind_endpoint_keys_to_project;
pub use self::key::{ApiKey, ApiKeySpec};
pub use self::project::{
    Project, ProjectSpec, ProjectSpecError, RemovedProjectFiles, SET_ASIDE_TASK, project_spec,
    projects,
};
pub(crate) use self::project::{check_exists, is_from_removed_project};
pub use self::user::{User, UserSpec};
use super::hooks::KindHooks;
use super::kind::{Kind, ListRow, ReconcilePlan, RecordOf};
use super::view::ReconcileView;
use crate::decision::Rejection;
use crate::records::Records;
use crate::text::quoted;

/// The kinds whose records belong to no project.
pub const CLUSTER_WIDE_KINDS: [&str; 8] = [
    "backup-schedule",
    User::NAME,
    ApiKey::NAME,
    Project::NAME,
    Roles::NAME,
    ClosedLocations::NAME,
    WorkerIdentity::NAME,
    Invitation::NAME,
];
/// The bucket that all projects share when the cluster's store is a local folder.
pub(crate) const BUILT_IN_BUCKET: &str = "cohort";

/// Returns whether `kind` is the bucket kind or a cluster-wide kind.
pub fn is_access_control_kind(kind: &str) -> bool {
    kind == Bucket::NAME || CLUSTER_WIDE_KINDS.contains(&kind)
}

/// Reads an access-control record, unless it is being deleted. An unreadable record grants no
/// permissions.
pub fn read<K: Kind>(records: &Records, id: &str) -> Option<RecordOf<K>> {
    let record: RecordOf<K> = serde_json::from_slice(&records.get_live(K::NAME, id)?.json).ok()?;
    (record.desired_state == DesiredState::Running).then_some(record)
}

fn read_all<K: Kind>(records: &Records) -> Vec<RecordOf<K>> {
    records.list_live(K::NAME, "").filter_map(|(key, _)| read::<K>(records, &key.id)).collect()
}

/// Builds a list row without an end time, so that the record is never moved from Raft to the
/// archive.
fn never_archived_row<K: Kind>(record: &RecordOf<K>, reason: &str, values: Vec<Value>) -> ListRow {
    ListRow::new(Phase::Succeeded, reason, record.created_ms, None)
        .with_columns(K::COLUMNS.iter().zip(values))
}

/// The record kind that assigns a bucket to a project. See [`is_open_to_default_project`] for
/// buckets without a record.
#[derive(Debug)]
pub struct Bucket;

/// The specification of a bucket claim.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BucketSpec {
    /// The bucket name, which is also the record's id.
    pub bucket: String,
}

/// Builds the request that claims an unowned bucket for the caller's project.
pub fn claim_bucket_request(bucket: &str) -> ApplyRequest {
    let name = super::model_group::name_from_title(bucket);
    let spec = json!({ "bucket": bucket });
    ApplyRequest { expected: Precondition::Absent, ..ApplyRequest::new(Bucket::NAME, name, spec) }
}

/// Returns whether an unclaimed bucket belongs to the default project. A bucket that another
/// project gave up does not.
pub fn is_open_to_default_project(records: &Records, bucket: &str) -> bool {
    is_unambiguous_bucket_name(bucket)
        && bucket != BUILT_IN_BUCKET
        && !is_strict(records)
        && tombstones::read(records, Bucket::NAME, bucket).is_none()
}

impl Kind for Bucket {
    const NAME: &'static str = "bucket";
    const IS_RECONCILED: bool = false;
    const EMPTY_LIST_HELP: [&'static str; 2] = [
        "This list shows only the buckets that a project has claimed. The store can have others, such as `cohort`.",
        "eval \"$(cluster env)\"\naws s3 ls",
    ];
    const HOOKS: &'static KindHooks = &KindHooks {
        defines_permissions: true,
        on_applied: |draft, records, request| {
            tombstones::clear(draft, records, Self::NAME, &request.record.id);
            Ok(())
        },
        on_removed: |draft, _, bucket, now| {
            if bucket.project() != DEFAULT_PROJECT {
                tombstones::write(draft, Self::NAME, &bucket.id, now);
            }
        },
        ..KindHooks::NONE
    };
    type Spec = BucketSpec;
    type Status = ();

    fn id(_: &api::Name, spec: &BucketSpec, view: &ReconcileView<'_>) -> Result<String, Rejection> {
        let is_bucket_char = |byte: u8| byte.is_ascii_alphanumeric() || b".-_".contains(&byte);
        let name = &spec.bucket;
        let bare_name = object_path(name).filter(|_| is_outside_s3(name)).unwrap_or(name);
        if !(1..=63).contains(&bare_name.len())
            || bare_name.starts_with('.')
            || !bare_name.bytes().all(is_bucket_char)
        {
            return Err(Rejection::Invalid(format!(
                "{} is not a valid bucket name: expected up to 63 letters, digits, `.`, `-` and `_`",
                quoted(name)
            )));
        }

        // If the store is in S3, `cohort` is an ordinary bucket that anybody might own. A project
        // may then claim it, which confirms that it is the project's own bucket.
        if name == BUILT_IN_BUCKET && !view.store_uri.starts_with("s3://") {
            return Err(Rejection::Invalid(format!(
                "the bucket `{name}` is reserved for the cluster: each project has `s3://{name}/projects/PROJECT/` in it"
            )));
        }
        Ok(name.clone())
    }

    fn row(record: &RecordOf<Self>) -> ListRow {
        never_archived_row::<Self>(
            record,
            &format!("belongs to project `{}`", record.project()),
            Vec::new(),
        )
    }
}

/// The kind of the single record that says whether roles are enabled.
#[derive(Debug)]
pub struct Roles;

/// The roles setting. Never add a field: earlier releases could not parse the record, and would
/// then assume that roles are enabled.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct RolesSpec {
    /// Every caller needs a key, a session or the cluster's token.
    #[serde(rename = "are_on")]
    pub enabled: bool,
}

impl Roles {
    /// The id of the record.
    pub const ID: &str = "cluster";
}

impl Kind for Roles {
    const NAME: &'static str = "roles";
    const IS_FOR_ADMINISTRATORS: bool = true;
    const EMPTY_LIST_HELP: [&'static str; 2] = [
        "Users, projects and keys let a team share this cluster.",
        "cluster user add NAME\ncluster project add NAME",
    ];
    const HOOKS: &'static KindHooks = &KindHooks {
        defines_permissions: true,
        on_delete: |_, _, _| {
            Err(Rejection::Invalid("this record cannot be deleted: use `cluster roles off`".into()))
        },
        ..KindHooks::NONE
    };
    type Spec = RolesSpec;
    /// The store's URI, within which no project may refer to another project's objects.
    type Status = String;

    fn admit(
        record: &mut RecordOf<Self>,
        _: Option<&RecordOf<Self>>,
        view: &ReconcileView<'_>,
    ) -> Result<(), Rejection> {
        if record.id != Self::ID {
            let text = format!("found the name `{}`, expected `{}`", record.id, Self::ID);
            return Err(Rejection::Invalid(text));
        }

        if !record.spec.enabled
            && let Some(worker) = read_all::<WorkerIdentity>(view.records()).first()
        {
            return Err(Rejection::Conflict(format!(
                "worker `{0}` has its own identity, which needs roles: first run `cluster revoke {0}`, and give it the token",
                worker.id
            )));
        }

        let users = read_all::<User>(view.records());
        if record.spec.enabled && !users.iter().any(|user| user.spec.is_administrator) {
            return Err(Rejection::Conflict(
                "no user is an administrator: first run `cluster user add NAME --administrator`"
                    .into(),
            ));
        }
        Ok(())
    }

    fn row(record: &RecordOf<Self>) -> ListRow {
        let reason = if record.spec.enabled { "roles are on" } else { "roles are off" };
        never_archived_row::<Self>(record, reason, Vec::new())
    }

    fn reconcile(record: &mut RecordOf<Self>, view: &ReconcileView<'_>) -> ReconcilePlan {
        record.status = view.store_uri.trim_end_matches('/').to_owned();
        ReconcilePlan::default()
    }
}

/// Returns whether every caller needs a key, a session or the cluster's token.
pub fn roles_enabled(records: &Records) -> bool {
    // A record that exists but cannot be read counts as enabled.
    records.get_live(Roles::NAME, Roles::ID).is_some()
        && read::<Roles>(records, Roles::ID).is_none_or(|record| record.spec.enabled)
}

/// Returns whether a record of this kind can change [`is_strict`].
pub(crate) fn affects_strict_mode(kind: &str) -> bool {
    [Roles::NAME, ClosedLocations::NAME].contains(&kind)
}

/// Returns whether roles were enabled with `--strict`. Strict mode closes unclaimed buckets and
/// limits webhooks to an allowlist.
pub fn is_strict(records: &Records) -> bool {
    records.get_live(ClosedLocations::NAME, ClosedLocations::ID).is_some()
        && read::<ClosedLocations>(records, ClosedLocations::ID)
            .is_none_or(|record| record.spec.is_strict)
        && roles_enabled(records)
}

/// Returns the store's URI, or an empty string if roles were never enabled.
pub(crate) fn store_uri(records: &Records) -> String {
    read::<Roles>(records, Roles::ID).map(|record| record.status).unwrap_or_default()
}
