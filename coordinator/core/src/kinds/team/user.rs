//! Users, with their roles.

use std::collections::BTreeMap;

use api::caller::Role;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::{all, project, row};
use crate::decision::Refusal;
use crate::kinds::{Hooks, Kind, RecordOf, Row, View, team};
use crate::records::Records;

/// Longest title and subject.
const TEXT_CHARS_MAX: usize = 1_000;
/// Maximum number of projects in which one user has a role.
const ROLES_MAX: usize = 1_000;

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
    /// Summarizes the roles, such as `member of vision, viewer of speech`.
    pub fn summary(&self) -> String {
        let roles = self.roles.iter().map(|(project, role)| format!("{role} of {project}"));
        let first = self.is_administrator.then(|| Role::Administrator.to_string());
        match Vec::from_iter(first.into_iter().chain(roles)).join(", ") {
            none if none.is_empty() => "no role".to_owned(),
            all => all,
        }
    }
}

/// Refuses to demote or delete the last administrator while roles are enabled.
fn check_others_administer(records: &Records, name: &str) -> Result<(), Refusal> {
    let mut users = all::<User>(records);
    users.retain(|user| user.spec.is_administrator);
    match &users[..] {
        [last] if last.id == name && team::are_on(records) => Err(Refusal::Conflict(format!(
            "`{name}` is the last administrator: first make another one with `cluster user set NAME --administrator`"
        ))),
        _ => Ok(()),
    }
}

impl Kind for User {
    const NAME: &'static str = "user";
    const COLUMNS: &'static [&'static str] = &["title", "subject"];
    const IS_FOR_ADMINISTRATORS: bool = true;
    const FIRST: [&'static str; 2] = super::Roles::FIRST;
    const HOOKS: &'static Hooks = &Hooks {
        is_of_rights: true,
        deleting: |_, records, key| check_others_administer(records, &key.id),
        ..Hooks::NONE
    };
    type Spec = UserSpec;
    type Status = ();

    fn admit(
        user: &mut RecordOf<Self>,
        former: Option<&RecordOf<Self>>,
        view: &View<'_>,
    ) -> Result<(), Refusal> {
        let (name, spec, records) = (&user.id, &user.spec, view.records());
        let is_long = |text: &String| text.chars().count() > TEXT_CHARS_MAX;
        if is_long(&spec.title) || is_long(&spec.subject) || spec.roles.len() > ROLES_MAX {
            return Err(Refusal::Invalid(format!(
                "user `{name}` can have a title and a subject of {TEXT_CHARS_MAX} characters, and {ROLES_MAX} roles"
            )));
        }

        for (own, role) in &spec.roles {
            project::check_exists(records, own)?;
            if *role == Role::Administrator {
                return Err(Refusal::Invalid(format!(
                    "an administrator is one of the whole cluster, not of project `{own}`: use --administrator"
                )));
            }
        }

        let is_new = former.is_none_or(|former| former.spec.subject != spec.subject);
        if is_new
            && !spec.subject.is_empty()
            && let Some(other) =
                all::<Self>(records).iter().find(|it| it.spec.subject == spec.subject)
        {
            return Err(Refusal::Conflict(format!("user `{}` already has this subject", other.id)));
        }

        match former {
            Some(former) if former.spec.is_administrator && !spec.is_administrator => {
                check_others_administer(records, name)
            }
            _ => Ok(()),
        }
    }

    fn row(user: &RecordOf<Self>) -> Row {
        row::<Self>(
            user,
            &user.spec.summary(),
            vec![json!(user.spec.title), json!(user.spec.subject)],
        )
    }
}
