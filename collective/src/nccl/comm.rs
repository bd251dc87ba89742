//! An NCCL communicator, shared by the launching thread and its watchdog.
//!
//! NCCL forbids calls concurrent with an abort, so every call holds a lock. Only the abort holds
//! the lock for long. Other calls return quickly, and leave their blocking work to an NCCL thread.

#![allow(unsafe_code, reason = "calls of NCCL")]

use std::ffi::c_int;
use std::sync::{Mutex, MutexGuard, PoisonError};

use cuda::{Buffer, Element, Stream};

use crate::error::{CollectiveError, CollectiveResult};
use crate::nccl::ffi::{CommHandle, FLOAT32, NcclConfig, SUCCESS, SUM, UINT8, UniqueId};
use crate::nccl::library::Nccl;

/// An NCCL operation. Where there are two buffers, the input comes first. The `u32` is the peer's
/// rank.
pub(super) enum NcclCall<T> {
    AllReduce(Buffer, Buffer),
    ReduceScatter(Buffer, Buffer),
    AllGather(Buffer<T>, Buffer<T>),
    Send(Buffer<T>, u32),
    Receive(Buffer<T>, u32),
}

impl<T: Element> NcclCall<T> {
    fn is_empty(&self) -> bool {
        match self {
            Self::AllReduce(buffer, _) | Self::ReduceScatter(buffer, _) => buffer.is_empty(),
            Self::AllGather(buffer, _) | Self::Send(buffer, _) | Self::Receive(buffer, _) => {
                buffer.is_empty()
            }
        }
    }
}

pub(super) struct NcclComm {
    nccl: Nccl,
    /// The group's name, for error messages.
    pub group_name: String,
    /// Set to 0 once the communicator is aborted.
    handle: Mutex<CommHandle>,
}

impl NcclComm {
    /// Describes one launch for a profile. Its bytes are those that this rank passes to NCCL.
    pub fn describe<T: Element>(&self, calls: &[NcclCall<T>]) -> cuda::Work {
        let describe_call = |call: &NcclCall<T>| match call {
            NcclCall::AllReduce(input, _) => ("all-reduce", input.byte_len()),
            NcclCall::ReduceScatter(input, _) => ("reduce-scatter", input.byte_len()),
            NcclCall::AllGather(input, _) => ("all-gather", input.byte_len()),
            NcclCall::Send(input, _) => ("send and receive", input.byte_len()),
            NcclCall::Receive(..) => ("send and receive", 0),
        };
        let operation = calls.first().map_or("send and receive", |call| describe_call(call).0);
        cuda::Work {
            name: format!("NCCL {operation} ({})", self.group_name),
            bytes: calls.iter().map(|call| describe_call(call).1 as u64).sum(),
            flops: 0,
        }
    }

    /// Starts initializing a communicator on the calling thread's GPU.
    pub fn start_init(
        nccl: &Nccl,
        group_name: &str,
        id: UniqueId,
        world_size: u32,
        rank: u32,
    ) -> CollectiveResult<Self> {
        let mut handle = 0;
        let mut config = NcclConfig::NON_BLOCKING;
        let init = nccl.functions.ncclCommInitRankConfig;
        // SAFETY: NCCL writes the handle before returning, and copies the configuration.
        let code =
            unsafe { init(&mut handle, world_size as c_int, id, rank as c_int, &mut config) };

        // Wrap the handle before checking the result, so that `Drop` aborts it even if
        // initialization failed.
        let comm = Self {
            nccl: nccl.clone(),
            group_name: group_name.to_owned(),
            handle: Mutex::new(handle),
        };
        // SAFETY: the handle has not been aborted.
        unsafe {
            nccl.check_status(&format!("connecting the GPUs of group `{group_name}`"), code, handle)
        }?;
        Ok(comm)
    }

    fn lock(&self) -> CollectiveResult<MutexGuard<'_, CommHandle>> {
        let handle = self.handle.lock().unwrap_or_else(PoisonError::into_inner);
        match *handle {
            0 => {
                Err(CollectiveError::Aborted { reason: format!("`{}` has ended", self.group_name) })
            }
            _ => Ok(handle),
        }
    }

    /// # Safety
    /// The caller holds the lock of `handle`.
    unsafe fn check_status(&self, code: c_int, handle: CommHandle) -> CollectiveResult<()> {
        // SAFETY: the caller holds the lock, so the handle has not been aborted.
        unsafe {
            self.nccl.check_status(
                &format!("an exchange of group `{}`", self.group_name),
                code,
                handle,
            )
        }
    }

    /// Returns whether the last call has completed, meaning that the group has formed or the kernel
    /// is enqueued.
    pub fn is_ready(&self) -> CollectiveResult<bool> {
        let handle = self.lock()?;
        let mut state = SUCCESS;
        // SAFETY: the lock is held, and the call writes only `state`.
        unsafe {
            let code = (self.nccl.functions.ncclCommGetAsyncError)(*handle, &mut state);
            self.check_status(if code == SUCCESS { state } else { code }, *handle)?;
        }
        Ok(state == SUCCESS)
    }

    /// Starts launching calls that run concurrently. The caller must keep their buffers alive until
    /// they finish. As with a kernel, dropping a buffer early corrupts GPU data, but not host
    /// memory.
    pub fn start_launch<T: Element>(
        &self,
        calls: &[NcclCall<T>],
        stream: Stream,
    ) -> CollectiveResult<()> {
        let handle = self.lock()?;
        let nccl = &*self.nccl.functions;
        let stream = stream.as_raw();
        let comm = *handle;

        // SAFETY: the lock is held. The NCCL call group is thread-local, and is closed on every
        // path.
        unsafe {
            self.check_status((nccl.ncclGroupStart)(), comm)?;
            let calls_result = calls.iter().filter(|call| !call.is_empty()).try_for_each(|call| {
                let code = match call {
                    NcclCall::AllReduce(input, output) => {
                        let len = input.len();
                        let input = input.address();
                        let output = output.address();
                        (nccl.ncclAllReduce)(input, output, len, FLOAT32, SUM, comm, stream)
                    }
                    NcclCall::ReduceScatter(input, output) => {
                        let len = output.len();
                        let input = input.address();
                        let output = output.address();
                        (nccl.ncclReduceScatter)(input, output, len, FLOAT32, SUM, comm, stream)
                    }
                    NcclCall::AllGather(input, output) => {
                        let bytes = input.byte_len();
                        let input = input.address();
                        let output = output.address();
                        (nccl.ncclAllGather)(input, output, bytes, UINT8, comm, stream)
                    }
                    NcclCall::Send(input, peer) => {
                        let bytes = input.byte_len();
                        let input = input.address();
                        (nccl.ncclSend)(input, bytes, UINT8, *peer as c_int, comm, stream)
                    }
                    NcclCall::Receive(output, peer) => {
                        let bytes = output.byte_len();
                        let output = output.address();
                        (nccl.ncclRecv)(output, bytes, UINT8, *peer as c_int, comm, stream)
                    }
                };
                self.check_status(code, comm)
            });

            calls_result.and(self.check_status((nccl.ncclGroupEnd)(), comm))
        }
    }

    /// Stops the communicator's kernels, waits for them and for earlier work in their stream, and
    /// frees the communicator. After this returns on any thread, NCCL launches nothing more for it.
    pub fn abort(&self) {
        if let Ok(mut handle) = self.lock() {
            // SAFETY: the lock is held, and taking the handle prevents a second abort.
            let code = unsafe { (self.nccl.functions.ncclCommAbort)(std::mem::take(&mut *handle)) };
            tracing::debug!(group = self.group_name, code, "aborted an NCCL communicator");
        }
    }
}

impl Drop for NcclComm {
    fn drop(&mut self) {
        self.abort();
    }
}
