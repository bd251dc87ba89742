//! Compares numeric fingerprints. A fingerprint is a list of words that names everything, apart
//! from the job itself, that can change the exact bits of a result.

use crate::job::{DeviceKind, GradientPrecision, Precision};

/// The word in the fingerprint of a job with bf16 gradients. There is none for f32.
pub const BF16_GRADIENTS: &str = "gradients=bf16";

/// Follows the arithmetic version of a job on images. It stands for the pixels that the JPEG and WebP
/// decoders produce, which affect no other job.
pub const IMAGE_DECODERS: &str = "-images2";

/// How a process's arithmetic differs from the arithmetic that the job has used so far.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FingerprintChange {
    /// Results are bit-identical.
    None,
    /// The host is of the same kind, but a different release changes the last bits. The job
    /// continues and reports this.
    Upgrade,
    /// A different kind of host, precision or library.
    Other,
}

/// Compares the `current` fingerprint with the `previous` one.
pub fn compare(previous: &str, current: &str) -> FingerprintChange {
    let previous = FingerprintParts::parse(previous);
    let current = FingerprintParts::parse(current);
    if previous.host != current.host {
        FingerprintChange::Other
    } else if (previous.arithmetic_version, previous.kernels)
        != (current.arithmetic_version, current.kernels)
    {
        // Fast paths are not compared here: each release has its own, so the same host may use a
        // different set after an upgrade.
        FingerprintChange::Upgrade
    } else if previous.fast_paths != current.fast_paths {
        FingerprintChange::Other
    } else {
        FingerprintChange::None
    }
}

/// Returns whether the arithmetic version names the image decoders. It does not in the checkpoints
/// of 749135a6 and earlier releases.
pub fn names_image_decoders(fingerprint: &str) -> bool {
    FingerprintParts::parse(fingerprint).arithmetic_version.contains("-images")
}

/// Returns the gradient precision that a fingerprint names.
pub fn gradient_precision(fingerprint: &str) -> GradientPrecision {
    match fingerprint.split(' ').any(|word| word == BF16_GRADIENTS) {
        true => GradientPrecision::Bf16,
        false => GradientPrecision::F32,
    }
}

/// Returns the kind of device and the precision that a job's fingerprint names, if it names them.
pub fn device_and_precision(fingerprint: &str) -> Option<(DeviceKind, Precision)> {
    let device = match fingerprint.split(' ').next()? {
        "cpu" => DeviceKind::Cpu,
        "cuda" => DeviceKind::Cuda,
        _ => return None,
    };
    // The precision follows the instruction set or the GPU's model. A CPU names the instructions
    // with which it computes in bf16.
    let precision = fingerprint.split(' ').find_map(|word| match word.rsplit_once('+')?.1 {
        "tf32" => Some(Precision::Tf32),
        "fp8" => Some(Precision::Fp8),
        "bf16" | "avx512bf16" | "amx" => Some(Precision::Bf16),
        _ => None,
    });
    Some((device, precision.unwrap_or(Precision::F32)))
}

struct FingerprintParts<'a> {
    host: Vec<&'a str>,
    arithmetic_version: &'a str,
    /// The digest of the GPU kernel sources.
    kernels: Option<&'a str>,
    /// The words that name cuDNN's version, and the optimized kernels that this GPU cannot use.
    fast_paths: Vec<&'a str>,
}

impl<'a> FingerprintParts<'a> {
    fn parse(fingerprint: &'a str) -> Self {
        // Older releases recorded no arithmetic version, and count as version 1. The exception is
        // release ffd6ef9, which counts as version 0 and is recognized by its `threads=` word.
        let mut parts = Self {
            host: Vec::new(),
            arithmetic_version: "1",
            kernels: None,
            fast_paths: Vec::new(),
        };
        for word in fingerprint.split(' ') {
            match word.split_once('=') {
                Some(("arithmetic", version)) => parts.arithmetic_version = version,
                Some(("threads", _)) => parts.arithmetic_version = "0",
                Some(("kernels", digest)) => parts.kernels = Some(digest),
                Some(("cudnn" | "refused", _)) => parts.fast_paths.push(word),
                // Ignore the Cohort and burn versions. If an upgrade changes results, the
                // arithmetic version changes too.
                Some(("cohort" | "burn", _)) => {}
                _ => parts.host.push(word),
            }
        }

        parts
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fingerprints_of_all_releases_are_compared() {
        let current = "cpu x86_64 avx2+fma arithmetic=1 cohort=0.2.0 burn=0.23.0";
        for (previous, expected) in [
            ("cpu x86_64 avx2+fma cohort=0.1.0 burn=0.22.1", FingerprintChange::None),
            ("cpu x86_64 avx2+fma threads=4 cohort=0.1.0 burn=0.22.1", FingerprintChange::Upgrade),
            ("cpu x86_64 avx512f threads=4 cohort=0.1.0 burn=0.22.1", FingerprintChange::Other),
            ("cpu x86_64 avx2+fma+bf16 arithmetic=1", FingerprintChange::Other),
            ("cpu x86_64 avx2+fma arithmetic=2", FingerprintChange::Upgrade),
        ] {
            assert_eq!(compare(previous, current), expected, "{previous}");
        }

        let gpu = "cuda H100 cublas=13.1 kernels=aa";
        assert_eq!(
            compare(gpu, "cuda H100 cublas=13.1 kernels=bb arithmetic=1"),
            FingerprintChange::Upgrade
        );
        assert_eq!(
            compare(gpu, "cuda H100 cublas=13.2 kernels=aa arithmetic=1"),
            FingerprintChange::Other
        );
    }

    #[test]
    fn a_fingerprint_names_its_device_and_precision() {
        for (fingerprint, expected) in [
            ("cpu x86_64 avx2+fma gradients=bf16", Some((DeviceKind::Cpu, Precision::F32))),
            ("cpu x86_64 avx2+fma+bf16 arithmetic=1", Some((DeviceKind::Cpu, Precision::Bf16))),
            ("cpu x86_64 avx512f+amx", Some((DeviceKind::Cpu, Precision::Bf16))),
            ("cuda H200 sm_90x132+tf32 cublas=13.1", Some((DeviceKind::Cuda, Precision::Tf32))),
            ("other", None),
        ] {
            assert_eq!(device_and_precision(fingerprint), expected, "{fingerprint}");
        }
    }

    #[test]
    fn other_image_decoders_count_as_an_upgrade() {
        let current = format!("cpu x86_64 avx2+fma arithmetic=1{IMAGE_DECODERS}");
        assert!(names_image_decoders(&current));
        for previous in [
            "cpu x86_64 avx2+fma threads=4",
            "cpu x86_64 avx2+fma",
            "cpu x86_64 avx2+fma arithmetic=1",
        ] {
            assert_eq!(compare(previous, &current), FingerprintChange::Upgrade, "{previous}");
            assert!(!names_image_decoders(previous), "{previous}");
        }
    }

    #[test]
    fn cudnn_counts_only_within_one_release() {
        let current = "cuda H200 kernels=bb cudnn=9.19.0";
        assert_eq!(compare("cuda H200 kernels=aa", current), FingerprintChange::Upgrade);
        assert_eq!(compare("cuda H200 kernels=bb", current), FingerprintChange::Other);
        assert_eq!(compare("cuda H200 kernels=bb cudnn=9.20.0", current), FingerprintChange::Other);
    }

    #[test]
    fn rejected_kernels_count_only_within_one_release() {
        let baseline = "cuda H100 kernels=aa refused=fast_attention_64";
        for (other, expected) in [
            (baseline, FingerprintChange::None),
            ("cuda H100 kernels=aa", FingerprintChange::Other),
            ("cuda H100 kernels=aa refused=fast_attention_128", FingerprintChange::Other),
            ("cuda H100 kernels=bb", FingerprintChange::Upgrade),
            ("cuda A100 kernels=bb", FingerprintChange::Other),
        ] {
            assert_eq!(
                [compare(baseline, other), compare(other, baseline)],
                [expected; 2],
                "{other}"
            );
        }
    }
}
