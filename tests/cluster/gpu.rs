//! End-to-end tests with `resources.device = "cuda"`, using the mock NVIDIA libraries in
//! `tests/gpu`. The mocks run the real kernels on the CPU, which is slow, so the models here are
//! tiny.

#![allow(dead_code, reason = "each test file uses its own part")]

mod attention;
mod autocast;
mod check;
mod counts;
mod defaults;
mod hosts;
pub mod meshes;
mod nccl;
mod nvrtc;
mod serving;
mod step;
mod traffic;
mod transfers;
mod vllm;

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::LazyLock;

use serde_json::Value;

use crate::common::lease::with_long_lease;
use crate::common::{CommandOutput, submit_local};

/// A built-in model with a tiny job: 3 steps of 4 samples in 4 lanes (fixed partitions of the
/// batch), then one validation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TinyModel {
    Gpt,
    /// Uses grouped-query attention and tied embeddings.
    Llama,
    Cnn,
}

impl TinyModel {
    /// Writes the job file and its data, and returns the file's path. The job is named `tiny` and
    /// runs on the CPU.
    pub fn write_job(self, folder: &Path) -> PathBuf {
        const TRANSFORMER: &str = "layers = 2\nwidth = 16\nsequence_length = 8";
        let (algorithm, sizes) = match self {
            Self::Gpt => ("transformer", format!("{TRANSFORMER}\nheads = 2")),
            Self::Llama => (
                "transformer",
                format!(
                    "{TRANSFORMER}\nheads = 4\nkey_value_heads = 2\nfamily = 'llama'\ntied = true"
                ),
            ),
            Self::Cnn => ("image-classification", "width = 4\nstages = 2".to_owned()),
        };

        let image_row = |row: usize| {
            let pixels = (0..64).map(|pixel| format!("{},", (pixel * (row % 3 + 2) + row) % 17));
            format!("{}{}\n", pixels.collect::<String>(), row % 3)
        };
        let header = (0..64).map(|pixel| format!("p{pixel},")).chain(["label\n".into()]);
        let text_line = |row: usize| format!("let x{} = {};\n", row % 7, row * row);
        let (file, data): (_, String) = match self {
            Self::Cnn => ("images.csv", header.chain((0..30).map(image_row)).collect()),
            _ => ("text.txt", (0..18).map(text_line).collect()),
        };

        let job = format!(
            "name = 'tiny'\nalgorithm = '{algorithm}'\nseed = 5\n\
             [channels]\ntrain = {{ uri = 'file://{file}' }}\n\
             [hyperparameters]\n{sizes}\nlearning_rate = 0.01\nwarmup_steps = 0\nvalidation_fraction = 0.17\n\
             [batch]\nglobal = 4\nlanes = 4\n[resources]\ndevice = 'cpu'\nprecision = 'f32'\nranks = 1\n\
             [checkpoint]\nevery_steps = 0\n[stop]\nmax_steps = 3\n"
        );

        std::fs::create_dir_all(folder).expect("a folder");
        std::fs::write(folder.join(file), data).expect("written");
        std::fs::write(folder.join("job.toml"), job).expect("written");
        folder.join("job.toml")
    }

    /// Builds a `submit --local --json` command that runs the job on the CPU, with its own cluster
    /// in `folder`.
    pub fn on_cpu(self, folder: &Path, overrides: &[&str]) -> Command {
        submit_local(&self.write_job(folder), &folder.join("cluster"), overrides)
    }

    /// Builds the same command as `on_cpu`, but with one mock GPU per rank.
    pub fn on_gpu(self, folder: &Path, overrides: &[&str]) -> Command {
        let mut command = self.on_cpu(folder, &[&["resources.device=cuda"], overrides].concat());
        let ranks =
            overrides.iter().rev().find_map(|setting| setting.strip_prefix("resources.ranks="));
        with_gpus(&mut command, folder, ranks.map_or(1, |ranks| ranks.parse().expect("a number")));
        command
    }
}

/// Applies [`with_mock_libraries`] and configures the command's worker to offer `gpus` GPUs.
pub fn with_gpus<'a>(command: &'a mut Command, folder: &Path, gpus: u32) -> &'a mut Command {
    let config = folder.join("gpus.toml");
    with_mock_libraries(command, folder);
    std::fs::write(&config, with_long_lease(&format!("[worker]\ngpus = {gpus}\n")))
        .expect("written");
    command.env("COHORT_CONFIG", config)
}

/// Makes a command and its children load the mock libraries and log their calls in `folder`, for
/// [`read_traces`].
pub fn with_mock_libraries<'a>(command: &'a mut Command, folder: &Path) -> &'a mut Command {
    static MOCK_LIBRARIES: LazyLock<PathBuf> = LazyLock::new(cuda::testing::mock_library_dir);
    let traces_dir = folder.join("traces");
    std::fs::create_dir_all(&traces_dir).expect("a folder");
    command
        .env(cuda::library::LIBRARY_DIRS_ENV_VAR, &*MOCK_LIBRARIES)
        .env("STANDIN_TRACE", traces_dir);
    command.env_remove("CUDA_VISIBLE_DEVICES")
}

/// Returns the events of one kind that a job printed.
pub fn events_of_kind(output: &CommandOutput, kind: &str) -> Vec<Value> {
    let all_events =
        output.stdout.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
    all_events.filter(|event| event["event"] == kind).collect()
}

/// Returns the loss of each step, followed by the loss of each validation.
pub fn losses(output: &CommandOutput) -> Vec<f64> {
    let steps = events_of_kind(output, "step").into_iter().map(|step| step["loss"].as_f64());
    let validations = events_of_kind(output, "evaluation").into_iter();
    let validations = validations.map(|event| event["metrics"]["validation:loss"].as_f64());
    steps.chain(validations).map(|loss| loss.expect("a loss")).collect()
}

/// Asserts that the slices have the same nonzero length and differ by at most `tolerance` in each
/// element.
pub fn assert_near(actual: &[f64], expected: &[f64], tolerance: f64, context: &str) {
    let is_near = actual.iter().zip(expected).all(|(a, b)| (a - b).abs() <= tolerance);
    let lengths_match = !actual.is_empty() && actual.len() == expected.len();
    assert!(is_near && lengths_match, "{context}: found {actual:?}, expected {expected:?}");
}

/// A traced call into a mock library; see `tests/gpu/README.md`.
#[derive(Clone, Debug)]
pub struct GpuCall {
    /// `launch` (a kernel), `product` (a cuBLAS matrix multiplication), `exchange` (an NCCL call),
    /// `load` (a CUDA module), `copy`, `memset`, `upload`, `download`, `wait`, `allocate`,
    /// `free` or `traffic` (the bytes that an exchange sends).
    pub kind: String,
    pub name: String,
    /// `0` for the compute stream, `1` for the communication stream, `-` for none.
    pub stream: String,
    pub bytes: u64,
    pub operations: u64,
    /// The number of bytes currently allocated on the GPU.
    pub live_bytes: u64,
}

/// Reads the calls of each process that used a GPU. This includes the workers' self-tests as well
/// as the ranks.
pub fn read_traces(folder: &Path) -> Vec<Vec<GpuCall>> {
    let parse_call = |line: &str| {
        let [kind, name, _, stream, bytes, operations, live_bytes] =
            *line.split('\t').collect::<Vec<_>>()
        else {
            return None;
        };
        Some(GpuCall {
            kind: kind.into(),
            name: name.into(),
            stream: stream.into(),
            bytes: bytes.parse().ok()?,
            operations: operations.parse().ok()?,
            live_bytes: live_bytes.parse().ok()?,
        })
    };

    let files = std::fs::read_dir(folder.join("traces")).expect("traces").flatten();
    let contents = files.map(|file| std::fs::read_to_string(file.path()).expect("read"));
    let parse_trace = |text: String| {
        // A process may be writing its last line.
        let complete_lines = text.rsplit_once('\n').unwrap_or_default().0;
        complete_lines.lines().map(|line| parse_call(line).expect("7 columns")).collect()
    };
    contents.map(parse_trace).collect()
}
