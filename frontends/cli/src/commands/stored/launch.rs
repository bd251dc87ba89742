//! Starts a job or command. With `--resume`, an earlier run with the same name is continued, or
//! left alone if it succeeded. That run may belong to this cluster, or be a *stored run* that
//! another cluster left in the store.

use std::time::Duration;

use api::protocol::events::ModelFact;
use api::protocol::stored::{RunFilter, StoredRun};
use api::records::{Phase, Workload};
use api::tracking::Dataset;
use api::{ExitClass, Generation, JobSpec, Name, Spec};
use client::{ClientError, ClusterClient};
use coordinator_core::stored_run;
use serde_json::json;
use store::keys::MODEL_WEIGHTS;

use super::adopt::{Launched, adopt};
use super::{data, lookup};
use crate::args::Global;
use crate::context::Access;
use crate::error::{CliError, Result};
use crate::output;
use crate::signals::Signals;
use crate::waiting::announce;

/// How long a submission may be delayed by looking for an unfinished run to mention.
const HINT_WAIT: Duration = Duration::from_secs(3);

/// A connection to the cluster on which runs are started.
pub struct Launcher<'a> {
    pub global: &'a Global,
    pub access: &'a Access,
    pub client: &'a ClusterClient,
}

impl Launcher<'_> {
    /// Submits or continues a run. If the run has already succeeded, prints its result and returns
    /// `None`.
    ///
    /// A caller that catches signals passes them as `signals`, so that they still exit the process
    /// during a resume's long waits.
    pub async fn launch(
        &self,
        spec: Spec,
        resume: bool,
        signals: Option<&mut Signals>,
    ) -> Result<Option<Launched>> {
        if !resume {
            let hint = tokio::time::timeout(HINT_WAIT, self.unfinished_run_hint(&spec)).await;
            let launched = self.submit(&spec).await?;
            if let Ok(Ok(Some(hint))) = hint {
                eprintln!("{hint}");
            }
            return Ok(Some(launched));
        }

        let resuming = Box::pin(self.resume(spec));
        match signals {
            Some(signals) => signals.or_exit(resuming).await,
            None => resuming.await,
        }
    }

    async fn resume(&self, spec: Spec) -> Result<Option<Launched>> {
        if let Some(record) = self.own_run(&spec).await? {
            if let Some(run) = self.continuation_of(&record).await? {
                return self.continue_stored(&run, spec).await;
            }
            return self.continue_own(record, spec).await;
        }

        match self.stored_run(&spec).await? {
            Some(run) => self.continue_stored(&run, spec).await,
            None => self.submit(&spec).await.map(Some),
        }
    }

    /// Submits a new run without resuming any earlier run of the same name.
    pub async fn submit(&self, spec: &Spec) -> Result<Launched> {
        let record = match self.client.submit(spec).await {
            Err(error @ ClientError::Exists(_)) => {
                return Err(CliError::from(error)
                    .with_hint("--resume continues an unfinished run of this name"));
            }
            submitted => submitted?,
        };
        Ok(Launched { record, last_old_generation: Generation(0), is_resumed: false })
    }

    async fn unfinished_run_hint(&self, spec: &Spec) -> Result<Option<String>> {
        let name = spec.name();
        let unfinished = match self.own_run(spec).await? {
            Some(record) => {
                let phase = record.status.phase;
                (phase != Phase::Succeeded).then(|| format!("@{} ({phase})", record.id))
            }
            None => {
                let runs = lookup::candidates(self.client, RunFilter::Name(name.clone())).await?;
                let run = runs.iter().find(|run| run.state != Phase::Succeeded);
                run.map(|run| format!("@{} in the store ({})", run.id, lookup::summary(run)))
            }
        };

        Ok(unfinished.map(|run| {
            format!("note: this starts `{name}` from the beginning; with --resume, it would continue the run {run}")
        }))
    }

    /// Returns the newest run with this name in the caller's project.
    async fn own_run(&self, spec: &Spec) -> Result<Option<Workload<Spec>>> {
        let record = match self.client.probing().workload(spec.kind(), spec.name().as_str()).await {
            Err(ClientError::NotFound(_) | ClientError::Denied(_)) => return Ok(None),
            found => found?,
        };

        // The name may also be the id of a run with another name.
        let has_name = coordinator_core::full_name::same(&record.name, spec.name());
        let is_meant = has_name && record.project() == self.client.project().await?;
        Ok(is_meant.then_some(record))
    }

    /// Finds the stored run in which another cluster continued `record`, if `record` ended here
    /// without success.
    async fn continuation_of(&self, record: &Workload<Spec>) -> Result<Option<StoredRun>> {
        if record.status.phase == Phase::Succeeded {
            return Ok(None);
        }

        let found =
            lookup::search(self.client, RunFilter::Name(stored_run::stored_name(record))).await?;
        match stored_run::continuation(found.runs, &record.id) {
            Some(run) if !record.status.phase.is_terminal() => {
                eprintln!(
                    "warning: another cluster has continued `{}` as @{} ({}); to go on from there, stop it here and repeat this command",
                    run.name,
                    run.id,
                    lookup::summary(&run)
                );
                Ok(None)
            }
            continuation => Ok(continuation),
        }
    }

    async fn stored_run(&self, spec: &Spec) -> Result<Option<StoredRun>> {
        let mut runs =
            lookup::candidates(self.client, RunFilter::Name(spec.name().clone())).await?;
        let project = self.client.project().await?;
        for other in runs.extract_if(.., |run| run.project != project) {
            let other_project = output::cell(&other.project);
            eprintln!(
                "note: --resume ignores the stored run @{} of project `{other_project}`",
                other.id
            );
        }

        let has_same_settings =
            |run: &StoredRun| stored_run::changed_settings(&run.spec, spec).is_empty();
        if runs.iter().any(has_same_settings) {
            runs.retain(has_same_settings);
        }
        if runs.iter().all(|run| run.state == Phase::Succeeded) {
            runs.truncate(1);
        }
        lookup::require_unique(runs)
    }

    async fn continue_stored(&self, run: &StoredRun, spec: Spec) -> Result<Option<Launched>> {
        self.check_unchanged(&run.spec, &run.datasets, &spec).await?;
        if run.state == Phase::Succeeded {
            self.print_earlier_result(&spec, &run.id, run.model.as_ref()).await?;
            return Ok(None);
        }
        adopt(self.client, run, spec).await.map(Some)
    }

    async fn continue_own(
        &self,
        mut record: Workload<Spec>,
        spec: Spec,
    ) -> Result<Option<Launched>> {
        self.check_unchanged(&record.spec, &record.status.tracking.datasets, &spec).await?;
        let id = format!("@{}", record.id);
        let phase = record.status.phase;

        // A requeued script may have been given different hosts, on which the run would wait
        // forever.
        let must_restart = !phase.is_terminal() && !has_same_resources(&record.spec, &spec);
        if must_restart {
            eprintln!("stopping `{}` to continue it with the new resources", spec.name());
            self.client.stop::<Spec>(spec.kind(), &id).await?;
        }
        if must_restart || phase == Phase::Stopping {
            let has_ended = |record: &Workload<Spec>| record.status.phase.is_terminal();
            let ended = self.client.wait_until(spec.kind(), record.id.as_str(), has_ended);
            announce("the run to stop", ended).await?;
            record = self.client.workload(spec.kind(), &id).await?;
        }

        let generation = record.status.generation;
        let last_old_generation = match record.status.phase {
            Phase::Succeeded => {
                self.print_earlier_result(&spec, &record.id, record.status.model.as_ref()).await?;
                return Ok(None);
            }
            Phase::Stopped | Phase::Failed => {
                let changed_spec = (!is_same_job(&record.spec, &spec)).then(|| spec.clone());
                self.client.resume(&id, changed_spec).await?;
                record = self.client.workload(spec.kind(), &id).await?;
                generation
            }
            _ => Generation(generation.0.saturating_sub(1)),
        };
        Ok(Some(Launched { record, last_old_generation, is_resumed: true }))
    }

    async fn check_unchanged(&self, before: &Spec, datasets: &[Dataset], now: &Spec) -> Result<()> {
        let mut changes = stored_run::changed_settings(before, now);
        changes.extend(data::changes(before, datasets, now, &self.access.store()?).await);
        if changes.is_empty() {
            return Ok(());
        }

        let text = format!(
            "cannot resume `{}`: {}; undo that, or leave out --resume to start from the beginning",
            now.name(),
            output::cell(&changes.join("; "))
        );
        let error = CliError::new(ExitClass::Conflict, text);
        Err(match (before, now) {
            (Spec::Job(before), Spec::Job(now)) if before.stop != now.stop => {
                error.with_hint(format!(
                    "`cluster resume {} --set stop.max_steps=N` trains it to another end",
                    now.name
                ))
            }
            _ => error,
        })
    }

    async fn print_earlier_result(
        &self,
        spec: &Spec,
        id: &Name,
        model: Option<&ModelFact>,
    ) -> Result<()> {
        let store_uri = self.client.whoami().await?.store_uri;
        let store = store_uri.strip_prefix("file://").unwrap_or(&store_uri).trim_end_matches('/');
        let address = model.map(|model| match spec {
            Spec::Job(_) => format!("{store}/{}/{MODEL_WEIGHTS}", model.key),
            _ => format!("{store}/{}", model.key),
        });

        let name = spec.name();
        let document = json!({
            "job": name,
            "id": id,
            "state": Phase::Succeeded,
            "model": address,
            "sha256": model.map(|model| &model.sha256),
            "steps": model.map(|model| model.step),
            "metrics": model.map(|model| &model.metrics),
        });

        let mut text = format!("`{name}` has already succeeded: nothing to do");
        if let Some(address) = address {
            text.push_str(&format!("\nmodel: {}", output::cell(&address)));
        }
        output::result(self.global, &document, &text);
        if matches!(spec, Spec::Command(_)) {
            eprintln!(
                "note: --resume does not compare code; leave it out to run an edited program"
            );
        }
        Ok(())
    }
}

fn has_same_resources(before: &Spec, now: &Spec) -> bool {
    match (before, now) {
        (Spec::Job(before), Spec::Job(now)) => {
            before.resources == now.resources && before.parallel == now.parallel
        }
        (Spec::Command(before), Spec::Command(now)) => {
            before.ranks == now.ranks && before.resources == now.resources
        }
        _ => false,
    }
}

/// Returns whether the job file matches the recorded job. An unchanged spec is not resent, because
/// the leader rejects a new spec for a job at its last step.
fn is_same_job(before: &Spec, now: &Spec) -> bool {
    let (Spec::Job(before), Spec::Job(now)) = (before, now) else { return false };
    *before == JobSpec { experiment: None, origin: before.origin.clone(), ..now.clone() }
}
