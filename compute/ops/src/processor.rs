//! What the processor at hand offers to matrix products: instructions and cache.

use std::sync::LazyLock;

use pulp::Arch;

/// With `1`, training leaves AVX-512 and AMX unused.
const NO_AVX512: &str = "COHORT_NO_AVX512";

/// The widest instructions that may be used.
pub(crate) fn arch() -> Arch {
    static FOUND: LazyLock<Arch> = LazyLock::new(|| {
        let is_limited = std::env::var_os(NO_AVX512).is_some_and(|value| value == "1");
        match Arch::new() {
            #[cfg(target_arch = "x86_64")]
            Arch::V4(simd) if is_limited => Arch::V3(*simd),
            best => best,
        }
    });
    *FOUND
}

/// Names these instructions in a numeric fingerprint.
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

/// The bytes of a core's L2 cache, if Linux knows them.
pub(crate) fn l2_bytes() -> Option<usize> {
    let size = std::fs::read_to_string("/sys/devices/system/cpu/cpu0/cache/index2/size").ok()?;
    Some(size.trim().strip_suffix('K')?.parse::<usize>().ok()? * 1024)
}
