//! Compares numeric fingerprints. A fingerprint is a list of words that names everything, apart
//! from the job itself, that can change the exact bits of a result.

/// How a process's arithmetic differs from the arithmetic that the job has used so far.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change {
    /// Results are bit-identical.
    None,
    /// The host is of the same kind, but a different release changes the last bits. The job
    /// continues and reports this.
    Upgrade,
    /// A different kind of host, precision or library.
    Other,
}

/// Compares the `current` fingerprint with the `previous` one.
pub fn change(former: &str, present: &str) -> Change {
    let (former, present) = (Parts::of(former), Parts::of(present));
    if former.host != present.host {
        Change::Other
    } else if (former.arithmetic, former.kernels) != (present.arithmetic, present.kernels) {
        // Each release has its own fast kernels, so the same host may refuse a different set.
        Change::Upgrade
    } else if former.refused != present.refused {
        Change::Other
    } else {
        Change::None
    }
}

struct Parts<'a> {
    host: Vec<&'a str>,
    arithmetic: &'a str,
    /// The digest of the GPU kernel sources.
    kernels: Option<&'a str>,
    /// The fast kernels for which the GPU falls back to plain ones.
    refused: Option<&'a str>,
}

impl<'a> Parts<'a> {
    fn of(fingerprint: &'a str) -> Self {
        // Releases that recorded no arithmetic version had version 1, except ffd6ef9, which
        // recorded the thread count.
        let mut parts = Self { host: Vec::new(), arithmetic: "1", kernels: None, refused: None };
        for word in fingerprint.split(' ') {
            match word.split_once('=') {
                Some(("arithmetic", version)) => parts.arithmetic = version,
                Some(("threads", _)) => parts.arithmetic = "0",
                Some(("kernels", digest)) => parts.kernels = Some(digest),
                Some(("refused", names)) => parts.refused = Some(names),
                // The arithmetic version already captures whether these versions matter.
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
        let present = "cpu x86_64 avx2+fma arithmetic=1 cohort=0.2.0 burn=0.23.0";
        for (former, expected) in [
            ("cpu x86_64 avx2+fma cohort=0.1.0 burn=0.22.1", Change::None),
            ("cpu x86_64 avx2+fma threads=4 cohort=0.1.0 burn=0.22.1", Change::Upgrade),
            ("cpu x86_64 avx512f threads=4 cohort=0.1.0 burn=0.22.1", Change::Other),
            ("cpu x86_64 avx2+fma+bf16 arithmetic=1", Change::Other),
            ("cpu x86_64 avx2+fma arithmetic=2", Change::Upgrade),
        ] {
            assert_eq!(change(former, present), expected, "{former}");
        }

        let gpu = "cuda H100 cublas=13.1 kernels=aa";
        assert_eq!(change(gpu, "cuda H100 cublas=13.1 kernels=bb arithmetic=1"), Change::Upgrade);
        assert_eq!(change(gpu, "cuda H100 cublas=13.2 kernels=aa arithmetic=1"), Change::Other);
    }

    #[test]
    fn refused_kernels_count_only_within_one_release() {
        let plain = "cuda H100 kernels=aa refused=fast_attention_64";
        for (other, expected) in [
            (plain, Change::None),
            ("cuda H100 kernels=aa", Change::Other),
            ("cuda H100 kernels=aa refused=fast_attention_128", Change::Other),
            ("cuda H100 kernels=bb", Change::Upgrade),
            ("cuda A100 kernels=bb", Change::Other),
        ] {
            assert_eq!([change(plain, other), change(other, plain)], [expected; 2], "{other}");
        }
    }
}
