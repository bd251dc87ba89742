//! Turns roles on for the first user who is not an administrator. Without roles, that user's jobs
//! could read the cluster's token, so the leader would refuse the user.

use api::protocol::command::{ApplyRequest, Precondition};
use api::{ExitClass, Name};
use client::ClusterClient;
use coordinator_core::kinds::team::{User, UserSpec};
use coordinator_core::kinds::{Kind, RecordOf};

use super::{set_roles_enabled, strict};
use crate::args::GlobalArgs;
use crate::error::{CliError, Result};

/// Returns whether roles must be turned on before `member` is stored as a user who is not an
/// administrator. Fails if they must, but cannot be strict. Changes nothing.
pub(super) async fn needs_roles(
    global: &GlobalArgs,
    client: &ClusterClient,
    member: &Name,
    adds_administrator: bool,
) -> Result<bool> {
    // The leader refuses to change users for a caller who is not an administrator.
    let permissions = client.whoami().await?;
    if permissions.are_roles_on || !permissions.is_administrator {
        return Ok(false);
    }
    // An earlier member shows that an administrator chose to go without roles.
    let users = client.all_records::<User>().await?;
    if users.iter().any(|user| !user.spec.is_administrator) {
        return Ok(false);
    }

    let refuse = |cause: &str, remedy: &str| {
        let message = format!(
            "user `{member}` needs roles, or their jobs could read the cluster's token, but {cause}"
        );
        CliError::new(ExitClass::Conflict, message).with_hint(format!(
            "first run {remedy}, or pass --without-roles if you trust this user with the token"
        ))
    };
    if !adds_administrator && users.iter().all(|user| user.name == *member) {
        let remedy = "`cluster user add NAME --administrator`";
        return Err(refuse("roles need another user who is an administrator", remedy));
    }
    let obstacles = strict::find_obstacles(global, client).await?;
    if !obstacles.is_empty() {
        let cause = format!("roles cannot be strict: {}", obstacles.join("; "));
        return Err(refuse(&cause, "`cluster roles on` with --strict or --strict=false"));
    }
    Ok(true)
}

/// Turns on strict roles, after [`needs_roles`] has asked for them.
pub(super) async fn turn_on_roles(client: &ClusterClient) -> Result<()> {
    set_roles_enabled(client, true, true).await?;
    eprintln!(
        "note: roles are now on, and strict, because a user is not an administrator: every request \
         needs a key, a session or the cluster's token"
    );
    Ok(())
}

/// Creates or changes a user. `without_roles` lets them be the first member while roles are off.
pub(super) async fn apply_user(
    client: &ClusterClient,
    name: Name,
    spec: &UserSpec,
    expected: Precondition,
    without_roles: bool,
) -> Result<RecordOf<User>> {
    let request = ApplyRequest::new(User::NAME, name, serde_json::json!(spec));
    Ok(client.apply_request::<User>(ApplyRequest { expected, without_roles, ..request }).await?)
}
