//! Bindings for the parts of `nccl.h` that Cohort uses.
//!
//! GPU addresses are `u64` even where the header has `void *`; 64-bit ABIs pass both the same way.

#![allow(unsafe_code, reason = "names the types of C functions")]

use std::ffi::{c_char, c_int, c_uint, c_void};

use cuda::library::Library;

/// `ncclComm_t`, which is never dereferenced here.
pub(super) type CommHandle = usize;

/// `ncclUniqueId`, passed by value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(C)]
pub(super) struct UniqueId(pub [u8; 128]);

/// `ncclConfig_t` of version 2.26.2. Later versions use their defaults for the fields that they have added.
#[repr(C)]
pub(super) struct NcclConfig {
    size: usize,
    magic: c_uint,
    version: c_uint,
    blocking: c_int,
    cga_cluster_size: c_int,
    min_ctas: c_int,
    max_ctas: c_int,
    net_name: *const c_char,
    split_share: c_int,
    traffic_class: c_int,
}

impl NcclConfig {
    /// Makes calls return immediately and complete on an NCCL thread. Only a non-blocking
    /// communicator can be aborted at any time.
    pub(super) const NON_BLOCKING: Self = Self {
        size: size_of::<Self>(),
        magic: MAGIC,
        version: 22602,
        blocking: 0,
        cga_cluster_size: UNDEFINED,
        min_ctas: UNDEFINED,
        max_ctas: UNDEFINED,
        net_name: std::ptr::null(),
        split_share: UNDEFINED,
        traffic_class: UNDEFINED,
    };
}

const UNDEFINED: c_int = c_int::MIN;
const MAGIC: c_uint = 0xcafe_beef;
pub(super) const SUCCESS: c_int = 0;
pub(super) const IN_PROGRESS: c_int = 7;
pub(super) const UINT8: c_int = 1;
pub(super) const FLOAT32: c_int = 7;
pub(super) const SUM: c_int = 0;

// Defines `Functions`, a table of NCCL function pointers that is loaded at run time.
macro_rules! functions {
    ($($name:ident($($parameter:ty),*) -> $result:ty;)*) => {
        #[allow(non_snake_case, reason = "the names of the header")]
        #[derive(Debug)]
        pub(super) struct Functions {
            $(pub $name: unsafe extern "C" fn($($parameter),*) -> $result,)*
        }

        impl Functions {
            pub(super) fn load(library: &Library) -> Result<Self, cuda::Error> {
                // SAFETY: the signatures match the header, which a test checks.
                Ok(unsafe { Self { $($name: library.function(stringify!($name))?,)* } })
            }
        }

        /// The name of each function, and the sizes of its result and its parameters.
        #[cfg(test)]
        const SIZES: &[(&str, &[usize])] =
            &[$((stringify!($name), &[size_of::<$result>(), $(size_of::<$parameter>()),*])),*];
    };
}

functions! {
    ncclGetVersion(*mut c_int) -> c_int;
    ncclGetErrorString(c_int) -> *const c_char;
    ncclGetLastError(CommHandle) -> *const c_char;
    ncclGetUniqueId(*mut UniqueId) -> c_int;
    ncclCommInitRankConfig(*mut CommHandle, c_int, UniqueId, c_int, *mut NcclConfig) -> c_int;
    ncclCommGetAsyncError(CommHandle, *mut c_int) -> c_int;
    ncclCommAbort(CommHandle) -> c_int;
    ncclGroupStart() -> c_int;
    ncclGroupEnd() -> c_int;
    ncclAllReduce(u64, u64, usize, c_int, c_int, CommHandle, *mut c_void) -> c_int;
    ncclReduceScatter(u64, u64, usize, c_int, c_int, CommHandle, *mut c_void) -> c_int;
    ncclAllGather(u64, u64, usize, c_int, CommHandle, *mut c_void) -> c_int;
    ncclSend(u64, usize, c_int, c_int, CommHandle, *mut c_void) -> c_int;
    ncclRecv(u64, usize, c_int, c_int, CommHandle, *mut c_void) -> c_int;
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::mem::offset_of;
    use std::process::{Command, Stdio};

    use super::*;

    /// Compares these bindings with the header of the mock NCCL in `tests/gpu`. That header is in
    /// turn compiled against NVIDIA's.
    #[test]
    fn declarations_match_mock_nccl_header() {
        let mut assertions = vec![
            format!("sizeof(ncclUniqueId) == {}", size_of::<UniqueId>()),
            format!("NCCL_CONFIG_UNDEF_INT == {UNDEFINED}L && NCCL_API_MAGIC == {MAGIC}"),
            format!("ncclSuccess == {SUCCESS} && ncclInProgress == {IN_PROGRESS}"),
            format!("ncclUint8 == {UINT8} && ncclFloat32 == {FLOAT32} && ncclSum == {SUM}"),
        ];

        let fields = [
            ("size", offset_of!(NcclConfig, size)),
            ("magic", offset_of!(NcclConfig, magic)),
            ("version", offset_of!(NcclConfig, version)),
            ("blocking", offset_of!(NcclConfig, blocking)),
            ("cgaClusterSize", offset_of!(NcclConfig, cga_cluster_size)),
            ("minCTAs", offset_of!(NcclConfig, min_ctas)),
            ("maxCTAs", offset_of!(NcclConfig, max_ctas)),
            ("netName", offset_of!(NcclConfig, net_name)),
            ("splitShare", offset_of!(NcclConfig, split_share)),
            ("trafficClass", offset_of!(NcclConfig, traffic_class)),
            // The first field that our struct omits must start where our struct ends.
            ("commName", size_of::<NcclConfig>()),
        ];
        assertions.extend(
            fields.map(|(name, offset)| format!("offsetof(ncclConfig_t, {name}) == {offset}")),
        );

        for (name, sizes) in SIZES {
            let sizes = sizes.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
            assertions.push(format!("has_sizes<{sizes}>({name})"));
        }

        let mut cpp_source = String::from(
            "#include \"nccl_declarations.h\"
            template <size_t R, size_t... P, class Result, class... Parameter>
            constexpr bool has_sizes(Result (*)(Parameter...)) {
                return sizeof(Result) == R && ((sizeof(Parameter) == P) && ...);
            }\n",
        );
        cpp_source.extend(
            assertions
                .iter()
                .map(|assertion| format!("static_assert({assertion}, \"{assertion}\");\n")),
        );

        let include_dir = concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/gpu");
        let mut compiler = Command::new("g++");
        compiler.args(["-std=c++17", "-fsyntax-only", "-I", include_dir, "-x", "c++", "-"]);
        let mut compiler = compiler.stdin(Stdio::piped()).spawn().unwrap();
        compiler.stdin.take().unwrap().write_all(cpp_source.as_bytes()).unwrap();
        assert!(compiler.wait().unwrap().success());
    }
}
