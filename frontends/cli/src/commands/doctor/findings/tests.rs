//! Tests the doctor's findings by injecting one fault at a time into the facts of a healthy
//! cluster.

use api::NodeId;
use client::{ClusterStatus, CoordinatorState, CoordinatorView};
use serde_json::json;

use super::*;

fn host(worker: &str) -> HostFacts {
    HostFacts {
        worker: worker.into(),
        is_root: true,
        isolation: api::protocol::tenant::Isolation { can_confine: true, ..Default::default() },
        disks: vec![Disk { folder: "/var/cohort".into(), free_bytes: 1 << 40 }],
        certificate: Some(Certificate::Valid),
        store_uri: "s3://store/cohort".into(),
        ..HostFacts::default()
    }
}

/// Returns a cluster of three coordinators, led by the first, and the workers `a` and `b`.
fn healthy() -> Facts {
    let contact = |node: u64| Contact {
        address: format!("c{node}:7070"),
        is_public: true,
        node,
        ahead_ms: Some(20),
        http: Some(format!("https://c{node}:7080")),
        hosts: if node == 1 { vec![host(""), host("a"), host("b")] } else { vec![host("")] },
        ..Contact::default()
    };
    let view = |node: u64| CoordinatorView {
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
        coordinators: (1..=3).map(view).collect(),
        origin: String::new(),
    };
    let team = Team {
        is_administrator: true,
        are_roles_on: true,
        are_roles_strict: true,
        users: 2,
        backups: Vec::new(),
        now_ms: 0,
        renewed: Default::default(),
        keys_error: None,
        workers: vec![worker("a"), worker("b")],
    };

    Facts {
        scope: Scope::Cluster,
        own: host(""),
        contacts: (1..=3).map(contact).collect(),
        status: Some(status),
        team: Some(team),
        ..Facts::default()
    }
}

fn team(facts: &mut Facts) -> &mut Team {
    facts.team.as_mut().expect("a team")
}

fn second(facts: &mut Facts) -> &mut HostFacts {
    &mut facts.contacts[0].hosts[2]
}

fn lose(facts: &mut Facts, at: usize) {
    let address = facts.contacts[at].address.clone();
    facts.contacts[at] = Contact { address, error: Some("no answer".into()), ..Contact::default() };
    facts.status.as_mut().expect("a status").coordinators[at].state = CoordinatorState::Down;
}

/// Applies `fault` to a healthy cluster. `expected` lists the status, check and hosts of every
/// finding that did not pass, and the first of those must contain `expected_text`.
#[track_caller]
fn gives(expected: &str, told: &str, fault: impl Fn(&mut Facts)) {
    let mut facts = healthy();
    fault(&mut facts);

    let mut all = judge(&facts);
    assert!(all.iter().all(|it| it.advice.is_empty() == (it.state == Passed)), "{all:#?}");

    all.retain(|it| it.state != Passed);
    let line = |it: &Finding| format!("{} {} [{}]", it.state, it.check, it.hosts.join(", "));
    assert_eq!(Vec::from_iter(all.iter().map(line)).join("; "), expected, "{all:#?}");

    let first = all.first().map(|it| format!("{} {}", it.detail, it.advice)).unwrap_or_default();
    assert!(first.contains(told), "{first}");
}

#[test]
fn a_healthy_cluster_passes_every_check() {
    gives("", "", |_| ());
    let checks = Vec::from_iter(judge(&healthy()).iter().map(|it| it.check.to_string()));
    let expected = "settings certificates addresses store clocks disk python workers buckets";
    assert_eq!(checks.join(" "), expected);
}

#[test]
fn a_renewal_is_finished_when_the_former_token_and_signing_key_are_retired() {
    use renewal::State::{Accepted, Current, Retired};
    let has = |tokens: &'static [renewal::State], keys: &'static [renewal::State]| {
        move |it: &mut Facts| team(it).renewed = [tokens.to_vec(), keys.to_vec()]
    };

    gives("", "", has(&[Current], &[Current]));
    gives("", "", has(&[Retired, Current], &[Retired, Current]));
    gives("warning secrets []", "token retire", has(&[Accepted, Current], &[Retired, Current]));
    gives("warning secrets []", "signing-key retire", has(&[Current], &[Accepted, Current]));
    gives("warning secrets []", "signing-key renew", has(&[Retired, Current], &[Current]));
}

#[test]
fn the_faults_of_a_host_name_it() {
    gives("warning disk [worker b]", "1.0 GiB", |it| second(it).disks[0].free_bytes = 1 << 30);
    gives("failed disk [worker b]", "/var/cohort", |it| second(it).disks[0].free_bytes = 0);
    gives("failed store [worker b]", "store.uri", |it| second(it).store_error = Some("403".into()));
    gives("warning secrets [this host]", "chmod", |it| it.own.open_files.push("token".into()));

    gives("warning certificates [worker b]", "--renew", |it| {
        second(it).certificate = Some(Certificate::Expiring);
    });
    gives("failed certificates [this host]", "[tls]", |it| {
        it.own.certificate = Some(Certificate::Invalid("expired".into()));
    });

    gives("warning python [this host, worker b]", "3.12", |it| {
        it.own.python_problems = vec!["install Python 3.12".into()];
        second(it).python_problems = vec!["install Python 3.12".into()];
    });
}

#[test]
fn clocks_are_compared_with_that_of_the_leader() {
    gives("", "", |it| second(it).ahead_ms = -5_000);
    gives("warning clocks [worker b]", "behind", |it| second(it).ahead_ms = -5_001);
    gives("failed clocks [coordinator 3]", "ahead of", |it| {
        it.contacts[2].ahead_ms = Some(400_000)
    });

    // Only this host is wrong.
    gives("failed clocks [this host]", "behind", |it| {
        it.contacts.iter_mut().for_each(|node| node.ahead_ms = Some(3_600_000));
    });
}

#[test]
fn a_lost_coordinator_is_a_warning_while_there_is_a_majority() {
    gives("warning addresses [c3:7070]", "firewall", |it| lose(it, 2));

    gives("failed addresses [c2:7070, c3:7070]; failed addresses []", "firewall", |it| {
        lose(it, 1);
        lose(it, 2);
        it.team = None;
    });

    gives("warning certificates [c3:7070]", "ca.pem", |it| {
        lose(it, 2);
        it.contacts[2].is_denied = true;
    });
}

#[test]
fn ports_that_others_cannot_use_are_named() {
    let expected = "warning addresses [coordinator 2]";
    gives(expected, "free port", |it| it.contacts[1].http = None);
    gives(expected, "0.0.0.0", |it| it.contacts[1].http = Some("http://127.0.0.1:7080".into()));
    gives(expected, "firewall", |it| it.contacts[1].http_error = Some("timed out".into()));
    gives(expected, "--names", |it| it.contacts[1].http_error = Some("not valid for name".into()));
    gives("warning addresses [worker a]", "data_address", |it| {
        team(it).workers[0].resources.address = Some([127, 0, 0, 1].into());
    });
}

#[test]
fn roles_need_root_and_should_be_strict() {
    gives("failed workers [worker b]", "not root", |it| second(it).is_root = false);
    gives("failed workers [worker b]", "upgrade it", |it| second(it).isolation.can_confine = false);
    gives("warning workers [worker b]", "one project", |it| {
        (second(it).is_root, second(it).isolation.project) = (false, Some("vision".into()));
    });

    gives("warning buckets []", "--strict", |it| team(it).are_roles_strict = false);
    gives("warning buckets []", "roles are off", |it| {
        team(it).are_roles_on = false;
        second(it).is_root = false;
    });
}

#[test]
fn open_buckets_are_named_and_a_listing_that_fails_is_no_empty_one() {
    for (open, error, told) in [
        ("s3://b s3://a", "", "; found s3://a, s3://b claim"),
        ("", "", "; found none claim"),
        ("s3://a", "AccessDenied", "; found s3://a, but cannot list the others: AccessDenied"),
    ] {
        gives("warning buckets []", told, |it| {
            team(it).are_roles_strict = false;
            for contact in &mut it.contacts {
                contact.open_buckets = open.split_whitespace().map(str::to_owned).collect();
                contact.buckets_error = error.into();
            }
        });
    }
}

#[test]
fn what_was_not_examined_does_not_pass_in_silence() {
    gives("warning workers [worker b]", "upgrade", |it| it.contacts[0].hosts.truncate(2));
    gives("warning workers []", "no worker", |it| team(it).workers.clear());
    gives("warning workers [worker a]", "connect", |it| {
        team(it).workers[0].state = WorkerState::Away
    });
    gives("failed workers [worker a]", "no work", |it| {
        team(it).workers[0].state = WorkerState::Unhealthy;
    });

    gives("skipped workers []", "administrators", |it| {
        team(it).is_administrator = false;
        it.contacts.iter_mut().for_each(|node| node.hosts.clear());
    });

    gives(
        "warning settings [this host]; failed store [this host]",
        "`cluster up` creates it",
        |it| {
            let own = HostFacts { store_error: Some("403".into()), ..host("") };
            *it = Facts { lacks_token: true, scope: Scope::Host, own, ..Facts::default() };
        },
    );
    gives("failed store [this host]", "403 correct what this names", |it| {
        let own = HostFacts { store_error: Some("403".into()), ..host("") };
        *it = Facts { scope: Scope::Host, own, ..Facts::default() };
    });

    gives("skipped settings [this host]", "cluster up", |it| *it = Facts::default());
    gives("failed addresses []", "no leader", |it| {
        (it.team, it.team_error) = (None, Some("no leader".into()));
    });
}
