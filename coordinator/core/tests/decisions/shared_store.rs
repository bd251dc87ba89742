//! Simulates clusters that share one store and use the same names. A cluster *claims* a name in the
//! store before using its folder; here claims can be late, lost or unanswered.

use std::collections::BTreeMap;

use api::ids::Name;
use api::protocol::command::{ApplyRequest, Command};
use api::spec::WorkloadSpec;
use coordinator_core::leader::name_to_claim;
use coordinator_core::ownership::{StoreOwnership, adopted_id, has_tag};
use coordinator_core::stored_run::changed_settings;
use coordinator_core::{Effect, LeaderInput, Transaction};
use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::{Rng, SeedableRng};
use serde_json::{Value, json};

use crate::support::LeaderHarness;

/// The identifier of each cluster. Its first eight characters are the tag in the cluster's keys.
const CLUSTER_MARKERS: [&str; 3] = ["aaaaaaaa00000000", "bbbbbbbb00000000", "1234567800000000"];
const LONG_NAME: &str = "a-name-that-is-so-long-that-it-must-be-cut-to-make-an-id-of-it";
const NAMES: [&str; 4] = ["a", "b", "a-7", LONG_NAME];

fn ownership(cluster: usize) -> StoreOwnership {
    StoreOwnership {
        marker: CLUSTER_MARKERS[cluster].into(),
        is_first_cluster: cluster == 0,
        ..StoreOwnership::default()
    }
}

fn command_spec(name: &str) -> Value {
    json!({ "name": name, "argv": ["a"], "ranks": 1 })
}

fn apply_command(kind: &str, name: &str, spec: Value) -> Command {
    Command::Apply(ApplyRequest::new(kind, name.parse().expect("a name"), spec))
}

struct SharedStoreSimulation {
    clusters: Vec<LeaderHarness>,
    /// The cluster that has claimed each name.
    claims: BTreeMap<Name, usize>,
    /// The first cluster that wrote or deleted in each folder.
    folder_owners: BTreeMap<String, usize>,
    rng: ChaCha8Rng,
    /// An injected fault: the store grants every claim.
    grants_all_claims: bool,
}

impl SharedStoreSimulation {
    fn new(seed: u64, grants_all_claims: bool) -> Self {
        let start_cluster = |cluster| {
            let mut harness = LeaderHarness::new();
            harness.commit(Transaction {
                writes: vec![ownership(cluster).to_write()],
                ..Transaction::default()
            });
            harness
        };

        Self {
            clusters: (0..CLUSTER_MARKERS.len()).map(start_cluster).collect(),
            claims: BTreeMap::new(),
            folder_owners: BTreeMap::new(),
            rng: ChaCha8Rng::seed_from_u64(seed),
            grants_all_claims,
        }
    }

    fn random_below(&mut self, bound: usize) -> usize {
        self.rng.next_u32() as usize % bound
    }

    fn claim(&mut self, cluster: usize, name: Name) {
        let owner = *self.claims.entry(name.clone()).or_insert(cluster);
        let has_timed_out = self.random_below(5) == 0;
        let is_granted = self.grants_all_claims || (owner == cluster && !has_timed_out);
        self.clusters[cluster].leader.record_claim_result(name, is_granted);
    }

    fn random_input(&mut self, cluster: usize) -> LeaderInput {
        let name = NAMES[self.random_below(NAMES.len())];
        let kind = ["command", "pipeline-run"][self.random_below(2)].to_owned();
        let start_action = json!({ "start": { "kind": "command", "child": command_spec("step") } });

        let request = match self.random_below(10) {
            0 | 1 => {
                let spec = serde_json::from_value(command_spec(name)).expect("a command");
                Command::Submit { spec }
            }
            2 => Command::Stop { kind, name: name.into() },
            3 => Command::Delete { kind, name: name.into(), when_unused: false },
            4 => apply_command(
                "schedule",
                name,
                json!({ "run": command_spec(name), "cron": "@hourly", "time_zone": "UTC" }),
            ),
            5 => apply_command(
                "pipeline",
                "p",
                json!({ "definition": { "steps": [{ "name": "s", "action": start_action }] } }),
            ),
            6 => apply_command("pipeline-run", "p", json!({ "pipeline": "p" })),
            7 => {
                self.clusters[cluster].fail_over();
                return LeaderInput::Tick;
            }
            _ => {
                for name in self.clusters[cluster].leader.take_claim_requests() {
                    self.claim(cluster, name);
                }
                let harness = &mut self.clusters[cluster];
                harness.now = harness.now.plus(3_600_000);
                return LeaderInput::Tick;
            }
        };

        if let Some(name) = name_to_claim(&self.clusters[cluster].records, &request) {
            self.claim(cluster, name);
        }
        request.into()
    }

    /// Returns a folder that two clusters have used, if there is one.
    fn find_collision(&mut self) -> Option<String> {
        for _ in 0..90 {
            let cluster = self.random_below(CLUSTER_MARKERS.len());
            let input = self.random_input(cluster);
            let harness = &mut self.clusters[cluster];

            let mut folders = Vec::new();
            for effect in
                harness.feed(input, None).into_iter().flat_map(|step| step.decision.effects)
            {
                if let Effect::Delete { workload, model, .. } = effect {
                    folders.push(model.unwrap_or(format!("jobs/{workload}")));
                }
            }
            for (kind, folder) in [("command", "jobs"), ("pipeline-run", "pipelines/p/runs")] {
                folders.extend(
                    harness
                        .records
                        .list_live(kind, "")
                        .map(|(key, _)| format!("{folder}/{}", key.id)),
                );
            }

            for folder in folders {
                if *self.folder_owners.entry(folder.clone()).or_insert(cluster) != cluster {
                    return Some(folder);
                }
            }
        }
        None
    }
}

#[test]
fn no_cluster_writes_or_deletes_in_a_folder_of_another() {
    let mut used_folders = Vec::new();
    for seed in 0..20 {
        let mut simulation = SharedStoreSimulation::new(seed, false);
        assert_eq!(simulation.find_collision(), None, "seed {seed}");
        used_folders.extend(simulation.folder_owners);
    }

    for cluster in 0..CLUSTER_MARKERS.len() {
        let has_used = |prefix: &str| {
            used_folders.iter().any(|(folder, user)| *user == cluster && folder.starts_with(prefix))
        };
        assert!(
            used_folders.contains(&("jobs/a".to_owned(), cluster)),
            "the first use of a name keeps its path"
        );
        assert!(
            has_used("pipelines/p/runs/") && has_used("jobs/p-"),
            "steps start after their claims"
        );
    }
}

#[test]
fn simulation_detects_a_store_without_conditional_writes() {
    // `true` injects the fault: the store grants every claim.
    assert!((0..30).any(|seed| SharedStoreSimulation::new(seed, true).find_collision().is_some()));
}

#[test]
fn shared_folders_are_partitioned_by_cluster_tag() {
    let clusters_allowed_to_delete = |key: &str| {
        Vec::from_iter((0..CLUSTER_MARKERS.len()).filter(|it| ownership(*it).may_delete(key)))
    };
    assert_eq!(clusters_allowed_to_delete("pipelines/p/cache/last/s.json"), [0]);
    assert_eq!(clusters_allowed_to_delete("pipelines/p/cache/clusters/bbbbbbbb/last/s.json"), [1]);
    assert_eq!(clusters_allowed_to_delete(&format!("imported/{}/model.json", "0".repeat(64))), [0]);

    let adopted_run_id = adopted_id(&LONG_NAME.parse().expect("a name"), CLUSTER_MARKERS[1], 7);
    assert!(has_tag(&format!("jobs/{adopted_run_id}/model/g1/model.json"), "bbbbbbbb"));
    // Here `bbbbbbbb` is part of the user's name, and the tag is `12345678`.
    assert!(!has_tag("jobs/a-bbbbbbbb-7-12345678-9/logs/x", "bbbbbbbb"));
}

#[test]
fn only_settings_that_change_the_result_prevent_a_resume() {
    let changes = |key: &str, value: Value| {
        let mut current = command_spec("a");
        current[key] = value;
        let [previous, current] = [command_spec("a"), current]
            .map(|it| serde_json::from_value::<WorkloadSpec>(it).expect("a command"));
        changed_settings(&previous, &current).join("; ")
    };

    assert_eq!(changes("ranks", json!(4)), "");
    assert_eq!(
        changes("environment", json!({ "HF_TOKEN": "new", "DB": "postgres://a:b@c/d" })),
        ""
    );
    assert_eq!(changes("environment", json!({ "LR": "1" })), "environment.LR has changed");
    assert_eq!(changes("argv", json!(["b"])), r#"argv changed from ["a"] to ["b"]"#);
}
