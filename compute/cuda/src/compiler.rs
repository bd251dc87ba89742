//! Compiles kernels with NVRTC.

use std::ffi::{CString, c_char, c_int};
use std::path::PathBuf;
use std::ptr::{null, null_mut};

use blake3::Hasher;
use cudarc::nvrtc::sys::{nvrtcProgram, nvrtcResult};

use crate::cache::KernelCache;
use crate::error::Error;
use crate::functions::Nvrtc;
use crate::library::{CUDA_13, LibraryInfo, find_compatible_library, preload_sibling};
use crate::search::LibrarySearchPath;
use crate::source::{Source, prelude};

/// `--fmad=false` ensures that multiply-adds are fused only where a kernel calls `fmaf`.
const COMPILE_OPTIONS: [&str; 2] = ["--fmad=false", "--std=c++17"];

/// The NVRTC compiler, which needs neither a GPU nor the driver.
pub struct Compiler {
    nvrtc: Nvrtc,
    library_info: LibraryInfo,
    architectures: Vec<u32>,
}

/// The result of compiling one source file.
#[derive(Clone, Debug)]
pub struct CompileOutput {
    /// The machine code, a cubin.
    pub code: Vec<u8>,
    /// Warnings, and any diagnostics requested through options.
    pub log: String,
}

/// Hashes all compiler input for these sources, including the options and the prelude.
pub fn source_digest(sources: &[&Source]) -> blake3::Hash {
    let mut hasher = Hasher::new();
    let files = sources.iter().flat_map(|source| [source.name.into(), source.code()]);
    for text in COMPILE_OPTIONS.map(String::from).into_iter().chain([prelude()]).chain(files) {
        hasher.update(text.as_bytes()).update(&[0]);
    }
    hasher.finalize()
}

impl Compiler {
    /// Loads the first NVRTC on the search path of [`crate::Libraries::from_environment`].
    ///
    /// # Errors
    /// If NVRTC is not found.
    pub fn from_environment() -> Result<Self, Error> {
        // No driver is involved, so accept any version up to CUDA 13.
        Self::open(&LibrarySearchPath::from_environment().all_dirs, CUDA_13)
    }

    pub(crate) fn open(folders: &[PathBuf], cuda_version: u32) -> Result<Self, Error> {
        let library = find_compatible_library("NVRTC", "libnvrtc", folders, cuda_version)?;
        let nvrtc = Nvrtc::load(&library)?;

        let mut major = 0;
        let mut minor = 0;
        let mut architecture_count = 0;
        // SAFETY: each out-pointer is valid, and the vector has the length that NVRTC reported.
        let architectures = unsafe {
            (nvrtc.nvrtcVersion)(&mut major, &mut minor);
            (nvrtc.nvrtcGetNumSupportedArchs)(&mut architecture_count);
            let mut architectures = vec![0u32; architecture_count as usize];
            (nvrtc.nvrtcGetSupportedArchs)(architectures.as_mut_ptr().cast());
            architectures
        };

        let version = format!("{major}.{minor}");
        // NVRTC loads its builtins library by name when it compiles. Some of NVIDIA's Python wheels
        // do not tell the dynamic loader where that library is, so load it now.
        preload_sibling(&library.path, &format!("libnvrtc-builtins.so.{version}"));
        let library_info = LibraryInfo { name: "NVRTC", version, path: library.path };
        Ok(Self { nvrtc, library_info, architectures })
    }

    /// Returns NVRTC's version and path.
    pub fn library_info(&self) -> &LibraryInfo {
        &self.library_info
    }

    /// Returns the supported architectures, such as 90 for sm_90.
    pub fn architectures(&self) -> &[u32] {
        &self.architectures
    }

    /// Picks the architecture to compile for. If NVRTC does not know the GPU's own, falls back to
    /// minor version 0 (sm_80 for sm_86), whose code the GPU also runs.
    pub(crate) fn target_architecture(&self, architecture: u32) -> Option<u32> {
        let candidates = [architecture, architecture / 10 * 10];
        candidates.into_iter().find(|candidate| self.architectures.contains(candidate))
    }

    /// Returns the machine code for `source`, compiling it on a cache miss.
    pub(crate) fn compile_cached(
        &self,
        source: &Source,
        architecture: u32,
    ) -> Result<Vec<u8>, Error> {
        let target = self.target_architecture(architecture).unwrap_or(architecture);
        // NVRTC does not report its patch version, so the key uses the library's size and
        // modification time instead.
        let file_stamp =
            self.library_info.path.metadata().ok().map(|it| (it.len(), it.modified().ok()));
        let key =
            format!("{} {target} {:?} {file_stamp:?}", source_digest(&[source]), self.library_info);
        let key = blake3::hash(key.as_bytes());
        let cache = KernelCache::from_environment();

        if let Some(code) = cache.as_ref().and_then(|cache| cache.read(&key)) {
            return Ok(code);
        }

        let code = self.compile(source, target, &[])?.code;
        cache.inspect(|cache| cache.write(&key, &code));
        Ok(code)
    }

    /// Compiles a source with the usual options plus `extra_options`, such as `--ptxas-options=-v`.
    /// Bypasses the kernel cache.
    ///
    /// # Errors
    /// If compilation fails. The error includes NVRTC's log.
    ///
    /// # Panics
    /// If the source or an option contains a NUL byte.
    pub fn compile(
        &self,
        source: &Source,
        architecture: u32,
        extra_options: &[&str],
    ) -> Result<CompileOutput, Error> {
        let to_c_string =
            |value: &str| CString::new(value).expect("kernel sources and options contain no NUL");
        let name = to_c_string(source.name);
        let full_source =
            to_c_string(&format!("{}#line 1 \"{}\"\n{}", prelude(), source.name, source.code()));
        // Only `sm_90a` has `wgmma`, and every GPU of sm_90 runs it.
        let suffix = if architecture == 90 { "a" } else { "" };
        let target = format!("--gpu-architecture=sm_{architecture}{suffix}");
        let options: Vec<CString> = [&[target.as_str()][..], &COMPILE_OPTIONS, extra_options]
            .concat()
            .into_iter()
            .map(to_c_string)
            .collect();
        let options: Vec<*const c_char> = options.iter().map(|option| option.as_ptr()).collect();

        let nvrtc = &self.nvrtc;
        let mut program = null_mut();
        let mut code = Vec::new();
        let mut log = Vec::new();
        // SAFETY: the strings are NUL-terminated, and the program is destroyed once, after its last
        // use.
        let status = unsafe {
            let create = nvrtc.nvrtcCreateProgram;
            // The last three arguments say that there are no header files.
            let mut status =
                create(&mut program, full_source.as_ptr(), name.as_ptr(), 0, null(), null());
            if status == 0 {
                status =
                    (nvrtc.nvrtcCompileProgram)(program, options.len() as c_int, options.as_ptr());
                read_program_output(
                    program,
                    nvrtc.nvrtcGetProgramLogSize,
                    nvrtc.nvrtcGetProgramLog,
                    &mut log,
                );
                if status == 0 {
                    status = read_program_output(
                        program,
                        nvrtc.nvrtcGetCUBINSize,
                        nvrtc.nvrtcGetCUBIN,
                        &mut code,
                    );
                }
                (nvrtc.nvrtcDestroyProgram)(&mut program);
            }
            status
        };

        let log = String::from_utf8_lossy(&log).trim_end_matches(['\0', '\n']).to_owned();
        match status {
            0 => Ok(CompileOutput { code, log }),
            _ if status == nvrtcResult::NVRTC_ERROR_BUILTIN_OPERATION_FAILURE as c_int => {
                Err(Error::Unavailable(format!(
                    "NVRTC ({}) cannot open libnvrtc-builtins.so.{}: reinstall NVRTC",
                    self.library_info.path.display(),
                    self.library_info.version
                )))
            }
            _ => Err(Error::Failed {
                call: format!("the compilation of {}", source.name),
                message: format!("NVRTC error {status}: {log}"),
            }),
        }
    }
}

/// Reads an output of a program, and returns NVRTC's status.
///
/// # Safety
/// `program` must be valid, and `get_data` must write no more bytes than `get_size` reports.
unsafe fn read_program_output(
    program: nvrtcProgram,
    get_size: unsafe extern "C" fn(nvrtcProgram, *mut usize) -> c_int,
    get_data: unsafe extern "C" fn(nvrtcProgram, *mut c_char) -> c_int,
    output: &mut Vec<u8>,
) -> c_int {
    let mut size = 0;
    // SAFETY: guaranteed by the caller.
    unsafe {
        let status = get_size(program, &mut size);
        output.resize(size, 0);
        if status != 0 || size == 0 {
            status
        } else {
            get_data(program, output.as_mut_ptr().cast())
        }
    }
}
