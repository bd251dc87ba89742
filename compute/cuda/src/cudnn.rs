//! cuDNN, which is optional: without it, Cohort's own attention kernels run.

mod attention;
mod graph;

use std::ffi::{CStr, c_char, c_int};
use std::path::PathBuf;
use std::sync::OnceLock;

use cudarc::cudnn::sys::libraryPropertyType as Property;

pub use attention::{AttentionBuffers, AttentionPlan, AttentionShape, PackedSequences};

use crate::error::Error;
use crate::functions::CudnnFunctions;
use crate::library::{Libraries, Library, LibraryInfo};

/// The oldest version that needs none of the workarounds of NVIDIA's frontend for our graphs.
const MIN_VERSION: [c_int; 3] = [9, 16, 0];

impl Libraries {
    /// Describes cuDNN, which is loaded on first use.
    ///
    /// # Errors
    /// If it is missing or too old.
    pub fn cudnn_info(&self) -> Result<&'static LibraryInfo, Error> {
        self.cudnn().map(|cudnn| &cudnn.library_info)
    }

    fn cudnn(&self) -> Result<&'static Cudnn, Error> {
        static CUDNN: OnceLock<Result<Cudnn, Error>> = OnceLock::new();
        CUDNN.get_or_init(|| Cudnn::open(self.folders())).as_ref().map_err(Error::clone)
    }
}

struct Cudnn {
    functions: CudnnFunctions,
    last_error: unsafe extern "C" fn(*mut c_char, usize),
    library_info: LibraryInfo,
}

impl Cudnn {
    fn open(folders: &[PathBuf]) -> Result<Self, Error> {
        let advice = "install it, at least version 9.16, for faster attention";
        let library = Library::find("cuDNN", &["libcudnn.so.9"], folders, advice)?;
        let functions = CudnnFunctions::load(&library)?;
        // SAFETY: the signature matches cudnn_graph.h.
        let last_error = unsafe { library.function("cudnnGetLastErrorString")? };

        let parts = [Property::MAJOR_VERSION, Property::MINOR_VERSION, Property::PATCH_LEVEL];
        let numbers = parts.map(|part| {
            let mut number = 0;
            // SAFETY: the call writes only to `number`.
            unsafe { (functions.cudnnGetProperty)(part, &mut number) };
            number
        });
        let version = numbers.map(|number| number.to_string()).join(".");
        if numbers < MIN_VERSION {
            let path = library.path.display();
            return Err(Error::Unavailable(format!(
                "cuDNN {version} ({path}) is too old: {advice}"
            )));
        }

        let library_info = LibraryInfo { name: "cuDNN", version, path: library.path };
        Ok(Self { functions, last_error, library_info })
    }

    /// Converts a status code into a `Result`.
    fn check(&self, call: &str, code: c_int) -> Result<(), Error> {
        match code {
            0 => Ok(()),
            // CUDNN_STATUS_INTERNAL_ERROR_DEVICE_ALLOCATION_FAILED
            4004 => Err(Error::OUT_OF_MEMORY),
            _ => {
                let mut text = [0u8; 1024];
                // SAFETY: the call writes at most the given number of bytes.
                unsafe { (self.last_error)(text.as_mut_ptr().cast(), text.len() - 1) };
                let text = CStr::from_bytes_until_nul(&text).unwrap_or_default().to_string_lossy();
                let message = format!("cuDNN status {code}: {}", text.replace('\n', " "));
                match code {
                    // CUDNN_STATUS_NOT_SUPPORTED and its variants
                    3000..4000 => Err(Error::Unavailable(message)),
                    _ => Err(Error::Failed { call: call.into(), message }),
                }
            }
        }
    }
}
