//! Simulates clusters that share one store and use the same names. A cluster *claims* a name in the
//! store before using its folder; here claims can be late, lost or unanswered.

use std::collections::BTreeMap;

use api::ids::Name;
use api::protocol::command::{Apply, Command};
use api::spec::Spec;
use coordinator_core::leader::name_to_claim;
use coordinator_core::ownership::{Ownership, adopted_id, has_tag};
use coordinator_core::stored_run::changed_settings;
use coordinator_core::{Effect, Input, Transaction};
use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::{Rng, SeedableRng};
use serde_json::{Value, json};

use crate::support::Shell;

const MARKS: [&str; 3] = ["aaaaaaaa00000000", "bbbbbbbb00000000", "1234567800000000"];
const LONG_NAME: &str = "a-name-that-is-so-long-that-it-must-be-cut-to-make-an-id-of-it";
const NAMES: [&str; 4] = ["a", "b", "a-7", LONG_NAME];

fn ownership(cluster: usize) -> Ownership {
    Ownership { mark: MARKS[cluster].into(), is_first: cluster == 0, ..Ownership::default() }
}

fn command(name: &str) -> Value {
    json!({ "name": name, "argv": ["a"], "ranks": 1 })
}

fn apply(kind: &str, name: &str, spec: Value) -> Command {
    Command::Apply(Apply::new(kind, name.parse().expect("a name"), spec))
}

struct World {
    clusters: Vec<Shell>,
    /// The cluster that has claimed each name.
    claims: BTreeMap<Name, usize>,
    /// The first cluster that wrote or deleted in each folder.
    users: BTreeMap<String, usize>,
    random: ChaCha8Rng,
    /// An injected fault: the store grants every claim.
    grants_all: bool,
}

impl World {
    fn new(seed: u64, grants_all: bool) -> Self {
        let start = |cluster| {
            let mut shell = Shell::new();
            shell.commit(Transaction {
                writes: vec![ownership(cluster).write()],
                ..Transaction::default()
            });
            shell
        };

        Self {
            clusters: (0..MARKS.len()).map(start).collect(),
            claims: BTreeMap::new(),
            users: BTreeMap::new(),
            random: ChaCha8Rng::seed_from_u64(seed),
            grants_all,
        }
    }

    fn below(&mut self, bound: usize) -> usize {
        self.random.next_u32() as usize % bound
    }

    fn claim(&mut self, cluster: usize, name: Name) {
        let owner = *self.claims.entry(name.clone()).or_insert(cluster);
        let has_timed_out = self.below(5) == 0;
        let is_granted = self.grants_all || (owner == cluster && !has_timed_out);
        self.clusters[cluster].leader.answer_claim(name, is_granted);
    }

    fn random_input(&mut self, cluster: usize) -> Input {
        let name = NAMES[self.below(NAMES.len())];
        let kind = ["command", "pipeline-run"][self.below(2)].to_owned();
        let start = json!({ "start": { "kind": "command", "child": command("step") } });

        let request = match self.below(10) {
            0 | 1 => {
                let spec = serde_json::from_value(command(name)).expect("a command");
                Command::Submit { owner: String::new(), spec }
            }
            2 => Command::Stop { kind, name: name.into() },
            3 => Command::Delete { kind, name: name.into(), when_unused: false },
            4 => apply(
                "schedule",
                name,
                json!({ "run": command(name), "cron": "@hourly", "time_zone": "UTC" }),
            ),
            5 => apply(
                "pipeline",
                "p",
                json!({ "definition": { "steps": [{ "name": "s", "action": start }] } }),
            ),
            6 => apply("pipeline-run", "p", json!({ "pipeline": "p" })),
            7 => {
                self.clusters[cluster].new_leader();
                return Input::Tick;
            }
            _ => {
                for name in self.clusters[cluster].leader.take_claim_requests() {
                    self.claim(cluster, name);
                }
                let shell = &mut self.clusters[cluster];
                shell.now = shell.now.plus(3_600_000);
                return Input::Tick;
            }
        };

        if let Some(name) = name_to_claim(&self.clusters[cluster].records, &request) {
            self.claim(cluster, name);
        }
        request.into()
    }

    /// Returns a folder that two clusters have used, if there is one.
    fn run(&mut self) -> Option<String> {
        for _ in 0..90 {
            let cluster = self.below(MARKS.len());
            let input = self.random_input(cluster);
            let shell = &mut self.clusters[cluster];

            let mut folders = Vec::new();
            for effect in shell.feed(input, None).into_iter().flat_map(|step| step.decision.effects)
            {
                if let Effect::Delete { workload, model, .. } = effect {
                    folders.push(model.unwrap_or(format!("jobs/{workload}")));
                }
            }
            for (kind, folder) in [("command", "jobs"), ("pipeline-run", "pipelines/p/runs")] {
                folders.extend(
                    shell.records.live(kind, "").map(|(key, _)| format!("{folder}/{}", key.id)),
                );
            }

            for folder in folders {
                if *self.users.entry(folder.clone()).or_insert(cluster) != cluster {
                    return Some(folder);
                }
            }
        }
        None
    }
}

#[test]
fn no_cluster_writes_or_deletes_in_a_folder_of_another() {
    let mut used = Vec::new();
    for seed in 0..20 {
        let mut world = World::new(seed, false);
        assert_eq!(world.run(), None, "seed {seed}");
        used.extend(world.users);
    }

    for cluster in 0..MARKS.len() {
        let has_used = |start: &str| {
            used.iter().any(|(folder, user)| *user == cluster && folder.starts_with(start))
        };
        assert!(
            used.contains(&("jobs/a".to_owned(), cluster)),
            "the first use of a name keeps its path"
        );
        assert!(
            has_used("pipelines/p/runs/") && has_used("jobs/p-"),
            "steps start after their claims"
        );
    }
}

#[test]
fn a_store_without_conditional_writes_is_noticed() {
    assert!((0..30).any(|seed| World::new(seed, true).run().is_some()));
}

#[test]
fn shared_folders_are_divided_by_the_tag() {
    let deleters =
        |key: &str| Vec::from_iter((0..MARKS.len()).filter(|it| ownership(*it).may_delete(key)));
    assert_eq!(deleters("pipelines/p/cache/last/s.json"), [0]);
    assert_eq!(deleters("pipelines/p/cache/clusters/bbbbbbbb/last/s.json"), [1]);
    assert_eq!(deleters(&format!("imported/{}/model.json", "0".repeat(64))), [0]);

    let adopted = adopted_id(&LONG_NAME.parse().expect("a name"), MARKS[1], 7);
    assert!(has_tag(&format!("jobs/{adopted}/model/g1/model.json"), "bbbbbbbb"));
    assert!(!has_tag("jobs/a-bbbbbbbb-7-12345678-9/logs/x", "bbbbbbbb"));
}

#[test]
fn only_settings_that_change_the_result_prevent_a_resume() {
    let changes = |key: &str, value: Value| {
        let mut now = command("a");
        now[key] = value;
        let [before, now] =
            [command("a"), now].map(|it| serde_json::from_value::<Spec>(it).expect("a command"));
        changed_settings(&before, &now).join("; ")
    };

    assert_eq!(changes("ranks", json!(4)), "");
    assert_eq!(
        changes("environment", json!({ "HF_TOKEN": "new", "DB": "postgres://a:b@c/d" })),
        ""
    );
    assert_eq!(changes("environment", json!({ "LR": "1" })), "environment.LR has changed");
    assert_eq!(changes("argv", json!(["b"])), r#"argv was ["a"], and is ["b"] now"#);
}
