//! Opens a GPU and holds its context, its two streams and its loaded kernels.

use std::any::Any;
use std::collections::HashMap;
use std::ffi::{CStr, c_int, c_void};
use std::fmt;
use std::ptr::null_mut;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use cudarc::driver::sys::{self as cu, CUdevice_attribute as Attribute};

use crate::error::{Error, unwrap_or_raise};
use crate::functions::RawHandle;
use crate::library::{CUDA_13, Libraries, VOLTA, install_advice, no_gpu_error};
use crate::stream::{Event, Stream};

/// Calls a driver function in a GPU's context and returns a `Result`. Requires an `unsafe` block.
macro_rules! driver {
    ($gpu:expr, $name:ident($($argument:expr),*)) => {{
        let libraries = $gpu.libraries();
        $gpu.enter().and_then(|()| libraries.check(stringify!($name), (libraries.driver.$name)($($argument),*)))
    }};
}
pub(crate) use driver;

/// Calls a driver function without entering a context, for use before a GPU is open.
macro_rules! call {
    ($libraries:expr, $name:ident($($argument:expr),*)) => {
        // SAFETY: each call writes at most one value per out-pointer, or a string of at most the
        // given length.
        $libraries.check(stringify!($name), unsafe { ($libraries.driver.$name)($($argument),*) })
    };
}

/// The oldest architecture that the kernels are written for. 70 means sm_70.
const MIN_ARCHITECTURE: u32 = VOLTA.start;
/// The first architecture with TF32 and bf16 matmuls.
const AMPERE: u32 = 80;
/// The first architecture with FP8.
const ADA: u32 = 89;

/// A handle to a local GPU, which stays open until the process exits.
#[derive(Clone, Copy)]
pub struct Gpu(pub(crate) &'static GpuState);

pub(crate) struct GpuState {
    libraries: &'static Libraries,
    properties: GpuProperties,
    context: RawHandle<cu::CUctx_st>,
    /// The compute stream, then the communication stream.
    streams: [RawHandle<cu::CUstream_st>; 2],
    pub modules: Mutex<LoadedModules>,
    pub staging: Mutex<StagingPool>,
    pub precision: Mutex<Precision>,
    /// The size of all buffers, now and at its highest.
    pub buffer_bytes: AtomicUsize,
    pub peak_buffer_bytes: AtomicUsize,
    /// See [`Gpu::lock_state`].
    module_states: Mutex<Vec<&'static (dyn Any + Send + Sync)>>,
}

/// A GPU's memory in bytes, as `nvidia-smi` counts it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemoryUse {
    /// The most that has been in use.
    pub peak: usize,
    /// The most that buffers have taken at once. The rest of `peak` is the gaps between them in the
    /// pool, NVIDIA's libraries and other processes.
    pub peak_in_buffers: usize,
    /// The GPU's capacity.
    pub total: usize,
}

/// A GPU's model and capabilities.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GpuProperties {
    /// The model name, such as `NVIDIA H100 80GB HBM3`.
    pub name: String,
    /// The compute capability, such as 90 for sm_90.
    pub architecture: u32,
    /// Number of streaming multiprocessors.
    pub multiprocessors: u32,
    /// Total memory in bytes.
    pub memory: usize,
    /// Identifies the GPU regardless of its ordinal in this process.
    pub uuid: [u8; 16],
    supports_memory_pools: bool,
}

impl GpuProperties {
    /// Checks that the GPU supports matmuls in `precision`.
    ///
    /// # Errors
    /// If the GPU is too old.
    pub fn check_precision(&self, precision: Precision) -> Result<(), Error> {
        let (name, needed) = match precision {
            Precision::F32 => return Ok(()),
            Precision::Tf32 => ("tf32", AMPERE),
            Precision::Bf16 => ("bf16", AMPERE),
            Precision::Fp8 => ("fp8", ADA),
        };
        if self.architecture >= needed {
            return Ok(());
        }
        let best = if self.architecture < AMPERE { "f32" } else { "bf16" };
        Err(Error::Unavailable(format!(
            "{self} cannot multiply in {name}, which needs sm_{needed} or newer: use {best}"
        )))
    }
}

impl fmt::Display for GpuProperties {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} (sm_{})", self.name, self.architecture)
    }
}

impl Libraries {
    fn device(&self, ordinal: u32) -> Result<cu::CUdevice, Error> {
        let mut device = 0;
        match self.gpu_count()? {
            0 => Err(no_gpu_error()),
            count if ordinal >= count => Err(Error::Unavailable(format!(
                "GPU {ordinal} is needed, but this process sees only {count}: check `nvidia-smi` and \
                 CUDA_VISIBLE_DEVICES, or use fewer ranks"
            ))),
            _ => call!(self, cuDeviceGet(&mut device, ordinal as c_int)).map(|()| device),
        }
    }

    /// Queries a visible GPU without creating a context, so no GPU memory is used.
    ///
    /// # Errors
    /// If there is no GPU with this ordinal.
    pub fn properties(&self, ordinal: u32) -> Result<GpuProperties, Error> {
        let device = self.device(ordinal)?;
        let mut name = [0u8; 256];
        let mut uuid = cu::CUuuid { bytes: [0; 16] };
        let mut memory = 0;
        call!(self, cuDeviceGetName(name.as_mut_ptr().cast(), 255, device))?;
        call!(self, cuDeviceGetUuid_v2(&mut uuid, device))?;
        call!(self, cuDeviceTotalMem_v2(&mut memory, device))?;

        let attribute = |kind| {
            let mut value = 0;
            call!(self, cuDeviceGetAttribute(&mut value, kind, device)).map(|()| value as u32)
        };
        Ok(GpuProperties {
            name: CStr::from_bytes_until_nul(&name).unwrap_or_default().to_string_lossy().into(),
            architecture: 10 * attribute(Attribute::CU_DEVICE_ATTRIBUTE_COMPUTE_CAPABILITY_MAJOR)?
                + attribute(Attribute::CU_DEVICE_ATTRIBUTE_COMPUTE_CAPABILITY_MINOR)?,
            multiprocessors: attribute(Attribute::CU_DEVICE_ATTRIBUTE_MULTIPROCESSOR_COUNT)?,
            memory,
            uuid: bytemuck::cast(uuid.bytes),
            supports_memory_pools: attribute(
                Attribute::CU_DEVICE_ATTRIBUTE_MEMORY_POOLS_SUPPORTED,
            )? != 0,
        })
    }

    /// Checks that these libraries can run on `gpu`.
    ///
    /// # Errors
    /// If the GPU is too old, too new, or does not support memory pools.
    pub fn check_gpu_supported(&self, gpu: &GpuProperties) -> Result<(), Error> {
        let nvrtc = self.compiler.library_info();
        let nvrtc_supports_gpu = self.compiler.target_architecture(gpu.architecture).is_some();

        let reason = if gpu.architecture < MIN_ARCHITECTURE {
            format!("is too old: use a GPU with sm_{MIN_ARCHITECTURE} (Volta) or newer")
        } else if VOLTA.contains(&gpu.architecture)
            && (!nvrtc_supports_gpu || self.cuda_version() >= CUDA_13)
        {
            let [_, _, cublas_info] = self.library_info();
            // Any version below `CUDA_13` selects the advice for CUDA 12.
            let advice = install_advice(CUDA_13 - 1);
            format!(
                "needs the libraries of CUDA 12, found NVRTC {} and cuBLAS {}: uninstall nvidia-nccl-cu13, then use the \
                 wheel's extra `cuda12`, or {advice}",
                nvrtc.version, cublas_info.version
            )
        } else if !nvrtc_supports_gpu {
            let version = &nvrtc.version;
            let path = nvrtc.path.display();
            format!("is too new for NVRTC {version} ({path}): install a newer NVRTC")
        } else if !gpu.supports_memory_pools {
            "has no memory pools: on a virtual GPU, enable unified memory or pass the whole GPU through".into()
        } else {
            return Ok(());
        };
        Err(Error::Unavailable(format!("{gpu} {reason}")))
    }
}

impl Gpu {
    /// Opens the visible GPU with the given ordinal.
    ///
    /// # Errors
    /// If there is no such GPU, or it cannot be used.
    pub fn open(libraries: &'static Libraries, ordinal: u32) -> Result<Self, Error> {
        let device = libraries.device(ordinal)?;
        let properties = libraries.properties(ordinal)?;
        libraries.check_gpu_supported(&properties)?;

        let mut context = null_mut();
        let mut pool = null_mut();
        let mut release_threshold = u64::MAX;
        call!(libraries, cuDevicePrimaryCtxRetain(&mut context, device))?;
        call!(libraries, cuCtxSetCurrent(context))?;

        // By default, the pool would release its memory at every synchronization.
        call!(libraries, cuDeviceGetDefaultMemPool(&mut pool, device))?;
        let threshold_attribute = cu::CUmemPool_attribute::CU_MEMPOOL_ATTR_RELEASE_THRESHOLD;
        call!(
            libraries,
            cuMemPoolSetAttribute(pool, threshold_attribute, (&raw mut release_threshold).cast())
        )?;

        let create_stream = |priority| {
            let mut stream = null_mut();
            let flags = cu::CUstream_flags::CU_STREAM_NON_BLOCKING as u32;
            call!(libraries, cuStreamCreateWithPriority(&mut stream, flags, priority))
                .map(|()| RawHandle(stream))
        };

        Ok(Self(Box::leak(Box::new(GpuState {
            libraries,
            properties,
            context: RawHandle(context),
            // Communication gets the higher priority (the lower number), because other GPUs wait
            // for it.
            streams: [create_stream(0)?, create_stream(-1)?],
            modules: Mutex::default(),
            staging: Mutex::default(),
            precision: Mutex::default(),
            buffer_bytes: AtomicUsize::default(),
            peak_buffer_bytes: AtomicUsize::default(),
            module_states: Mutex::default(),
        }))))
    }

    /// Returns the libraries that the GPU was opened with.
    pub fn libraries(self) -> &'static Libraries {
        self.0.libraries
    }

    /// Returns the GPU's model and capabilities.
    pub fn properties(self) -> &'static GpuProperties {
        &self.0.properties
    }

    /// Returns the compute stream, which also orders all allocations and frees.
    pub fn compute_stream(self) -> Stream {
        Stream { gpu: self, handle: self.0.streams[0] }
    }

    /// Returns the stream for all communication with other GPUs.
    pub fn communication_stream(self) -> Stream {
        Stream { gpu: self, handle: self.0.streams[1] }
    }

    /// Blocks until all work on the compute stream has finished.
    pub fn wait(self) {
        self.compute_stream().wait();
    }

    /// Locks this GPU's one value of type `T`, in which another module keeps its state.
    pub(crate) fn lock_state<T: Default + Send + 'static>(self) -> MutexGuard<'static, T> {
        let mut states = self.0.module_states.lock().unwrap_or_else(PoisonError::into_inner);
        let existing = states.iter().find_map(|state| state.downcast_ref::<Mutex<T>>());
        let state = existing.unwrap_or_else(|| {
            let state: &'static Mutex<T> = Box::leak(Box::default());
            states.push(state);
            state
        });
        drop(states);
        state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the free and the total memory, in bytes.
    pub fn memory_info(self) -> (usize, usize) {
        let mut free = 0;
        let mut total = 0;
        // SAFETY: the driver writes only to `free` and `total`.
        unwrap_or_raise(unsafe { driver!(self, cuMemGetInfo_v2(&mut free, &mut total)) });
        (free, total)
    }

    /// Returns the memory in use. The pool never gives memory back, so that is also the peak.
    pub fn memory_use(self) -> MemoryUse {
        let (free, total) = self.memory_info();
        let peak_in_buffers = self.0.peak_buffer_bytes.load(Ordering::Relaxed);
        MemoryUse { peak: total - free, peak_in_buffers, total }
    }

    /// Makes this GPU's context current on the calling thread, as other NVIDIA libraries require.
    ///
    /// # Errors
    /// If the driver fails.
    pub fn enter(self) -> Result<(), Error> {
        // SAFETY: the context is never released.
        let code = unsafe { (self.0.libraries.driver.cuCtxSetCurrent)(self.0.context.0) };
        self.0.libraries.check("cuCtxSetCurrent", code)
    }
}

impl PartialEq for Gpu {
    fn eq(&self, other: &Self) -> bool {
        std::ptr::eq(self.0, other.0)
    }
}

impl Eq for Gpu {}

impl fmt::Debug for Gpu {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.properties.name)
    }
}

/// The precision to which matmul inputs are rounded. Accumulation is always 32-bit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Precision {
    /// No rounding.
    #[default]
    F32,
    /// cuBLAS rounds inputs to 11 significant bits.
    Tf32,
    /// The caller rounds inputs to 8 significant bits.
    Bf16,
    /// Like `Bf16`, and the caller quantises the inputs of large products to 8 bits.
    Fp8,
}

/// The kernels loaded on a GPU, keyed by source file and then by kernel name.
#[derive(Default)]
pub(crate) struct LoadedModules(pub HashMap<&'static str, HashMap<&'static str, LoadedKernel>>);

pub(crate) struct LoadedKernel {
    pub(crate) function: RawHandle<cu::CUfunc_st>,
    /// The C type of each parameter.
    pub(crate) parameters: Vec<String>,
}

/// Pinned host memory for uploads. Uploads fill the last page, and the first page is reused once
/// the GPU has read it.
#[derive(Default)]
pub(crate) struct StagingPool {
    pub(crate) pages: Vec<PinnedPage>,
}

pub(crate) struct PinnedPage {
    pub(crate) start: RawHandle<c_void>,
    pub(crate) used_bytes: usize,
    /// Completes when the GPU has finished reading this page.
    pub(crate) last_upload: Option<Event>,
}
