//! Audits durability: no acknowledged request is lost, and no child record outlives its parent.

use api::protocol::command::{Apply, Command};
use api::records::{Desired, Phase};
use coordinator_core::RecordKey;

use super::{ASKED, Audit, Commit, Known};

/// The kinds that end only after their children.
const WAITING: [&str; 5] = ["tuning", "pipeline-run", "transform", "optimization", "labeling"];

impl Audit {
    pub(super) fn check_kept(&mut self, commit: &Commit<'_>) {
        commit.created().for_each(|it| self.check_created(it));
        commit.changed().for_each(|(before, after)| self.check_changed(commit, before, after));
        commit.removed().for_each(|it| self.check_removed(commit, it));
        commit.request.iter().for_each(|(command, subject)| self.check_request(command, subject));
    }

    /// Asserts that the records reflect an acknowledged request.
    fn check_request(&mut self, command: &Command, key: &RecordKey) {
        let found = self.book.get(key);
        let is_done = match command {
            Command::Apply(Apply { tags, .. }) | Command::Tag { set: tags, .. } => {
                found.is_some_and(|it| tags.iter().all(|(name, value)| it.tag(name) == value))
                    || found.is_none() && key.kind == "invitation"
            }
            Command::Submit { .. } | Command::Register { .. } | Command::Log(_) => found.is_some(),
            Command::Resume { .. } => found.is_some_and(|it| it.phase == Phase::Queued),
            Command::Delete { .. } => found.is_none_or(|it| it.record.desired == Desired::Deleted),
            Command::Stop { .. } => found.is_none_or(|it| match &it.workload {
                Some(workload) if !workload.status.phase.is_terminal() => {
                    self.stopped.insert(key.clone());
                    // The replicas follow their endpoint, which may have to wait for the index.
                    let ends = |parent: &Known| parent.record.desired != Desired::Running;
                    it.phase == Phase::Stopping
                        || workload.status.stop_asked
                        || key.kind == "replicas" && self.book.parent(it).is_some_and(ends)
                }
                Some(_) => true,
                None => it.record.desired != Desired::Running,
            }),
            _ => true,
        };
        assert!(is_done, "acknowledged, but not done: `{command:?}` gives {found:?}");
    }

    fn check_created(&self, child: &Known) {
        // A key is the child of its user, who belongs to no project.
        let Some(key) = child.parent.as_ref().filter(|_| child.key.kind != "key") else { return };
        let id = &child.key;
        let parent = self.book.get(key).unwrap_or_else(|| panic!("no parent: `{id}` of {key}"));
        assert_eq!(child.record.project, parent.record.project, "`{id}` of {key}");

        // The event for a change is written with it, and this change may be the one that stops the trigger.
        let is_wanted = parent.record.desired == Desired::Running || id.kind == "event";
        assert!(is_wanted, "a new child after the stop: `{id}` of {key}");
    }

    fn check_changed(&mut self, commit: &Commit<'_>, before: &Known, after: &Known) {
        let (key, old, new) = (&after.key, &before.record, &after.record);
        assert_eq!((&old.project, &old.parent), (&new.project, &new.parent), "`{key}`");
        let mut tags = old.tags.keys().filter(|name| name.starts_with(ASKED));
        assert!(tags.all(|name| new.tags.contains_key(name)), "a tag is lost: `{key}`");

        let is_allowed = match new.desired {
            same if same == old.desired => true,
            _ if old.desired == Desired::Deleted => false,
            // The program of a run that was stopped may still log how it has ended.
            Desired::Running => {
                new.revision > old.revision || matches!(commit.asked(key), Some(Command::Log(_)))
            }
            Desired::Stopped => commit.request.is_some() || after.parent.is_some(),
            Desired::Deleted => self.may_delete(commit, after),
        };
        assert!(is_allowed, "nobody has asked for {:?}: `{key}`", new.desired);

        if after.workload.as_ref().is_some_and(|it| it.status.phase.is_terminal()) {
            self.stopped.remove(key);
        }
        let goes_on = after.phase == Phase::Queued && self.stopped.contains(key);
        assert!(!goes_on, "a stop is lost: `{key}`");

        if after.has_ended && !before.has_ended && WAITING.contains(&key.kind.as_str()) {
            let runs = |it: &&Known| !it.has_ended && it.resumes == 0;
            let left = self.book.children(key).find(runs).map(|it| &it.key);
            assert_eq!(left, None, "`{key}` has ended before its child");
        }
    }

    fn may_delete(&self, commit: &Commit<'_>, it: &Known) -> bool {
        let is_asked = matches!(commit.asked(&it.key), Some(Command::Delete { .. }));
        let by_parent = self.book.parent(it).is_some_and(|parent| {
            parent.record.desired == Desired::Deleted
                || (parent.key.kind == "analysis" && it.key.kind == "endpoint" && parent.has_ended)
        });
        is_asked || by_parent
    }

    fn check_removed(&mut self, commit: &Commit<'_>, it: &Known) {
        let (key, desired) = (&it.key, it.record.desired);
        let ended_ms = it.workload.as_ref().and_then(|workload| workload.status.ended_ms);
        let has_expired =
            ended_ms.zip(self.retention_ms).is_some_and(|(end, kept)| end + kept <= commit.now.0);

        let is_over = match key.kind.as_str() {
            // `exactly_once.rs` checks how the event was handled.
            "event" => true,
            "endpoint" => {
                let host = it.record.spec["component"]["host"].as_str();
                let host = host.map(|id| self.book.get(&RecordKey::new("endpoint", id)));
                let has_lost_host = host.is_some_and(|host| {
                    host.is_none_or(|host| {
                        host.born > it.born || host.record.desired != Desired::Running
                    })
                });
                desired == Desired::Stopped || has_lost_host
            }
            "invitation" => {
                let spec = match &commit.request {
                    Some((Command::Apply(apply), subject)) if *subject == key => &apply.spec,
                    _ => &it.record.spec,
                };
                spec["expires_ms"].as_u64() <= Some(commit.now.0)
            }
            // A key is deleted along with its user or project.
            "key" => matches!(commit.request, Some((Command::Delete { .. }, _))),
            _ => has_expired,
        };

        let is_deleted = desired == Desired::Deleted || self.may_delete(commit, it);
        assert!(is_deleted || is_over, "a {} is lost: `{key}`", key.kind);
        self.reach.note("expired", has_expired && !is_deleted);
        assert!(!it.runs(), "deleted while it runs: `{key}`");
        assert!(key.kind != "model" || !self.book.is_used(it), "deleted while in use: `{key}`");

        // A stopped endpoint's replicas stay, with their logs. Another project may reuse the
        // endpoint's name.
        let takes_children = is_deleted
            && !(key.kind == "endpoint"
                && desired == Desired::Stopped
                && commit.asked(key).is_none());
        let is_orphan = |child: &&Known| {
            !child.has_ended || takes_children && child.record.project == it.record.project
        };
        let orphan = self.book.children(key).find(is_orphan).map(|child| &child.key);
        assert!(orphan.is_none(), "a {} leaves an orphan: `{key}`, {orphan:?}", key.kind);
    }
}
