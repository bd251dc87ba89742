//! Tracks request activity for replicas that scale with demand.
//!
//! A workload scaled to zero replicas stays in the running phase, so its logs and metric series
//! continue. The replica count is decided in `kinds/endpoint/scaling`.

use std::collections::BTreeMap;

use api::ids::Name;
use api::records::{KIND_REPLICAS, Phase, ReplicasSpec};
use api::spec::WorkloadSpec;
use api::spec::serving::RequestLoad;

use super::Leader;
use super::index::Workload;
use crate::decision::Millis;
use crate::draft::DecisionBuilder;
use crate::records::Records;

/// The status reason of a workload that has scaled to zero.
pub(super) const IDLE_REASON: &str = "idle without replicas";
/// How often an active serverless variant's request count and cost are written to its record.
const FLUSH_INTERVAL_MS: u64 = 60_000;

impl Leader {
    /// Stores the demand reported by a gateway or request queue, and schedules the endpoints for
    /// reconciliation.
    pub(super) fn record_demand_reports(
        &mut self,
        records: &Records,
        source: &str,
        demands: BTreeMap<Name, RequestLoad>,
    ) {
        for (name, demand) in demands {
            let Some(workload) =
                self.find_live_workload(&records.live_only(), KIND_REPLICAS, &name)
            else {
                continue;
            };
            if let Some(demand_state) =
                self.reconcile_tracker.demand_tracker_mut(&workload.key(), &name)
            {
                demand_state.record_report(source, demand, self.now);
            }
            workload
                .parent
                .iter()
                .for_each(|endpoint| self.reconcile_tracker.mark_due(endpoint.into()));
        }
    }

    /// Counts the requests reported by a replica, which may include some that bypassed the
    /// gateways.
    pub(super) fn count_replica_requests(&mut self, workload: &Workload, requests: f64) {
        if let Some(gang) = self.gangs.get_mut(&workload.id).filter(|_| requests > 0.0) {
            gang.pending_stats.requests =
                gang.pending_stats.requests.saturating_add(requests as u64);
            if let Some(demand_state) =
                self.reconcile_tracker.demand_tracker_mut(&workload.key(), &workload.name)
            {
                demand_state.last_used = self.now;
            }
        }
    }

    /// Periodically writes a serverless variant's record, so that its cost per request stays
    /// current.
    pub(super) fn flush_requests_if_due(
        &mut self,
        draft: &mut DecisionBuilder,
        workload: &Workload,
        spec: &ReplicasSpec,
    ) {
        let age_ms = self.now.since(Millis(workload.status.accounted_ms.unwrap_or_default()));
        let has_new_requests =
            self.gangs.get(&workload.id).is_some_and(|gang| gang.pending_stats.requests > 0);
        if spec.serving.serverless.is_some()
            && has_new_requests
            && age_ms >= FLUSH_INTERVAL_MS
            && !draft.has_writes()
        {
            draft.explain_inaction(format!(
                "`{}`: recorded its requests and their cost",
                workload.id
            ));
            let record = self.record_with_current_usage(workload);
            self.write_workload_without_event(draft, record);
        }
    }

    /// Takes a workload off the queue if it no longer needs any replicas.
    pub(super) fn leave_queue_if_idle(&mut self, draft: &mut DecisionBuilder, workload: &Workload) {
        if matches!(&workload.spec, WorkloadSpec::Replicas(spec) if spec.replicas() == 0) {
            self.update_status(draft, workload, |status| {
                status.phase = Phase::Running;
                status.reason = IDLE_REASON.into();
            });
        }
    }
}
