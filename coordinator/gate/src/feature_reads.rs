//! Lets a frontend on the leading coordinator read features without calling the leader over gRPC.

use std::sync::Arc;

use api::caller::Role;
use coordinator_core::kinds::Kind;
use coordinator_core::kinds::feature_group::{FeatureGroup, FeatureGroupRecord, name_from_title};
use coordinator_core::permissions::AccessRequest;

use crate::authorized_request::AuthorizedRequest;

/// The result of a read from a feature group's online store.
pub struct FeatureRead {
    /// The group's definition.
    pub group: Arc<FeatureGroupRecord>,
    /// A list with an `OnlineRecord` or `null` for each id.
    pub json: String,
}

impl AuthorizedRequest {
    /// Reads features in this process, with the checks that the leader applies to a client's call.
    ///
    /// Returns `None` unless this coordinator leads and the read succeeds. The frontend must then
    /// call the leader, which reports the error and writes any rejection to the audit log.
    pub async fn read_features_as_leader(
        &self,
        title: &str,
        ids: &[String],
        feature_names: &[String],
    ) -> Option<FeatureRead> {
        // A deposed leader may not know that a key was revoked, so a majority must confirm this one.
        let source = self.gate.source();
        if !(source.is_leader() && source.catch_up().await) {
            return None;
        }

        let group_id = self.find_readable_feature_group(title)?;
        source.read_features(group_id, ids.into(), feature_names.into()).await
    }

    /// Returns the id of the caller's group with this title, if the caller may now read its values.
    fn find_readable_feature_group(&self, title: &str) -> Option<String> {
        let current_access = self.gate.permissions_for(&self.presented_caller).ok()?;
        let permissions = &current_access.permissions;
        let records = self.records();
        permissions.authorize(&records, AccessRequest::AnyUser).ok()?;

        let name = name_from_title(title);
        let id = permissions.resolve_id(&records, FeatureGroup::NAME, name.as_str()).ok()?;
        records.get_live(FeatureGroup::NAME, &id)?;

        let action = AccessRequest::Record(Role::Viewer, FeatureGroup::NAME, &id);
        permissions.authorize(&records, action).ok()?;
        Some(id)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::Ordering;

    use api::Secret;
    use api::audit::AuditSink;
    use api::caller::Caller;
    use store::SigningKeys;

    use super::*;
    use crate::AccessGate;
    use crate::mock::MockCoordinator;

    #[tokio::test]
    async fn only_a_confirmed_leader_reads_without_a_call() {
        let reads_locally = async |seems_to_lead: bool, can_catch_up: bool| {
            let source = MockCoordinator { seems_to_lead, can_catch_up, ..Default::default() };
            let has_read = Arc::clone(&source.has_read);
            let keys = SigningKeys::from_token(Secret::new("token"));
            let gate = AccessGate::new(keys, AuditSink::default(), source);
            let request = gate.admit(Caller::with_cluster_token(""), "read").await;

            let ids = ["1".to_owned()];
            request.expect("admitted").read_features_as_leader("users", &ids, &[]).await;
            has_read.load(Ordering::Relaxed)
        };

        assert!(reads_locally(true, true).await, "the leader");
        assert!(!reads_locally(true, false).await, "a deposed leader");
        assert!(!reads_locally(false, true).await, "a follower");
    }
}
