//! Tests the doctor's findings by injecting one fault at a time into the facts of a healthy
//! cluster.

use api::NodeId;
use client::{ClusterStatus, CoordinatorState, CoordinatorView};
use serde_json::json;

use super::*;

/// Returns the host of `worker`. Pass "" for a coordinator's host or the local host.
fn healthy_host(worker: &str) -> HostFacts {
    HostFacts {
        worker: worker.into(),
        is_root: true,
        isolation: api::protocol::tenant::IsolationSupport {
            can_confine: true,
            ..Default::default()
        },
        disks: vec![Disk { folder: "/var/cohort".into(), free_bytes: 1 << 40 }],
        certificate: Some(CertificateState::Valid),
        store_uri: "s3://store/cohort".into(),
        ..HostFacts::default()
    }
}

/// Returns a cluster of three coordinators, led by the first, and the workers `a` and `b`.
fn healthy_cluster() -> DoctorFacts {
    let coordinator = |node: u64| CoordinatorFacts {
        address: format!("c{node}:7070"),
        is_public: true,
        node,
        clock_offset_ms: Some(20),
        http_url: Some(format!("https://c{node}:7080")),
        hosts: if node == 1 {
            vec![healthy_host(""), healthy_host("a"), healthy_host("b")]
        } else {
            vec![healthy_host("")]
        },
        ..CoordinatorFacts::default()
    };
    let coordinator_view = |node: u64| CoordinatorView {
        node: NodeId(node),
        address: format!("c{node}:7070"),
        state: if node == 1 { CoordinatorState::Leader } else { CoordinatorState::Follower },
        http: None,
    };
    let worker = |name: &str| {
        let view = json!({
            "name": name, "host": name, "slots": 1, "used": 0, "attached": true, "lease_ms": 1, "tasks": [],
            "has_identity": true,
        });
        serde_json::from_value::<WorkerView>(view).expect("a worker")
    };

    let status = ClusterStatus {
        leader: Some(NodeId(1)),
        term: 1,
        commit_index: 1,
        applied_index: 1,
        coordinators: (1..=3).map(coordinator_view).collect(),
        restored_from: String::new(),
    };
    let cluster = ClusterFacts {
        is_administrator: true,
        are_roles_on: true,
        are_roles_strict: true,
        user_count: 2,
        backups: Vec::new(),
        now_ms: 0,
        rotation_states: Default::default(),
        keys_error: None,
        workers: vec![worker("a"), worker("b")],
    };

    DoctorFacts {
        scope: CheckScope::Cluster,
        local_host: healthy_host(""),
        coordinators: (1..=3).map(coordinator).collect(),
        status: Some(status),
        cluster: Some(cluster),
        ..DoctorFacts::default()
    }
}

fn cluster_facts(facts: &mut DoctorFacts) -> &mut ClusterFacts {
    facts.cluster.as_mut().expect("a team")
}

fn worker_b(facts: &mut DoctorFacts) -> &mut HostFacts {
    &mut facts.coordinators[0].hosts[2]
}

fn take_down_coordinator(facts: &mut DoctorFacts, index: usize) {
    let address = facts.coordinators[index].address.clone();
    facts.coordinators[index] = CoordinatorFacts {
        address,
        error: Some("no answer".into()),
        ..CoordinatorFacts::default()
    };
    facts.status.as_mut().expect("a status").coordinators[index].state = CoordinatorState::Down;
}

/// Applies `inject_fault` to a healthy cluster, and checks the findings that did not pass.
/// `expected` lists each as "STATUS CHECK [HOSTS]". The detail and advice of the first must contain
/// `expected_text`.
#[track_caller]
fn assert_findings(expected: &str, expected_text: &str, inject_fault: impl Fn(&mut DoctorFacts)) {
    let mut facts = healthy_cluster();
    inject_fault(&mut facts);

    let mut findings = run_checks(&facts);
    assert!(
        findings.iter().all(|finding| finding.advice.is_empty() == (finding.state == Passed)),
        "{findings:#?}"
    );

    findings.retain(|finding| finding.state != Passed);
    let summarize = |finding: &Finding| {
        format!("{} {} [{}]", finding.state, finding.check, finding.hosts.join(", "))
    };
    assert_eq!(
        Vec::from_iter(findings.iter().map(summarize)).join("; "),
        expected,
        "{findings:#?}"
    );

    let first_text = findings
        .first()
        .map(|finding| format!("{} {}", finding.detail, finding.advice))
        .unwrap_or_default();
    assert!(first_text.contains(expected_text), "{first_text}");
}

#[test]
fn a_healthy_cluster_passes_every_check() {
    assert_findings("", "", |_| ());
    let checks = Vec::from_iter(
        run_checks(&healthy_cluster()).iter().map(|finding| finding.check.to_string()),
    );
    let expected = "settings certificates addresses store clocks disk python workers buckets";
    assert_eq!(checks.join(" "), expected);
}

#[test]
fn rotation_warns_until_previous_token_and_key_are_retired() {
    use renewal::SecretState::{Accepted, Current, Retired};
    let with_states = |tokens: &'static [renewal::SecretState],
                       keys: &'static [renewal::SecretState]| {
        move |facts: &mut DoctorFacts| {
            cluster_facts(facts).rotation_states = [tokens.to_vec(), keys.to_vec()]
        }
    };

    assert_findings("", "", with_states(&[Current], &[Current]));
    assert_findings("", "", with_states(&[Retired, Current], &[Retired, Current]));
    assert_findings(
        "warning secrets []",
        "token retire",
        with_states(&[Accepted, Current], &[Retired, Current]),
    );
    assert_findings(
        "warning secrets []",
        "signing-key retire",
        with_states(&[Current], &[Accepted, Current]),
    );
    assert_findings(
        "warning secrets []",
        "signing-key renew",
        with_states(&[Retired, Current], &[Current]),
    );
}

#[test]
fn host_findings_name_the_host() {
    assert_findings("warning disk [worker b]", "1.0 GiB", |facts| {
        worker_b(facts).disks[0].free_bytes = 1 << 30
    });
    assert_findings("failed disk [worker b]", "/var/cohort", |facts| {
        worker_b(facts).disks[0].free_bytes = 0
    });
    assert_findings("failed store [worker b]", "store.uri", |facts| {
        worker_b(facts).store_error = Some("403".into())
    });
    assert_findings("warning secrets [this host]", "chmod", |facts| {
        facts.local_host.world_readable_files.push("token".into())
    });

    assert_findings("warning certificates [worker b]", "--renew", |facts| {
        worker_b(facts).certificate = Some(CertificateState::Expiring);
    });
    assert_findings("failed certificates [this host]", "[tls]", |facts| {
        facts.local_host.certificate = Some(CertificateState::Invalid("expired".into()));
    });

    assert_findings("warning python [this host, worker b]", "3.12", |facts| {
        facts.local_host.python_problems = vec!["install Python 3.12".into()];
        worker_b(facts).python_problems = vec!["install Python 3.12".into()];
    });
}

#[test]
fn clocks_are_compared_with_the_leader() {
    assert_findings("", "", |facts| worker_b(facts).clock_offset_ms = -5_000);
    assert_findings("warning clocks [worker b]", "behind", |facts| {
        worker_b(facts).clock_offset_ms = -5_001
    });
    assert_findings("failed clocks [coordinator 3]", "ahead of", |facts| {
        facts.coordinators[2].clock_offset_ms = Some(400_000)
    });

    // All coordinators agree with each other, so this host's clock is the wrong one.
    assert_findings("failed clocks [this host]", "behind", |facts| {
        facts.coordinators.iter_mut().for_each(|node| node.clock_offset_ms = Some(3_600_000));
    });
}

#[test]
fn a_lost_coordinator_is_a_warning_while_there_is_a_majority() {
    assert_findings("warning addresses [c3:7070]", "firewall", |facts| {
        take_down_coordinator(facts, 2)
    });

    assert_findings(
        "failed addresses [c2:7070, c3:7070]; failed addresses []",
        "firewall",
        |facts| {
            take_down_coordinator(facts, 1);
            take_down_coordinator(facts, 2);
            facts.cluster = None;
        },
    );

    assert_findings("warning certificates [c3:7070]", "ca.pem", |facts| {
        take_down_coordinator(facts, 2);
        facts.coordinators[2].is_denied = true;
    });
}

#[test]
fn unreachable_ports_are_reported() {
    let expected = "warning addresses [coordinator 2]";
    assert_findings(expected, "free port", |facts| facts.coordinators[1].http_url = None);
    assert_findings(expected, "0.0.0.0", |facts| {
        facts.coordinators[1].http_url = Some("http://127.0.0.1:7080".into())
    });
    assert_findings(expected, "firewall", |facts| {
        facts.coordinators[1].http_error = Some("timed out".into())
    });
    assert_findings(expected, "--names", |facts| {
        facts.coordinators[1].http_error = Some("not valid for name".into())
    });
    assert_findings("warning addresses [worker a]", "data_address", |facts| {
        cluster_facts(facts).workers[0].resources.address = Some([127, 0, 0, 1].into());
    });
}

#[test]
fn missing_capabilities_are_reported_with_each_hosts_remedy() {
    let lacks = |capability: &str, remedy: &str| {
        let missing = json!([{ "capability": capability, "error": "EPERM", "remedy": remedy }]);
        Some(serde_json::from_value(missing).expect("capabilities"))
    };

    assert_findings(
        "warning capabilities [worker a]; warning capabilities [worker b]",
        "and a training job's /opt/ml is at another path load a profile, then restart the worker",
        |facts| {
            facts.coordinators[0].hosts[1].missing_capabilities = lacks("mounts", "load a profile");
            worker_b(facts).missing_capabilities = lacks("mounts", "set a sysctl");
        },
    );
    // The cluster runs nothing on the host of a client.
    assert_findings("", "", |facts| {
        facts.local_host.missing_capabilities = lacks("mounts", "load a profile");
        worker_b(facts).missing_capabilities = Some(Vec::new());
    });
}

#[test]
fn roles_need_root_and_should_be_strict() {
    assert_findings("failed workers [worker b]", "not root", |facts| {
        worker_b(facts).is_root = false
    });
    assert_findings("failed workers [worker b]", "because it has no Landlock", |facts| {
        let isolation = &mut worker_b(facts).isolation;
        isolation.can_confine = false;
        isolation.unsupported_reason = "it has no Landlock".into();
    });
    assert_findings("warning workers [worker b]", "one project", |facts| {
        (worker_b(facts).is_root, worker_b(facts).isolation.project) =
            (false, Some("vision".into()));
    });

    assert_findings("warning buckets []", "--strict", |facts| {
        cluster_facts(facts).are_roles_strict = false
    });
    assert_findings("warning buckets []", "roles are off", |facts| {
        cluster_facts(facts).are_roles_on = false;
        worker_b(facts).is_root = false;
    });
}

#[test]
fn open_buckets_and_listing_errors_are_reported() {
    // "claim" is the first word of the advice, which follows the detail.
    for (open_buckets, error, expected_text) in [
        ("s3://b s3://a", "", "; found s3://a, s3://b claim"),
        ("", "", "; found none claim"),
        ("s3://a", "AccessDenied", "; found s3://a, but cannot list the others: AccessDenied"),
    ] {
        assert_findings("warning buckets []", expected_text, |facts| {
            cluster_facts(facts).are_roles_strict = false;
            for coordinator in &mut facts.coordinators {
                coordinator.open_buckets =
                    open_buckets.split_whitespace().map(str::to_owned).collect();
                coordinator.buckets_error = error.into();
            }
        });
    }
}

#[test]
fn unchecked_components_do_not_pass_silently() {
    assert_findings("warning workers [worker b]", "upgrade", |facts| {
        facts.coordinators[0].hosts.truncate(2)
    });
    assert_findings("warning workers []", "no worker", |facts| {
        cluster_facts(facts).workers.clear()
    });
    assert_findings("warning workers [worker a]", "connect", |facts| {
        cluster_facts(facts).workers[0].state = WorkerState::Away
    });
    assert_findings("failed workers [worker a]", "no work", |facts| {
        cluster_facts(facts).workers[0].state = WorkerState::Unhealthy;
    });

    assert_findings("skipped workers []", "administrators", |facts| {
        cluster_facts(facts).is_administrator = false;
        facts.coordinators.iter_mut().for_each(|node| node.hosts.clear());
    });

    assert_findings(
        "warning settings [this host]; failed store [this host]",
        "`cluster up` creates it",
        |facts| {
            let local_host = HostFacts { store_error: Some("403".into()), ..healthy_host("") };
            *facts = DoctorFacts {
                lacks_token: true,
                scope: CheckScope::Host,
                local_host,
                ..DoctorFacts::default()
            };
        },
    );
    assert_findings("failed store [this host]", "403 fix the reported problem", |facts| {
        let local_host = HostFacts { store_error: Some("403".into()), ..healthy_host("") };
        *facts = DoctorFacts { scope: CheckScope::Host, local_host, ..DoctorFacts::default() };
    });

    assert_findings("skipped settings [this host]", "cluster up", |facts| {
        *facts = DoctorFacts::default()
    });
    assert_findings("failed addresses []", "no leader", |facts| {
        facts.cluster = None;
        facts.cluster_error = Some("no leader".into());
    });
}
