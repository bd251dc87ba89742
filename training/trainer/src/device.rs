//! Opens a rank's compute device, and builds the fingerprint of everything that affects its
//! numerical results.

use api::JobSpec;
use api::fingerprint::{BF16_GRADIENTS, IMAGE_DECODERS};
use api::job::{DeviceKind, GradientPrecision, JobResources, Precision};
use collective::nccl;
use ops::{Device, instruction_set};

use crate::error::TrainError;

/// The advice shown when a job cannot get its GPUs.
pub const USE_CPU_HINT: &str = "or set resources.device = \"cpu\"";
/// Environment variables that change cuBLAS's arithmetic.
const CUBLAS_VARIABLES: [&str; 3] =
    ["NVIDIA_TF32_OVERRIDE", "CUBLAS_EMULATE_SINGLE_PRECISION", "CUBLAS_EMULATION_STRATEGY"];

/// Opens the rank's device, or returns an error that explains why it is unavailable.
pub(crate) fn open(kind: DeviceKind, local_rank: u32) -> Result<Device, TrainError> {
    let visible_devices = std::env::var("CUDA_VISIBLE_DEVICES").ok();
    match kind {
        DeviceKind::Cpu => Ok(Device::Cpu),
        DeviceKind::Cuda => open_cuda(device_index(visible_devices.as_deref(), local_rank)),
    }
}

/// Loads NCCL if the rank uses a GPU and the job can have more than one rank.
pub(crate) fn open_nccl(
    resources: &JobResources,
    device: &Device,
) -> Result<Option<nccl::Nccl>, TrainError> {
    let gpu = device.gpu().filter(|_| resources.ranks.max() > 1);
    let result = gpu.map(|gpu| nccl::Nccl::open(gpu.libraries())).transpose();
    result.map_err(|error| TrainError::Job(error.to_string()))
}

/// Returns the rank's index among the visible CUDA devices: 0 if only one is visible, otherwise its
/// local rank.
fn device_index(visible_devices: Option<&str>, local_rank: u32) -> u32 {
    let is_single_device = |list: &str| !list.trim().is_empty() && !list.contains(',');
    if visible_devices.is_some_and(is_single_device) { 0 } else { local_rank }
}

fn open_cuda(index: u32) -> Result<Device, TrainError> {
    let result =
        cuda::Libraries::from_environment().and_then(|libraries| cuda::Gpu::open(libraries, index));
    result.map(Device::Gpu).map_err(|error| match error {
        cuda::Error::Unavailable(reason) => TrainError::Job(format!("{reason}; {USE_CPU_HINT}")),
        error => error.into(),
    })
}

/// Converts a job's precision to the CUDA equivalent.
pub(crate) fn cuda_precision(precision: Precision) -> cuda::Precision {
    match precision {
        Precision::F32 => cuda::Precision::F32,
        Precision::Tf32 => cuda::Precision::Tf32,
        Precision::Bf16 => cuda::Precision::Bf16,
        Precision::Fp8 => cuda::Precision::Fp8,
    }
}

/// Describes what, apart from the job, affects bitwise results: device, instruction set, precision
/// and versions. The thread count does not matter.
///
/// [`api::fingerprint`] decides whether a job can resume under a given fingerprint.
pub(crate) fn job_fingerprint(spec: &JobSpec, device: &Device) -> String {
    let mut fingerprint = fingerprint(&spec.algorithm, &spec.resources, device);
    // cuDNN computes only attention, so other algorithms do not depend on it.
    let gpu = device.gpu().filter(|_| spec.algorithm == "transformer");
    if let Some(cudnn) = gpu.and_then(ops::gpu::cudnn_in_use) {
        fingerprint += &format!(" cudnn={}", cudnn.version);
    }
    match spec.parallel.gradient_precision {
        GradientPrecision::F32 => fingerprint,
        GradientPrecision::Bf16 => format!("{fingerprint} {BF16_GRADIENTS}"),
    }
}

fn fingerprint(algorithm: &str, resources: &JobResources, device: &Device) -> String {
    let precision_suffix = match (resources.precision, device) {
        (Precision::F32, _) => String::new(),
        (Precision::Tf32, _) => "+tf32".into(),
        (Precision::Fp8, _) => "+fp8".into(),
        (Precision::Bf16, Device::Gpu(_)) => "+bf16".into(),
        (Precision::Bf16, Device::Cpu) => format!("+{}", ops::bf16_instructions()),
    };
    let host = match device {
        Device::Cpu => {
            format!("cpu {} {}{precision_suffix}", std::env::consts::ARCH, instruction_set())
        }
        Device::Gpu(gpu) => gpu_fingerprint(*gpu, &precision_suffix),
    };

    let decoders = if algorithm == "image-classification" { IMAGE_DECODERS } else { "" };
    format!(
        "{host} arithmetic={}{decoders} cohort={} burn=0.22.1",
        device.numerics_version(),
        env!("CARGO_PKG_VERSION")
    )
}

/// Describes a GPU. cuBLAS is bitwise reproducible only within one version, on GPUs with the same
/// multiprocessor count.
fn gpu_fingerprint(gpu: cuda::Gpu, precision_suffix: &str) -> String {
    let cuda::GpuProperties { name, architecture, multiprocessors, .. } = gpu.properties();
    let [_driver, nvrtc, cublas] =
        gpu.libraries().library_info().each_ref().map(|library| &library.version);
    let kernels =
        cuda::source_digest(&[ops::gpu::sources(), vec![&nccl::SOURCE]].concat()).to_hex();

    let format_variable = |name: &&str| Some(format!(" {name}={}", std::env::var(name).ok()?));
    let variables: String = CUBLAS_VARIABLES.iter().filter_map(format_variable).collect();
    let rejected_kernels: Vec<&str> = gpu.rejected_kernels().iter().map(|it| it.kernel).collect();
    let rejected_kernels = if rejected_kernels.is_empty() {
        String::new()
    } else {
        format!(" refused={}", rejected_kernels.join(","))
    };

    format!(
        "cuda {name} sm_{architecture}x{multiprocessors}{precision_suffix} cublas={cublas}{variables} nvrtc={nvrtc} kernels={}{rejected_kernels}",
        &kernels[..12]
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rank_opens_the_device_that_it_was_given() {
        for (visible_devices, expected) in
            [(Some("5"), 0), (Some("GPU-8f6e"), 0), (Some("4,5,6,7"), 3), (Some(""), 3), (None, 3)]
        {
            assert_eq!(device_index(visible_devices, 3), expected, "{visible_devices:?}");
        }
    }

    #[test]
    fn cpu_fingerprint_matches_stored_jobs() {
        let cpu_fingerprint = |precision| {
            fingerprint(
                "transformer",
                &JobResources { precision, ..JobResources::default() },
                &Device::Cpu,
            )
        };
        let host = format!("{} {}", std::env::consts::ARCH, instruction_set());
        let bf16_instructions = ops::bf16_instructions();

        assert_eq!(
            cpu_fingerprint(Precision::F32),
            format!("cpu {host} arithmetic=1 cohort=0.1.0 burn=0.22.1")
        );
        assert_eq!(
            cpu_fingerprint(Precision::Bf16),
            format!("cpu {host}+{bf16_instructions} arithmetic=1 cohort=0.1.0 burn=0.22.1")
        );
    }

    #[test]
    fn image_jobs_name_their_decoders() {
        let actual = fingerprint("image-classification", &JobResources::default(), &Device::Cpu);
        assert!(api::fingerprint::names_image_decoders(&actual), "{actual}");
    }

    #[test]
    fn gpu_fingerprint_describes_the_gpu_not_the_host() {
        let gpu = cuda::testing::mock_gpu();
        let precision = Precision::Bf16;
        let actual = fingerprint(
            "transformer",
            &JobResources { precision, ..JobResources::default() },
            &Device::Gpu(gpu),
        );
        let expected_prefix = format!(
            "cuda {} sm_90x{}+bf16 cublas=13.",
            gpu.properties().name,
            gpu.properties().multiprocessors
        );

        assert!(
            actual.starts_with(&expected_prefix)
                && actual.contains(" nvrtc=13.")
                && actual.contains(" kernels="),
            "{actual}"
        );
        assert!(!actual.contains(instruction_set()), "{actual}");
    }
}
