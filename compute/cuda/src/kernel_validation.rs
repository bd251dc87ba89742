//! Validates optimized kernels against their plain reference kernels, and caches the result per
//! GPU.

use std::fmt;
use std::sync::{Mutex, MutexGuard, PoisonError};

use crate::error::{Error, catch};
use crate::gpu::Gpu;

/// Turns the optimized kernels off, for a GPU on which one crashes or hangs during validation.
const PLAIN_KERNELS_VARIABLE: &str = "COHORT_PLAIN_KERNELS";
/// Stands in for the difference of a kernel that was turned off.
const TURNED_OFF: &str = "turned off";

fn uses_plain_kernels() -> bool {
    std::env::var(PLAIN_KERNELS_VARIABLE)
        .is_ok_and(|value| !matches!(value.as_str(), "" | "0" | "false"))
}

/// An optimized kernel that failed validation on a GPU and is not used there.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RejectedKernel {
    /// The kernel's one-word name.
    pub kernel: &'static str,
    /// How its output differed from the reference kernel's.
    pub difference: String,
}

impl fmt::Display for RejectedKernel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.difference == TURNED_OFF {
            return write!(f, "{PLAIN_KERNELS_VARIABLE} turns the kernel {} off", self.kernel);
        }
        write!(
            f,
            "the kernel {} differs from the reference kernel ({})",
            self.kernel, self.difference
        )
    }
}

struct ValidationResult {
    gpu: Gpu,
    kernel: &'static str,
    /// `None` if the kernel passed.
    difference: Option<String>,
}

fn lock_validation_results() -> MutexGuard<'static, Vec<ValidationResult>> {
    static RESULTS: Mutex<Vec<ValidationResult>> = Mutex::new(Vec::new());
    RESULTS.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Gpu {
    /// Returns whether an optimized kernel may be used. The first call runs `compare`, which
    /// launches both the optimized and the reference kernel, and returns any difference as an
    /// error. A kernel that fails to compile or launch is rejected too.
    pub fn validate_kernel(
        self,
        kernel: &'static str,
        compare: impl FnOnce() -> Result<(), String>,
    ) -> bool {
        let lookup = |results: &[ValidationResult]| {
            let result =
                results.iter().find(|result| result.gpu == self && result.kernel == kernel);
            result.map(|result| result.difference.is_none())
        };
        if let Some(is_valid) = lookup(&lock_validation_results()) {
            return is_valid;
        }

        // Do not hold the lock here, because `compare` may validate another kernel.
        let comparison =
            if uses_plain_kernels() { Ok(Err(TURNED_OFF.into())) } else { catch(compare) };
        let difference = match comparison {
            Ok(outcome) => outcome.err(),
            Err(Error::Failed { call, message }) => {
                // A GPU that has faulted cannot run the fallback either, so propagate the error.
                if catch(|| self.wait()).is_err() {
                    let message =
                        format!("{message}; {PLAIN_KERNELS_VARIABLE}=1 avoids this kernel");
                    Error::Failed { call: kernel.into(), message }.raise();
                }
                Some(format!("{call} failed: {}", message.lines().next().unwrap_or_default()))
            }
            Err(Error::Unavailable(reason)) => Some(reason),
            Err(other) => other.raise(),
        };

        // Another thread may have stored a result in the meantime. The first result wins.
        let mut results = lock_validation_results();
        lookup(&results).unwrap_or_else(|| {
            if let Some(difference) = difference.clone() {
                tracing::warn!(
                    "on {}, {}: using the reference kernel, which is slower; run `cluster check gpu` on this host",
                    self.properties(),
                    RejectedKernel { kernel, difference }
                );
            }
            let is_valid = difference.is_none();
            results.push(ValidationResult { gpu: self, kernel, difference });
            is_valid
        })
    }

    /// Returns the kernels that [`Gpu::validate_kernel`] has rejected so far, sorted by name.
    pub fn rejected_kernels(self) -> Vec<RejectedKernel> {
        let as_rejected = |result: &ValidationResult| {
            Some(RejectedKernel { kernel: result.kernel, difference: result.difference.clone()? })
        };
        let mut rejected_kernels: Vec<RejectedKernel> = lock_validation_results()
            .iter()
            .filter(|result| result.gpu == self)
            .filter_map(as_rejected)
            .collect();
        rejected_kernels.sort_by_key(|result| result.kernel);
        rejected_kernels
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Grid, testing};

    #[test]
    fn kernel_is_validated_once_per_gpu() {
        let gpu = testing::mock_gpu();
        let other_gpu = testing::mock_gpu();
        assert!(gpu.validate_kernel("right", || Ok(())));
        assert!(!gpu.validate_kernel("wrong", || Err("by 0.5".into())));
        assert!(
            gpu.validate_kernel("right", || unreachable!())
                && !gpu.validate_kernel("wrong", || unreachable!())
        );
        assert_eq!(
            gpu.rejected_kernels(),
            [RejectedKernel { kernel: "wrong", difference: "by 0.5".into() }]
        );
        assert!(
            other_gpu.validate_kernel("wrong", || Ok(()))
                && other_gpu.rejected_kernels().is_empty()
        );
    }

    #[test]
    fn compile_errors_reject_a_kernel_but_out_of_memory_does_not() {
        let gpu = testing::mock_gpu();
        let broken_source = crate::Source { name: "broken.cu", text: "KERNEL broken() { wrong; }" };
        assert!(!gpu.validate_kernel("broken", || {
            gpu.launch(&broken_source, "broken", Grid::elementwise(1), &[]);
            Ok(())
        }));

        assert_eq!(
            catch(|| gpu.validate_kernel("large", || Error::OUT_OF_MEMORY.raise())),
            Err(Error::OUT_OF_MEMORY)
        );
        assert!(gpu.validate_kernel("large", || Ok(())));
    }
}
