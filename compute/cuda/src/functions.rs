//! Function tables for the NVIDIA libraries. Each signature is checked at compile time against
//! cudarc's bindings, which are generated from NVIDIA's headers.
//!
//! cudarc's loader is not used, because it cannot open a specific file and panics if something is
//! missing. Status codes are plain integers, because a newer library may return a value that the
//! enums lack.

#![allow(non_snake_case, reason = "NVIDIA's names")]

use std::ffi::{c_char, c_int, c_uchar, c_uint, c_void};

use cudarc::cublaslt::sys as lt;
use cudarc::cudnn::sys as dnn;
use cudarc::driver::sys::{
    self as cu, CUcontext, CUdevice, CUdeviceptr, CUevent, CUfunction, CUmodule, CUstream,
};
use cudarc::nvrtc::sys::{self as rtc, nvrtcProgram};

use crate::error::Error;
use crate::library::Library;

macro_rules! functions {
    ($table:ident of $module:ident { $($name:ident($($parameter:ty),*);)* }) => {
        pub(crate) struct $table {
            $(pub $name: unsafe extern "C" fn($($parameter),*) -> c_int,)*
        }

        impl $table {
            pub(crate) fn load(library: &Library) -> Result<Self, Error> {
                $(if false {
                    let _: unsafe fn($($parameter),*) -> _ = $module::$name;
                })*
                // SAFETY: the parameter types were checked above, and each function returns a C
                // enum.
                unsafe { Ok(Self { $($name: library.function(stringify!($name))?,)* }) }
            }
        }
    };
}

functions!(Driver of cu {
    cuInit(c_uint);
    cuDeviceGetCount(*mut c_int);
    cuDeviceGet(*mut CUdevice, c_int);
    cuDeviceGetName(*mut c_char, c_int, CUdevice);
    cuDeviceGetAttribute(*mut c_int, cu::CUdevice_attribute, CUdevice);
    cuDeviceGetUuid_v2(*mut cu::CUuuid, CUdevice);
    cuDeviceTotalMem_v2(*mut usize, CUdevice);
    cuDevicePrimaryCtxRetain(*mut CUcontext, CUdevice);
    cuCtxSetCurrent(CUcontext);
    cuMemGetInfo_v2(*mut usize, *mut usize);
    cuDeviceGetDefaultMemPool(*mut cu::CUmemoryPool, CUdevice);
    cuMemPoolSetAttribute(cu::CUmemoryPool, cu::CUmemPool_attribute, *mut c_void);
    cuMemAllocAsync(*mut CUdeviceptr, usize, CUstream);
    cuMemFreeAsync(CUdeviceptr, CUstream);
    cuMemHostAlloc(*mut *mut c_void, usize, c_uint);
    cuMemHostRegister_v2(*mut c_void, usize, c_uint);
    cuMemHostUnregister(*mut c_void);
    cuMemcpyDtoHAsync_v2(*mut c_void, CUdeviceptr, usize, CUstream);
    cuMemcpyHtoDAsync_v2(CUdeviceptr, *const c_void, usize, CUstream);
    cuMemcpyDtoH_v2(*mut c_void, CUdeviceptr, usize);
    cuMemcpyDtoDAsync_v2(CUdeviceptr, CUdeviceptr, usize, CUstream);
    cuMemsetD8Async(CUdeviceptr, c_uchar, usize, CUstream);
    cuStreamCreateWithPriority(*mut CUstream, c_uint, c_int);
    cuStreamSynchronize(CUstream);
    cuStreamWaitEvent(CUstream, CUevent, c_uint);
    cuEventCreate(*mut CUevent, c_uint);
    cuEventRecord(CUevent, CUstream);
    cuEventQuery(CUevent);
    cuEventElapsedTime(*mut f32, CUevent, CUevent);
    cuEventDestroy_v2(CUevent);
    cuModuleLoadData(*mut CUmodule, *const c_void);
    cuModuleGetFunction(*mut CUfunction, CUmodule, *const c_char);
    cuLaunchKernelEx(*const cu::CUlaunchConfig, CUfunction, *mut *mut c_void, *mut *mut c_void);
});

/// The signature of `cuGetErrorName` and `cuGetErrorString`. Both accept any status code, which
/// cudarc's enum cannot represent.
pub(crate) type ErrorStringFn = unsafe extern "C" fn(c_int, *mut *const c_char) -> c_int;

functions!(Nvrtc of rtc {
    nvrtcVersion(*mut c_int, *mut c_int);
    nvrtcGetNumSupportedArchs(*mut c_int);
    nvrtcGetSupportedArchs(*mut c_int);
    nvrtcCreateProgram(*mut nvrtcProgram, *const c_char, *const c_char, c_int, *const *const c_char, *const *const c_char);
    nvrtcCompileProgram(nvrtcProgram, c_int, *const *const c_char);
    nvrtcGetProgramLogSize(nvrtcProgram, *mut usize);
    nvrtcGetProgramLog(nvrtcProgram, *mut c_char);
    nvrtcGetCUBINSize(nvrtcProgram, *mut usize);
    nvrtcGetCUBIN(nvrtcProgram, *mut c_char);
    nvrtcDestroyProgram(*mut nvrtcProgram);
});

functions!(Cublas of lt {
    cublasLtGetProperty(lt::libraryPropertyType, *mut c_int);
    cublasLtCreate(*mut lt::cublasLtHandle_t);
    cublasLtMatrixLayoutCreate(*mut lt::cublasLtMatrixLayout_t, lt::cudaDataType, u64, u64, i64);
    cublasLtMatrixLayoutDestroy(lt::cublasLtMatrixLayout_t);
    cublasLtMatmulDescCreate(*mut lt::cublasLtMatmulDesc_t, lt::cublasComputeType_t, lt::cudaDataType);
    cublasLtMatmulDescSetAttribute(lt::cublasLtMatmulDesc_t, lt::cublasLtMatmulDescAttributes_t, *const c_void, usize);
    cublasLtMatmulDescDestroy(lt::cublasLtMatmulDesc_t);
    cublasLtMatmulPreferenceCreate(*mut lt::cublasLtMatmulPreference_t);
    cublasLtMatmulPreferenceSetAttribute(lt::cublasLtMatmulPreference_t, lt::cublasLtMatmulPreferenceAttributes_t, *const c_void, usize);
    cublasLtMatmulPreferenceDestroy(lt::cublasLtMatmulPreference_t);
    cublasLtMatmulAlgoGetHeuristic(
        lt::cublasLtHandle_t, lt::cublasLtMatmulDesc_t,
        lt::cublasLtMatrixLayout_t, lt::cublasLtMatrixLayout_t, lt::cublasLtMatrixLayout_t, lt::cublasLtMatrixLayout_t,
        lt::cublasLtMatmulPreference_t, c_int, *mut lt::cublasLtMatmulHeuristicResult_t, *mut c_int
    );
    cublasLtMatmul(
        lt::cublasLtHandle_t, lt::cublasLtMatmulDesc_t,
        *const c_void, *const c_void, lt::cublasLtMatrixLayout_t, *const c_void, lt::cublasLtMatrixLayout_t,
        *const c_void, *const c_void, lt::cublasLtMatrixLayout_t, *mut c_void, lt::cublasLtMatrixLayout_t,
        *const lt::cublasLtMatmulAlgo_t, *mut c_void, usize, lt::cudaStream_t
    );
});

functions!(CudnnFunctions of dnn {
    cudnnGetProperty(dnn::libraryPropertyType, *mut c_int);
    cudnnCreate(*mut dnn::cudnnHandle_t);
    cudnnSetStream(dnn::cudnnHandle_t, dnn::cudaStream_t);
    cudnnBackendCreateDescriptor(dnn::cudnnBackendDescriptorType_t, *mut *mut c_void);
    cudnnBackendDestroyDescriptor(*mut c_void);
    cudnnBackendSetAttribute(*mut c_void, dnn::cudnnBackendAttributeName_t, dnn::cudnnBackendAttributeType_t, i64, *const c_void);
    cudnnBackendGetAttribute(*mut c_void, dnn::cudnnBackendAttributeName_t, dnn::cudnnBackendAttributeType_t, i64, *mut i64, *mut c_void);
    cudnnBackendFinalize(*mut c_void);
    cudnnBackendExecute(dnn::cudnnHandle_t, *mut c_void, *mut c_void);
});

/// A pointer from an NVIDIA library that any thread may use.
#[derive(Debug)]
pub(crate) struct RawHandle<T>(pub *mut T);

impl<T> Clone for RawHandle<T> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<T> Copy for RawHandle<T> {}

// SAFETY: driver calls are thread-safe, and the handles of cuBLAS and cuDNN and pinned memory are
// guarded by locks.
unsafe impl<T> Send for RawHandle<T> {}
// SAFETY: as above.
unsafe impl<T> Sync for RawHandle<T> {}
