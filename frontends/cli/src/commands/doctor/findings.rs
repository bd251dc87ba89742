//! Turns the facts that `cluster doctor` gathered into findings with advice. This module is pure:
//! it reads no file, socket or clock.

use std::collections::BTreeSet;
use std::time::Duration;

use api::ExitClass;
use api::diagnosis::host::{Certificate, Disk, EXPIRY_DAYS, HostFacts};
use api::protocol::renewal::{self, Subject};
use api::records::{WorkerState, WorkerView};
use api::shown::{bytes, span};
use coordinator_core::Millis;
use serde::Serialize;

use self::State::{Failed, Passed, Skipped, Warning};
use super::facts::{Contact, Facts, Scope, Team};

/// A disk with less free space counts as full.
const FREE_BYTES_MIN: u64 = 64 << 20;
/// With less free space, a single Python environment may not fit.
const FREE_BYTES_LOW: u64 = 5 << 30;
/// More clock skew than this puts logs and metrics out of order. Less could just be network delay.
const SKEW_LOW_MS: u64 = 5_000;
/// With more clock skew than this, new certificates and signed requests are refused.
const SKEW_MAX_MS: u64 = 300_000;
/// The maximum number of open buckets to name in a finding. The bundle lists all of them.
const BUCKETS_MAX: usize = 50;
const OWN: &str = "this host";

/// The subject of a finding. Likely causes are ordered before their effects.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Check {
    Settings,
    Certificates,
    Secrets,
    Addresses,
    Store,
    Clocks,
    Disk,
    Python,
    Workers,
    Buckets,
    Backups,
}

/// The result of a check.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum State {
    Passed,
    Skipped,
    /// Things work for now, or for most uses.
    Warning,
    Failed,
}

api::displayed_as_written!(Check);
api::displayed_as_written!(State);

impl Check {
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
    pub(super) check: Check,
    pub(super) state: State,
    /// The hosts that the finding applies to. Empty if it applies to the whole cluster.
    pub(super) hosts: Vec<String>,
    pub(super) detail: String,
    /// How to fix the problem. Empty if the check passed.
    pub(super) advice: String,
}

/// Runs all checks, and returns the findings sorted by [`CheckKind`].
pub(super) fn judge(facts: &Facts) -> Vec<Finding> {
    let mut report = Report::default();
    report.settings(facts);

    let mut hosts = facts.contacts.iter().flat_map(|it| &it.hosts).chain([&facts.own]);
    let store_advice = match hosts.any(|it| !it.store_uri.is_empty() && it.store_error.is_none()) {
        true => {
            "give this host the store.uri, the credentials and the encryption key of those where it works; a folder must be shared by all"
        }
        false => "correct what this names, or [store] in cluster.toml; see docs/guides/storage.md",
    };
    report.host(OWN, &facts.own, true, store_advice);

    let mut seen = BTreeSet::new();
    let answering = facts.contacts.iter().filter(|it| it.error.is_none() && seen.insert(it.node));
    let answering = Vec::from_iter(answering);
    for contact in &answering {
        for host in &contact.hosts {
            report.host(&name(contact, host), host, !host.worker.is_empty(), store_advice);
        }
        report.http(contact);
    }

    report.untested_store(facts);
    report.coordinators(facts);
    report.clocks(facts, &answering);
    if let Some(team) = &facts.team {
        report.workers(team, &answering);
        report.tokens(team, &answering);
        report.renewals(team);
        report.buckets(team, &answering);
        report.kernels(team, &answering);
        report.backups(team);
    }

    let mut all = report.0;
    all.sort_by_key(|one| one.check);
    all
}

fn coordinator(contact: &Contact) -> String {
    format!("coordinator {}", contact.node)
}

fn name(contact: &Contact, host: &HostFacts) -> String {
    if host.worker.is_empty() { coordinator(contact) } else { format!("worker {}", host.worker) }
}

#[derive(Default)]
struct Report(Vec<Finding>);

impl Report {
    /// Adds a finding, or adds `host` to an identical one. `host` is empty for cluster-wide
    /// findings.
    fn add(&mut self, check: Check, state: State, host: &str, detail: &str, advice: &str) {
        let hosts = Vec::from_iter((!host.is_empty()).then(|| host.to_owned()));
        match self.0.iter_mut().find(|it| it.check == check && it.detail == detail) {
            Some(same) => same.hosts.extend(hosts),
            None => {
                let (detail, advice) = (detail.to_owned(), advice.to_owned());
                self.0.push(Finding { check, state, hosts, detail, advice });
            }
        }
    }

    fn settings(&mut self, facts: &Facts) {
        let (state, detail, advice) = match (&facts.settings_error, facts.scope) {
            (Some(error), _) => (
                Failed,
                error.as_str(),
                "correct this, or choose the cluster with --config FILE or --dir FOLDER; no coordinator was asked",
            ),
            (None, _) if facts.lacks_token => (
                Warning,
                "the file of cluster.token_file does not exist yet",
                "`cluster up` creates it; for `cluster coordinator` and `cluster worker`, use `cluster certs`",
            ),
            (None, Scope::NoCluster) => (
                Skipped,
                "no cluster is known here, so only this host is checked",
                "start one with `cluster up`, or choose one with `cluster login`, --config FILE or --dir FOLDER",
            ),
            (None, Scope::Stopped) => (
                Skipped,
                "the cluster is stopped, so only this host is checked",
                "start it with `cluster up`",
            ),
            (None, Scope::Host | Scope::Cluster) => (Passed, "valid", ""),
        };
        self.add(Check::Settings, state, OWN, detail, advice);

        if facts.settings_error.is_none()
            && facts.scope == Scope::Host
            && facts.own.store_uri.is_empty()
        {
            let detail = "this host has no store of its own, or its folder does not exist yet";
            self.add(
                Check::Store,
                Skipped,
                OWN,
                detail,
                "check again without --host-only while the cluster runs",
            );
        }
    }

    /// Reports if no host tested the store. A `cluster login` client has no direct store access,
    /// and only administrators see the other hosts' results.
    fn untested_store(&mut self, facts: &Facts) {
        if facts.team.is_some() && self.0.iter().all(|one| one.check != Check::Store) {
            let advice = "ask an administrator to run `cluster doctor`";
            self.add(Check::Store, Skipped, "", "no host has tested it", advice);
        }
    }

    fn host(&mut self, name: &str, host: &HostFacts, needs_python: bool, store_advice: &str) {
        let renew =
            "give it a new one with `cluster certs --renew --hosts NAME`, and copy ca.pem with it";
        match &host.certificate {
            None => {}
            Some(Certificate::Valid) => self.add(Check::Certificates, Passed, name, "valid", ""),
            Some(Certificate::Expiring) => {
                let detail = format!("its certificate expires within {EXPIRY_DAYS} days");
                self.add(Check::Certificates, Warning, name, &detail, renew);
            }
            Some(Certificate::Invalid(why)) => {
                let advice = format!("check the paths in [tls] and the clock; or {renew}");
                self.add(Check::Certificates, Failed, name, why, &advice);
            }
        }

        for file in &host.open_files {
            let detail = format!("every user of the host can read `{}`", file.display());
            self.add(Check::Secrets, Warning, name, &detail, "run `chmod 600` on it");
        }

        let uri = &host.store_uri;
        match &host.store_error {
            Some(why) => self.add(
                Check::Store,
                Failed,
                name,
                &format!("`{uri}` cannot be used: {why}"),
                store_advice,
            ),
            None if uri.is_empty() => {}
            None => self.add(Check::Store, Passed, name, &format!("`{uri}` works"), ""),
        }

        let is_low = |disk: &&Disk| disk.free_bytes < FREE_BYTES_LOW;
        for Disk { folder, free_bytes } in host.disks.iter().filter(is_low) {
            let state = if *free_bytes < FREE_BYTES_MIN { Failed } else { Warning };
            let detail = format!("`{}` has {} free", folder.display(), bytes(*free_bytes));
            let advice = "free some space; `cluster cleanup` shows which old runs could be deleted";
            self.add(Check::Disk, state, name, &detail, advice);
        }
        if !host.disks.is_empty() && !host.disks.iter().any(|disk| is_low(&disk)) {
            let detail = format!("more than {} free", bytes(FREE_BYTES_LOW));
            self.add(Check::Disk, Passed, name, &detail, "");
        }

        for problem in &host.python_problems {
            let advice = "do this if jobs are to use these packages; see docs/guides/python.md";
            self.add(Check::Python, Warning, name, problem, advice);
        }
        if needs_python && host.python_problems.is_empty() {
            self.add(Check::Python, Passed, name, "every feature has a Python that fits", "");
        }
    }

    fn http(&mut self, contact: &Contact) {
        let (state, detail, advice) = match (&contact.http, &contact.http_error) {
            (None, _) => (
                Warning,
                "it has no HTTP port for the console, the APIs and endpoints",
                "its log says why; set http.listen to a free port",
            ),
            (Some(url), _) if url.starts_with("http:") && contact.is_public => (
                Warning,
                "its HTTP port is on loopback, so browsers on other hosts cannot open the console or notebooks",
                "set http.listen = \"0.0.0.0:7080\", or forward the port with ssh",
            ),
            (_, Some(why)) if why.contains("not valid for name") => (
                Warning,
                why.as_str(),
                "browsers and boto3 refuse it: add this name to its certificate with `cluster certs --names`",
            ),
            (_, Some(why)) => {
                (Warning, why.as_str(), "open this port in the firewall, or correct http.listen")
            }
            (Some(_), None) => (Passed, "both ports answer", ""),
        };
        self.add(Check::Addresses, state, &coordinator(contact), detail, advice);
    }

    fn coordinators(&mut self, facts: &Facts) {
        let works = facts.status.as_ref().is_some_and(|it| it.has_majority());
        for Contact { address, error, is_denied, .. } in &facts.contacts {
            let Some(why) = error else { continue };
            let (check, advice) = match *is_denied || why.contains("certificate") {
                true => (
                    Check::Certificates,
                    "use the ca.pem and the token of this cluster, or a key that has not expired",
                ),
                false => (
                    Check::Addresses,
                    "start it, and open its port in the firewall; if it is gone, use `cluster coordinator replace`",
                ),
            };
            self.add(check, if works { Warning } else { Failed }, address, why, advice);
        }

        let has_answer = facts.contacts.iter().any(|it| it.error.is_none());
        let why = match &facts.status {
            Some(status) if !works => Some(status.to_string()),
            None if has_answer => Some("the coordinators answer too slowly".to_owned()),
            _ => facts.team_error.clone(),
        };
        if let Some(why) = why {
            let advice = "`cluster status` shows which coordinators are down; their logs say why";
            self.add(Check::Addresses, Failed, "", &why, advice);
        }
    }

    /// Compares all clocks with the leader's, because the leader timestamps the records.
    fn clocks(&mut self, facts: &Facts, answering: &[&Contact]) {
        let leader = facts.status.as_ref().and_then(|it| it.leader).map(|node| node.0);
        let first = answering.iter().find(|it| Some(it.node) == leader).or(answering.first());
        let Some((first, base)) = first.and_then(|it| Some((coordinator(it), it.ahead_ms?))) else {
            return;
        };

        let mut all = vec![(OWN.to_owned(), 0)];
        for contact in answering {
            let Some(ahead) = contact.ahead_ms else { continue };
            all.push((coordinator(contact), ahead));
            let workers = contact.hosts.iter().filter(|host| !host.worker.is_empty());
            all.extend(workers.map(|it| (name(contact, it), ahead.saturating_add(it.ahead_ms))));
        }

        for (host, ahead) in all {
            let skew = ahead.abs_diff(base);
            if skew <= SKEW_LOW_MS {
                let detail = format!("within {} s of {first}", SKEW_LOW_MS / 1_000);
                self.add(Check::Clocks, Passed, &host, &detail, "");
                continue;
            }

            let side = if ahead > base { "ahead of" } else { "behind" };
            let detail = format!(
                "its clock is {} {side} that of {first}",
                span(Duration::from_millis(skew))
            );
            let state = if skew > SKEW_MAX_MS { Failed } else { Warning };
            let advice = "synchronise both clocks, as with `timedatectl set-ntp true`";
            self.add(Check::Clocks, state, &host, &detail, advice);
        }
    }

    fn workers(&mut self, team: &Team, answering: &[&Contact]) {
        if !team.is_administrator {
            let detail =
                "the hosts of coordinators and workers are examined only for administrators";
            self.add(Check::Workers, Skipped, "", detail, "ask one to run `cluster doctor`");
        }
        if team.workers.is_empty() {
            let advice = "start one with `cluster worker` or `cluster join`";
            self.add(Check::Workers, Warning, "", "there is no worker, so nothing can run", advice);
        }

        let hosts = BTreeSet::from_iter(team.workers.iter().map(|it| &it.host));
        for WorkerView { name, state, reason, resources, .. } in &team.workers {
            let shown = format!("worker {name}");
            if hosts.len() > 1 && resources.address.is_some_and(|it| it.is_loopback()) {
                let detail =
                    "its ranks listen on loopback, where those on other hosts cannot reach them";
                let advice = "set worker.data_address to an address that the other workers reach";
                self.add(Check::Addresses, Warning, &shown, detail, advice);
            }

            let mut reported_hosts = answering.iter().flat_map(|node| &node.hosts);
            let worker_host = reported_hosts.find(|host| host.worker == name.as_str());
            let unhealthy = format!("it gets no work: {reason}");
            let isolation = worker_host
                .map(|host| &host.isolation)
                .filter(|isolation| team.are_roles_on && !isolation.serves_all());
            let limit = isolation.map(|isolation| format!("it {}", isolation.limit())).unwrap_or_default();
            let is_dedicated = isolation.is_some_and(|isolation| isolation.project.is_some());

            let (state, detail, advice) = match (state, worker_host) {
                (WorkerState::Away, _) => (
                    Warning,
                    "it is not connected",
                    "start it, or read in its log why it cannot connect",
                ),
                (WorkerState::Unhealthy, _) => (
                    Failed,
                    unhealthy.as_str(),
                    "mend this; the worker repeats its check by itself",
                ),
                (_, None) if team.is_administrator => (
                    Warning,
                    "it has not reported on its host",
                    "try again, as it may be busy; else upgrade it and the coordinators, or run `cluster doctor --host-only` there",
                ),
                (_, Some(host)) if team.are_roles_strict && is_dedicated && !host.is_root => (
                    Warning,
                    "it serves one project and is not root, so the jobs of that project can read its keys and those of the store",
                    "run the worker as root, or give it an identity instead of the token, and no more of the store than that project may have",
                ),
                _ if team.are_roles_strict && is_dedicated => (Passed, limit.as_str(), ""),
                (_, Some(host)) if team.are_roles_on && !host.is_root => (
                    Failed,
                    "it is not root, so every job there can read the cluster's token and the files of other projects",
                    "run the worker as root, which gives each project a user of its own",
                ),
                _ if isolation.is_some() && !is_dedicated => (
                    if team.are_roles_strict { Failed } else { Warning },
                    limit.as_str(),
                    "with `--strict` it gets no work; see docs/reference/confinement.md",
                ),
                _ => (Passed, "connected", ""),
            };
            self.add(Check::Workers, state, &shown, detail, advice);
        }
    }

    /// Warns about workers that hold the cluster token instead of their own identity.
    /// Single-machine clusters are exempt, because the coordinator's token is on the workers' host
    /// anyway.
    fn tokens(&mut self, team: &Team, answering: &[&Contact]) {
        if !team.are_roles_on || !answering.iter().any(|it| it.is_public) {
            return;
        }

        for worker in team.workers.iter().filter(|it| it.attached && !it.has_identity) {
            let detail =
                "it has the cluster's token, so its host can do everything, and cannot be revoked";
            let advice = "give it its own identity with `cluster certs --workers`; see docs/guides/workers.md";
            self.add(Check::Secrets, Warning, &format!("worker {}", worker.name), detail, advice);
        }
    }

    fn renewals(&mut self, team: &Team) {
        if let Some(error) = &team.keys_error {
            let (detail, advice) =
                error.split_once(": ").unwrap_or((error, "see the leader's log"));
            self.add(Check::Secrets, Failed, "", detail, advice);
        }

        let [tokens, keys] = &team.renewed;
        for (subject, states) in [(Subject::Token, tokens), (Subject::SigningKey, keys)] {
            let (noun, command) = (subject.noun(), subject.command());
            let mut former = states.iter().take_while(|it| **it != renewal::State::Current);
            if former.any(|it| *it == renewal::State::Accepted) {
                let advice = format!(
                    "see what needs it with `cluster {command} list`, then run `cluster {command} retire`"
                );
                let detail = format!("a former {noun} is still accepted");
                self.add(Check::Secrets, Warning, "", &detail, &advice);
            }
        }

        if tokens.len() > 1 && keys.first() == Some(&renewal::State::Current) {
            let detail = "the first token is also signing key 0, which is in use, so whoever has it can forge users' keys";
            let advice = "run `cluster signing-key renew`, then `cluster signing-key retire`; see docs/guides/renewal.md";
            self.add(Check::Secrets, Warning, "", detail, advice);
        }
    }

    fn kernels(&mut self, team: &Team, answering: &[&Contact]) {
        let lacks = |it: &&&Contact| it.hosts.iter().any(|host| host.lacks_landlock);
        for contact in answering.iter().filter(lacks).filter(|_| team.are_roles_on) {
            let detail = "its kernel has no Landlock, so the leader's tasks follow a link that appears while they run";
            let advice = "use Linux 5.13 or later with `landlock` in `lsm=`, or let only people whom you trust with this host write to the folders of projects";
            self.add(
                Check::Secrets,
                Warning,
                &format!("coordinator {}", contact.node),
                detail,
                advice,
            );
        }
    }

    fn backups(&mut self, team: &Team) {
        for (name, is_stopped, status) in &team.backups {
            let newest = status.newest().map_or("it has no backup yet".to_owned(), |it| {
                let age = span(Duration::from_millis(team.now_ms.saturating_sub(it.created_ms)));
                format!("its newest backup is {age} old")
            });
            let again = format!("`cluster backup-schedule run {name}`");
            let (state, detail, advice) = match &status.failure {
                _ if *is_stopped => (Warning, "is stopped".into(), format!("{again} continues it")),
                Some(why) => {
                    (Failed, format!("has failed: {why}"), format!("correct this, then {again}"))
                }
                None if status.is_overdue(Millis(team.now_ms)) => (
                    Warning,
                    "still makes a backup, although it is time for the next".into(),
                    "see whether its place answers, or choose fewer times".into(),
                ),
                None => match status.damage() {
                    Some((found, advice)) => (Warning, format!("runs, but {found}"), advice),
                    None => (Passed, "runs".into(), String::new()),
                },
            };
            self.add(Check::Backups, state, "", &format!("`{name}` {detail}; {newest}"), &advice);
        }
    }

    fn buckets(&mut self, team: &Team, answering: &[&Contact]) {
        let open = BTreeSet::from_iter(answering.iter().flat_map(|it| &it.open_buckets));
        let mut names = Vec::from_iter(open.iter().take(BUCKETS_MAX).map(|it| (*it).clone()));
        names.extend(
            (open.len() > BUCKETS_MAX).then(|| format!("{} more", open.len() - BUCKETS_MAX)),
        );

        let mut found = match (team.is_administrator, names.is_empty()) {
            (false, _) => "an administrator's doctor names them".to_owned(),
            (true, true) => "found none".to_owned(),
            (true, false) => format!("found {}", names.join(", ")),
        };
        if let Some(contact) = answering.iter().find(|it| !it.buckets_error.is_empty()) {
            found += &format!(", but cannot list the others: {}", contact.buckets_error);
        }

        let (state, detail, advice) = match (team.are_roles_on, team.are_roles_strict) {
            (true, true) => {
                (Passed, "a bucket that no project has claimed is closed".to_owned(), "")
            }
            (true, false) => (
                Warning,
                format!(
                    "members of the project `default` can use every bucket that no project has claimed; {found}"
                ),
                "claim those in use with `cluster project set NAME --bucket BUCKET`, close backups of earlier releases with \
                 `cluster roles close ADDRESS`, then run `cluster roles on --strict`, which also keeps jobs from the \
                 host's loopback and metadata service, and limits their disk and processes",
            ),
            (false, _) if team.users > 0 => (
                Warning,
                format!(
                    "there are users, but roles are off, so every job can use every bucket; {found}"
                ),
                "run `cluster roles on --strict`",
            ),
            (false, _) => (
                Skipped,
                "roles are off, and there are no users".to_owned(),
                "for a team, run `cluster roles on --strict`",
            ),
        };
        self.add(Check::Buckets, state, "", &detail, advice);
    }
}

#[cfg(test)]
mod tests;
