// The state of the driver's stand-in. One lock guards all of it. It is never destroyed, because streams outlive `main`.
#pragma once

#include <atomic>
#include <condition_variable>
#include <mutex>

#include "standin.h"

namespace standin {

// A vector clock: for each stream, how many pieces of its work are known to be finished at some point.
class Clock {
    std::vector<uint64_t> ticks;

public:
    uint64_t of(size_t stream) const { return stream < ticks.size() ? ticks[stream] : 0; }
    void raise(size_t stream, uint64_t tick) {
        if (stream >= ticks.size()) ticks.resize(stream + 1);
        if (ticks[stream] < tick) ticks[stream] = tick;
    }
    void merge(const Clock& other) {
        for (size_t stream = 0; stream < other.ticks.size(); stream++) raise(stream, other.ticks[stream]);
    }
};

}  // namespace standin

// A GPU and its primary context.
struct CUctx_st {
    int number = 0;
    bool is_retained = false;
    std::atomic<CUresult> failure{CUDA_SUCCESS};
    uint64_t live_bytes = 0;
};

struct CUstream_st {
    CUcontext gpu;
    // Its place in a clock.
    size_t id;
    // Its name in the trace: 0 for the default priority, 1 for a higher one, 2 for a lower one.
    char lane;
    // What the next piece of work comes after.
    standin::Clock clock;
    std::vector<std::function<void()>> queue;
    std::condition_variable wake;
    uint64_t enqueued = 0;
    // `awaited` is the first count of finished pieces that somebody waits for.
    std::atomic<uint64_t> finished{0}, awaited{UINT64_MAX};
    bool has_work_since_wait = false;
};

namespace standin {

using Lock = std::unique_lock<std::mutex>;

// devices.cc

Lock lock_driver();
CUcontext gpu_numbered(int number);
int architecture();
uint64_t total_bytes();

// A call that needs a context, and perhaps a stream of it. It holds the lock, and may go on if there is no `error`.
struct Call {
    explicit Call(std::string name);
    Call(std::string name, CUstream stream);
    // Prints the cause and returns the error.
    CUresult refuse(CUresult error, const std::string& cause) const;
    // The same for a mistake that a real GPU may not report: every later call fails too.
    CUresult spoil(const std::string& cause) const;

    Lock lock;
    std::string name;
    CUcontext gpu;
    CUstream stream = nullptr;
    CUresult error = CUDA_SUCCESS;
};

// streams.cc

bool is_stream(CUstream stream);
// What the host has waited for.
Clock& host_clock();
// Appends work without checks.
void push(CUstream stream, std::function<void()> run);
CUresult submit(Call& call, Work work);
// Waits for all streams of the GPU, but orders nothing: a real GPU need not wait.
void stall(Call& call);
// `fail` for a caller that holds the lock.
void fail_locked(CUcontext gpu, CUresult error, const std::string& cause);

// memory.cc

// The bytes on either side of an allocation that nothing may write.
constexpr size_t GUARD = 256;

struct Span {
    char* start;
    size_t bytes;
};

// Addresses that cost nothing until they are used.
char* reserve(size_t bytes);
bool is_device_address(const void* address);
// The live allocation of the call's GPU that has the range. Without one, `call.error` is set.
Span allocation_of(Call& call, const Range& range);
// Notes that the next piece of work of the call's stream, or else the host, uses the range. Refuses a race.
CUresult use(Call& call, const Range& range);
// The addresses of GPU memory in an uploaded table, from `table` on.
std::vector<const char*> addresses_in(const void* table);
bool are_guards_intact(Span allocation);
void forbid_device_memory();

// report.cc

void trace(const char* kind, const std::string& name, CUcontext gpu, CUstream stream, uint64_t bytes,
           uint64_t operations = 0);

}  // namespace standin
