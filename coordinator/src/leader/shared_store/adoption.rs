//! Adopts another cluster's run: checks that the owning cluster is dead, claims the run, copies its
//! state to a new id, and queues it.
//!
//! The original is only read, so nothing is lost if its cluster comes back. The client repeats its
//! request to see the progress. A new leader restarts the adoption.

use std::collections::BTreeMap;
use std::sync::Arc;

use api::caller::Caller;
use api::config::StoreSection;
use api::protocol::command::Command;
use api::protocol::events::CheckpointInfo;
use api::protocol::stored::{ADOPTED_FROM_TAG, AdoptProgress, AdoptRequest, StoredRun};
use api::{Generation, Name, WorkloadSpec, lock};
use checkpoint::{copy_checkpoint, find_complete};
use coordinator_core::ownership::{adopted_id, tag_from_marker};
use coordinator_core::store_move::StoreBase;
use coordinator_core::{RecordKey, Records, stored_run};
use store::ownership::{self, Heartbeat};
use store::{FileTree, Store, StoreError, keys, with_retries};
use tonic::{Code, Status};
use tracing::warn;

use super::adoption_claims::AdoptionClaim;
use super::progress::ProgressSender;
use super::{checkpoint_pages, search};
use crate::leader::changed_data;
use crate::leader::leadership::LeaderHandle;

/// One request to adopt a run, with the handles needed to execute it.
pub(crate) struct RunAdoption {
    pub(crate) store: Store,
    pub(crate) store_config: StoreSection,
    pub(crate) records: Arc<Records>,
    pub(crate) leadership: LeaderHandle,
    pub(crate) caller: Caller,
    pub(crate) request_id: String,
    pub(crate) request: AdoptRequest,
}

impl RunAdoption {
    /// Starts the adoption unless it has already started, and returns its progress.
    pub(crate) fn start_or_poll(self) -> Result<AdoptProgress, Status> {
        let adoptions = Arc::clone(&self.leadership.adoptions);
        let mut progress_by_request = lock(&adoptions.by_request_id);
        if let Some(progress) = progress_by_request.get(&self.request_id) {
            return progress.borrow().clone();
        }

        let progress = ProgressSender::new(Ok(AdoptProgress::Reading));
        progress_by_request.insert(self.request_id.clone(), progress.clone());
        let term_ended = self.leadership.term_ended.clone();
        tokio::spawn(term_ended.run_until_cancelled_owned(async move {
            let result = self.run(&progress).await;
            progress.send_modify(|state| *state = result);
        }));
        Ok(AdoptProgress::Reading)
    }

    async fn run(&self, progress: &ProgressSender) -> Result<AdoptProgress, Status> {
        let store_base = StoreBase::from_records(&self.records)
            .ok_or_else(|| self.cannot_resume_error("the cluster is stopped"))?;
        let original = self.read_original(&store_base).await?;

        if let Some(id) = self.id_adopted_by_previous_leader() {
            let step = original.step();
            let generation = original.generation;
            return Ok(AdoptProgress::Done { id, generation, step, warnings: Vec::new() });
        }
        self.check_spec(&original)?;
        self.check_data(&original).await?;

        // The marker identifies this cluster. Another cluster may still be running the original.
        if !original.state.is_terminal() && original.cluster != store_base.marker {
            progress.send_modify(|state| *state = Ok(AdoptProgress::Watching));
            self.check_owner_is_dead(&original).await?;
        }

        let mut claim = self.claim(&store_base).await?;
        let id = claim.copy_id.clone();
        let work = self.copy_and_queue(original, &id, progress);
        let result = claim.renew_during(&self.store, work).await;

        let release_result = match result.as_ref().map_err(Status::code).err() {
            None => claim.finish(&self.store).await,
            // The run's record may have been committed despite this error. The next leader decides.
            Some(Code::Unavailable) => Ok(()),
            Some(_) => claim.abandon(&self.store).await,
        };
        if let Err(error) = release_result {
            warn!(%error, "cannot clean up after the adoption as `{id}`; the next leader will");
        }
        result
    }

    /// Reads the run's description with all of its checkpoints.
    async fn read_original(&self, store_base: &StoreBase) -> Result<StoredRun, Status> {
        let key = keys::run_description(&self.request.name, &self.request.id);
        let description = search::read_without_pages(&self.store, &key, &store_base.uri).await;
        let (mut run, last_page) = description.map_err(|error| self.cannot_resume_error(error))?;

        let folder = checkpoint_pages::folder(&run);
        match checkpoint_pages::read_into(&self.store, &folder, last_page, &mut run.checkpoints)
            .await
        {
            Ok(()) => {}
            Err(error @ (StoreError::Corrupt { .. } | StoreError::NotFound { .. })) => {
                if !self.request.allow_lost_checkpoints {
                    return Err(self.cannot_resume_error(format!(
                        "the list of its oldest checkpoints is unreadable: {error}; restore that \
                         file, or use `cluster resume` with --allow-lost-checkpoints"
                    )));
                }
            }
            Err(error) => return Err(self.cannot_resume_error(error)),
        }
        run.checkpoints.sort_by_key(|checkpoint| checkpoint.step);
        Ok(run)
    }

    /// Fails if a command would continue on changed data. Only administrators adopt runs, so the
    /// data are read without a project's restrictions.
    async fn check_data(&self, original: &StoredRun) -> Result<(), Status> {
        if self.request.allow_changed_data || !matches!(original.spec, WorkloadSpec::Command(_)) {
            return Ok(());
        }
        let changes = store::find_data_changes(
            &original.spec,
            &original.datasets,
            &self.request.spec,
            &self.store_config,
        );
        changed_data::require_unchanged(&self.request.name, changes.await)
    }

    /// Takes the next claim on the run, unless an earlier adoption is still copying or training it.
    async fn claim(&self, store_base: &StoreBase) -> Result<AdoptionClaim, Status> {
        let to_status = |error: StoreError| self.cannot_resume_error(error);
        let AdoptRequest { name, id: original_id, .. } = &self.request;
        let copy_id = self.choose_id(&store_base.marker).await.map_err(to_status)?;
        lock(&self.leadership.adoptions.copy_ids).insert(copy_id.clone());

        let mut number = 0;
        loop {
            let earlier_claim = AdoptionClaim::find(&self.store, original_id, number).await;
            if let Some(earlier_claim) = earlier_claim.map_err(to_status)? {
                self.check_inactive(&earlier_claim, store_base).await?;
                number += 1;
                continue;
            }

            let claim = AdoptionClaim::new(name, original_id, number, &store_base.marker, &copy_id);
            if claim.create(&self.store).await.map_err(to_status)? {
                return Ok(claim);
            }
        }
    }

    /// Fails if an earlier adoption is in progress, or another cluster is training its copy.
    async fn check_inactive(
        &self,
        claim: &AdoptionClaim,
        store_base: &StoreBase,
    ) -> Result<(), Status> {
        let is_in_progress = claim.is_in_progress(&self.store).await;
        if is_in_progress.map_err(|error| self.cannot_resume_error(error))? {
            return Err(self.cannot_resume_error(format!(
                "cluster {} is adopting it as `{}`: follow it there, or stop it there first",
                tag_from_marker(&claim.cluster),
                claim.copy_id
            )));
        }

        let key = keys::run_description(&self.request.name, &claim.copy_id);
        let copy = match search::read_without_pages(&self.store, &key, &store_base.uri).await {
            Ok((copy, _)) => copy,
            Err(error) if error.is_not_found() => return Ok(()),
            Err(error) => return Err(self.cannot_resume_error(error)),
        };
        if !copy.state.is_terminal() && copy.cluster != store_base.marker {
            self.check_owner_is_dead(&copy).await?;
        }
        Ok(())
    }

    fn cannot_resume_error(&self, cause: impl std::fmt::Display) -> Status {
        Status::failed_precondition(format!("cannot resume `{}`: {cause}", self.request.name))
    }

    fn id_adopted_by_previous_leader(&self) -> Option<Name> {
        let record = self.records.request_subject(&self.request_id)?;
        record.id.parse().ok().filter(|_| record.kind == self.request.spec.kind())
    }

    fn check_spec(&self, original: &StoredRun) -> Result<(), Status> {
        let kind = original.spec.kind();
        if self.request.spec.kind() != kind {
            return Err(self.cannot_resume_error(format!("the stored run is a {kind}")));
        }

        if let WorkloadSpec::Job(job) = &self.request.spec
            && let Some((limit, step)) = job.stop.max_steps.zip(original.step())
            && limit < step.0
        {
            let cause =
                format!("it has trained {} steps already, and stop.max_steps is {limit}", step.0);
            return Err(self.cannot_resume_error(cause));
        }
        Ok(())
    }

    async fn check_owner_is_dead(&self, original: &StoredRun) -> Result<(), Status> {
        let is_alive = Heartbeat::is_alive(&self.store, &original.cluster).await;
        if is_alive.map_err(|error| self.cannot_resume_error(error))? {
            return Err(self.cannot_resume_error(format!(
                "another cluster ({}) is still training it: stop it there first",
                tag_from_marker(&original.cluster)
            )));
        }
        Ok(())
    }

    async fn choose_id(&self, cluster_marker: &str) -> Result<Name, StoreError> {
        loop {
            let number = {
                let mut last_number = lock(&self.leadership.adoptions.last_number);
                *last_number = self.records.applied_index().max(*last_number + 1);
                *last_number
            };
            let id = adopted_id(&self.request.name, cluster_marker, number);
            // A previous leader may have started a copy with this id.
            if !ownership::has_files(&self.store, &id).await? {
                return Ok(id);
            }
        }
    }

    async fn copy_and_queue(
        &self,
        mut run: StoredRun,
        id: &Name,
        progress: &ProgressSender,
    ) -> Result<AdoptProgress, Status> {
        let copy_result = copy_state(&self.store, &mut run, id, progress).await;
        let warnings = copy_result.map_err(|error| self.cannot_resume_error(error))?;

        run.tags.insert(ADOPTED_FROM_TAG.to_owned(), run.id.to_string());
        run.id = id.clone();
        run.spec = self.request.spec.clone();
        let final_progress = AdoptProgress::Done {
            id: id.clone(),
            generation: run.generation,
            step: run.step(),
            warnings,
        };

        let command = Command::QueueAdopted {
            run: Box::new(run),
            allow_changed_data: self.request.allow_changed_data,
        };
        self.leadership.request(self.caller.clone(), command, self.request_id.clone()).await?;

        // Once the claim is finished, only the description tells other clusters about the copy.
        let key = RecordKey::new(self.request.spec.kind(), id.as_str());
        self.leadership.descriptions.mark_changed(vec![key.clone()]);
        self.leadership.descriptions.flush(Some(&key)).await;
        Ok(final_progress)
    }
}

/// Returns the checkpoints from which a run can resume, oldest first. Also searches the store,
/// because the run's description may lack the newest ones.
async fn usable_checkpoints(
    store: &Store,
    run: &StoredRun,
) -> Result<Vec<CheckpointInfo>, StoreError> {
    let mut by_step = BTreeMap::new();
    for checkpoint in find_complete(store, &run.id, None).await? {
        // A generation is one formation of the run's group of ranks. A checkpoint that the run does
        // not list is valid only if it comes from `oldest_open_generation` or later.
        if checkpoint.generation >= run.oldest_open_generation && Some(checkpoint.step) > run.step()
        {
            by_step.insert(checkpoint.step, checkpoint);
        }
    }
    Ok(run.checkpoints.iter().cloned().chain(by_step.into_values()).collect())
}

/// Copies a run's checkpoints, kept inputs and saved files to `id`, and points `run` at the copies.
/// Returns warnings.
async fn copy_state(
    store: &Store,
    run: &mut StoredRun,
    id: &Name,
    progress: &ProgressSender,
) -> Result<Vec<String>, StoreError> {
    let checkpoints = usable_checkpoints(store, run).await?;
    let files = FileTree::load_saved(store, &run.id).await?;
    let copy_count =
        if stored_run::keeps_old_checkpoints(&run.spec) { checkpoints.len() } else { 1 };

    let checkpoint_bytes: u64 = checkpoints.iter().rev().take(copy_count).map(|it| it.bytes).sum();
    let total = checkpoint_bytes + files.total_bytes();
    progress.send_modify(|state| *state = Ok(AdoptProgress::Copying { bytes: 0, total }));
    let report_copied_bytes = |copied_bytes: u64| {
        progress.send_modify(|state| {
            if let Ok(AdoptProgress::Copying { bytes, .. }) = state {
                *bytes += copied_bytes;
            }
        });
    };

    copy_if_present(store, &keys::tokenizer(&run.id), &keys::tokenizer(id)).await?;
    copy_if_present(store, &keys::data_files(&run.id), &keys::data_files(id)).await?;

    let mut warnings = Vec::new();
    let mut first_corruption = None;
    run.checkpoints.clear();
    for checkpoint in checkpoints.iter().rev() {
        if run.checkpoints.len() == copy_count {
            break;
        }
        match copy_checkpoint(store, checkpoint, id, &report_copied_bytes).await {
            Ok(copy) => run.checkpoints.insert(0, copy),
            Err(error @ (StoreError::Corrupt { .. } | StoreError::NotFound { .. })) => {
                warnings
                    .push(format!("skipped the checkpoint at step {}: {error}", checkpoint.step.0));
                first_corruption.get_or_insert(error);
            }
            Err(error) => return Err(error),
        }
        run.generation = run.generation.max(checkpoint.generation);
    }

    // A run that had checkpoints must not restart from scratch.
    if let Some(error) = first_corruption.filter(|_| run.checkpoints.is_empty()) {
        return Err(error);
    }

    if run.checkpoints.is_empty()
        && files.subtree(store::SAVED_CHECKPOINTS).files().next().is_none()
    {
        warnings.push("the store has no checkpoint of this run".to_owned());
    }
    if !files.entries.is_empty() {
        run.generation = run.generation.max(Generation(1));
        files.copy_saved(store, id, run.generation, &report_copied_bytes).await?;
    }
    Ok(warnings)
}

async fn copy_if_present(store: &Store, from: &str, to: &str) -> Result<(), StoreError> {
    let json = match with_retries(|| store.get(from)).await {
        Err(error) if error.is_not_found() => return Ok(()),
        result => result?,
    };
    store.put(to, json).await
}
