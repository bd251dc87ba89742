//! The stages of `cluster check gpu` that use a GPU. Each runs in its own process, so that a crash
//! or hang affects nothing else. The process reads its [`CheckStage`] and writes [`CheckEvent`]s,
//! as JSON lines.

mod all_reduce;
pub(crate) mod product;

use std::error::Error;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use api::job::JobResources;
use collective::nccl::Nccl;
use cuda::{Gpu, Libraries, Precision};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

pub use self::all_reduce::{AllReduceConfig, AllReduceResult};
pub use self::product::MatmulSpeed;
use crate::device;

/// Each precision with its name in a job spec.
pub(crate) const PRECISIONS: [(Precision, &str); 3] =
    [(Precision::F32, "f32"), (Precision::Tf32, "tf32"), (Precision::Bf16, "bf16")];

type CheckResult<T = ()> = Result<T, Box<dyn Error>>;

/// The check that one process runs. All except `Admit` and `Describe` use the first visible GPU.
#[derive(Debug, Serialize, Deserialize)]
pub enum CheckStage {
    /// Fails if a job with these resources cannot run on this host.
    Admit(JobResources),
    /// Collects the [`HostInfo`].
    Describe,
    /// Compares every operation with its CPU result.
    Operations,
    /// Compares a small language model with its CPU result, and its unbatched outputs with its
    /// batched ones.
    Serving,
    /// Benchmarks matrix multiplications of increasing size for about this long.
    Products(Duration),
    /// Runs one rank of an all-reduce benchmark. After [`CheckEvent::Listening`], reads the
    /// addresses of all ranks.
    AllReduce(AllReduceConfig),
}

/// A result or progress update from a check process.
#[derive(Debug, Serialize, Deserialize)]
pub enum CheckEvent {
    /// Names the current step, in case the process crashes or hangs in it.
    #[serde(rename = "Begun")]
    Started(String),
    /// The result of [`CheckStage::Describe`].
    Host(HostInfo),
    /// The GPU cannot multiply in this precision.
    Skipped {
        /// The name of the precision.
        precision: String,
        /// Why the precision is unsupported.
        reason: String,
    },
    /// The comparison of one operation and its gradients.
    Compared {
        /// The name of the precision.
        precision: String,
        /// The deviation from the CPU result, as a fraction of the rounding tolerance.
        distance: f32,
        /// The mismatch, if any.
        #[serde(rename = "wrong")]
        error_message: Option<String>,
    },
    /// A result of [`CheckStage::Serving`].
    Served {
        /// The weight format.
        format: String,
        /// The deviation of the logits from the CPU's, or an error.
        outcome: Result<f32, String>,
    },
    /// A result of [`CheckStage::Products`].
    Speed(MatmulSpeed),
    /// The address at which the other ranks reach this one.
    Listening(SocketAddr),
    /// A result of [`CheckStage::AllReduce`], sent by rank 0.
    Reduced(AllReduceResult),
    /// The final event, with the error if the check failed.
    #[serde(rename = "Ended")]
    Finished(Option<String>),
}

/// The libraries and GPUs of a host.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct HostInfo {
    /// The libraries that loaded successfully.
    pub libraries: Vec<LibraryInfo>,
    /// The reason, if NCCL failed to load.
    #[serde(rename = "without_nccl")]
    pub nccl_error: Option<String>,
    /// The GPUs visible to the process.
    pub gpus: Vec<GpuInfo>,
}

/// An NVIDIA library.
#[derive(Debug, Serialize, Deserialize)]
pub struct LibraryInfo {
    /// Such as `cuBLAS`.
    pub name: String,
    /// The library's version. For the driver, the newest CUDA version that it supports.
    pub version: String,
    /// The library's path.
    pub file: String,
}

/// A GPU.
#[derive(Debug, Serialize, Deserialize)]
pub struct GpuInfo {
    /// The model name.
    pub name: String,
    /// Such as `sm_90`.
    pub architecture: String,
    /// The number of streaming multiprocessors.
    pub multiprocessors: u32,
    /// The total device memory.
    pub memory_bytes: u64,
    /// The reason, if Cohort cannot use this GPU.
    #[serde(rename = "refusal")]
    pub unsupported_reason: Option<String>,
}

/// Runs the check stage specified on standard input.
pub fn run_check_stage() -> ExitCode {
    let run = || {
        api::protocol::control::die_with_parent()?;
        let stage = read_input()?;
        let libraries = Libraries::from_environment()?;
        let gpu = || Gpu::open(libraries, 0);
        match stage {
            CheckStage::Admit(resources) => check_resources(libraries, &resources),
            CheckStage::Describe => describe_host(libraries),
            CheckStage::Operations => check_operations(gpu()?),
            CheckStage::Serving => check_serving(gpu()?),
            CheckStage::Products(time) => product::measure(gpu()?, time),
            CheckStage::AllReduce(rank) => all_reduce::measure(gpu()?, &rank),
        }
    };

    let failure = cuda::catch(run).unwrap_or_else(|error| Err(error.into())).err();
    // Strip the advice to run this very check.
    let failure = failure
        .map(|error| error.to_string().replace("; run `cluster check gpu` on this host", ""));
    emit_event(&CheckEvent::Finished(failure));
    ExitCode::SUCCESS
}

fn read_input<T: DeserializeOwned>() -> CheckResult<T> {
    let mut line = String::new();
    std::io::stdin().read_line(&mut line)?;
    Ok(serde_json::from_str(&line)?)
}

fn emit_event(event: &CheckEvent) {
    // Start on a new line, because a library may have printed a partial one.
    println!("\n{}", serde_json::to_string(event).expect("all keys are strings"));
}

/// Returns the precisions that the GPU supports, and reports the others as skipped.
fn supported_precisions(gpu: Gpu) -> impl Iterator<Item = (Precision, &'static str)> {
    PRECISIONS.into_iter().filter(move |(precision, name)| {
        let report_skipped = |error: &cuda::Error| {
            emit_event(&CheckEvent::Skipped {
                precision: (*name).into(),
                reason: error.to_string(),
            });
        };
        gpu.properties().check_precision(*precision).inspect_err(report_skipped).is_ok()
    })
}

fn check_resources(libraries: &Libraries, resources: &JobResources) -> CheckResult {
    let ranks = resources.ranks.min();
    let gpus = libraries.gpu_count()?;
    if (1..ranks).contains(&gpus) {
        let gpu_count = api::format_count(gpus, "GPU");
        return Err(format!(
            "{ranks} ranks need a GPU each, but this host has {gpu_count}: use fewer ranks"
        )
        .into());
    }

    for index in 0..ranks {
        let properties = libraries.properties(index)?;
        libraries.check_gpu_supported(&properties)?;
        properties.check_precision(device::cuda_precision(resources.precision))?;
    }
    if resources.ranks.max() > 1 {
        Nccl::open(libraries)?;
    }
    Ok(())
}

fn describe_host(libraries: &Libraries) -> CheckResult {
    let library_info = |name: &str, version: String, file: PathBuf| LibraryInfo {
        name: name.into(),
        version,
        // Resolve symlinks, because the real file name includes the full version.
        file: file.canonicalize().unwrap_or(file).display().to_string(),
    };

    let mut host = HostInfo::default();
    for library in libraries.library_info().iter().chain(libraries.cudnn_info()).cloned() {
        host.libraries.push(library_info(library.name, library.version, library.path));
    }
    match Nccl::open(libraries) {
        Ok(nccl) => host.libraries.push(library_info(
            "NCCL",
            nccl.version().to_string(),
            nccl.path().into(),
        )),
        Err(error) => host.nccl_error = Some(error.to_string()),
    }

    // On a host without GPUs, querying the first one produces the error to report.
    for index in 0..libraries.gpu_count()?.max(1) {
        let properties = libraries.properties(index)?;
        host.gpus.push(GpuInfo {
            unsupported_reason: libraries
                .check_gpu_supported(&properties)
                .err()
                .map(|error| error.to_string()),
            architecture: format!("sm_{}", properties.architecture),
            multiprocessors: properties.multiprocessors,
            memory_bytes: properties.memory as u64,
            name: properties.name,
        });
    }

    emit_event(&CheckEvent::Host(host));
    Ok(())
}

fn check_serving(gpu: Gpu) -> CheckResult {
    for format in inference::gpu::CHECKED_FORMATS {
        emit_event(&CheckEvent::Started(format!("weights in {format}")));
        let outcome = inference::gpu::check_format(gpu, format).map_err(|error| error.to_string());
        emit_event(&CheckEvent::Served { format: format.to_string(), outcome });
    }

    let rejected_kernels: Vec<String> =
        gpu.rejected_kernels().iter().map(ToString::to_string).collect();
    emit_event(&CheckEvent::Started("the fast kernels".into()));
    if rejected_kernels.is_empty() { Ok(()) } else { Err(rejected_kernels.join("; ").into()) }
}

fn check_operations(gpu: Gpu) -> CheckResult {
    for source in ops::gpu::sources() {
        emit_event(&CheckEvent::Started(format!("loading {}", source.name)));
        gpu.load(source)?;
    }

    let cases = ops::gpu::check_cases();
    let fp8 = gpu.properties().check_precision(Precision::Fp8).map(|()| (Precision::Fp8, "fp8"));
    for (precision, name) in supported_precisions(gpu).chain(fp8) {
        gpu.set_precision(precision);
        emit_event(&CheckEvent::Started(format!(
            "comparing the fast kernels with the plain ones in {name}"
        )));
        ops::gpu::load_kernels(gpu)?;
        for rejected_kernel in gpu.rejected_kernels() {
            let error_message = Some(rejected_kernel.to_string());
            emit_event(&CheckEvent::Compared {
                precision: name.into(),
                distance: f32::MAX,
                error_message,
            });
        }

        for case in cases.iter().filter(|case| case.applies_to(precision)) {
            emit_event(&CheckEvent::Started(format!("{} in {name}", case.name)));
            let comparison = case.compare(gpu);
            let ops::gpu::CheckResult { max_error, tolerance, stayed_on_gpu, .. } = comparison;
            let error_message = (!comparison.is_acceptable()).then(|| match stayed_on_gpu {
                true => {
                    format!("{} is off by {max_error:.1e} (allowed: {tolerance:.0e})", case.name)
                }
                false => format!("{} ran on the CPU", case.name),
            });
            // JSON has no infinity.
            let distance =
                if max_error == 0.0 { 0.0 } else { (max_error / tolerance).min(f32::MAX) };
            emit_event(&CheckEvent::Compared { precision: name.into(), distance, error_message });
        }
    }
    Ok(())
}
