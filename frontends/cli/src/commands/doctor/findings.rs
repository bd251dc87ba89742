//! Turns the facts that `cluster doctor` gathered into findings with advice. This module is pure:
//! it reads no file, socket or clock.

use std::collections::BTreeSet;
use std::time::Duration;

use api::ExitClass;
use api::diagnosis::host::{CertificateState, Disk, EXPIRY_WARNING_DAYS, HostFacts};
use api::display::{format_bytes, format_duration};
use api::protocol::renewal::{self, SecretKind};
use api::records::{WorkerState, WorkerView};
use coordinator_core::Millis;
use serde::Serialize;

use self::CheckStatus::{Failed, Passed, Skipped, Warning};
use super::capabilities::describe_missing;
use super::facts::{CheckScope, ClusterFacts, CoordinatorFacts, DoctorFacts};

/// A disk with less free space counts as full.
const MIN_FREE_BYTES: u64 = 64 << 20;
/// With less free space, a single Python environment may not fit.
const LOW_FREE_BYTES: u64 = 5 << 30;
/// More clock skew than this puts logs and metrics out of order. Less could just be network delay.
const WARNING_SKEW_MS: u64 = 5_000;
/// With more clock skew than this, new certificates and signed requests are rejected.
const MAX_SKEW_MS: u64 = 300_000;
/// The maximum number of open buckets (accessible, but claimed by no project) to name in a finding.
/// The `--bundle` file lists all of them.
const MAX_LISTED_BUCKETS: usize = 50;
const THIS_HOST: &str = "this host";

/// The subject of a finding. Likely causes are ordered before their effects.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum CheckKind {
    Settings,
    Certificates,
    Secrets,
    Addresses,
    Store,
    Clocks,
    Disk,
    Python,
    Capabilities,
    Workers,
    Buckets,
    Backups,
}

/// The result of a check.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum CheckStatus {
    Passed,
    Skipped,
    /// Things work for now, or for most uses.
    Warning,
    Failed,
}

api::impl_display_via_serde!(CheckKind);
api::impl_display_via_serde!(CheckStatus);

impl CheckKind {
    /// Returns the exit class to use if this is the first check that fails.
    pub(super) fn exit_class(self) -> ExitClass {
        match self {
            Self::Settings => ExitClass::Usage,
            Self::Certificates => ExitClass::Denied,
            Self::Addresses | Self::Store => ExitClass::Unavailable,
            _ => ExitClass::Internal,
        }
    }
}

/// One line of the report.
#[derive(Debug, Serialize)]
pub(super) struct Finding {
    pub(super) check: CheckKind,
    pub(super) state: CheckStatus,
    /// The hosts that the finding applies to. Empty if it applies to the whole cluster.
    pub(super) hosts: Vec<String>,
    pub(super) detail: String,
    /// How to fix the problem. Empty if the check passed.
    pub(super) advice: String,
}

/// Runs all checks, and returns the findings sorted by [`CheckKind`].
pub(super) fn run_checks(facts: &DoctorFacts) -> Vec<Finding> {
    let mut collector = FindingCollector::default();
    collector.check_settings(facts);

    let mut hosts = facts.coordinators.iter().flat_map(|it| &it.hosts).chain([&facts.local_host]);
    let store_advice = match hosts.any(|it| !it.store_uri.is_empty() && it.store_error.is_none()) {
        true => {
            "use the same store.uri, credentials and encryption key as the hosts where the store works; a folder store must be shared by all hosts"
        }
        false => "fix the reported problem, or [store] in cluster.toml; see docs/guides/storage.md",
    };
    collector.check_host(THIS_HOST, &facts.local_host, true, store_advice);

    let mut seen_nodes = BTreeSet::new();
    let reachable_nodes =
        facts.coordinators.iter().filter(|it| it.error.is_none() && seen_nodes.insert(it.node));
    let reachable_nodes = Vec::from_iter(reachable_nodes);
    for node_facts in &reachable_nodes {
        for host in &node_facts.hosts {
            collector.check_host(
                &host_label(node_facts, host),
                host,
                !host.worker.is_empty(),
                store_advice,
            );
        }
        collector.check_http_port(node_facts);
    }

    collector.check_capabilities(facts, &reachable_nodes);
    collector.check_store_was_tested(facts);
    collector.check_coordinators(facts);
    collector.check_clocks(facts, &reachable_nodes);
    if let Some(cluster) = &facts.cluster {
        collector.check_workers(cluster, &reachable_nodes);
        collector.check_worker_tokens(cluster, &reachable_nodes);
        collector.check_key_rotation(cluster);
        collector.check_buckets(cluster, &reachable_nodes);
        collector.check_kernels(cluster, &reachable_nodes);
        collector.check_backups(cluster);
    }

    let mut findings = collector.0;
    findings.sort_by_key(|finding| finding.check);
    findings
}

fn coordinator_label(node_facts: &CoordinatorFacts) -> String {
    format!("coordinator {}", node_facts.node)
}

/// Names a host for the report. An empty `host.worker` means the coordinator's own host.
fn host_label(node_facts: &CoordinatorFacts, host: &HostFacts) -> String {
    if host.worker.is_empty() {
        coordinator_label(node_facts)
    } else {
        format!("worker {}", host.worker)
    }
}

#[derive(Default)]
struct FindingCollector(Vec<Finding>);

impl FindingCollector {
    /// Adds a finding. If an identical finding exists, only adds `host` to its hosts. `host` is
    /// empty for cluster-wide findings.
    fn add(
        &mut self,
        check: CheckKind,
        state: CheckStatus,
        host: &str,
        detail: &str,
        advice: &str,
    ) {
        let hosts = Vec::from_iter((!host.is_empty()).then(|| host.to_owned()));
        // Hosts can lack the same capability for different reasons.
        let is_same = |finding: &&mut Finding| {
            (finding.check, finding.detail.as_str()) == (check, detail)
                && (check != CheckKind::Capabilities || finding.advice == advice)
        };
        match self.0.iter_mut().find(is_same) {
            Some(existing) => existing.hosts.extend(hosts),
            None => {
                let detail = detail.to_owned();
                let advice = advice.to_owned();
                self.0.push(Finding { check, state, hosts, detail, advice });
            }
        }
    }

    fn check_settings(&mut self, facts: &DoctorFacts) {
        let (state, detail, advice) = match (&facts.settings_error, facts.scope) {
            (Some(error), _) => (
                Failed,
                error.as_str(),
                "fix this, or select the cluster with --config FILE or --dir FOLDER; no coordinator was contacted",
            ),
            (None, _) if facts.lacks_token => (
                Warning,
                "the file set in cluster.token_file does not exist yet",
                "`cluster up` creates it; for `cluster coordinator` and `cluster worker`, use `cluster certs`",
            ),
            (None, CheckScope::NoCluster) => (
                Skipped,
                "no cluster is configured here, so only this host is checked",
                "start one with `cluster up`, or choose one with `cluster login`, --config FILE or --dir FOLDER",
            ),
            (None, CheckScope::Stopped) => (
                Skipped,
                "the cluster is stopped, so only this host is checked",
                "start it with `cluster up`",
            ),
            (None, CheckScope::Host | CheckScope::Cluster) => (Passed, "valid", ""),
        };
        self.add(CheckKind::Settings, state, THIS_HOST, detail, advice);

        if facts.settings_error.is_none()
            && facts.scope == CheckScope::Host
            && facts.local_host.store_uri.is_empty()
        {
            let detail = "this host has no store of its own, or its folder does not exist yet";
            self.add(
                CheckKind::Store,
                Skipped,
                THIS_HOST,
                detail,
                "check again without --host-only while the cluster runs",
            );
        }
    }

    /// Reports what each worker's host refuses. This host matters only while no cluster runs,
    /// because a worker may start here.
    fn check_capabilities(&mut self, facts: &DoctorFacts, reachable_nodes: &[&CoordinatorFacts]) {
        let are_roles_on = facts.cluster.as_ref().is_some_and(|cluster| cluster.are_roles_on);
        let mut hosts = Vec::new();
        if facts.scope != CheckScope::Cluster {
            hosts.push((THIS_HOST.to_owned(), &facts.local_host));
        }
        for node in reachable_nodes {
            hosts.extend(node.hosts.iter().map(|host| (host_label(node, host), host)));
        }

        for (label, host) in hosts {
            let Some(missing) = &host.missing_capabilities else { continue };
            let problems = describe_missing(missing, are_roles_on);
            if problems.is_empty() {
                let detail = "it allows images, /opt/ml, streamed channels and network isolation";
                self.add(CheckKind::Capabilities, Passed, &label, detail, "");
            }

            let restart = if host.worker.is_empty() { "" } else { ", then restart the worker" };
            for (detail, remedy) in problems {
                let advice = format!("{remedy}{restart}");
                self.add(CheckKind::Capabilities, Warning, &label, &detail, &advice);
            }
        }
    }

    /// Reports if no host tested the store. A `cluster login` client has no direct store access,
    /// and only administrators see the other hosts' results.
    fn check_store_was_tested(&mut self, facts: &DoctorFacts) {
        if facts.cluster.is_some() && self.0.iter().all(|finding| finding.check != CheckKind::Store)
        {
            let advice = "ask an administrator to run `cluster doctor`";
            self.add(CheckKind::Store, Skipped, "", "no host has tested it", advice);
        }
    }

    fn check_host(
        &mut self,
        host_name: &str,
        host: &HostFacts,
        needs_python: bool,
        store_advice: &str,
    ) {
        let renewal_advice = "issue a new certificate with `cluster certs --renew --hosts NAME`, and copy ca.pem with it";
        match &host.certificate {
            None => {}
            Some(CertificateState::Valid) => {
                self.add(CheckKind::Certificates, Passed, host_name, "valid", "")
            }
            Some(CertificateState::Expiring) => {
                let detail = format!("its certificate expires within {EXPIRY_WARNING_DAYS} days");
                self.add(CheckKind::Certificates, Warning, host_name, &detail, renewal_advice);
            }
            Some(CertificateState::Invalid(cause)) => {
                let advice = format!("check the paths in [tls] and the clock; or {renewal_advice}");
                self.add(CheckKind::Certificates, Failed, host_name, cause, &advice);
            }
        }

        for file in &host.world_readable_files {
            let detail = format!("every user of the host can read `{}`", file.display());
            let advice = "run `chmod 600` on it; if it is on a read-only Kubernetes volume, set \
                          `defaultMode: 288` for that volume instead";
            self.add(CheckKind::Secrets, Warning, host_name, &detail, advice);
        }

        let uri = &host.store_uri;
        match &host.store_error {
            Some(cause) => self.add(
                CheckKind::Store,
                Failed,
                host_name,
                &format!("`{uri}` cannot be used: {cause}"),
                store_advice,
            ),
            None if uri.is_empty() => {}
            None => self.add(CheckKind::Store, Passed, host_name, &format!("`{uri}` works"), ""),
        }

        let is_low = |disk: &&Disk| disk.free_bytes < LOW_FREE_BYTES;
        for Disk { folder, free_bytes } in host.disks.iter().filter(is_low) {
            let state = if *free_bytes < MIN_FREE_BYTES { Failed } else { Warning };
            let detail = format!("`{}` has {} free", folder.display(), format_bytes(*free_bytes));
            let advice = "free some space; `cluster cleanup` shows which old runs could be deleted";
            self.add(CheckKind::Disk, state, host_name, &detail, advice);
        }
        if !host.disks.is_empty() && !host.disks.iter().any(|disk| is_low(&disk)) {
            let detail = format!("more than {} free", format_bytes(LOW_FREE_BYTES));
            self.add(CheckKind::Disk, Passed, host_name, &detail, "");
        }

        for problem in &host.python_problems {
            let advice = "do this if jobs need these packages; see docs/guides/python.md";
            self.add(CheckKind::Python, Warning, host_name, problem, advice);
        }
        if needs_python && host.python_problems.is_empty() {
            self.add(
                CheckKind::Python,
                Passed,
                host_name,
                "every feature has a compatible Python",
                "",
            );
        }
    }

    fn check_http_port(&mut self, node_facts: &CoordinatorFacts) {
        let (state, detail, advice) = match (&node_facts.http_url, &node_facts.http_error) {
            (None, _) => (
                Warning,
                "it has no HTTP port for the console, the APIs and endpoints",
                "see its log for the cause; set http.listen to a free port",
            ),
            (Some(url), _) if url.starts_with("http:") && node_facts.is_public => (
                Warning,
                "its HTTP port is on loopback, so browsers on other hosts cannot open the console or notebooks",
                "set http.listen = \"0.0.0.0:7080\", or forward the port with ssh",
            ),
            (_, Some(cause)) if cause.contains("not valid for name") => (
                Warning,
                cause.as_str(),
                "browsers and boto3 reject it: add this name to its certificate with `cluster certs --names`",
            ),
            (_, Some(cause)) => {
                (Warning, cause.as_str(), "open this port in the firewall, or correct http.listen")
            }
            (Some(_), None) => (Passed, "both ports respond", ""),
        };
        self.add(CheckKind::Addresses, state, &coordinator_label(node_facts), detail, advice);
    }

    fn check_coordinators(&mut self, facts: &DoctorFacts) {
        let has_majority = facts.status.as_ref().is_some_and(|it| it.has_majority());
        for CoordinatorFacts { address, error, is_denied, .. } in &facts.coordinators {
            let Some(cause) = error else { continue };
            let (check, advice) = match *is_denied || cause.contains("certificate") {
                true => (
                    CheckKind::Certificates,
                    "use the ca.pem and the token of this cluster, or a key that has not expired",
                ),
                false => (
                    CheckKind::Addresses,
                    "start it, and open its port in the firewall; if it is gone, use `cluster coordinator replace`",
                ),
            };
            self.add(check, if has_majority { Warning } else { Failed }, address, cause, advice);
        }

        let has_response = facts.coordinators.iter().any(|it| it.error.is_none());
        let cause = match &facts.status {
            Some(status) if !has_majority => Some(status.to_string()),
            None if has_response => Some("the coordinators respond too slowly".to_owned()),
            _ => facts.cluster_error.clone(),
        };
        if let Some(cause) = cause {
            let advice =
                "`cluster status` shows which coordinators are down; see their logs for the cause";
            self.add(CheckKind::Addresses, Failed, "", &cause, advice);
        }
    }

    /// Compares all clocks with the leader's, because the leader timestamps the records.
    fn check_clocks(&mut self, facts: &DoctorFacts, reachable_nodes: &[&CoordinatorFacts]) {
        let leader = facts.status.as_ref().and_then(|it| it.leader).map(|node| node.0);
        let reference =
            reachable_nodes.iter().find(|it| Some(it.node) == leader).or(reachable_nodes.first());
        let Some((reference_label, reference_offset)) =
            reference.and_then(|it| Some((coordinator_label(it), it.clock_offset_ms?)))
        else {
            return;
        };

        // All offsets here are relative to this host. A worker's is reported relative to its
        // coordinator.
        let mut clock_offsets = vec![(THIS_HOST.to_owned(), 0)];
        for node_facts in reachable_nodes {
            let Some(offset_ms) = node_facts.clock_offset_ms else { continue };
            clock_offsets.push((coordinator_label(node_facts), offset_ms));
            let workers = node_facts.hosts.iter().filter(|host| !host.worker.is_empty());
            clock_offsets.extend(workers.map(|it| {
                (host_label(node_facts, it), offset_ms.saturating_add(it.clock_offset_ms))
            }));
        }

        for (host, offset_ms) in clock_offsets {
            let skew = offset_ms.abs_diff(reference_offset);
            if skew <= WARNING_SKEW_MS {
                let detail = format!("within {} s of {reference_label}", WARNING_SKEW_MS / 1_000);
                self.add(CheckKind::Clocks, Passed, &host, &detail, "");
                continue;
            }

            let direction = if offset_ms > reference_offset { "ahead of" } else { "behind" };
            let detail = format!(
                "its clock is {} {direction} the clock of {reference_label}",
                format_duration(Duration::from_millis(skew))
            );
            let state = if skew > MAX_SKEW_MS { Failed } else { Warning };
            let advice = "synchronise both clocks, for example with `timedatectl set-ntp true`";
            self.add(CheckKind::Clocks, state, &host, &detail, advice);
        }
    }

    fn check_workers(&mut self, cluster: &ClusterFacts, reachable_nodes: &[&CoordinatorFacts]) {
        if !cluster.is_administrator {
            let detail = "coordinator and worker hosts are checked only for administrators";
            self.add(
                CheckKind::Workers,
                Skipped,
                "",
                detail,
                "ask an administrator to run `cluster doctor`",
            );
        }
        if cluster.workers.is_empty() {
            let advice = "start one with `cluster worker` or `cluster join`";
            self.add(
                CheckKind::Workers,
                Warning,
                "",
                "there is no worker, so nothing can run",
                advice,
            );
        }

        let hosts = BTreeSet::from_iter(cluster.workers.iter().map(|it| &it.host));
        for WorkerView { name, state, reason, resources, .. } in &cluster.workers {
            let label = format!("worker {name}");
            if hosts.len() > 1 && resources.address.is_some_and(|it| it.is_loopback()) {
                let detail =
                    "its ranks listen on loopback, where ranks on other hosts cannot reach them";
                let advice =
                    "set worker.data_address to an address that the other workers can reach";
                self.add(CheckKind::Addresses, Warning, &label, detail, advice);
            }

            let mut reported_hosts = reachable_nodes.iter().flat_map(|node| &node.hosts);
            let worker_host = reported_hosts.find(|host| host.worker == name.as_str());
            let unhealthy_detail = format!("it gets no work: {reason}");
            let restricted_isolation = worker_host
                .map(|host| &host.isolation)
                .filter(|isolation| cluster.are_roles_on && !isolation.serves_all_projects());
            let restriction_detail = restricted_isolation
                .map(|isolation| format!("it {}", isolation.describe_restriction()))
                .unwrap_or_default();
            let is_dedicated =
                restricted_isolation.is_some_and(|isolation| isolation.project.is_some());

            let (state, detail, advice) = match (state, worker_host) {
                (WorkerState::Away, _) => (
                    Warning,
                    "it is not connected",
                    "start it, or check its log to see why it cannot connect",
                ),
                (WorkerState::Unhealthy, _) => (
                    Failed,
                    unhealthy_detail.as_str(),
                    "fix this; the worker rechecks automatically",
                ),
                (_, None) if cluster.is_administrator => (
                    Warning,
                    "it has not sent a host report",
                    "try again, as it may be busy; otherwise upgrade it and the coordinators, or run `cluster doctor --host-only` there",
                ),
                (_, Some(host)) if cluster.are_roles_strict && is_dedicated && !host.is_root => (
                    Warning,
                    "it serves one project and is not root, so the jobs of that project can read the worker and store keys",
                    "run the worker as root, or give it an identity instead of the token, and limit its store access to what that project may use",
                ),
                _ if cluster.are_roles_strict && is_dedicated => {
                    (Passed, restriction_detail.as_str(), "")
                }
                (_, Some(host)) if cluster.are_roles_on && !host.is_root => (
                    Failed,
                    "it is not root, so every job there can read the cluster's token and the files of other projects",
                    "run the worker as root, which gives each project its own user",
                ),
                _ if restricted_isolation.is_some() && !is_dedicated => (
                    if cluster.are_roles_strict { Failed } else { Warning },
                    restriction_detail.as_str(),
                    "with `--strict` it gets no work; see docs/reference/confinement.md",
                ),
                _ => (Passed, "connected", ""),
            };
            self.add(CheckKind::Workers, state, &label, detail, advice);
        }
    }

    /// Warns about workers that hold the cluster token instead of their own identity.
    /// Single-machine clusters are exempt, because the coordinator's token is on the workers' host
    /// anyway.
    fn check_worker_tokens(
        &mut self,
        cluster: &ClusterFacts,
        reachable_nodes: &[&CoordinatorFacts],
    ) {
        if !cluster.are_roles_on || !reachable_nodes.iter().any(|it| it.is_public) {
            return;
        }

        for worker in cluster.workers.iter().filter(|it| it.is_connected && !it.has_identity) {
            let detail =
                "it has the cluster's token, so its host has full access and cannot be revoked";
            let advice = "give it its own identity with `cluster certs --workers`; see docs/guides/workers.md";
            self.add(
                CheckKind::Secrets,
                Warning,
                &format!("worker {}", worker.name),
                detail,
                advice,
            );
        }
    }

    fn check_key_rotation(&mut self, cluster: &ClusterFacts) {
        if let Some(error) = &cluster.keys_error {
            let (detail, advice) =
                error.split_once(": ").unwrap_or((error, "see the leader's log"));
            self.add(CheckKind::Secrets, Failed, "", detail, advice);
        }

        let [token_states, signing_key_states] = &cluster.rotation_states;
        for (secret_kind, states) in
            [(SecretKind::Token, token_states), (SecretKind::SigningKey, signing_key_states)]
        {
            let noun = secret_kind.display_name();
            let command = secret_kind.subcommand_name();
            let mut previous_states =
                states.iter().take_while(|it| **it != renewal::SecretState::Current);
            if previous_states.any(|it| *it == renewal::SecretState::Accepted) {
                let advice = format!(
                    "see what needs it with `cluster {command} list`, then run `cluster {command} retire`"
                );
                let detail = format!("a previous {noun} is still accepted");
                self.add(CheckKind::Secrets, Warning, "", &detail, &advice);
            }
        }

        // The first token doubles as signing key 0, so renewing only the token leaves that secret
        // in use.
        if token_states.len() > 1
            && signing_key_states.first() == Some(&renewal::SecretState::Current)
        {
            let detail = "the first token is also signing key 0, which is in use, so whoever has it can forge users' keys";
            let advice = "run `cluster signing-key renew`, then `cluster signing-key retire`; see docs/guides/renewal.md";
            self.add(CheckKind::Secrets, Warning, "", detail, advice);
        }
    }

    /// Warns about kernels without Landlock, Linux's file system sandbox.
    fn check_kernels(&mut self, cluster: &ClusterFacts, reachable_nodes: &[&CoordinatorFacts]) {
        let lacks_landlock =
            |it: &&&CoordinatorFacts| it.hosts.iter().any(|host| host.lacks_landlock);
        for node_facts in
            reachable_nodes.iter().filter(lacks_landlock).filter(|_| cluster.are_roles_on)
        {
            let detail = "its kernel has no Landlock, so the leader's tasks follow symlinks created while they run";
            let advice = "use Linux 5.13 or later with `landlock` in `lsm=`, or let only people you trust with this host write to project folders";
            self.add(
                CheckKind::Secrets,
                Warning,
                &format!("coordinator {}", node_facts.node),
                detail,
                advice,
            );
        }
    }

    fn check_backups(&mut self, cluster: &ClusterFacts) {
        for (name, is_stopped, status) in &cluster.backups {
            let age_note =
                status.newest_complete().map_or("it has no backup yet".to_owned(), |it| {
                    let age = format_duration(Duration::from_millis(
                        cluster.now_ms.saturating_sub(it.created_ms),
                    ));
                    format!("its newest backup is {age} old")
                });
            let run_command = format!("`cluster backup-schedule run {name}`");
            let (state, detail, advice) = match &status.failure {
                _ if *is_stopped => {
                    (Warning, "is stopped".into(), format!("{run_command} resumes it"))
                }
                Some(cause) => (
                    Failed,
                    format!("has failed: {cause}"),
                    format!("fix this, then {run_command}"),
                ),
                None if status.is_overdue(Millis(cluster.now_ms)) => (
                    Warning,
                    "is still running a backup, although it is time for the next".into(),
                    "check that its location is reachable, or back up less often".into(),
                ),
                None => match status.damage_report() {
                    Some((damage, advice)) => (Warning, format!("runs, but {damage}"), advice),
                    None => (Passed, "runs".into(), String::new()),
                },
            };
            self.add(
                CheckKind::Backups,
                state,
                "",
                &format!("`{name}` {detail}; {age_note}"),
                &advice,
            );
        }
    }

    fn check_buckets(&mut self, cluster: &ClusterFacts, reachable_nodes: &[&CoordinatorFacts]) {
        let open_buckets =
            BTreeSet::from_iter(reachable_nodes.iter().flat_map(|it| &it.open_buckets));
        let mut names =
            Vec::from_iter(open_buckets.iter().take(MAX_LISTED_BUCKETS).map(|it| (*it).clone()));
        names.extend(
            (open_buckets.len() > MAX_LISTED_BUCKETS)
                .then(|| format!("{} more", open_buckets.len() - MAX_LISTED_BUCKETS)),
        );

        let mut summary = match (cluster.is_administrator, names.is_empty()) {
            (false, _) => "run doctor as an administrator to list them".to_owned(),
            (true, true) => "found none".to_owned(),
            (true, false) => format!("found {}", names.join(", ")),
        };
        if let Some(node_facts) = reachable_nodes.iter().find(|it| !it.buckets_error.is_empty()) {
            summary += &format!(", but cannot list the others: {}", node_facts.buckets_error);
        }

        let (state, detail, advice) = match (cluster.are_roles_on, cluster.are_roles_strict) {
            (true, true) => {
                (Passed, "a bucket that no project has claimed is closed".to_owned(), "")
            }
            (true, false) => (
                Warning,
                format!(
                    "members of the project `default` can use every bucket that no project has claimed; {summary}"
                ),
                "claim the buckets in use with `cluster project set NAME --bucket BUCKET`, block \
                 access to backups from earlier releases with `cluster roles close ADDRESS`, then \
                 run `cluster roles on --strict`, which also blocks jobs from the host's loopback \
                 and metadata service, and limits their disk and processes",
            ),
            (false, _) if cluster.user_count > 0 => (
                Warning,
                format!(
                    "there are users, but roles are off, so every job can use every bucket; {summary}"
                ),
                "run `cluster roles on --strict`",
            ),
            (false, _) => (
                Skipped,
                "roles are off, and there are no users".to_owned(),
                "for a team, run `cluster roles on --strict`",
            ),
        };
        self.add(CheckKind::Buckets, state, "", &detail, advice);
    }
}

#[cfg(test)]
mod tests;
