//! Recognizes the messages with which CUDA, NCCL and the GPU driver report broken hardware.
//!
//! A process that ends with one is replaced without using a retry. Errors that a program can cause
//! itself, such as an assertion, an illegal address or a lack of memory, are therefore not listed.

/// Lowercase parts of messages, with the fault that each one stands for.
const FAULT_PHRASES: [(&str, &str); 13] = [
    ("uncorrectable ecc error", MEMORY_FAULT),
    ("cudaerroreccuncorrectable", MEMORY_FAULT),
    ("cuda_error_ecc_uncorrectable", MEMORY_FAULT),
    ("hiperroreccnotcorrectable", MEMORY_FAULT),
    ("double bit ecc error", MEMORY_FAULT),
    ("uncorrectable nvlink error", NVLINK_FAULT),
    ("cudaerrornvlinkuncorrectable", NVLINK_FAULT),
    ("cuda_error_nvlink_uncorrectable", NVLINK_FAULT),
    ("fallen off the bus", LOST_GPU),
    ("gpu is lost", LOST_GPU),
    ("nvml_error_gpu_is_lost", LOST_GPU),
    ("gpu requires reset", RESET_NEEDED),
    ("nvml_error_reset_required", RESET_NEEDED),
];

const MEMORY_FAULT: &str = "an uncorrectable ECC error in GPU memory";
const NVLINK_FAULT: &str = "an uncorrectable NVLink error";
const LOST_GPU: &str = "a GPU has fallen off the bus";
const RESET_NEEDED: &str = "a GPU needs a reset";

/// Describes the hardware fault that an error message reports, if any.
pub(crate) fn find_hardware_error(message: &str) -> Option<&'static str> {
    message.lines().find_map(classify_line)
}

fn classify_line(line: &str) -> Option<&'static str> {
    // Tracebacks indent the source code that they quote, and `nvidia-smi` its counters.
    let line = without_rank_tag(line);
    if line.starts_with("    ") {
        return None;
    }

    let line = line.to_ascii_lowercase();
    let is_reported = |phrase: &str| {
        // The plural belongs to a count, as in `uncorrectable ECC errors: 0`.
        line.split_once(phrase).is_some_and(|(_, rest)| !rest.starts_with('s'))
    };
    let known_phrase = FAULT_PHRASES.iter().find(|(phrase, _)| is_reported(phrase));
    known_phrase.map(|(_, fault)| *fault).or_else(|| classify_xid(&line))
}

/// Strips the prefix that PyTorch adds to a traceback's lines, such as `[rank1]: `.
pub(crate) fn without_rank_tag(line: &str) -> &str {
    let tagged = line.strip_prefix("[rank").and_then(|rest| rest.split_once("]: "));
    tagged.map_or(line, |(_, text)| text)
}

/// Classifies a lowercase driver message such as `nvrm: xid (pci:0000:3b:00): 79, pid=1`.
fn classify_xid(line: &str) -> Option<&'static str> {
    let (_, rest) = line.split_once("xid (pci:")?;
    let (_, rest) = rest.split_once("): ")?;
    let number = rest.split(|character: char| !character.is_ascii_digit()).next()?;

    // Other numbers, such as 13, 31 and 43, usually come from a faulty kernel.
    match number {
        "48" | "64" | "94" | "95" | "140" => Some(MEMORY_FAULT),
        "74" => Some(NVLINK_FAULT),
        "79" => Some(LOST_GPU),
        "62" | "119" | "120" => Some(RESET_NEEDED),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use rand_chacha::ChaCha8Rng;
    use rand_chacha::rand_core::{Rng, SeedableRng};

    use super::*;

    const FAULTS: [(&str, &str); 6] = [
        ("  what():  CUDA error: uncorrectable ECC error encountered", MEMORY_FAULT),
        ("jax.errors.JaxRuntimeError: INTERNAL: CUDA_ERROR_ECC_UNCORRECTABLE", MEMORY_FAULT),
        ("Cuda failure 'uncorrectable NVLink error detected during the execution'", NVLINK_FAULT),
        ("pynvml.NVMLError_GpuIsLost: GPU is lost", LOST_GPU),
        ("NVRM: Xid (PCI:0000:3b:00): 79, pid=48", LOST_GPU),
        ("NVRM: Xid (PCI:0000:3b:00): 119, Timeout", RESET_NEEDED),
    ];
    const OTHER_LINES: [&str; 11] = [
        "RuntimeError: CUDA error: device-side assert triggered",
        "torch.OutOfMemoryError: CUDA out of memory. Tried to allocate 79 GiB",
        "RuntimeError: CUDA error: an illegal memory access was encountered",
        "RuntimeError: CUDA error: unspecified launch failure",
        "ncclRemoteError: A call failed possibly due to a network error",
        "NVRM: Xid (PCI:0000:48:00): 31, pid=79",
        "NVRM: Xid (PCI:0000:48:00): 790",
        "    if 'uncorrectable ECC error' in str(error):",
        "uncorrectable ECC errors: 0",
        "İ Xid (PCI:é): ",
        "",
    ];

    #[test]
    fn a_message_reports_a_fault_exactly_if_one_of_its_lines_does() {
        for seed in 0..2_000 {
            let mut random = ChaCha8Rng::seed_from_u64(seed);
            let mut below = |limit: usize| random.next_u32() as usize % limit;

            let tag = ["", "[rank12]: "][below(2)];
            let mut lines = Vec::new();
            for _ in 0..below(8) {
                lines.push(format!("{tag}{}", OTHER_LINES[below(OTHER_LINES.len())]));
            }
            assert_eq!(find_hardware_error(&lines.join("\n")), None, "seed {seed}");

            let (line, fault) = FAULTS[below(FAULTS.len())];
            lines.insert(below(lines.len() + 1), format!("{tag}{line}"));
            assert_eq!(find_hardware_error(&lines.join("\n")), Some(fault), "seed {seed}");
        }
    }
}
