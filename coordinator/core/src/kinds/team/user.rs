//! Users, with their roles.

use api::protocol::command::ApplyRequest;
use std::collections::BTreeMap;

use api::caller::Role;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::{never_archived_row, project, read_all};
use crate::decision::Rejection;
use crate::kinds::{Kind, KindHooks, ListRow, ReconcileView, RecordOf, team};
use crate::records::Records;

/// Longest title and subject.
const MAX_TEXT_CHARS: usize = 1_000;
/// Maximum number of projects in which one user has a role.
const MAX_ROLES: usize = 1_000;

/// The record kind for users, who are people or programs. A user's keys are child records.
#[derive(Debug)]
pub struct User;

/// A user's identity and permissions.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct UserSpec {
    /// Whether the user may do everything in all projects.
    pub is_administrator: bool,
    /// The user's role in each project, keyed by project name.
    pub roles: BTreeMap<String, Role>,
    /// The unique OpenID Connect identity: the issuer, a space and the subject.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub subject: String,
    /// The user's full name or e-mail address.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub title: String,
}

impl UserSpec {
    /// Returns whether this user would be the first to have a role in a project while roles are
    /// off. An earlier member shows that an administrator has chosen to go without roles.
    fn needs_roles(&self, records: &Records) -> bool {
        self.is_member()
            && !team::roles_enabled(records)
            && !read_all::<User>(records).iter().any(|user| user.spec.is_member())
    }

    fn is_member(&self) -> bool {
        !self.is_administrator && !self.roles.is_empty()
    }

    /// Summarizes the roles, such as `member of vision, viewer of speech`.
    pub fn summary(&self) -> String {
        let roles = self.roles.iter().map(|(project, role)| format!("{role} of {project}"));
        let admin_role = self.is_administrator.then(|| Role::Administrator.to_string());
        match Vec::from_iter(admin_role.into_iter().chain(roles)).join(", ") {
            empty if empty.is_empty() => "no role".to_owned(),
            summary => summary,
        }
    }
}

/// Refuses to demote or delete the last administrator while roles are enabled.
fn check_not_last_administrator(records: &Records, name: &str) -> Result<(), Rejection> {
    let mut users = read_all::<User>(records);
    users.retain(|user| user.spec.is_administrator);
    match &users[..] {
        [last] if last.id == name && team::roles_enabled(records) => {
            Err(Rejection::Conflict(format!(
                "`{name}` is the last administrator: first appoint another one with `cluster user set NAME --administrator`"
            )))
        }
        _ => Ok(()),
    }
}

impl Kind for User {
    const NAME: &'static str = "user";
    const COLUMNS: &'static [&'static str] = &["title", "subject"];
    const IS_FOR_ADMINISTRATORS: bool = true;
    const EMPTY_LIST_HELP: [&'static str; 2] = super::Roles::EMPTY_LIST_HELP;
    const HOOKS: &'static KindHooks = &KindHooks {
        defines_permissions: true,
        check_request: check_first_member,
        on_delete: |_, records, key| check_not_last_administrator(records, &key.id),
        ..KindHooks::NONE
    };
    type Spec = UserSpec;
    type Status = ();

    fn admit(
        user: &mut RecordOf<Self>,
        previous: Option<&RecordOf<Self>>,
        view: &ReconcileView<'_>,
    ) -> Result<(), Rejection> {
        let name = &user.id;
        let spec = &user.spec;
        let records = view.records();
        let is_too_long = |text: &String| text.chars().count() > MAX_TEXT_CHARS;
        if is_too_long(&spec.title) || is_too_long(&spec.subject) || spec.roles.len() > MAX_ROLES {
            return Err(Rejection::Invalid(format!(
                "user `{name}` can have a title and a subject of at most {MAX_TEXT_CHARS} characters, and at most {MAX_ROLES} roles"
            )));
        }

        for (project_name, role) in &spec.roles {
            project::check_exists(records, project_name)?;
            if *role == Role::Administrator {
                return Err(Rejection::Invalid(format!(
                    "the administrator role applies to the whole cluster, not to project `{project_name}`: use --administrator"
                )));
            }
        }

        let subject_changed = previous.is_none_or(|previous| previous.spec.subject != spec.subject);
        if subject_changed
            && !spec.subject.is_empty()
            && let Some(other) =
                read_all::<Self>(records).iter().find(|it| it.spec.subject == spec.subject)
        {
            return Err(Rejection::Conflict(format!(
                "user `{}` already has this subject",
                other.id
            )));
        }

        match previous {
            Some(previous) if previous.spec.is_administrator && !spec.is_administrator => {
                check_not_last_administrator(records, name)
            }
            _ => Ok(()),
        }
    }

    fn row(user: &RecordOf<Self>) -> ListRow {
        never_archived_row::<Self>(
            user,
            &user.spec.summary(),
            vec![json!(user.spec.title), json!(user.spec.subject)],
        )
    }
}

/// Rejects the first member of a project while roles are off, unless the request allows it.
fn check_first_member(records: &Records, apply: &ApplyRequest) -> Result<(), String> {
    // `admit` reports an invalid spec.
    let Ok(spec) = serde_json::from_value::<UserSpec>(apply.spec.clone()) else { return Ok(()) };
    if apply.without_roles || !spec.needs_roles(records) {
        return Ok(());
    }
    Err(format!(
        "roles are off, so the jobs of user `{}` could read the cluster's token: an administrator \
         must first run `cluster roles on`, or pass --without-roles to `cluster user` or \
         `cluster team apply`",
        apply.name
    ))
}
