//! Makes the secrets of a task.

use api::protocol::session::{Assignment, TaskSecrets};
use api::records::DEFAULT_PROJECT;
use api::{Secret, TaskId};

use super::credentials::Credential;
use super::identity::Identity;
use super::secrets::derive_secret;
use super::tickets::app_secret;
use crate::SigningKeys;

/// SageMaker's API and analyses pass the region as a secret of no project.
const REGIONS: [&str; 2] = ["AWS_DEFAULT_REGION", "AWS_REGION"];

/// `created_ms`: when the workload was created. `project`: its own, if roles are on. `worker`: see
/// [`api::caller::Caller::worker`].
pub fn task_secrets(
    keys: &SigningKeys,
    task: &TaskId,
    assignment: &Assignment,
    created_ms: u64,
    project: Option<&str>,
    worker: &str,
) -> TaskSecrets {
    let (key, generation) = (keys.current(), assignment.generation());
    let Credential { id, secret } = keys.credential_of_task(task, worker);
    let mut secrets = TaskSecrets { credential_id: id, credential: secret, ..Default::default() };
    let (owner, programs) = match assignment {
        Assignment::Train(_) => (task.workload.to_string(), Vec::new()),
        Assignment::Serve(serve) => {
            // The workloads of an endpoint share it. They are named `NAME` or `NAME--2`, and a long name is cut for the number.
            let name = serve.endpoint.as_str();
            let numbered = name.rsplit_once("--").filter(|(_, it)| it.parse::<u32>().is_ok());
            (
                format!("{:.58}", numbered.map_or(name, |(name, _)| name)),
                serve.model.programs().collect(),
            )
        }
        Assignment::Command(command) => {
            // Its other processes and the fronts must get the same, also after a renewal.
            let lasting = keys.at(created_ms);
            secrets.mpi = derive_secret(&lasting, &format!("mpi {} {generation}", task.workload));
            secrets.app = app_secret(&lasting, &task.workload, generation);
            let own = TaskId { generation, rank: command.rank, ..task.clone() };
            let (user, worker) = (command.user.clone(), worker.to_owned());
            secrets.tracking = Identity { user, task: Some(own), worker }.credentials(&key);
            let served = command.spec.transform.iter().flat_map(|work| work.model.programs());
            (task.workload.to_string(), served.chain([&command.spec]).collect())
        }
    };
    secrets.replicas = derive_secret(&key, &format!("replicas of {owner}"));
    for (name, sealed) in programs.into_iter().flat_map(|program| &program.secrets) {
        if let Some(value) = open_for(project, keys, name, sealed) {
            secrets.variables.insert(TaskSecrets::label(name, sealed), value);
        }
    }
    secrets
}

/// Decrypts a secret of a command. One that the leader has encrypted begins with its project, between two NULs. Any other
/// belongs to the default project. `project`: that of the command, if roles are on.
pub fn open_for(
    project: Option<&str>,
    keys: &SigningKeys,
    name: &str,
    sealed: &str,
) -> Option<Secret> {
    // The key of a webhook is for the leader only.
    let value = keys.open(name, sealed).filter(|_| !name.starts_with("webhook "))?;
    if let Some((own, value)) = value.reveal().strip_prefix('\0').and_then(|it| it.split_once('\0'))
    {
        return project.is_none_or(|it| it == own).then(|| Secret::new(value));
    }
    (REGIONS.contains(&name) || project.is_none_or(|it| it == DEFAULT_PROJECT)).then_some(value)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_secret_that_is_copied_to_another_project_stays_closed() {
        let token = Secret::new("token");
        let keys = SigningKeys::of_token(token.clone());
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
            let opened = open_for(project, &keys, name, &sealed);
            assert_eq!(opened.as_ref().map(Secret::reveal), expected, "{value:?}");
        }
    }
}
