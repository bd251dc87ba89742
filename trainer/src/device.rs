//! Opens the device a rank computes on, and names the numeric fingerprint of this process.

use api::job::{DeviceKind, Precision, Resources};
use burn::tensor::Device;
use collective::nccl;

use crate::error::TrainError;
use crate::gpu;

/// The device of a rank, or one clear message why there is none.
///
/// Nothing is allocated on it yet, so the CLI may call this to refuse a job early.
pub fn open(kind: DeviceKind, local_rank: u32) -> Result<Device, TrainError> {
    let visible = std::env::var("CUDA_VISIBLE_DEVICES").ok();
    match kind {
        DeviceKind::Cpu => Ok(Device::flex()),
        DeviceKind::Cuda => cuda(number(visible.as_deref(), local_rank)),
    }
}

/// The GPU of a rank for NCCL, if it computes on one and the job can have more ranks.
pub(crate) fn open_nccl(
    resources: &Resources,
    device: &Device,
    local_rank: u32,
) -> Result<Option<nccl::Device>, TrainError> {
    if ops::is_processor(device) || resources.ranks.max() == 1 {
        return Ok(None);
    }
    let visible = std::env::var("CUDA_VISIBLE_DEVICES").ok();
    let opened = gpu::open(number(visible.as_deref(), local_rank));
    opened.map(Some).map_err(|error| TrainError::Job(error.to_string()))
}

/// CUDA numbers the devices that a process may see from 0. A rank that sees exactly one uses that
/// one. Ranks that see several take them in the order of the ranks on the host.
fn number(visible: Option<&str>, local_rank: u32) -> u32 {
    let is_one = |list: &str| !list.trim().is_empty() && !list.contains(',');
    if visible.is_some_and(is_one) { 0 } else { local_rank }
}

#[cfg(feature = "cuda")]
fn cuda(local_rank: u32) -> Result<Device, TrainError> {
    // Opening a device without a driver panics, so ask first.
    let found = cuda_devices();
    if local_rank < found {
        return Ok(Device::cuda(local_rank as usize));
    }
    Err(TrainError::Job(format!(
        "device = \"cuda\": this host has {found} usable CUDA devices and the job wants number \
         {local_rank}: check `nvidia-smi`, ask for fewer ranks, or set resources.device = \"cpu\""
    )))
}

/// CUDA devices of this host that can be opened.
pub(crate) fn cuda_devices() -> u32 {
    #[cfg(feature = "cuda")]
    let found = Device::enumerate(burn::tensor::DeviceType::Cuda).into_vec().len() as u32;
    #[cfg(not(feature = "cuda"))]
    let found = 0;
    found
}

#[cfg(not(feature = "cuda"))]
fn cuda(_local_rank: u32) -> Result<Device, TrainError> {
    Err(TrainError::Job(
        "device = \"cuda\": this `cluster` was built without CUDA support; build it with \
         `--features cuda` on a machine with an NVIDIA driver, or set resources.device = \"cpu\""
            .into(),
    ))
}

/// What the bits of the result depend on besides the job: device, instruction set, precision, versions. The number of threads does
/// not matter.
///
/// A strict job continues only with the fingerprint with which it began.
pub fn fingerprint(resources: &Resources) -> String {
    let device = match resources.device {
        DeviceKind::Cpu => "cpu",
        DeviceKind::Cuda => "cuda",
    };
    format!(
        "{device} {} {}{} cohort={} burn=0.22.1",
        std::env::consts::ARCH,
        instruction_set(),
        precision(resources.precision),
        env!("CARGO_PKG_VERSION"),
    )
}

fn precision(precision: Precision) -> String {
    match precision {
        Precision::F32 => String::new(),
        Precision::Bf16 => format!("+{}", ops::bf16_instructions()),
    }
}

#[cfg(target_arch = "x86_64")]
fn instruction_set() -> &'static str {
    // In the order in which the matrix kernels prefer them.
    if is_x86_feature_detected!("avx512f") {
        "avx512f"
    } else if is_x86_feature_detected!("avx2") && is_x86_feature_detected!("fma") {
        "avx2+fma"
    } else {
        "sse2"
    }
}

#[cfg(not(target_arch = "x86_64"))]
fn instruction_set() -> &'static str {
    "baseline"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rank_opens_the_device_that_it_was_given() {
        for (visible, expected) in
            [(Some("5"), 0), (Some("GPU-8f6e"), 0), (Some("4,5,6,7"), 3), (Some(""), 3), (None, 3)]
        {
            assert_eq!(number(visible, 3), expected, "{visible:?}");
        }
    }

    #[test]
    fn the_fingerprint_contains_the_precision() {
        let rounded = Resources { precision: Precision::Bf16, ..Resources::default() };
        assert_ne!(fingerprint(&rounded), fingerprint(&Resources::default()));
    }

    #[cfg(not(feature = "cuda"))]
    #[test]
    fn cuda_without_cuda_is_a_clear_error() {
        let error = open(DeviceKind::Cuda, 0).expect_err("no CUDA here");
        assert!(!error.is_retryable());
        assert!(error.to_string().contains("resources.device = \"cpu\""), "{error}");
    }
}
