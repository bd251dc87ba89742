//! Loads NVIDIA's libraries. They are never unloaded, because they start threads.

use std::error::Error as _;
use std::ffi::{CStr, c_int};
use std::mem::ManuallyDrop;
use std::path::{Path, PathBuf};

use cudarc::cublaslt::sys::libraryPropertyType as Property;
use cudarc::driver::sys::CUdevice_attribute as Attribute;

use crate::compiler::Compiler;
use crate::error::Error;
use crate::functions::{Cublas, Driver, ErrorStringFn};
pub use crate::search::LIBRARY_DIRS_ENV_VAR;
use crate::search::LibrarySearchPath;

/// CUDA versions in the driver's encoding: 1000 * major + 10 * minor.
const CUDA_12: u32 = 12_000;
pub(crate) const CUDA_13: u32 = 13_000;
/// The Volta (V100) architectures, from sm_70, which the CUDA 13 libraries do not support.
pub(crate) const VOLTA: std::ops::Range<u32> = 70..75;
const DRIVER_ADVICE: &str = "install it, or start the container with GPU access";

/// A loaded shared library.
#[derive(Debug)]
pub struct Library {
    /// The file that was loaded.
    pub path: PathBuf,
    library: ManuallyDrop<libloading::Library>,
}

impl Library {
    /// Loads the first of `names` found in `folders`, falling back to the system loader's search
    /// path.
    ///
    /// # Errors
    /// If no candidate loads. The message gives the reason, followed by `advice`.
    pub fn find(
        display_name: &str,
        names: &[&str],
        folders: &[PathBuf],
        advice: &str,
    ) -> Result<Self, Error> {
        let candidates =
            folders.iter().flat_map(|folder| names.iter().map(|name| folder.join(name)));
        let mut load_error = None;
        for path in candidates.filter(|path| path.exists()).chain(names.iter().map(PathBuf::from)) {
            match Self::open(&path) {
                Ok(library) => return Ok(library),
                // Skip a name that the system loader did not find. The loader has no error code for
                // that, but its message starts with the missing file. If that file is a dependency
                // instead, the next arm records the error.
                Err(reason)
                    if reason.starts_with(&format!("{}: ", path.display()))
                        && path.is_relative() => {}
                Err(reason) => {
                    load_error = load_error
                        .or(Some(format!("({}) failed to load: {reason};", path.display())))
                }
            }
        }

        let problem =
            load_error.unwrap_or_else(|| format!("({}) was not found:", names.join(" or ")));
        Err(Error::Unavailable(format!("{display_name} {problem} {advice}")))
    }

    fn open(path: &Path) -> Result<Self, String> {
        // SAFETY: NVIDIA's libraries may be opened at any time.
        let library = unsafe { libloading::Library::new(path) }
            .map_err(|error| error.source().map_or(error.to_string(), ToString::to_string))?;
        let path =
            if path.is_absolute() { None } else { find_mapped_path(path) }.unwrap_or(path.into());
        Ok(Self { path, library: ManuallyDrop::new(library) })
    }

    /// Looks up a function by name.
    ///
    /// # Errors
    /// If the library has no such symbol.
    ///
    /// # Safety
    /// `F` must be the function's pointer type.
    pub unsafe fn function<F: Copy>(&self, name: &str) -> Result<F, Error> {
        // SAFETY: the caller guarantees the type, and the library is never unloaded.
        let lookup = unsafe { self.library.get::<F>(name) };
        lookup.map(|symbol| *symbol).map_err(|_| {
            let path = self.path.display();
            Error::Unavailable(format!("{path} has no {name}: install a newer one"))
        })
    }
}

/// Loads the library `name` from the directory of `path`, if present, so that later lookups by name
/// resolve to it.
pub(crate) fn preload_sibling(path: &Path, name: &str) {
    let sibling_path = path.with_file_name(name);
    if sibling_path.is_absolute() && sibling_path.exists() {
        // If this fails, the dependent library fails too and reports the reason.
        let _ = Library::open(&sibling_path);
    }
}

fn file_name(path: &Path) -> &str {
    path.file_name().and_then(|name| name.to_str()).unwrap_or_default()
}

/// Returns the file that the system loader chose for `name`, which may have a longer version
/// suffix.
fn find_mapped_path(name: &Path) -> Option<PathBuf> {
    let stem = format!("{}.so", file_name(name).split_once(".so")?.0);
    let maps = std::fs::read_to_string("/proc/self/maps").ok()?;
    let mut files = maps.lines().filter_map(|line| Some(Path::new(&line[line.find('/')?..])));
    files.find(|file| file_name(file).starts_with(&stem)).map(Into::into)
}

/// Returns installation instructions for the given [`Libraries::cuda_version`].
pub fn install_advice(cuda_version: u32) -> String {
    // Name NVIDIA's packages rather than an extra of Cohort's Python wheel: Cohort is not published
    // on a package registry, and may not have been installed as a wheel.
    let (major, wheels) = match cuda_version {
        ..CUDA_13 => (12, "nvidia-cuda-nvrtc-cu12 nvidia-cublas-cu12"),
        _ => (13, "'nvidia-cuda-nvrtc<14' 'nvidia-cublas<14'"),
    };
    format!(
        "install it for CUDA {major} with `pip install {wheels} 'nvidia-nccl-cu{major}>=2.28.9'`, \
         or set its folder in {LIBRARY_DIRS_ENV_VAR}"
    )
}

/// Loads the library `stem` in a major version that the driver supports.
pub(crate) fn find_compatible_library(
    display_name: &str,
    stem: &str,
    folders: &[PathBuf],
    cuda_version: u32,
) -> Result<Library, Error> {
    let names = [13, 12].map(|major| format!("{stem}.so.{major}"));
    let names = names.each_ref().map(String::as_str);
    // Skip the first name (version 13) if only CUDA 12 is supported.
    let supported_names = &names[usize::from(cuda_version < CUDA_13)..];
    Library::find(display_name, supported_names, folders, &install_advice(cuda_version))
}

/// The name, version and path of a loaded library.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LibraryInfo {
    /// The display name, such as `cuBLAS`.
    pub name: &'static str,
    /// The version, such as `13.1.0`. For the driver, this is the newest CUDA version that it
    /// supports.
    pub version: String,
    /// The file that was loaded.
    pub path: PathBuf,
}

/// The driver, NVRTC and cuBLAS, ready for calls.
pub struct Libraries {
    folders: Vec<PathBuf>,
    cuda_version: u32,
    library_info: [LibraryInfo; 3],
    pub(crate) driver: Driver,
    pub(crate) compiler: Compiler,
    pub(crate) cublas: Cublas,
    /// `cuGetErrorName` and `cuGetErrorString`.
    error_string_fns: [ErrorStringFn; 2],
}

impl Libraries {
    /// Loads the libraries, searching the directories in [`LIBRARY_DIRS_ENV_VAR`], NVIDIA's wheels,
    /// the CUDA toolkit, and finally the system loader's path.
    ///
    /// # Errors
    /// As [`Libraries::open`].
    pub fn from_environment() -> Result<&'static Self, Error> {
        Self::find_and_load(LibrarySearchPath::from_environment())
    }

    /// Loads the libraries, preferring `folders`, and initializes the driver. Creates no GPU
    /// context.
    ///
    /// # Errors
    /// If a library is missing or too old, or there is no GPU.
    pub fn open(folders: Vec<PathBuf>) -> Result<&'static Self, Error> {
        Self::find_and_load(LibrarySearchPath { explicit_dirs: folders.clone(), all_dirs: folders })
    }

    fn find_and_load(
        LibrarySearchPath { explicit_dirs: driver_dirs, all_dirs: folders }: LibrarySearchPath,
    ) -> Result<&'static Self, Error> {
        let driver_library =
            Library::find("NVIDIA's driver", &["libcuda.so.1"], &driver_dirs, DRIVER_ADVICE)?;
        // Check the version first, so that an old driver is reported as too old rather than as
        // lacking a function.
        let driver_version = driver_cuda_version(&driver_library)?;
        let driver = Driver::load(&driver_library)?;
        // SAFETY: the signatures match cuda.h.
        let error_string_fns = unsafe {
            [
                driver_library.function("cuGetErrorName")?,
                driver_library.function("cuGetErrorString")?,
            ]
        };
        // SAFETY: `cuInit` may be called any number of times, from any thread.
        check_init_status(unsafe { (driver.cuInit)(0) }, error_string_fns)?;

        let open_for_version = |version: u32| -> Result<_, Error> {
            let compiler = Compiler::open(&folders, version)?;
            Ok((
                version,
                compiler,
                find_compatible_library("cuBLAS", "libcublasLt", &folders, version)?,
            ))
        };
        let (cuda_version, compiler, cublas_library) =
            match driver_version >= CUDA_13 && has_volta_gpu(&driver) {
                // Volta needs CUDA 12. If that is not installed, the other GPUs can still use the newer
                // libraries.
                true => open_for_version(CUDA_12)
                    .or_else(|error| open_for_version(driver_version).map_err(|_| error)),
                false => open_for_version(driver_version),
            }?;
        let cublas = Cublas::load(&cublas_library)?;

        let version_parts =
            [Property::MAJOR_VERSION, Property::MINOR_VERSION, Property::PATCH_LEVEL];
        let version_parts = version_parts.map(|part| {
            let mut number = 0;
            // SAFETY: the call writes only to `number`.
            unsafe { (cublas.cublasLtGetProperty)(part, &mut number) };
            number.to_string()
        });
        let library_info = [
            LibraryInfo {
                name: "driver",
                version: format_cuda_version(driver_version),
                path: driver_library.path,
            },
            compiler.library_info().clone(),
            LibraryInfo {
                name: "cuBLAS",
                version: version_parts.join("."),
                path: cublas_library.path,
            },
        ];

        let libraries = Self {
            folders,
            cuda_version,
            library_info,
            driver,
            compiler,
            cublas,
            error_string_fns,
        };
        Ok(Box::leak(Box::new(libraries)))
    }

    /// Returns the directories to search first for other NVIDIA libraries.
    pub fn folders(&self) -> &[PathBuf] {
        &self.folders
    }

    /// Returns the CUDA version that the libraries were chosen for, such as 12080 for 12.8. This is
    /// the newest version that the driver supports, or 12.0 for a V100.
    pub fn cuda_version(&self) -> u32 {
        self.cuda_version
    }

    /// Describes the driver, NVRTC and cuBLAS, in that order.
    pub fn library_info(&self) -> &[LibraryInfo; 3] {
        &self.library_info
    }

    /// Returns the number of GPUs visible to this process.
    ///
    /// # Errors
    /// If the driver fails.
    pub fn gpu_count(&self) -> Result<u32, Error> {
        let mut count = 0;
        // SAFETY: the call writes only to `count`.
        self.check("cuDeviceGetCount", unsafe { (self.driver.cuDeviceGetCount)(&mut count) })?;
        Ok(count as u32)
    }

    /// Converts a driver status code into a `Result`.
    pub(crate) fn check(&self, call: &str, code: c_int) -> Result<(), Error> {
        match code {
            0 => Ok(()),
            // Code 2 is out of memory. Contexts, streams and kernels need GPU memory too, so any
            // call can return it. For `cuMemHostAlloc`, it refers to host memory instead.
            2 if call != "cuMemHostAlloc" => Err(Error::OUT_OF_MEMORY),
            // CUDA_ERROR_DEVICE_UNAVAILABLE
            46 => Err(Error::Unavailable(format!(
                "the GPU is busy: {}; stop the process that is using it, or allow multiple processes with `nvidia-smi -c 0`",
                describe_error(code, self.error_string_fns)
            ))),
            _ => Err(Error::Failed {
                call: call.into(),
                message: describe_error(code, self.error_string_fns),
            }),
        }
    }
}

/// Returns whether a visible GPU needs the CUDA 12 libraries. Errors are ignored, because they
/// recur when the GPU is opened.
fn has_volta_gpu(driver: &Driver) -> bool {
    let mut count = 0;
    // SAFETY: the call writes only to `count`.
    unsafe { (driver.cuDeviceGetCount)(&mut count) };

    (0..count).any(|ordinal| {
        let mut device = 0;
        let mut major = 0;
        let mut minor = 0;
        let get_attribute = driver.cuDeviceGetAttribute;
        // SAFETY: each call writes one integer through its first argument.
        unsafe {
            (driver.cuDeviceGet)(&mut device, ordinal);
            get_attribute(
                &mut major,
                Attribute::CU_DEVICE_ATTRIBUTE_COMPUTE_CAPABILITY_MAJOR,
                device,
            );
            get_attribute(
                &mut minor,
                Attribute::CU_DEVICE_ATTRIBUTE_COMPUTE_CAPABILITY_MINOR,
                device,
            );
        }
        VOLTA.contains(&((10 * major + minor) as u32))
    })
}

fn driver_cuda_version(driver: &Library) -> Result<u32, Error> {
    let mut version = 0;
    // SAFETY: the signature matches cuda.h. The call writes one integer and is valid before
    // `cuInit`.
    let code = unsafe {
        driver.function::<unsafe extern "C" fn(*mut c_int) -> c_int>("cuDriverGetVersion")?(
            &mut version,
        )
    };

    match (code, version as u32) {
        (0, version @ CUDA_12..) => Ok(version),
        (0, old_version) => Err(Error::Unavailable(format!(
            "NVIDIA's driver is too old: it supports CUDA {}, but 12.0 is needed; install driver 525 or newer",
            format_cuda_version(old_version)
        ))),
        // The CUDA toolkit ships a stub of the driver library that is only meant for linking.
        _ => Err(Error::Unavailable(format!(
            "{} is not a working driver (error {code}): remove the toolkit's `stubs` folder from \
             LD_LIBRARY_PATH, or install NVIDIA's driver",
            driver.path.display()
        ))),
    }
}

/// Converts a failed `cuInit` status into an error with advice.
fn check_init_status(code: c_int, error_string_fns: [ErrorStringFn; 2]) -> Result<(), Error> {
    // The `CUDA_ERROR_*` codes are NO_DEVICE (100), STUB_LIBRARY (34), SYSTEM_NOT_READY (802),
    // SYSTEM_DRIVER_MISMATCH (803) and COMPAT_NOT_SUPPORTED_ON_DEVICE (804).
    let advice = match code {
        0 => return Ok(()),
        100 => return Err(no_gpu_error()),
        34 => "remove the toolkit's `stubs` folder from LD_LIBRARY_PATH",
        802 => "start nvidia-fabricmanager, matching the version of the driver",
        803 => "restart the host after a driver update",
        804 => "remove the `compat` folder from the library search path, or update the driver",
        _ => {
            return Err(Error::Failed {
                call: "cuInit".into(),
                message: describe_error(code, error_string_fns),
            });
        }
    };

    let description = describe_error(code, error_string_fns);
    Err(Error::Unavailable(format!(
        "NVIDIA's driver failed to initialize: {description}; {advice}"
    )))
}

pub(crate) fn no_gpu_error() -> Error {
    Error::Unavailable(match std::env::var("CUDA_VISIBLE_DEVICES") {
        Ok(list) => format!(
            "NVIDIA's driver finds no GPU with CUDA_VISIBLE_DEVICES={list:?}: compare it with `nvidia-smi -L`"
        ),
        Err(_) => {
            "NVIDIA's driver finds no GPU: check `nvidia-smi`, or start the container with GPU access"
                .into()
        }
    })
}

fn describe_error(code: c_int, error_string_fns: [ErrorStringFn; 2]) -> String {
    let [name, text] = error_string_fns.map(|describe| {
        let mut text = std::ptr::null();
        // SAFETY: writes one pointer, to a static string or null.
        unsafe {
            describe(code, &mut text);
            (!text.is_null()).then(|| CStr::from_ptr(text).to_string_lossy().into_owned())
        }
    });
    name.zip(text).map_or(format!("error {code}"), |(name, text)| format!("{text} ({name})"))
}

fn format_cuda_version(cuda_version: u32) -> String {
    format!("{}.{}", cuda_version / 1000, cuda_version % 1000 / 10)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn distinguishes_a_broken_library_from_a_missing_one() {
        let folder = tempfile::tempdir().expect("a folder");
        let find = || {
            let result = find_compatible_library("It", "libours", &[folder.path().into()], CUDA_13);
            result.expect_err("there is none").to_string()
        };
        assert!(find().starts_with("It (libours.so.13 or libours.so.12) was not found: install"));

        std::fs::write(folder.path().join("libours.so.12"), "cut off").expect("writes");
        assert!(find().contains("libours.so.12) failed to load: "), "{}", find());
        assert!(find().contains("file too short; install it for CUDA 13"), "{}", find());
    }

    #[test]
    fn cuda_12_driver_does_not_load_cuda_13_libraries() {
        let folder = tempfile::tempdir().expect("a folder");
        let libm = Library::find("libm", &["libm.so.6"], &[], "").expect("every host has it");
        assert!(libm.path.is_absolute(), "{libm:?}");
        let cuda_13_path = folder.path().join("libours.so.13");
        std::os::unix::fs::symlink(&libm.path, &cuda_13_path).expect("links");

        let find =
            |version| find_compatible_library("It", "libours", &[folder.path().into()], version);
        assert_eq!(find(13_010).expect("it is there").path, cuda_13_path);
        let error = find(12_080).expect_err("it is too new").to_string();
        assert!(error.contains("pip install nvidia-cuda-nvrtc-cu12"), "{error}");
    }
}
