//! `gpu-bench`, a developer's program that checks, times and profiles the GPU kernels, a whole
//! training step and generation. It needs no cluster and no data. See `docs/reference/gpu.md`.

mod profile;
mod serve;
mod step;

use std::error::Error;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Instant;

use clap::{Parser, Subcommand};
use cuda::{Gpu, Libraries, Precision};
use serde_json::json;

use crate::profile::Profile;
use crate::serve::ServeOptions;
use crate::step::{StepOptions, Training};

/// The jobs whose kernels `time` reports.
const STANDARD_STEPS: [&str; 3] = ["gpt2 32x1024", "llama1b 2x4096", "llama8b-8 1x8192"];

type Outcome<T = ()> = Result<T, Box<dyn Error>>;

/// Checks, times and profiles Cohort's GPU kernels and training step.
#[derive(Parser)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
    /// Use the .cu and .cuh files in this folder instead of the embedded ones.
    #[arg(long, global = true, value_name = "FOLDER")]
    kernels: Option<PathBuf>,
    /// Print one JSON object per line.
    #[arg(long, global = true)]
    json: bool,
}

#[derive(Subcommand)]
enum Command {
    /// Compare every operation with the CPU, and the fast attention with the plain one.
    Check {
        /// Run only the cases whose name contains this text.
        #[arg(default_value = "")]
        filter: String,
    },
    /// Time each kernel in one microbatch of each standard model.
    Time,
    /// Time training steps in bf16 or FP8, on random tokens.
    Step(StepOptions),
    /// Time generation with a Llama of random weights in bf16, without a server.
    Serve(ServeOptions),
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    // The log says when a slower kernel replaces another.
    tracing_subscriber::fmt().with_writer(std::io::stderr).with_ansi(false).init();
    match cuda::catch(|| run(&arguments)).unwrap_or_else(|error| Err(error.into())) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error}");
            ExitCode::FAILURE
        }
    }
}

fn run(Arguments { command, kernels, json }: &Arguments) -> Outcome {
    if let Some(folder) = kernels {
        let sources = ops::gpu::sources().into_iter().chain(inference::gpu::sources());
        let embedded = Vec::from_iter(sources.map(|it| it.file_name()));
        cuda::override_sources(folder, &embedded)
            .map_err(|error| format!("--kernels {}: {error}", folder.display()))?;
    }

    let gpu = Gpu::open(Libraries::from_environment()?, 0)?;
    match command {
        Command::Check { filter } => check(gpu, filter, *json),
        Command::Step(options) => time_steps(gpu, options, *json),
        Command::Serve(options) => serve::time_generation(gpu, options, *json),
        Command::Time => STANDARD_STEPS.into_iter().try_for_each(|words| {
            let words = ["step"].into_iter().chain(words.split(' ')).chain(["--profile"]);
            time_steps(gpu, &StepOptions::parse_from(words), *json)
        }),
    }
}

fn check(gpu: Gpu, filter: &str, as_json: bool) -> Outcome {
    let mut cases = ops::gpu::check_cases();
    cases.retain(|case| case.name.contains(filter));
    if cases.is_empty() {
        return Err(format!("no case has `{filter}` in its name: leave it out to run all").into());
    }

    let mut failures = Vec::new();
    let mut case_count = 0;
    for precision in [Precision::F32, Precision::Tf32, Precision::Bf16, Precision::Fp8] {
        if gpu.properties().check_precision(precision).is_err() {
            continue;
        }
        gpu.set_precision(precision);
        ops::gpu::load_kernels(gpu)?;
        for case in cases.iter().filter(|case| case.applies_to(precision)) {
            case_count += 1;
            let result = cuda::catch(|| case.compare(gpu));
            if !result.as_ref().is_ok_and(ops::gpu::CheckResult::is_acceptable) {
                failures.push(format!("{} in {precision:?}: {result:?}", case.name));
            }
        }
    }
    for format in inference::gpu::CHECKED_FORMATS.into_iter().filter(|_| filter.is_empty()) {
        case_count += 1;
        let error = inference::gpu::check_format(gpu, format).err();
        failures.extend(error.map(|error| format!("serving in {format}: {error}")));
    }
    failures.extend(gpu.rejected_kernels().iter().map(ToString::to_string));

    let cudnn = ops::gpu::cudnn_in_use(gpu).map(|library| &library.version);
    if as_json {
        println!("{}", json!({ "cases": case_count, "cudnn": cudnn, "failures": failures }));
    } else {
        failures.iter().for_each(|failure| println!("FAILED {failure}"));
        let cudnn = cudnn.map_or("no cuDNN".into(), |version| format!("cuDNN {version}"));
        println!("{case_count} cases on {}, with {cudnn}", gpu.properties());
    }
    if failures.is_empty() { Ok(()) } else { Err(format!("{} failed", failures.len()).into()) }
}

fn time_steps(gpu: Gpu, options: &StepOptions, as_json: bool) -> Outcome {
    let started_at = Instant::now();
    let precision = if options.fp8 { Precision::Fp8 } else { Precision::Bf16 };
    gpu.properties().check_precision(precision)?;
    gpu.set_precision(precision);
    ops::gpu::load_kernels(gpu)?;
    let kernel_seconds = started_at.elapsed().as_secs_f64();

    let mut training = Training::new(gpu, options)?;
    let first_loss = training.step();
    let first_step_seconds = started_at.elapsed().as_secs_f64();

    // Each step waits for the GPU before its update, so its time includes the previous update.
    let mut loss = training.step();
    let mut times: Vec<f64> = Vec::new();
    for _ in 0..options.steps.get() {
        let step_started_at = Instant::now();
        loss = training.step();
        times.push(step_started_at.elapsed().as_secs_f64() * 1e3);
    }
    times.sort_by(f64::total_cmp);
    let [fastest, median, slowest] =
        [0, times.len() / 2, times.len() - 1].map(|index| times[index]);
    let memory = gpu.memory_use();
    let [memory_gib, buffers_gib] =
        [memory.peak, memory.peak_in_buffers].map(|bytes| bytes as f64 / f64::from(1 << 30));
    let digest = training.digest();
    let profile = options.profile.then(|| Profile::record(gpu, || _ = training.step()));

    if as_json {
        let report = json!({
            "job": options.to_string(), "ms": median, "fastest_ms": fastest, "slowest_ms": slowest,
            "memory_gib": memory_gib, "buffers_gib": buffers_gib,
            "kernel_loading_s": kernel_seconds,
            "first_step_s": first_step_seconds, "losses": [first_loss, loss], "digest": digest,
            "profile": profile,
        });
        println!("{report}");
    } else {
        println!(
            "{options}: {median:.2} ms a step ({fastest:.2} to {slowest:.2}), {memory_gib:.2} GiB, \
             {buffers_gib:.2} in buffers; \
             kernels after {kernel_seconds:.1} s, step 1 after {first_step_seconds:.1} s; \
             loss {first_loss:.4} to {loss:.4}, digest {digest}"
        );
        profile.inspect(|profile| print!("{profile}"));
    }
    Ok(())
}
