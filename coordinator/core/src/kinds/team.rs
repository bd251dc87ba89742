//! The record kinds for access control: users, projects, keys, bucket ownership, restricted
//! locations, and whether roles are enabled. `rights.rs` reads them. They never leave Raft, so
//! every coordinator can check a request immediately.

pub mod identity;
mod key;
pub mod places;
mod project;
pub(crate) mod removed;
mod user;
pub mod webhooks;

use api::protocol::command::{Apply, Expected};
use api::protocol::tenant::is_plain_bucket;
use api::records::Desired;
use api::records::{DEFAULT_PROJECT, Phase};
use api::spec::buckets::{is_outside_s3, object_path};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

pub use self::identity::{Invitation, WorkerIdentity};
pub(crate) use self::key::bind_keys;
pub use self::key::{Key, KeySpec};
pub use self::places::{Places, PlacesSpec};
pub use self::project::{
    Leftovers, Project, ProjectSpec, ProjectSpecError, SET_ASIDE, project, projects,
};
pub(crate) use self::project::{check_exists, is_of_earlier};
pub use self::user::{User, UserSpec};
use super::hooks::Hooks;
use super::kind::{Kind, Plan, RecordOf, Row};
use super::view::View;
use crate::decision::Refusal;
use crate::records::Records;
use crate::text::quoted;

/// The kinds whose records belong to no project.
pub const SHARED: [&str; 8] = [
    "backup-schedule",
    User::NAME,
    Key::NAME,
    Project::NAME,
    Roles::NAME,
    Places::NAME,
    WorkerIdentity::NAME,
    Invitation::NAME,
];
/// The bucket that a folder-backed store provides for all projects.
pub(crate) const OWN_BUCKET: &str = "cohort";

/// Returns whether `kind` is the bucket kind or a cluster-wide kind.
pub fn has_kind(kind: &str) -> bool {
    kind == Bucket::NAME || SHARED.contains(&kind)
}

/// Reads an access-control record, unless it is being deleted. An unreadable record grants no
/// permissions.
pub fn read<K: Kind>(records: &Records, id: &str) -> Option<RecordOf<K>> {
    let found: RecordOf<K> = serde_json::from_slice(&records.get_live(K::NAME, id)?.json).ok()?;
    (found.desired == Desired::Running).then_some(found)
}

fn all<K: Kind>(records: &Records) -> Vec<RecordOf<K>> {
    records.live(K::NAME, "").filter_map(|(key, _)| read::<K>(records, &key.id)).collect()
}

/// Builds the list row for a record that stays in Raft.
fn row<K: Kind>(record: &RecordOf<K>, reason: &str, values: Vec<Value>) -> Row {
    Row::new(Phase::Succeeded, reason, record.created_ms, None).with(K::COLUMNS.iter().zip(values))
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
pub fn claim(bucket: &str) -> Apply {
    let (name, spec) = (super::model_group::name_for(bucket), json!({ "bucket": bucket }));
    Apply { expected: Expected::Absent, ..Apply::new(Bucket::NAME, name, spec) }
}

/// Returns whether an unclaimed bucket belongs to the default project. A bucket that another
/// project gave up does not.
pub fn is_open(records: &Records, bucket: &str) -> bool {
    is_plain_bucket(bucket)
        && bucket != OWN_BUCKET
        && !is_strict(records)
        && removed::read(records, Bucket::NAME, bucket).is_none()
}

impl Kind for Bucket {
    const NAME: &'static str = "bucket";
    const IS_ACTIVE: bool = false;
    const FIRST: [&'static str; 2] = [
        "This list has only the buckets that a project has claimed. The store can have others, such as `cohort`.",
        "eval \"$(cluster env)\"\naws s3 ls",
    ];
    const HOOKS: &'static Hooks = &Hooks {
        is_of_rights: true,
        applied: |draft, records, applied| {
            removed::forget(draft, records, Self::NAME, &applied.record.id);
            Ok(())
        },
        removed: |draft, _, bucket, now| {
            if bucket.project() != DEFAULT_PROJECT {
                removed::note(draft, Self::NAME, &bucket.id, now);
            }
        },
        ..Hooks::NONE
    };
    type Spec = BucketSpec;
    type Status = ();

    fn id(_: &api::Name, spec: &BucketSpec, view: &View<'_>) -> Result<String, Refusal> {
        let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b".-_".contains(&byte);
        let name = &spec.bucket;
        let bare = object_path(name).filter(|_| is_outside_s3(name)).unwrap_or(name);
        if !(1..=63).contains(&bare.len()) || bare.starts_with('.') || !bare.bytes().all(is_plain) {
            return Err(Refusal::Invalid(format!(
                "{} is no name of a bucket: expected up to 63 letters, digits, `.`, `-` and `_`",
                quoted(name)
            )));
        }

        // With a store in S3, this name can be claimed: the claim confirms that the bucket is not a
        // stranger's.
        if name == OWN_BUCKET && !view.store.starts_with("s3://") {
            return Err(Refusal::Invalid(format!(
                "the bucket `{name}` is the cluster's own: each project has `s3://{name}/projects/PROJECT/` in it"
            )));
        }
        Ok(name.clone())
    }

    fn row(record: &RecordOf<Self>) -> Row {
        row::<Self>(record, &format!("belongs to project `{}`", record.project()), Vec::new())
    }
}

/// The kind of the single record that says whether roles are enabled.
#[derive(Debug)]
pub struct Roles;

/// The roles setting. Never add a field: earlier releases treat a record that they cannot read as
/// enabled.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct RolesSpec {
    /// Every caller needs a key, a session or the cluster's token.
    pub are_on: bool,
}

impl Roles {
    /// The id of the record.
    pub const ID: &str = "cluster";
}

impl Kind for Roles {
    const NAME: &'static str = "roles";
    const IS_FOR_ADMINISTRATORS: bool = true;
    const FIRST: [&'static str; 2] = [
        "Users, projects and keys let a team share this cluster.",
        "cluster user add NAME\ncluster project add NAME",
    ];
    const HOOKS: &'static Hooks = &Hooks {
        is_of_rights: true,
        deleting: |_, _, _| {
            Err(Refusal::Invalid("this record cannot be deleted: use `cluster roles off`".into()))
        },
        ..Hooks::NONE
    };
    type Spec = RolesSpec;
    /// The store's URI, within which no project may refer to another project's objects.
    type Status = String;

    fn admit(
        record: &mut RecordOf<Self>,
        _: Option<&RecordOf<Self>>,
        view: &View<'_>,
    ) -> Result<(), Refusal> {
        if record.id != Self::ID {
            let text = format!("found the name `{}`, expected `{}`", record.id, Self::ID);
            return Err(Refusal::Invalid(text));
        }

        if !record.spec.are_on
            && let Some(worker) = all::<WorkerIdentity>(view.records()).first()
        {
            return Err(Refusal::Conflict(format!(
                "worker `{0}` has its own identity, which needs roles: first run `cluster revoke {0}`, and give it the token",
                worker.id
            )));
        }

        let users = all::<User>(view.records());
        if record.spec.are_on && !users.iter().any(|user| user.spec.is_administrator) {
            return Err(Refusal::Conflict(
                "no user is an administrator: first run `cluster user add NAME --administrator`"
                    .into(),
            ));
        }
        Ok(())
    }

    fn row(record: &RecordOf<Self>) -> Row {
        let reason = if record.spec.are_on { "roles are on" } else { "roles are off" };
        row::<Self>(record, reason, Vec::new())
    }

    fn reconcile(record: &mut RecordOf<Self>, view: &View<'_>) -> Plan {
        record.status = view.store.trim_end_matches('/').to_owned();
        Plan::default()
    }
}

/// Returns whether every caller needs a key, a session or the cluster's token.
pub fn are_on(records: &Records) -> bool {
    records.get_live(Roles::NAME, Roles::ID).is_some()
        && read::<Roles>(records, Roles::ID).is_none_or(|found| found.spec.are_on)
}

/// Returns whether a record of this kind can change [`is_strict`].
pub(crate) fn sets_strictness(kind: &str) -> bool {
    [Roles::NAME, Places::NAME].contains(&kind)
}

/// Returns whether roles were enabled with `--strict`.
pub fn is_strict(records: &Records) -> bool {
    records.get_live(Places::NAME, Places::ID).is_some()
        && read::<Places>(records, Places::ID).is_none_or(|found| found.spec.is_strict)
        && are_on(records)
}

/// Returns the store's URI, or an empty string if roles were never enabled.
pub(crate) fn store(records: &Records) -> String {
    read::<Roles>(records, Roles::ID).map(|found| found.status).unwrap_or_default()
}
