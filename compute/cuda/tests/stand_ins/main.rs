//! Checks that the mock NVIDIA libraries in `tests/gpu` detect the errors that they claim to
//! detect. All other GPU tests rely on this.

#![allow(unsafe_code, reason = "the mistakes need raw calls")]

mod calls;
mod kernels;
mod matmul;
mod pinned;
mod settings;
mod streams;
mod tensor_cores;

use std::panic::Location;
use std::path::PathBuf;
use std::process::{Command, Output};
use std::sync::LazyLock;

use cuda::{Gpu, Libraries, Source};

const KERNELS: Source = cuda::source!("mistakes.cu");
/// Selects the case that a child process runs.
const CASE_ENV_VAR: &str = "COHORT_TEST_MISTAKE";

/// The directory that holds the mock libraries.
static FOLDER: LazyLock<PathBuf> = LazyLock::new(cuda::testing::mock_library_dir);

fn mock_libraries() -> &'static Libraries {
    Libraries::open(vec![FOLDER.clone()]).expect("the stand-ins open")
}

fn open_gpu(ordinal: u32) -> Gpu {
    Gpu::open(mock_libraries(), ordinal).expect("there is such a GPU")
}

/// Runs a case in its own process, because a GPU error persists for the rest of the process and the
/// mock reads its settings only once.
///
/// The child process reruns the whole test, but executes only the case at this call site. In the
/// child, all other calls to this function return `None`.
#[track_caller]
fn run_in_subprocess(env_vars: &[(&str, &str)], case: impl FnOnce()) -> Option<Output> {
    let call_location = Location::caller().to_string();
    if let Ok(selected_location) = std::env::var(CASE_ENV_VAR) {
        if selected_location == call_location {
            case();
            eprintln!("the case has ended");
            std::process::exit(0);
        }
        return None;
    }

    let mut child = Command::new(std::env::current_exe().expect("the test has a file"));
    let test_name = std::thread::current().name().expect("a test's thread has its name").to_owned();
    child
        .args(["--exact", &test_name, "--nocapture"])
        .env(CASE_ENV_VAR, call_location)
        .envs(env_vars.iter().copied());
    Some(child.output().expect("the test starts"))
}

/// Asserts that the case passes and that the mock prints `diagnostic`. An empty `diagnostic` means
/// that the mock must print nothing.
#[track_caller]
fn assert_passes(env_vars: &[(&str, &str)], diagnostic: &str, case: impl FnOnce()) {
    let Some(output) = run_in_subprocess(env_vars, case) else { return };
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(stderr.ends_with("the case has ended\n") && stderr.contains(diagnostic), "{stderr}");
    assert_eq!(stderr.contains("stand-in: "), !diagnostic.is_empty(), "{stderr}");
}

/// Asserts that `misuse`, or the synchronization after it, fails with `error`, and that the mock
/// prints `cause`.
#[track_caller]
fn assert_rejected(error: &str, cause: &str, misuse: impl FnOnce(Gpu)) {
    assert_passes(&[], cause, || {
        let gpu = open_gpu(0);
        let result = cuda::catch(|| {
            misuse(gpu);
            gpu.wait();
        });
        let message = result.expect_err("it is refused").to_string();
        assert!(message.contains(error), "{message}");
    });
}

/// Calls a mock function directly, bypassing the crate's checks, and returns its status. The
/// arguments must have the exact C types.
macro_rules! raw {
    ($name:ident($($argument:expr),*)) => {{
        let library = cuda::library::Library::find("it", &["libcuda.so.1"], std::slice::from_ref(&$crate::FOLDER), "");
        // SAFETY: the mocks validate their arguments, as these tests show.
        unsafe {
            let function: unsafe extern "C" fn($($crate::inferred!($argument)),*) -> i32 =
                library.expect("it opens").function(stringify!($name)).expect("it is there");
            function($($argument),*)
        }
    }};
}

// Expands to the type `_`, so that `raw!` can declare one inferred parameter per argument.
macro_rules! inferred {
    ($argument:expr) => {
        _
    };
}

use {inferred, raw};
