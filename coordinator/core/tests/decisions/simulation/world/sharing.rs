//! Simulates another cluster on the same store. It competes for the names that this cluster claims
//! as ids, and leaves runs that this cluster adopts.

use api::ids::{Generation, Name};
use api::protocol::command::Command;
use api::protocol::stored::StoredRun;
use api::records::Phase;
use api::spec::WorkloadSpec;
use coordinator_core::leader::name_to_claim;
use coordinator_core::ownership::{StoreOwnership, adopted_id};
use coordinator_core::{LeaderInput, Transaction};

use super::World;
use crate::simulation::audit::{CLUSTER_MARKER, ClaimOwner, SharedStore};

const OTHER_CLUSTER_MARKER: &str = "bbbbbbbb00000000";
/// The generation and step of an adopted run's checkpoint.
const ADOPTED_GENERATION: Generation = Generation(3);
const ADOPTED_STEP: u64 = 2;

impl World {
    /// Records whether this cluster was the store's first. From then on, it must claim its ids.
    pub(super) fn share_store(&mut self, is_first_cluster: bool) {
        let ownership = StoreOwnership {
            marker: CLUSTER_MARKER.into(),
            is_first_cluster,
            ..StoreOwnership::default()
        };
        let writes = vec![ownership.to_write()];
        let step = self.harness.commit(Transaction { writes, ..Transaction::default() });

        self.audit.ground_truth.shared_store = Some(SharedStore::new(is_first_cluster));
        self.propose(vec![step], None);
    }

    /// Claims the name of a request's workload before the leader sees the request, as the
    /// coordinator does.
    pub(super) fn claim_name_for(&mut self, command: &Command) {
        if let Some(name) = name_to_claim(&self.harness.records, command) {
            self.claim_name(name);
        }
    }

    pub(super) fn answer_pending_claims(&mut self) {
        for name in std::mem::take(&mut self.store.pending_claims) {
            self.coverage.add("claims for children", 1);
            self.claim_name(name);
        }
    }

    fn claim_name(&mut self, name: Name) {
        let contender = match self.rng.one_in(3) {
            true => ClaimOwner::OtherCluster,
            false => ClaimOwner::ThisCluster,
        };
        // A claim that times out may still have been stored.
        let has_timed_out = self.store.is_down;
        let is_stored = !has_timed_out || self.rng.one_in(2);

        let shared_store = self.audit.ground_truth.shared_store.as_mut().expect("a shared store");
        let owner = is_stored.then(|| shared_store.claim(&name, contender));
        let is_granted = !has_timed_out && owner == Some(ClaimOwner::ThisCluster);

        let outcome = match (is_granted, has_timed_out) {
            (true, _) => "granted",
            (false, true) => "unanswered",
            (false, false) => "refused",
        };
        self.coverage.add(&format!("claims {outcome}"), 1);
        self.append_to_transcript(|| format!("the claim of `{name}` is {outcome}"));

        self.harness.leader.record_claim_result(name, is_granted);
        self.feed(LeaderInput::Committed);
    }

    /// Copies the checkpoint of the other cluster's job to a new id, and asks the leader to queue
    /// the job.
    pub(super) fn adopt_run(&mut self, spec_json: &str) {
        if self.store.is_down {
            return;
        }

        let spec: WorkloadSpec = serde_json::from_str(spec_json).expect("a workload");
        let id = adopted_id(spec.name(), CLUSTER_MARKER, self.steps_started as u64);
        // `true`: the checkpoint is complete.
        let checkpoint = self.store.write_checkpoint(&id, ADOPTED_GENERATION, ADOPTED_STEP, true);

        let run = StoredRun {
            format: StoredRun::FORMAT,
            cluster: OTHER_CLUSTER_MARKER.into(),
            store_uri: "file:///store".into(),
            id,
            name: spec.name().clone(),
            project: "default".into(),
            user: String::new(),
            tags: Default::default(),
            state: Phase::Stopped,
            submitted_ms: 0,
            spec,
            secrets: Default::default(),
            generation: ADOPTED_GENERATION,
            adopted_generation: None,
            oldest_open_generation: ADOPTED_GENERATION,
            checkpoints: vec![checkpoint],
            fingerprint: None,
            provenance: Default::default(),
            datasets: Vec::new(),
            model: None,
            model_secrets: Default::default(),
        };
        self.send_command(Command::QueueAdopted { run: Box::new(run), allow_changed_data: false });
    }
}
