//! The rendezvous before NCCL initialization: ranks exchange their NCCL version and GPU over an
//! existing CPU group.
//!
//! This happens before any rank blocks inside NCCL, so all ranks immediately learn which one cannot
//! join, and why.

use std::collections::HashMap;

use api_job::Rank;
use cuda::Gpu;
use serde::{Deserialize, Serialize};

use crate::communicator::Communicator;
use crate::error::CollectiveError;
use crate::nccl::ffi::UniqueId;
use crate::nccl::library::Nccl;
use crate::nccl::version::{MIN_SHARED_GPU_VERSION, NcclVersion};

/// NCCL accepts several ranks on one GPU only with this set to 1.
const SHARED_GPU_ENV_VAR: &str = "NCCL_MULTI_RANK_GPU_ENABLE";

/// A rank's NCCL version and GPU.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct RankReport {
    version: NcclVersion,
    /// The GPU's UUID.
    uuid: [u8; 16],
    /// The group's `ncclUniqueId`. Empty except on rank 0.
    id: Vec<u8>,
}

/// Exchanges reports with the other ranks, and returns the ID that rank 0 created.
pub(super) fn rendezvous(
    nccl: &Nccl,
    gpu: Gpu,
    cpu_group: &mut dyn Communicator,
) -> Result<UniqueId, CollectiveError> {
    let id = (cpu_group.rank().0 == 0).then(|| nccl.create_unique_id()).transpose();
    let local_report = id.map(|id| RankReport {
        version: nccl.version(),
        uuid: gpu.properties().uuid,
        id: id.map_or(Vec::new(), |id| id.0.to_vec()),
    });

    let reports = cpu_group.gather_bytes(&encode_report(&local_report))?;
    let allow_shared_gpu = std::env::var(SHARED_GPU_ENV_VAR).is_ok_and(|value| value.trim() == "1");
    validate_reports(&reports, allow_shared_gpu)
}

/// Serializes a rank's report, or the reason that it cannot join.
fn encode_report(local_report: &Result<RankReport, CollectiveError>) -> Vec<u8> {
    let report = local_report.as_ref().map_err(ToString::to_string);
    serde_json::to_vec(&report).expect("numbers and text can be written as JSON")
}

/// Checks that the ranks are compatible, and returns the group's ID.
fn validate_reports(
    reports: &[Vec<u8>],
    allow_shared_gpu: bool,
) -> Result<UniqueId, CollectiveError> {
    let mut rank_reports: Vec<RankReport> = Vec::with_capacity(reports.len());
    for (rank, bytes) in (0..).map(Rank).zip(reports) {
        let report: Result<RankReport, String> = serde_json::from_slice(bytes)
            .unwrap_or_else(|error| Err(format!("it sent no report: {error}")));
        let rank_error = |reason| CollectiveError::unavailable(format!("NCCL on {rank}"), reason);
        rank_reports.push(report.map_err(rank_error)?);
    }

    let first =
        rank_reports.first().and_then(|first| Some((first.version, first.id.first_chunk()?)));
    let Some((version, id)) = first else {
        return Err(CollectiveError::unavailable("NCCL", "r0 sent no id for the group"));
    };

    let mut rank_by_gpu: HashMap<[u8; 16], Rank> = HashMap::new();
    for (rank, report) in (0..).map(Rank).zip(&rank_reports) {
        if report.version != version {
            let rank_version = report.version;
            let message =
                format!("r0 has NCCL {version} but {rank} has {rank_version}: install one version");
            return Err(CollectiveError::unavailable("a common NCCL", message));
        }
        if let Some(other_rank) = rank_by_gpu.insert(report.uuid, rank)
            && (!allow_shared_gpu || version < MIN_SHARED_GPU_VERSION)
        {
            let message = format!(
                "NCCL gives each rank its own GPU; to share one set {SHARED_GPU_ENV_VAR}=1 with \
                 NCCL {MIN_SHARED_GPU_VERSION} or newer (found {version})"
            );
            let resource = format!("one GPU for both {other_rank} and {rank}");
            return Err(CollectiveError::unavailable(resource, message));
        }
    }

    Ok(UniqueId(*id))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Encodes a report whose GPU UUID and NCCL group ID each consist of one repeated byte.
    fn sample_report(version: (u32, u32, u32), uuid_byte: u8, id_byte: u8) -> Vec<u8> {
        let version = NcclVersion::new(version.0, version.1, version.2);
        encode_report(&Ok(RankReport { version, uuid: [uuid_byte; 16], id: vec![id_byte; 128] }))
    }

    fn validation_error(reports: &[Vec<u8>], allow_shared_gpu: bool) -> String {
        validate_reports(reports, allow_shared_gpu).unwrap_err().to_string()
    }

    #[test]
    fn a_rank_that_cannot_take_part_is_named_with_its_reason() {
        let valid_report = sample_report((2, 27, 5), 1, 9);
        let reports = [valid_report.clone(), sample_report((2, 27, 5), 2, 0)];
        assert_eq!(validate_reports(&reports, false).unwrap(), UniqueId([9; 128]));

        let no_library = CollectiveError::unavailable("NCCL", "cannot open `libnccl.so.2`");
        let message =
            validation_error(&[valid_report.clone(), encode_report(&Err(no_library))], false);
        assert!(message.contains("NCCL on r1") && message.contains("libnccl.so.2"), "{message}");

        let message =
            validation_error(&[valid_report.clone(), sample_report((2, 30, 7), 2, 0)], false);
        assert!(message.contains("r0 has NCCL 2.27.5 but r1 has 2.30.7"), "{message}");

        for bytes in [vec![], vec![1; 400]] {
            let message = validation_error(&[valid_report.clone(), bytes], false);
            assert!(message.contains("NCCL on r1"), "{message}");
        }
    }

    #[test]
    fn a_shared_gpu_needs_the_variable_and_the_version() {
        for (version, allow_shared_gpu, is_allowed) in
            [((2, 30, 7), false, false), ((2, 30, 7), true, true), ((2, 27, 5), true, false)]
        {
            let reports = [
                sample_report(version, 1, 9),
                sample_report(version, 2, 0),
                sample_report(version, 1, 0),
            ];
            if is_allowed {
                assert!(validate_reports(&reports, allow_shared_gpu).is_ok());
                continue;
            }

            let message = validation_error(&reports, allow_shared_gpu);
            assert!(message.contains("one GPU for both r0 and r2"), "{message}");
            assert!(message.contains(SHARED_GPU_ENV_VAR), "{message}");
        }
    }
}
