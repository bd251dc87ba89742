//! Checks that the workers can confine tasks, before roles become strict.

use api::diagnosis::host::HostFacts;
use api::{Address, ExitClass};
use client::ClusterClient;

use crate::args::GlobalArgs;
use crate::context::ClusterAccess;
use crate::error::{CliError, Result};

/// Fails if strict roles would leave a connected worker without work.
pub(super) async fn check_workers(global: &GlobalArgs, client: &ClusterClient) -> Result<()> {
    // The leader refuses the change for other users, who cannot see the hosts' reports either.
    let permissions = client.whoami().await?;
    if permissions.are_roles_strict || !permissions.is_administrator {
        return Ok(());
    }

    let obstacles = find_obstacles(global, client).await?;
    if obstacles.is_empty() {
        return Ok(());
    }

    let message = format!("roles cannot be strict: {}", obstacles.join("; "));
    Err(CliError::new(ExitClass::Conflict, message).with_hint(
        "pass --strict to go without such workers, or --strict=false to accept that jobs can reach \
         other projects' files, the host's loopback and cloud metadata",
    ))
}

/// Names each connected worker that strict roles would leave without work, with the reason.
pub(super) async fn find_obstacles(
    global: &GlobalArgs,
    client: &ClusterClient,
) -> Result<Vec<String>> {
    let workers = client.workers().await?;
    let hosts = host_reports(global, client).await?;
    let connected_workers = workers.iter().filter(|worker| worker.is_connected);
    Ok(connected_workers.filter_map(|worker| find_obstacle(worker.name.as_str(), &hosts)).collect())
}

/// Asks every coordinator, because only the one that a worker is connected to has its report.
async fn host_reports(global: &GlobalArgs, client: &ClusterClient) -> Result<Vec<HostFacts>> {
    let (access, _) = ClusterAccess::find(global)?;
    let token = access.token()?;
    let mut addresses: Vec<Address> = access.coordinators.clone();
    for member in &client.status().await?.coordinators {
        if let Ok(address) = member.address.parse::<Address>()
            && !addresses.contains(&address)
        {
            addresses.push(address);
        }
    }

    let mut hosts: Vec<HostFacts> = Vec::new();
    for address in &addresses {
        let coordinator = ClusterClient::new(std::slice::from_ref(address), &access.tls, &token)?;
        // A coordinator that is down has no workers.
        if let Ok(reply) = coordinator.host_diagnostics().await {
            let reports = reply.hosts_json.iter();
            hosts.extend(reports.filter_map(|it| serde_json::from_slice::<HostFacts>(it).ok()));
        }
    }
    Ok(hosts)
}

/// Says why a worker would get no work with strict roles.
fn find_obstacle(worker: &str, hosts: &[HostFacts]) -> Option<String> {
    let Some(host) = hosts.iter().find(|host| host.worker == worker) else {
        return Some(format!("`{worker}` has not said whether it can confine tasks: try again"));
    };
    let isolation = &host.isolation;
    let gets_no_work = !isolation.can_confine && isolation.project.is_none();
    gets_no_work.then(|| format!("`{worker}` {}", isolation.describe_restriction()))
}

#[cfg(test)]
mod tests {
    use api::protocol::tenant::IsolationSupport;

    use super::*;

    #[test]
    fn a_worker_must_confine_tasks_or_serve_one_project() {
        let host = |worker: &str, can_confine: bool, project: Option<&str>| HostFacts {
            worker: worker.into(),
            isolation: IsolationSupport {
                can_confine,
                unsupported_reason: "it is not root".into(),
                project: project.map(str::to_owned),
            },
            ..HostFacts::default()
        };
        let hosts =
            [host("root", true, None), host("own", false, Some("a")), host("plain", false, None)];

        assert_eq!(find_obstacle("root", &hosts), None);
        assert_eq!(find_obstacle("own", &hosts), None);
        assert!(find_obstacle("plain", &hosts).is_some_and(|it| it.contains("it is not root")));
        assert!(find_obstacle("silent", &hosts).is_some());
    }
}
