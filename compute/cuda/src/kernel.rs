//! Launches kernels. The arguments are checked against the parameters in the source, which the driver does not do.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::ffi::{CString, c_void};
use std::panic::resume_unwind;
use std::ptr::null_mut;
use std::sync::{Mutex, MutexGuard, PoisonError};

use cudarc::driver::sys as cu;

use crate::buffer::{Buffer, Element};
use crate::error::{Error, unwrap_or_raise};
use crate::functions::RawHandle;
use crate::gpu::{Gpu, LoadedKernel, LoadedModules, driver};
use crate::source::Source;
use crate::stream::Stream;
use crate::trace::Work;

/// The first architecture on which a kernel can start before the previous one has ended.
const HOPPER: u32 = 90;

/// Embeds a kernel file, relative to the calling file, as a [`Source`]. The optional second
/// argument, `float` or `bf16`, defines the file's `real` type, and the third defines `PACK`.
#[macro_export]
macro_rules! source {
    ($name:literal) => {
        $crate::Source { name: $name, text: include_str!($name) }
    };
    ($name:literal, $real:ident) => {
        $crate::Source {
            name: concat!($name, "<", stringify!($real), ">"),
            text: concat!("typedef ", stringify!($real), " real;\n#line 1\n", include_str!($name)),
        }
    };
    ($name:literal, $real:ident, $pack:literal) => {
        $crate::Source {
            name: concat!($name, "<", stringify!($real), ", ", $pack, ">"),
            text: concat!(
                "typedef ",
                stringify!($real),
                " real;\n#define PACK ",
                $pack,
                "\n#line 1\n",
                include_str!($name)
            ),
        }
    };
}

/// The grid and block dimensions of a kernel launch.
#[derive(Clone, Copy, Debug)]
pub struct Grid {
    /// Number of blocks along x, y and z. The limit for y and z is 65,535.
    pub blocks: [usize; 3],
    /// Threads per block, along x.
    pub threads: usize,
}

impl Grid {
    /// Creates a one-dimensional grid.
    pub fn new(blocks: usize, threads: usize) -> Self {
        Self { blocks: [blocks, 1, 1], threads }
    }

    /// Creates a grid for a kernel that loops over `elements` with the prelude's `EACH` macro.
    pub fn elementwise(elements: usize) -> Self {
        // 256 threads per block, and 4 elements per thread.
        Self::new(elements.div_ceil(4 * 256), 256)
    }
}

/// A kernel argument: a buffer, an optional buffer (`None` is a null pointer), or a scalar.
pub trait Argument {
    /// Encodes the value for the C type named by `parameter_type`. Returns `None` if the value does
    /// not fit that type.
    fn bits(&self, parameter_type: &str) -> Option<u64>;

    /// Returns the bytes that a kernel moves through this argument, for traces. By default, it
    /// reads or writes a buffer once.
    fn traffic(&self) -> usize {
        0
    }
}

/// An argument with the bytes that the kernel moves through it, where that is not its size.
pub struct WithTraffic<'a>(pub &'a dyn Argument, pub usize);

impl Argument for WithTraffic<'_> {
    fn bits(&self, parameter_type: &str) -> Option<u64> {
        self.0.bits(parameter_type)
    }

    fn traffic(&self) -> usize {
        self.1
    }
}

impl<T: Element> Argument for Buffer<T> {
    fn bits(&self, parameter_type: &str) -> Option<u64> {
        [T::NAME, "void"].contains(&parameter_type.strip_suffix('*')?).then(|| self.address())
    }

    fn traffic(&self) -> usize {
        self.byte_len()
    }
}

impl<T: Argument> Argument for Option<T> {
    fn bits(&self, parameter_type: &str) -> Option<u64> {
        self.as_ref().map_or(parameter_type.ends_with('*').then_some(0), |buffer| {
            buffer.bits(parameter_type)
        })
    }

    fn traffic(&self) -> usize {
        self.as_ref().map_or(0, T::traffic)
    }
}

impl Argument for f32 {
    fn bits(&self, parameter_type: &str) -> Option<u64> {
        (parameter_type == "float").then(|| self.to_bits().into())
    }
}

impl Argument for f64 {
    fn bits(&self, parameter_type: &str) -> Option<u64> {
        (parameter_type == "double").then(|| self.to_bits())
    }
}

macro_rules! integers {
    ($($integer:ty),*) => {
        $(impl Argument for $integer {
            fn bits(&self, parameter: &str) -> Option<u64> {
                let range = match parameter {
                    "int" => i128::from(i32::MIN)..=i32::MAX.into(),
                    "unsigned" => 0..=u32::MAX.into(),
                    "i64" => i64::MIN.into()..=i64::MAX.into(),
                    "u64" => 0..=u64::MAX.into(),
                    _ => return None,
                };
                range.contains(&(*self as i128)).then_some(*self as u64)
            }
        })*
    };
}

integers!(usize, u64, u32, i64, i32, bool);

impl Gpu {
    /// Compiles and loads a source now instead of at its first launch. Loading may synchronize the
    /// whole GPU.
    ///
    /// # Errors
    /// If NVRTC or the driver rejects the source.
    pub fn load(self, source: &Source) -> Result<(), Error> {
        if self.lock_modules().0.contains_key(source.name) {
            return Ok(());
        }

        // Do not hold the lock while compiling, so that other threads can compile and launch.
        let code =
            self.libraries().compiler.compile_cached(source, self.properties().architecture)?;
        let mut modules = self.lock_modules();
        let Entry::Vacant(entry) = modules.0.entry(source.name) else { return Ok(()) };
        let mut module = null_mut();
        // SAFETY: the code comes from NVRTC, and the call writes one handle. The module is never
        // unloaded.
        unsafe { driver!(self, cuModuleLoadData(&mut module, code.as_ptr().cast())) }?;

        let mut kernels = HashMap::new();
        for (name, parameters) in source.kernels() {
            let mut function = null_mut();
            let c_name = CString::new(name).expect("a name has no NUL");
            // SAFETY: the driver writes only to `function`.
            unsafe { driver!(self, cuModuleGetFunction(&mut function, module, c_name.as_ptr())) }?;
            kernels.insert(name, LoadedKernel { function: RawHandle(function), parameters });
        }
        entry.insert(kernels);
        Ok(())
    }

    /// Like [`Gpu::load`] for each source, but compiles on all cores.
    ///
    /// # Errors
    /// If NVRTC or the driver rejects a source.
    pub fn load_all(self, sources: &[&Source]) -> Result<(), Error> {
        let queue = Mutex::new(sources.iter());
        let next_source = || queue.lock().unwrap_or_else(PoisonError::into_inner).next();
        let load_from_queue = || std::iter::from_fn(next_source).try_for_each(|it| self.load(it));

        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        std::thread::scope(|scope| {
            let threads: Vec<_> =
                (0..cores.min(sources.len())).map(|_| scope.spawn(load_from_queue)).collect();
            threads.into_iter().try_for_each(|it| it.join().unwrap_or_else(|it| resume_unwind(it)))
        })
    }

    fn lock_modules(self) -> MutexGuard<'static, LoadedModules> {
        self.0.modules.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Calls [`Stream::launch`] on the compute stream.
    pub fn launch(self, source: &Source, name: &str, grid: Grid, arguments: &[&dyn Argument]) {
        self.compute_stream().launch(source, name, grid, arguments);
    }

    /// Like [`Gpu::launch`], but from sm_90 on the kernel may start while earlier ones still run
    /// (programmatic dependent launch). It must call the prelude's `wait_for_earlier_kernels`, and
    /// until then write nothing and read nothing that they write.
    pub fn launch_overlapping(
        self,
        source: &Source,
        name: &str,
        grid: Grid,
        arguments: &[&dyn Argument],
    ) {
        let overlaps = self.properties().architecture >= HOPPER;
        self.compute_stream().enqueue_kernel(source, name, grid, arguments, overlaps);
    }
}

impl Stream {
    /// Enqueues a kernel, unless the grid is empty. An out-of-bounds access in a kernel can corrupt
    /// GPU data, but not host memory.
    ///
    /// # Panics
    /// If the file has no such kernel.
    pub fn launch(self, source: &Source, name: &str, grid: Grid, arguments: &[&dyn Argument]) {
        self.enqueue_kernel(source, name, grid, arguments, false);
    }

    fn enqueue_kernel(
        self,
        source: &Source,
        name: &str,
        grid: Grid,
        arguments: &[&dyn Argument],
        overlaps: bool,
    ) {
        if grid.blocks.contains(&0) {
            return;
        }

        unwrap_or_raise(self.gpu.load(source));
        let modules = self.gpu.lock_modules();
        let LoadedKernel { function, parameters } = &modules.0[source.name][name];
        assert_eq!(arguments.len(), parameters.len(), "wrong number of arguments for {name}");

        let encode_argument =
            |(index, (argument, parameter_type)): (usize, (&&dyn Argument, &String))| {
                let message =
                    || format!("argument {index} does not fit its type, {parameter_type}");
                unwrap_or_raise(
                    argument
                        .bits(parameter_type)
                        .ok_or_else(|| Error::Failed { call: name.into(), message: message() }),
                )
            };
        // CUDA hosts are little-endian, so a pointer to a `u64` is also valid for a narrower value.
        let mut values: Vec<u64> =
            arguments.iter().zip(parameters).enumerate().map(encode_argument).collect();
        let mut pointers: Vec<*mut c_void> =
            values.iter_mut().map(|value| std::ptr::from_mut(value).cast()).collect();

        // A block count that overflows becomes `u32::MAX`, which the driver rejects.
        let [x, y, z] = grid.blocks.map(|blocks| u32::try_from(blocks).unwrap_or(u32::MAX));
        let libraries = self.gpu.libraries();
        let function = function.0;
        drop(modules);

        unwrap_or_raise(self.gpu.enter());
        let describe = || {
            let bytes = arguments.iter().map(|argument| argument.traffic() as u64).sum();
            Work { name: name.into(), bytes, flops: 0 }
        };
        let mut overlap = cu::CUlaunchAttribute {
            id: cu::CUlaunchAttributeID::CU_LAUNCH_ATTRIBUTE_PROGRAMMATIC_STREAM_SERIALIZATION,
            pad: [0; 4],
            value: cu::CUlaunchAttributeValue { programmaticStreamSerializationAllowed: 1 },
        };
        let config = cu::CUlaunchConfig {
            gridDimX: x,
            gridDimY: y,
            gridDimZ: z,
            blockDimX: grid.threads as u32,
            blockDimY: 1,
            blockDimZ: 1,
            sharedMemBytes: 0,
            hStream: self.handle.0,
            attrs: if overlaps { &raw mut overlap } else { null_mut() },
            numAttrs: overlaps.into(),
        };
        // SAFETY: there is one value of the right type for each parameter, as checked above. The
        // driver copies the values and the configuration.
        let enqueue = || unsafe {
            let launch = libraries.driver.cuLaunchKernelEx;
            launch(&raw const config, function, pointers.as_mut_ptr(), null_mut())
        };
        unwrap_or_raise(libraries.check(name, self.traced(describe, enqueue)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{catch, testing};

    const SOURCE: Source = Source {
        name: "tests.cu",
        text: "KERNEL fill(float* out, // (some) values, or none
                           const unsigned char *const __restrict__ unused, int value, i64 n) {
    EACH(i, n) out[i] = value;
}
// KERNEL commented(int a)
KERNEL empty() {}
",
    };

    #[test]
    fn parses_parameter_types_from_source() {
        let fill = ["float*", "unsigned char*", "int", "i64"].map(String::from).to_vec();
        assert_eq!(SOURCE.kernels().collect::<Vec<_>>(), [("fill", fill), ("empty", vec![])]);
    }

    #[test]
    fn scalar_arguments_must_fit_the_parameter_type() {
        assert_eq!((1usize << 31).bits("int"), None);
        assert_eq!((1usize << 31).bits("unsigned"), Some(1 << 31));
        assert_eq!((-1i32).bits("unsigned"), None);
        assert_eq!((-1i32).bits("i64"), Some(u64::MAX));
        assert_eq!(u64::MAX.bits("i64"), None);
        assert_eq!([1u32.bits("float"), 1f32.bits("double"), 1f64.bits("float")], [None; 3]);
        assert_eq!([1u64.bits("float*"), None::<Buffer>.bits("i64")], [None; 2]);
    }

    #[test]
    fn launch_rejects_an_argument_of_the_wrong_type() {
        let gpu = testing::mock_gpu();
        let fill = |out: &dyn Argument| {
            let arguments = [out, &None::<Buffer>, &-3, &5usize];
            catch(|| gpu.launch(&SOURCE, "fill", Grid::elementwise(5), &arguments))
        };

        let out = gpu.zeros::<f32>(6);
        assert_eq!(fill(&out), Ok(()));
        assert_eq!(out.read(), [-3.0, -3.0, -3.0, -3.0, -3.0, 0.0]);

        let error = fill(&gpu.zeros::<u8>(6)).expect_err("they are no floats").to_string();
        assert!(error.contains("fill: argument 0 does not fit its type, float*"), "{error}");
    }
}
