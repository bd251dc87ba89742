//! Forming a group: the ranks exchange what they have over an existing CPU group, then NCCL
//! connects them.
//!
//! They do so before any of them waits inside NCCL. So a rank that cannot take part is named on all
//! ranks at once, with its reason.

use std::collections::HashMap;

use api_job::Rank;
use cuda::Gpu;
use serde::{Deserialize, Serialize};

use crate::communicator::Communicator;
use crate::error::CollectiveError;
use crate::nccl::ffi::UniqueId;
use crate::nccl::library::Nccl;
use crate::nccl::version::{NcclVersion, SHARED_GPU};

/// NCCL accepts several ranks on one GPU only with this set to 1.
const SHARED_GPU_VARIABLE: &str = "NCCL_MULTI_RANK_GPU_ENABLE";

/// What a rank has.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Ready {
    version: NcclVersion,
    /// The GPU's.
    uuid: [u8; 16],
    /// The group's `ncclUniqueId`; only rank 0 makes one.
    id: Vec<u8>,
}

/// Tells the other ranks what this one has, and returns the id that rank 0 made.
pub(super) fn meet(
    nccl: &Nccl,
    gpu: Gpu,
    control: &mut dyn Communicator,
) -> Result<UniqueId, CollectiveError> {
    let id = (control.rank().0 == 0).then(|| nccl.unique_id()).transpose();
    let ready = id.map(|id| Ready {
        version: nccl.version(),
        uuid: gpu.properties().uuid,
        id: id.map_or(Vec::new(), |id| id.0.to_vec()),
    });
    let reports = control.gather_bytes(&encode(&ready))?;
    // The environment says whether ranks may share a GPU.
    let sharing = std::env::var(SHARED_GPU_VARIABLE).is_ok_and(|value| value.trim() == "1");
    agree(&reports, sharing)
}

/// What a rank has, or why it cannot take part.
fn encode(ready: &Result<Ready, CollectiveError>) -> Vec<u8> {
    let report = ready.as_ref().map_err(ToString::to_string);
    serde_json::to_vec(&report).expect("numbers and text can be written as JSON")
}

/// The group's id, if all ranks can form it together.
fn agree(reports: &[Vec<u8>], sharing: bool) -> Result<UniqueId, CollectiveError> {
    let mut ready: Vec<Ready> = Vec::with_capacity(reports.len());
    for (rank, bytes) in (0..).map(Rank).zip(reports) {
        let report: Result<Ready, String> = serde_json::from_slice(bytes)
            .unwrap_or_else(|error| Err(format!("it sent no report: {error}")));
        let refused = |reason| CollectiveError::unavailable(format!("NCCL on {rank}"), reason);
        ready.push(report.map_err(refused)?);
    }
    let first = ready.first().and_then(|first| Some((first.version, first.id.first_chunk()?)));
    let Some((version, id)) = first else {
        return Err(CollectiveError::unavailable("NCCL", "r0 sent no id for the group"));
    };
    let mut seen: HashMap<[u8; 16], Rank> = HashMap::new();
    for (rank, report) in (0..).map(Rank).zip(&ready) {
        if report.version != version {
            let found = report.version;
            let message =
                format!("r0 has NCCL {version} but {rank} has {found}: install one version");
            return Err(CollectiveError::unavailable("a common NCCL", message));
        }
        if let Some(other) = seen.insert(report.uuid, rank)
            && (!sharing || version < SHARED_GPU)
        {
            let message = format!(
                "NCCL gives each rank its own GPU; to share one set {SHARED_GPU_VARIABLE}=1 with \
                 NCCL {SHARED_GPU} or newer (found {version})"
            );
            let what = format!("one GPU for both {other} and {rank}");
            return Err(CollectiveError::unavailable(what, message));
        }
    }
    Ok(UniqueId(*id))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report(version: (u32, u32, u32), gpu: u8, id: u8) -> Vec<u8> {
        let version = NcclVersion::new(version.0, version.1, version.2);
        encode(&Ok(Ready { version, uuid: [gpu; 16], id: vec![id; 128] }))
    }

    fn refused(reports: &[Vec<u8>], sharing: bool) -> String {
        agree(reports, sharing).unwrap_err().to_string()
    }

    #[test]
    fn a_rank_that_cannot_take_part_is_named_with_its_reason() {
        let good = report((2, 27, 5), 1, 9);
        let reports = [good.clone(), report((2, 27, 5), 2, 0)];
        assert_eq!(agree(&reports, false).unwrap(), UniqueId([9; 128]));
        let no_library = CollectiveError::unavailable("NCCL", "cannot open `libnccl.so.2`");
        let shown = refused(&[good.clone(), encode(&Err(no_library))], false);
        assert!(shown.contains("NCCL on r1") && shown.contains("libnccl.so.2"), "{shown}");
        let shown = refused(&[good.clone(), report((2, 30, 7), 2, 0)], false);
        assert!(shown.contains("r0 has NCCL 2.27.5 but r1 has 2.30.7"), "{shown}");
        for bytes in [vec![], vec![1; 400]] {
            let shown = refused(&[good.clone(), bytes], false);
            assert!(shown.contains("NCCL on r1"), "{shown}");
        }
    }

    #[test]
    fn a_shared_gpu_needs_the_variable_and_the_version() {
        for (version, sharing, fits) in
            [((2, 30, 7), false, false), ((2, 30, 7), true, true), ((2, 27, 5), true, false)]
        {
            let reports = [report(version, 1, 9), report(version, 2, 0), report(version, 1, 0)];
            if fits {
                assert!(agree(&reports, sharing).is_ok());
                continue;
            }
            let shown = refused(&reports, sharing);
            assert!(shown.contains("one GPU for both r0 and r2"), "{shown}");
            assert!(shown.contains(SHARED_GPU_VARIABLE), "{shown}");
        }
    }
}
