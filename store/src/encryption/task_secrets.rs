//! Derives and decrypts the secrets that a task receives when it starts.

use api::protocol::session::{Assignment, TaskSecrets};
use api::records::DEFAULT_PROJECT;
use api::{Secret, TaskId};

use super::credentials::Credential;
use super::identity::TrackingIdentity;
use super::secrets::derive_secret;
use super::tickets::app_secret;
use crate::SigningKeys;

/// Every project may decrypt these variables, because the SageMaker API and analysis jobs pass the
/// region as a secret that belongs to no project.
const REGION_VARIABLES: [&str; 2] = ["AWS_DEFAULT_REGION", "AWS_REGION"];

/// Builds a task's secrets. `created_ms` is the workload's creation time, and `project` is its
/// project if roles are enabled. For `worker`, see [`api::caller::Caller::worker`].
pub fn build_task_secrets(
    keys: &SigningKeys,
    task: &TaskId,
    assignment: &Assignment,
    created_ms: u64,
    project: Option<&str>,
    worker: &str,
) -> TaskSecrets {
    let key = keys.current_key();
    let generation = assignment.generation();
    let Credential { id, secret } = keys.task_credential(task, worker);
    let mut secrets = TaskSecrets { credential_id: id, credential: secret, ..Default::default() };

    let (replica_group, programs) = match assignment {
        Assignment::Train(_) => (task.workload.to_string(), Vec::new()),
        Assignment::Serve(serve) => {
            // All workloads of an endpoint share the replica secret, so derive it from their common
            // name. They are named `NAME` or, for example, `NAME--2`. A long name is truncated to
            // fit the suffix, so only the first 58 characters are used.
            let name = serve.endpoint.as_str();
            let name_and_suffix =
                name.rsplit_once("--").filter(|(_, it)| it.parse::<u32>().is_ok());
            (
                format!("{:.58}", name_and_suffix.map_or(name, |(name, _)| name)),
                serve.model.programs().collect(),
            )
        }
        Assignment::Command(command) => {
            // The command's other processes and the frontends must derive the same secrets, even
            // after a key rotation.
            let stable_key = keys.key_at(created_ms);
            secrets.mpi =
                derive_secret(&stable_key, &format!("mpi {} {generation}", task.workload));
            secrets.app = app_secret(&stable_key, &task.workload, generation);
            secrets.snapshots =
                derive_secret(&stable_key, &format!("snapshots {} {created_ms}", task.workload));

            let current_task = TaskId { generation, rank: command.rank, ..task.clone() };
            let user = command.user.clone();
            let worker = worker.to_owned();
            secrets.tracking =
                TrackingIdentity { user, task: Some(current_task), worker }.credentials(&key);

            let model_programs =
                command.spec.transform.iter().flat_map(|transform| transform.model.programs());
            (task.workload.to_string(), model_programs.chain([&command.spec]).collect())
        }
    };

    secrets.replicas = derive_secret(&key, &format!("replicas of {replica_group}"));
    for (name, sealed) in programs.into_iter().flat_map(|program| &program.secrets) {
        if let Some(value) = decrypt_for_project(project, keys, name, sealed) {
            secrets.variables.insert(TaskSecrets::variable_key(name, sealed), value);
        }
    }
    secrets
}

/// Decrypts a command's secret if `project` may use it. `project` is `None` when roles are
/// disabled.
///
/// A secret encrypted by the leader starts with its project's name between two NULs. Any other
/// secret belongs to the default project.
pub fn decrypt_for_project(
    project: Option<&str>,
    keys: &SigningKeys,
    name: &str,
    sealed: &str,
) -> Option<Secret> {
    // Webhook keys are for the leader only.
    let value = keys.decrypt_secret(name, sealed).filter(|_| !name.starts_with("webhook "))?;
    if let Some((owner_project, value)) =
        value.reveal().strip_prefix('\0').and_then(|it| it.split_once('\0'))
    {
        return project.is_none_or(|it| it == owner_project).then(|| Secret::new(value));
    }
    (REGION_VARIABLES.contains(&name) || project.is_none_or(|it| it == DEFAULT_PROJECT))
        .then_some(value)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secret_copied_to_another_project_is_not_decrypted() {
        let token = Secret::new("token");
        let keys = SigningKeys::from_token(token.clone());
        for (name, value, project, expected) in [
            ("A", "\0b\0x", Some("b"), Some("x")),
            ("A", "\0b\0x", Some("a"), None),
            ("A", "\0b\0x", None, Some("x")),
            ("A", "x", Some("a"), None),
            ("A", "x", Some("default"), Some("x")),
            ("A", "x", None, Some("x")),
            ("AWS_REGION", "x", Some("a"), Some("x")),
            ("webhook http://host", "x", Some("a"), None),
        ] {
            let sealed = crate::seal_secret(&token, name, &Secret::new(value)).expect("sealed");
            let decrypted = decrypt_for_project(project, &keys, name, &sealed);
            assert_eq!(decrypted.as_ref().map(Secret::reveal), expected, "{value:?}");
        }
    }
}
