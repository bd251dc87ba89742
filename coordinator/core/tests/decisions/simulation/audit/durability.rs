//! Audits durability: no acknowledged request is lost, and no child record outlives its parent.

use api::protocol::command::{ApplyRequest, Command};
use api::records::{DesiredState, Phase};
use coordinator_core::RecordKey;

use super::{Audit, AuditedCommit, MirroredRecord, REQUEST_TAG_PREFIX};

/// The kinds that end only after their children.
const KINDS_AWAITING_CHILDREN: [&str; 5] =
    ["tuning", "pipeline-run", "transform", "optimization", "labeling"];

impl Audit {
    pub(super) fn check_durability(&mut self, commit: &AuditedCommit<'_>) {
        commit.created_records().for_each(|it| self.check_created(it));
        commit
            .updated_records()
            .for_each(|(before, after)| self.check_changed(commit, before, after));
        commit.removed_records().for_each(|it| self.check_removed(commit, it));
        commit.request.iter().for_each(|(command, subject)| self.check_request(command, subject));
    }

    /// Asserts that the records reflect an acknowledged request.
    fn check_request(&mut self, command: &Command, key: &RecordKey) {
        let record = self.mirror.get(key);
        let is_done = match command {
            Command::Apply(ApplyRequest { tags, .. }) | Command::Tag { set: tags, .. } => {
                record.is_some_and(|it| tags.iter().all(|(name, value)| it.tag(name) == value))
                    || record.is_none() && key.kind == "invitation"
            }
            Command::Submit { .. } | Command::Register { .. } | Command::Log(_) => record.is_some(),
            Command::QueueAdopted { run, .. } => {
                let adopted = record.and_then(|it| it.workload.as_ref());
                adopted.is_some_and(|it| it.status.checkpoint.as_ref() == run.checkpoints.last())
            }
            Command::Resume { .. } => record.is_some_and(|it| it.phase == Phase::Queued),
            Command::Delete { .. } => {
                record.is_none_or(|it| it.record.desired_state == DesiredState::Deleted)
            }
            Command::Stop { .. } => record.is_none_or(|record| match &record.workload {
                Some(workload) if !workload.status.phase.is_terminal() => {
                    self.pending_stops.insert(key.clone());
                    // Replicas are stopped through their endpoint, which may not act until the
                    // leader has indexed the archived records. It is therefore enough that the
                    // endpoint is marked as stopping.
                    let is_ending = |parent: &MirroredRecord| {
                        parent.record.desired_state != DesiredState::Running
                    };
                    record.phase == Phase::Stopping
                        || workload.status.stop_requested
                        || key.kind == "replicas"
                            && self.mirror.parent(record).is_some_and(is_ending)
                }
                Some(_) => true,
                None => record.record.desired_state != DesiredState::Running,
            }),
            _ => true,
        };
        assert!(is_done, "acknowledged, but not done: `{command:?}` gives {record:?}");
    }

    fn check_created(&self, child: &MirroredRecord) {
        // Skip API keys. A key's parent is its user, who belongs to no project.
        let Some(parent_key) = child.parent.as_ref().filter(|_| child.key.kind != "key") else {
            return;
        };
        let child_key = &child.key;
        let parent = self
            .mirror
            .get(parent_key)
            .unwrap_or_else(|| panic!("no parent: `{child_key}` of {parent_key}"));
        assert_eq!(child.record.project, parent.record.project, "`{child_key}` of {parent_key}");

        // A stopped trigger can still get an event. Events are written in the same transaction as
        // the change that causes them, which may be the one that stops the trigger.
        let is_allowed =
            parent.record.desired_state == DesiredState::Running || child_key.kind == "event";
        assert!(is_allowed, "a new child after the stop: `{child_key}` of {parent_key}");
    }

    fn check_changed(
        &mut self,
        commit: &AuditedCommit<'_>,
        before: &MirroredRecord,
        after: &MirroredRecord,
    ) {
        let key = &after.key;
        let old = &before.record;
        let new = &after.record;
        assert_eq!((&old.project, &old.parent), (&new.project, &new.parent), "`{key}`");
        let mut tags = old.tags.keys().filter(|name| name.starts_with(REQUEST_TAG_PREFIX));
        assert!(tags.all(|name| new.tags.contains_key(name)), "a tag is lost: `{key}`");

        let is_allowed = match new.desired_state {
            desired if desired == old.desired_state => true,
            _ if old.desired_state == DesiredState::Deleted => false,
            // A stopped run's program may still log its final status, which can reset the desired
            // state.
            DesiredState::Running => {
                new.revision > old.revision
                    || matches!(commit.request_for(key), Some(Command::Log(_)))
            }
            DesiredState::Stopped => commit.request.is_some() || after.parent.is_some(),
            DesiredState::Deleted => self.may_delete(commit, after),
        };
        assert!(is_allowed, "nobody has asked for {:?}: `{key}`", new.desired_state);

        if after.workload.as_ref().is_some_and(|it| it.status.phase.is_terminal()) {
            self.pending_stops.remove(key);
        }
        let is_requeued = after.phase == Phase::Queued && self.pending_stops.contains(key);
        assert!(!is_requeued, "a stop is lost: `{key}`");

        if after.has_ended
            && !before.has_ended
            && KINDS_AWAITING_CHILDREN.contains(&key.kind.as_str())
        {
            let is_running = |it: &&MirroredRecord| !it.has_ended && it.resume_count == 0;
            let running_child = self.mirror.children(key).find(is_running).map(|it| &it.key);
            assert_eq!(running_child, None, "`{key}` has ended before its child");
        }
    }

    fn may_delete(&self, commit: &AuditedCommit<'_>, target: &MirroredRecord) -> bool {
        let is_requested = matches!(commit.request_for(&target.key), Some(Command::Delete { .. }));
        let is_deleted_by_parent = self.mirror.parent(target).is_some_and(|parent| {
            parent.record.desired_state == DesiredState::Deleted
                || (parent.key.kind == "analysis"
                    && target.key.kind == "endpoint"
                    && parent.has_ended)
        });
        is_requested || is_deleted_by_parent
    }

    fn check_removed(&mut self, commit: &AuditedCommit<'_>, target: &MirroredRecord) {
        let key = &target.key;
        let desired = target.record.desired_state;
        let ended_ms = target.workload.as_ref().and_then(|workload| workload.status.ended_ms);
        let has_expired = ended_ms
            .zip(self.retention_ms)
            .is_some_and(|(end, retention_ms)| end + retention_ms <= commit.now.0);

        let is_obsolete = match key.kind.as_str() {
            // `exactly_once.rs` checks how the event was handled.
            "event" => true,
            "endpoint" => {
                // An inference component is removed along with the endpoint that hosts it.
                let host = target.record.spec["component"]["host"].as_str();
                let host = host.map(|id| self.mirror.get(&RecordKey::new("endpoint", id)));
                let is_host_endpoint_gone = host.is_some_and(|host| {
                    host.is_none_or(|host| {
                        host.created_in_transaction > target.created_in_transaction
                            || host.record.desired_state != DesiredState::Running
                    })
                });
                desired == DesiredState::Stopped || is_host_endpoint_gone
            }
            "invitation" => {
                let spec = match &commit.request {
                    Some((Command::Apply(apply), subject)) if *subject == key => &apply.spec,
                    _ => &target.record.spec,
                };
                spec["expires_ms"].as_u64() <= Some(commit.now.0)
            }
            // A key is deleted along with its user or project.
            "key" => matches!(commit.request, Some((Command::Delete { .. }, _))),
            _ => has_expired,
        };

        let is_deleted = desired == DesiredState::Deleted || self.may_delete(commit, target);
        assert!(is_deleted || is_obsolete, "a {} is lost: `{key}`", key.kind);
        self.coverage.count_if("expired", has_expired && !is_deleted);
        assert!(!target.is_active_workload(), "deleted while it runs: `{key}`");
        assert!(
            key.kind != "model" || !self.mirror.is_model_in_use(target),
            "deleted while in use: `{key}`"
        );

        // A stopped endpoint's finished replicas are retained for their logs, and are not orphans.
        // Nor are finished children in another project, which belong to an earlier endpoint with
        // the same name.
        let deletes_children = is_deleted
            && !(key.kind == "endpoint"
                && desired == DesiredState::Stopped
                && commit.request_for(key).is_none());
        let is_orphan = |child: &&MirroredRecord| {
            !child.has_ended || deletes_children && child.record.project == target.record.project
        };
        let orphan = self.mirror.children(key).find(is_orphan).map(|child| &child.key);
        assert!(orphan.is_none(), "a {} leaves an orphan: `{key}`, {orphan:?}", key.kind);
    }
}
