//! Compiles the kernels with the real NVRTC and inspects the machine code. Needs `nvdisasm` on the
//! `PATH`.
//!
//! By default this covers every architecture from sm_70 up that NVRTC supports. Set
//! `COHORT_TEST_ARCHITECTURES`, for example to `70 80`, to choose others.

use std::collections::BTreeMap;
use std::process::Command;

use cuda::{Compiler, Source};

use crate::common::{list_files_under, new_scratch_dir, repo_path};

/// The registers available to a thread block. They are allocated in multiples of 8 per thread.
const REGISTERS_PER_BLOCK: u32 = 65_536;
/// A kernel without `__launch_bounds__` must fit the largest block.
const MAX_THREADS_PER_BLOCK: u32 = 1024;
/// Warning 177 (unused declaration) is suppressed, because no kernel file uses every declaration in
/// the shared prelude.
const COMPILER_OPTIONS: [&str; 2] = ["--ptxas-options=-v", "--diag-suppress=177"];
const FAST_ATTENTION: &str = "fast_attention";
/// The machine instructions for PTX's `mma.sync`, `ldmatrix` and `cp.async`.
const FAST_INSTRUCTIONS: [&str; 3] = ["HMMA", "LDSM", "LDGSTS"];

fn sources() -> Vec<&'static Source> {
    let training_sources = ops::gpu::sources().into_iter().chain([
        &collective::nccl::SOURCE,
        &collective::nccl::BF16_SOURCE,
        &collective::nccl::PACK_SOURCE,
    ]);
    training_sources.chain(inference::gpu::sources()).collect()
}

/// Parses the number that precedes `label` in a line of ptxas output.
fn number_before(line: &str, label: &str) -> Option<u32> {
    line.split_once(label)?.0.split_whitespace().next_back()?.parse().ok()
}

/// Disassembles a cubin and returns the sections whose names start with `prefix`, keyed by kernel.
fn disassemble_sections(code: &[u8], prefix: &str) -> BTreeMap<String, String> {
    let folder = new_scratch_dir();
    std::fs::write(folder.join("code.cubin"), code).expect("written");

    let mut command = Command::new("nvdisasm");
    let output = command.arg("--no-dataflow").arg(folder.join("code.cubin")).output();
    let output = output.expect("nvdisasm is on the PATH");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));

    let parse_section = |section: &str| {
        let (name, text) = section.strip_prefix(prefix)?.split_once(',')?;
        Some((name.to_owned(), text.to_owned()))
    };
    String::from_utf8_lossy(&output.stdout).split(".section\t").filter_map(parse_section).collect()
}

/// Returns each kernel's maximum threads per block. Compiles for sm_80, because `nvdisasm` 13 does
/// not support sm_70.
fn launch_bounds(compiler: &Compiler, source: &Source) -> BTreeMap<String, u32> {
    let parse_bound = |text: &str| {
        let word = text.split_once("EIATTR_MAX_THREADS")?.1.split_once(".word")?.1;
        u32::from_str_radix(word.split_whitespace().next()?.strip_prefix("0x")?, 16).ok()
    };

    let info_sections = disassemble_sections(
        &compiler.compile(source, 80, &COMPILER_OPTIONS).expect("it compiles").code,
        ".nv.info.",
    );
    info_sections
        .into_iter()
        .map(|(kernel, text)| (kernel, parse_bound(&text).unwrap_or(MAX_THREADS_PER_BLOCK)))
        .collect()
}

/// Compiles `source` for each architecture and lists its problems: warnings, spills, too many
/// registers, or missing tensor-core instructions.
fn find_problems(compiler: &Compiler, source: &Source, architectures: &[u32]) -> Vec<String> {
    let mut problems = Vec::new();
    let mut bounds = None;
    let mut max_registers = 0;
    for &sm in architectures {
        let mut add_problem =
            |text: String| problems.push(format!("{} for sm_{sm}, {text}", source.name));
        let compiled = compiler.compile(source, sm, &COMPILER_OPTIONS).expect("it compiles");

        let mut kernel = "";
        let mut reported_kernels = 0;
        for line in compiled.log.lines() {
            kernel = line.split_once("properties for ").map_or(kernel, |(_, name)| name);
            let local_memory_labels =
                [" bytes stack frame", " bytes spill stores", " bytes spill loads"];
            let is_warning = line.contains("warning") && !line.contains("Architectures prior to");
            // ptxas reports serialised `wgmma` instructions only as information.
            if is_warning
                || line.contains("Potential Performance Loss")
                || local_memory_labels.iter().any(|label| number_before(line, label) > Some(0))
            {
                add_problem(format!("{kernel}: {}", line.trim()));
            }

            let Some(registers) = number_before(line, " registers") else { continue };
            reported_kernels += 1;
            max_registers = registers.max(max_registers);
            let fits =
                |threads: u32| registers.next_multiple_of(8) * threads <= REGISTERS_PER_BLOCK;
            if !fits(MAX_THREADS_PER_BLOCK) {
                let threads = bounds.get_or_insert_with(|| launch_bounds(compiler, source))[kernel];
                if !fits(threads) {
                    add_problem(format!(
                        "{kernel}: {registers} registers for {threads} threads; state its __launch_bounds__"
                    ));
                }
            }
        }
        assert_eq!(
            reported_kernels,
            source.kernels().count(),
            "ptxas reports on each: {}",
            compiled.log
        );

        if source.name.starts_with(FAST_ATTENTION) && sm >= 80 {
            let code = disassemble_sections(&compiled.code, ".text.");
            for (kernel, _) in source.kernels() {
                for instruction in
                    FAST_INSTRUCTIONS.iter().filter(|it| !code[kernel].contains(**it))
                {
                    add_problem(format!("{kernel}: it has no {instruction}"));
                }
            }
            println!(
                "{} for sm_{sm}: searched {reported_kernels} kernels for {FAST_INSTRUCTIONS:?}",
                source.name
            );
        }
    }

    println!(
        "{}: {} kernels, at most {max_registers} registers",
        source.name,
        source.kernels().count()
    );
    problems
}

#[test]
#[ignore = "needs NVIDIA's NVRTC: tests/gpu/check-with-nvidia"]
fn nvrtc_compiles_every_kernel_without_spills() {
    let compiler = &Compiler::from_environment().unwrap();
    let architectures: &Vec<u32> = &match std::env::var("COHORT_TEST_ARCHITECTURES") {
        Ok(list) => list.split_whitespace().map(|sm| sm.parse().expect("a number")).collect(),
        Err(_) => {
            let supported = compiler.architectures();
            assert!(
                [75, 80, 90, 100, 120, 121].iter().all(|sm| supported.contains(sm)),
                "{supported:?}"
            );
            supported.iter().copied().filter(|sm| *sm >= 70).collect()
        }
    };
    assert!(!architectures.is_empty());
    println!("NVRTC {}, for {architectures:?}", compiler.library_info().version);

    let check = |source: &Source| find_problems(compiler, source, architectures);
    let problems: Vec<String> = std::thread::scope(|scope| {
        let threads: Vec<_> =
            sources().into_iter().map(|it| scope.spawn(move || check(it))).collect();
        threads.into_iter().flat_map(|thread| thread.join().unwrap()).collect()
    });
    assert!(problems.is_empty(), "{problems:#?}");
}

#[test]
fn every_kernel_file_is_in_the_nvrtc_source_list() {
    let crates = ["collective", "compute/ops", "compute/inference", "serve", "training"];
    let files = crates.into_iter().flat_map(|folder| list_files_under(&repo_path(folder)));
    let stems: Vec<String> = files
        .filter_map(|file| Some(file.file_name()?.to_str()?.strip_suffix(".cu")?.to_owned()))
        .collect();

    let is_listed = |stem: &str| {
        sources().iter().any(|source| source.name.trim_start_matches("serve_").starts_with(stem))
    };
    let missing: Vec<&String> = stems.iter().filter(|stem| !is_listed(stem)).collect();
    assert!(missing.is_empty() && !stems.is_empty(), "add {missing:?} to `sources`");
}
