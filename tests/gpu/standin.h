// What the stand-ins for cuBLAS and NCCL need from the stand-in for the driver. Any thread may call these functions.
#pragma once

#include <cstddef>
#include <cstdint>
#include <functional>
#include <string>
#include <vector>

#include "nvidia.h"

// Marks a function of NVIDIA's libraries. Everything else is hidden.
#define EXPORT extern "C" __attribute__((visibility("default")))

namespace standin {

// Memory of a GPU that a piece of work reads or writes. An empty range is not checked.
struct Range {
    const void* address;
    size_t bytes;
    bool is_written;
};

struct Work {
    // The first two columns of its line in the trace.
    const char* kind;
    std::string name;
    std::vector<Range> ranges;
    // Runs on the stream's thread, and may block. It is dropped without running once the GPU has failed.
    std::function<void()> run;
    // For the trace. Without `bytes`, the sum of the ranges is written.
    uint64_t bytes = 0, operations = 0;
    // The bytes that an exchange sends to other ranks. Each count above 0 gets a line in the trace.
    uint64_t inside_hosts = 0, between_hosts = 0;
};

// Checks the work, traces it and appends it to the stream. Refuses, with a line on stderr: a stream that is not of the
// calling thread's context, a range outside of a live allocation of that GPU, and a race with another stream.
CUresult enqueue(CUstream stream, Work work);

// Only the checks of the context, the stream and the bounds, for work that is enqueued later.
CUresult check(CUstream stream, const std::string& name, const std::vector<Range>& ranges);

// Waits for the stream as cuStreamSynchronize does, but needs no context and is not traced.
void drain(CUstream stream);

// The GPU of the calling thread's context, or -1. GPUs have their number in the host, whatever CUDA_VISIBLE_DEVICES says.
int current_gpu();

// The GPU of a stream, or -1 if it is not a stream.
int gpu_of(CUstream stream);

// From now on every call on this GPU returns `error`, as after a fault in a kernel. Prints the cause.
void fail(int gpu, CUresult error, const std::string& cause);

// Whether work is only counted. It should then leave the GPU's memory alone.
bool is_dry();

// Lets the calling thread read and write the memory of GPUs. The threads of streams already may.
void allow_device_memory();

// As sprintf.
std::string text(const char* format, ...) __attribute__((format(printf, 1, 2)));

// Prints "stand-in: CAUSE" on stderr.
void complain(const std::string& cause);

// The number in an environment variable, or `otherwise`.
long long setting(const char* variable, long long otherwise);

}  // namespace standin
