//! Finds and opens NCCL.

#![allow(unsafe_code, reason = "calls of NCCL")]

use std::ffi::{CStr, c_int};
use std::path::Path;
use std::sync::Arc;

use cuda::Libraries;
use cuda::library::{Library, install_advice};

use crate::error::{CollectiveError, CollectiveResult};
use crate::nccl::ffi::{CommHandle, Functions, IN_PROGRESS, SUCCESS, UniqueId};
use crate::nccl::version::NcclVersion;

/// The environment variable that sets the path of NCCL, disabling the search.
pub const LIBRARY_ENV_VAR: &str = "COHORT_NCCL_LIBRARY";

/// The loaded NCCL library. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Nccl {
    library: Arc<Library>,
    version: NcclVersion,
    pub(super) functions: Arc<Functions>,
}

impl Nccl {
    /// Loads NCCL from the path in [`LIBRARY_ENV_VAR`], or else from the directories of NVIDIA's
    /// other libraries.
    ///
    /// # Errors
    /// Returns [`CollectiveError::Unavailable`] if NCCL is missing, or is a version whose abort can
    /// hang.
    pub fn open(libraries: &Libraries) -> CollectiveResult<Self> {
        let unavailable = |message: String| CollectiveError::unavailable("NCCL", message);
        let override_path = std::env::var(LIBRARY_ENV_VAR).ok().filter(|path| !path.is_empty());
        let (names, search_dirs, advice) = match &override_path {
            Some(path) => {
                let advice = format!("set the path to another libnccl.so.2 in {LIBRARY_ENV_VAR}");
                (vec![path.as_str()], &[][..], advice)
            }
            None => {
                let advice = install_advice(libraries.cuda_version());
                (vec!["libnccl.so.2", "libnccl.so"], libraries.folders(), advice)
            }
        };

        let search_result = Library::find("its library", &names, search_dirs, &advice);
        let library = search_result.map_err(|error| unavailable(error.to_string()))?;
        let functions =
            Functions::load(&library).map_err(|error| unavailable(error.to_string()))?;

        let mut version_code = 0;
        // SAFETY: the call writes only `version_code`. If it fails, the value stays 0, which is
        // rejected.
        unsafe { (functions.ncclGetVersion)(&mut version_code) };
        let version = NcclVersion::from_code(version_code);
        if let Some(reason) = version.rejection_reason() {
            return Err(unavailable(format!("{} {reason}: {advice}", library.path.display())));
        }

        Ok(Self { library: Arc::new(library), version, functions: Arc::new(functions) })
    }

    /// Returns the library's version.
    pub fn version(&self) -> NcclVersion {
        self.version
    }

    /// Returns the library's path.
    pub fn path(&self) -> &Path {
        &self.library.path
    }

    /// Creates the ID of a new group. NCCL starts listening for its ranks.
    pub(super) fn create_unique_id(&self) -> CollectiveResult<UniqueId> {
        let mut id = UniqueId([0; _]);
        // SAFETY: the call writes only `id`.
        unsafe {
            self.check_status("ncclGetUniqueId", (self.functions.ncclGetUniqueId)(&mut id), 0)
        }?;
        Ok(id)
    }

    /// Converts an NCCL result code to a `Result`.
    ///
    /// # Safety
    /// `comm` is 0 or a communicator that has not been aborted.
    pub(super) unsafe fn check_status(
        &self,
        call: &str,
        code: c_int,
        comm: CommHandle,
    ) -> CollectiveResult<()> {
        if code == SUCCESS || code == IN_PROGRESS {
            return Ok(());
        }

        let Functions { ncclGetErrorString: error_string, ncclGetLastError: last_error, .. } =
            *self.functions;
        // SAFETY: the caller guarantees that `comm` is valid. Both functions return null or a
        // static string.
        let messages = unsafe { [error_string(code), last_error(comm)] };
        let messages = messages.into_iter().filter(|text| !text.is_null()).map(|text| {
            // SAFETY: the pointer is non-null, so it is a static string.
            unsafe { CStr::from_ptr(text) }.to_string_lossy().trim().replace('\n', " ")
        });
        let message = messages.filter(|text| !text.is_empty()).collect::<Vec<_>>().join(": ");
        Err(CollectiveError::Nccl { call: call.to_owned(), code, message })
    }
}
