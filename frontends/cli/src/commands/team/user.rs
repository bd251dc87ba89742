//! `cluster user`: users and their roles.

use api::caller::Role;
use api::protocol::command::Precondition;
use api::records::DEFAULT_PROJECT;
use api::{ExitClass, Name};
use clap::{Args, Subcommand};
use client::ClusterClient;
use coordinator_core::kinds::RecordOf;
use coordinator_core::kinds::team::{Project, User, UserSpec};
use serde_json::{Value, json};

use super::{connect_without_project, dash_if_empty, delete_record, first_member};
use crate::args::GlobalArgs;
use crate::error::{CliError, Result};
use crate::output;

/// `cluster user …`.
#[derive(Debug, Subcommand)]
pub enum UserCommand {
    /// Add a user. `cluster key create --user NAME` then creates their first key.
    Add(UserArgs),
    /// Change the roles of a user.
    Set(UserArgs),
    /// List the users.
    List,
    /// Remove a user with their keys and sessions. Everything they created is kept.
    Remove {
        /// The user's name.
        name: String,
    },
}

/// Arguments of `cluster user add` and `cluster user set`.
#[derive(Debug, Args)]
pub struct UserArgs {
    /// The user's name.
    name: Name,
    /// Whether the user may do everything, in all projects.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    administrator: Option<bool>,
    /// The user's role in a project: viewer, member, approver or none. May be repeated.
    #[arg(long, value_name = "PROJECT=ROLE", value_parser = parse_project_role)]
    role: Vec<(Name, Option<Role>)>,
    /// The user's full name or e-mail address.
    #[arg(long, value_name = "TEXT")]
    title: Option<String>,
    /// The user's OpenID Connect identity: the issuer, a space and the subject.
    #[arg(long, value_name = "TEXT")]
    subject: Option<String>,
    /// Leave roles off for the first user who is not an administrator. That user's jobs can then read the cluster's token.
    #[arg(long)]
    without_roles: bool,
}

fn parse_project_role(text: &str) -> Result<(Name, Option<Role>), String> {
    let (project, role) =
        text.split_once('=').ok_or("expected PROJECT=ROLE, such as vision=member")?;
    let role = if role == "none" { None } else { Some(role.parse()?) };
    Ok((project.parse::<Name>().map_err(|error| error.to_string())?, role))
}

impl UserArgs {
    /// Finds the mistakes for which the leader would refuse the user, before roles are turned on.
    async fn check(&self, client: &ClusterClient) -> Result<()> {
        // Other callers see only some projects, and the leader refuses them anyway.
        if !client.whoami().await?.is_administrator {
            return Ok(());
        }

        let projects = client.all_records::<Project>().await?;
        for (project, role) in self.role.iter().filter(|(_, role)| role.is_some()) {
            let name = project.as_str();
            if name != DEFAULT_PROJECT && !projects.iter().any(|it| it.id == name) {
                return Err(CliError::new(ExitClass::NotFound, format!("no project `{name}`"))
                    .with_hint(format!(
                        "`cluster project add {name}` adds it, and `cluster project list` lists the others"
                    )));
            }
            if *role == Some(Role::Administrator) {
                return Err(CliError::usage(format!(
                    "the administrator role applies to the whole cluster, not to project `{name}`: use --administrator"
                )));
            }
        }

        if let Some(subject) = self.subject.as_deref().filter(|it| !it.is_empty()) {
            let users = client.all_records::<User>().await?;
            let other = users.iter().find(|it| it.name != self.name && it.spec.subject == subject);
            if let Some(other) = other {
                let message = format!("user `{}` already has this subject", other.id);
                return Err(CliError::new(ExitClass::Conflict, message));
            }
        }
        Ok(())
    }

    /// Turns roles on if this user is about to be the first who is not an administrator.
    async fn protect_token(&self, global: &GlobalArgs, client: &ClusterClient) -> Result<()> {
        if !self.without_roles
            && first_member::needs_roles(global, client, &self.name, false).await?
        {
            first_member::turn_on_roles(client).await?;
        }
        Ok(())
    }

    fn apply_to(&self, spec: &mut UserSpec) -> Result<()> {
        spec.is_administrator = self.administrator.unwrap_or(spec.is_administrator);
        for (project, role) in &self.role {
            match role {
                Some(role) => drop(spec.roles.insert(project.to_string(), *role)),
                // Fail, or a misspelt project would silently leave the role in place.
                None if spec.roles.remove(project.as_str()).is_none() => {
                    let name = &self.name;
                    let roles = spec.summary();
                    return Err(CliError::usage(format!(
                        "user `{name}` has no role in project `{project}` (found: {roles})"
                    )));
                }
                None => {}
            }
        }

        self.title.iter().for_each(|title| spec.title.clone_from(title));
        self.subject.iter().for_each(|subject| spec.subject.clone_from(subject));
        Ok(())
    }
}

fn user_to_json(user: &RecordOf<User>) -> Value {
    let UserSpec { is_administrator, roles, subject, title, .. } = &user.spec;
    json!({
        "name": user.id, "administrator": is_administrator, "roles": roles, "title": title, "subject": subject,
        "created_ms": user.created_ms,
    })
}

/// Runs a `cluster user` subcommand.
pub async fn execute(global: &GlobalArgs, command: UserCommand) -> Result<()> {
    let client = connect_without_project(global).await?;
    let user = match command {
        UserCommand::Add(args) => {
            let mut spec = UserSpec::default();
            args.apply_to(&mut spec)?;
            args.check(&client).await?;
            // A name that is taken is refused below, and must not turn roles on.
            if !spec.is_administrator && client.record::<User>(args.name.as_str()).await.is_err() {
                args.protect_token(global, &client).await?;
            }
            let expected = Precondition::Absent;
            first_member::apply_user(&client, args.name, &spec, expected, args.without_roles)
                .await?
        }
        UserCommand::Set(args) => {
            args.check(&client).await?;
            // A misspelt name, or a role that cannot be removed, must not turn roles on.
            let mut user = client.record::<User>(args.name.as_str()).await?;
            args.apply_to(&mut user.spec)?;
            if args.administrator == Some(false) {
                args.protect_token(global, &client).await?;
            }
            if args.without_roles {
                let expected = Precondition::Revision(user.revision);
                first_member::apply_user(&client, user.name, &user.spec, expected, true).await?
            } else {
                client
                    .update::<User, CliError>(args.name.as_str(), |user| {
                        args.apply_to(&mut user.spec)
                    })
                    .await?
            }
        }
        UserCommand::Remove { name } => {
            return delete_record::<User>(global, &client, &name, "removed").await;
        }
        UserCommand::List => {
            let users = client.all_records::<User>().await?;
            let format_row = |user: &RecordOf<User>| {
                vec![user.id.clone(), user.spec.summary(), dash_if_empty(user.spec.title.clone())]
            };
            match global.json {
                true => users.iter().for_each(|user| output::print_json(&user_to_json(user))),
                false => output::print_table(
                    &["user", "roles", "title"],
                    users.iter().map(format_row).collect(),
                    "no users yet: `cluster user add NAME --administrator` adds the first one",
                ),
            }
            return Ok(());
        }
    };

    output::print_result(
        global,
        &user_to_json(&user),
        &format!("user `{}`: {}", user.id, user.spec.summary()),
    );
    Ok(())
}
