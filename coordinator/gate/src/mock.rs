//! A mock [`RecordSource`] for this crate's tests.

use std::future::ready;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use coordinator_core::kinds::Kind;
use coordinator_core::kinds::feature_group::FeatureGroup;
use coordinator_core::{RecordKey, RecordWrite, Records, Transaction};

use crate::{FeatureRead, RecordSource};

/// A coordinator that has the feature group `users`.
#[derive(Default)]
pub(crate) struct MockCoordinator {
    pub(crate) seems_to_lead: bool,
    pub(crate) can_catch_up: bool,
    /// Whether it has caught up with the leader.
    pub(crate) is_current: AtomicBool,
    /// Whether it was asked to read features.
    pub(crate) has_read: Arc<AtomicBool>,
}

impl RecordSource for MockCoordinator {
    fn records(&self) -> Arc<Records> {
        let key = RecordKey::new(FeatureGroup::NAME, "users");
        let writes = vec![RecordWrite::Put { key, json: b"{}".to_vec() }];
        let mut records = Records::default();
        records.apply(1, &Transaction { writes, ..Transaction::default() });
        Arc::new(records)
    }

    fn applied_index(&self) -> u64 {
        1
    }

    fn has_caught_up(&self) -> bool {
        true
    }

    fn is_leader(&self) -> bool {
        self.seems_to_lead
    }

    fn is_cut_off(&self) -> bool {
        false
    }

    fn catch_up(&self) -> Pin<Box<dyn Future<Output = bool> + Send>> {
        self.is_current.store(self.can_catch_up, Ordering::Relaxed);
        Box::pin(ready(self.can_catch_up))
    }

    fn read_features(
        &self,
        _group_id: String,
        _ids: Vec<String>,
        _feature_names: Vec<String>,
    ) -> Pin<Box<dyn Future<Output = Option<FeatureRead>> + Send + '_>> {
        self.has_read.store(true, Ordering::Relaxed);
        Box::pin(ready(None))
    }
}
