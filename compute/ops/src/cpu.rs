//! Detects the CPU's instruction set and cache size for matrix products.

use std::sync::LazyLock;

use pulp::Arch;

/// Setting this environment variable to `1` stops training from using AVX-512 and AMX.
#[cfg(target_arch = "x86_64")]
const NO_AVX512_ENV: &str = "COHORT_NO_AVX512";

/// Returns the widest SIMD instruction set that may be used.
pub(crate) fn arch() -> Arch {
    static DETECTED_ARCH: LazyLock<Arch> = LazyLock::new(|| {
        #[cfg(target_arch = "x86_64")]
        let avx512_disabled = std::env::var_os(NO_AVX512_ENV).is_some_and(|value| value == "1");

        // In pulp, `V4` is AVX-512 and `V3` is AVX2.
        match Arch::new() {
            #[cfg(target_arch = "x86_64")]
            Arch::V4(simd) if avx512_disabled => Arch::V3(*simd),
            detected_arch => detected_arch,
        }
    });
    *DETECTED_ARCH
}

/// Returns the instruction set's name for a job's numeric fingerprint, which records what can
/// affect the exact bits of its results.
pub fn instruction_set() -> &'static str {
    match arch() {
        #[cfg(target_arch = "x86_64")]
        Arch::V4(_) => "avx512f",
        #[cfg(target_arch = "x86_64")]
        Arch::V3(_) => "avx2+fma",
        _ if cfg!(target_arch = "x86_64") => "sse2",
        _ => "baseline",
    }
}

/// Returns the size of a core's L2 cache, if Linux reports it.
pub(crate) fn l2_cache_bytes() -> Option<usize> {
    let size = std::fs::read_to_string("/sys/devices/system/cpu/cpu0/cache/index2/size").ok()?;
    Some(size.trim().strip_suffix('K')?.parse::<usize>().ok()? * 1024)
}
