// Streams and events. A stream is a thread that lags behind the host, so that a missing wait shows.

#include <algorithm>
#include <memory>
#include <set>
#include <thread>

#include "state.h"

struct CUevent_st {
    CUcontext gpu;
    // Null until it is recorded.
    CUstream stream = nullptr;
    standin::Clock clock;
    // When the stream got there. Null if timing is disabled.
    std::shared_ptr<std::chrono::steady_clock::time_point> time;
};

namespace standin {

// How long work lies in a stream if nobody waits for it.
constexpr std::chrono::milliseconds LAG{1};

static auto& streams = *new std::vector<CUstream>;
static auto& events = *new std::set<CUevent>;
// Notified when awaited work is finished, and when a GPU fails.
static auto& progress = *new std::condition_variable;

Clock& host_clock() {
    static auto& clock = *new Clock;
    return clock;
}

bool is_stream(CUstream stream) { return std::find(streams.begin(), streams.end(), stream) != streams.end(); }

int gpu_of(CUstream stream) {
    Lock lock = lock_driver();
    return is_stream(stream) ? stream->gpu->number : -1;
}

void fail_locked(CUcontext gpu, CUresult error, const std::string& cause) {
    if (gpu->failure) return;
    complain(cause);
    gpu->failure = error;
    progress.notify_all();
}

void fail(int gpu, CUresult error, const std::string& cause) {
    Lock lock = lock_driver();
    fail_locked(gpu_numbered(gpu), error, cause);
}

static void serve(CUstream stream) {
    allow_device_memory();
    for (std::vector<std::function<void()>> batch;; batch.clear()) {
        {
            Lock lock = lock_driver();
            stream->wake.wait(lock, [&] { return !stream->queue.empty(); });
            stream->wake.wait_for(lock, LAG, [&] { return stream->awaited != UINT64_MAX; });
            batch.swap(stream->queue);
        }
        for (auto& run : batch) {
            if (run && !stream->gpu->failure) run();
            run = nullptr;
            if (++stream->finished >= stream->awaited) {
                Lock lock = lock_driver();
                stream->awaited = UINT64_MAX;
                progress.notify_all();
            }
        }
    }
}

// Whether so many pieces are finished. If not, the stream stops lagging.
static bool has_reached(CUstream stream, uint64_t tick) {
    if (stream->finished >= tick) return true;
    if (tick < stream->awaited) stream->awaited = tick;
    stream->wake.notify_one();
    return stream->finished >= tick;
}

static void await(Lock& lock, CUstream stream, uint64_t tick) {
    progress.wait(lock, [&] { return stream->gpu->failure || has_reached(stream, tick); });
}

static void synchronize(Lock& lock, CUstream stream) {
    Clock reached = stream->clock;
    await(lock, stream, stream->enqueued);
    host_clock().merge(reached);
}

void drain(CUstream stream) {
    Lock lock = lock_driver();
    if (is_stream(stream)) synchronize(lock, stream);
}

void stall(Call& call) {
    for (CUstream stream : std::vector<CUstream>(streams))
        if (stream->gpu == call.gpu) await(call.lock, stream, stream->enqueued);
}

void push(CUstream stream, std::function<void()> run) {
    if (stream->queue.empty()) stream->wake.notify_one();
    stream->queue.push_back(std::move(run));
    stream->clock.raise(stream->id, ++stream->enqueued);
}

static CUresult check_bounds(Call& call, const std::vector<Range>& ranges) {
    for (const Range& range : ranges)
        if (!call.error && range.bytes) allocation_of(call, range);
    return call.error;
}

CUresult check(CUstream stream, const std::string& name, const std::vector<Range>& ranges) {
    Call call(name, stream);
    return check_bounds(call, ranges);
}

CUresult submit(Call& call, Work work) {
    if (check_bounds(call, work.ranges)) return call.error;
    uint64_t bytes = 0;
    for (const Range& range : work.ranges) {
        if (CUresult error = use(call, range)) return error;
        bytes += range.bytes;
    }
    trace(work.kind, work.name, call.gpu, call.stream, work.bytes ? work.bytes : bytes, work.operations);
    if (work.inside_hosts) trace("traffic", "inside_hosts", call.gpu, call.stream, work.inside_hosts);
    if (work.between_hosts) trace("traffic", "between_hosts", call.gpu, call.stream, work.between_hosts);
    call.stream->has_work_since_wait = true;
    push(call.stream, std::move(work.run));
    return CUDA_SUCCESS;
}

CUresult enqueue(CUstream stream, Work work) {
    Call call(work.name, stream);
    return submit(call, std::move(work));
}

static CUresult check_event(Call& call, CUevent event) {
    if (call.error || events.count(event)) return call.error;
    return call.refuse(CUDA_ERROR_INVALID_HANDLE, "the event was not created, or is destroyed");
}

}  // namespace standin

using namespace standin;

EXPORT CUresult cuStreamCreateWithPriority(CUstream* created, unsigned flags, int priority) {
    Call call("cuStreamCreateWithPriority");
    if (call.error) return call.error;
    if (flags != CU_STREAM_NON_BLOCKING) return call.refuse(CUDA_ERROR_INVALID_VALUE, "only non-blocking streams are imitated");
    CUstream stream = *created = new CUstream_st;
    stream->gpu = call.gpu;
    stream->id = streams.size();
    stream->lane = priority < 0 ? '1' : priority > 0 ? '2' : '0';
    streams.push_back(stream);
    std::thread(serve, stream).detach();
    return CUDA_SUCCESS;
}

EXPORT CUresult cuStreamSynchronize(CUstream stream) {
    Call call("cuStreamSynchronize", stream);
    if (call.error) return call.error;
    if (stream->has_work_since_wait) trace("wait", "stream", call.gpu, stream, 0);
    stream->has_work_since_wait = false;
    synchronize(call.lock, stream);
    return call.gpu->failure;
}

EXPORT CUresult cuStreamWaitEvent(CUstream stream, CUevent event, unsigned flags) {
    Call call("cuStreamWaitEvent", stream);
    if (CUresult error = check_event(call, event)) return error;
    if (flags) return call.refuse(CUDA_ERROR_INVALID_VALUE, "the flags must be 0");
    CUstream other = event->stream;
    if (!other || stream->clock.of(other->id) >= event->clock.of(other->id)) return CUDA_SUCCESS;
    stream->clock.merge(event->clock);
    stream->has_work_since_wait = true;
    push(stream, [other, tick = event->clock.of(other->id)] {
        Lock lock = lock_driver();
        await(lock, other, tick);
    });
    return CUDA_SUCCESS;
}

EXPORT CUresult cuEventCreate(CUevent* event, unsigned flags) {
    Call call("cuEventCreate");
    if (call.error) return call.error;
    if (flags & ~(CU_EVENT_BLOCKING_SYNC | CU_EVENT_DISABLE_TIMING)) return call.refuse(CUDA_ERROR_INVALID_VALUE, "unknown flags");
    events.insert(*event = new CUevent_st{call.gpu, nullptr, {}, nullptr});
    if (!(flags & CU_EVENT_DISABLE_TIMING)) (*event)->time = std::make_shared<std::chrono::steady_clock::time_point>();
    return CUDA_SUCCESS;
}

EXPORT CUresult cuEventRecord(CUevent event, CUstream stream) {
    Call call("cuEventRecord", stream);
    if (CUresult error = check_event(call, event)) return error;
    if (event->gpu != call.gpu) return call.refuse(CUDA_ERROR_INVALID_HANDLE, "the event is of another GPU");
    if (event->time) push(stream, [time = event->time] { *time = std::chrono::steady_clock::now(); });
    event->stream = stream;
    event->clock = stream->clock;
    return CUDA_SUCCESS;
}

EXPORT CUresult cuEventQuery(CUevent event) {
    Call call("cuEventQuery");
    if (CUresult error = check_event(call, event)) return error;
    if (event->stream && !has_reached(event->stream, event->clock.of(event->stream->id))) return CUDA_ERROR_NOT_READY;
    host_clock().merge(event->clock);
    return CUDA_SUCCESS;
}

EXPORT CUresult cuEventElapsedTime(float* milliseconds, CUevent start, CUevent end) {
    Call call("cuEventElapsedTime");
    for (CUevent event : {start, end}) {
        if (CUresult error = check_event(call, event)) return error;
        if (!event->time || !event->stream) return call.refuse(CUDA_ERROR_INVALID_HANDLE, "the event has no timing, or is not recorded");
        // A real GPU may have got there by chance.
        if (host_clock().of(event->stream->id) < event->clock.of(event->stream->id))
            return call.refuse(CUDA_ERROR_NOT_READY, "the host has not waited for the event");
    }
    *milliseconds = std::chrono::duration<float, std::milli>(*end->time - *start->time).count();
    return CUDA_SUCCESS;
}

EXPORT CUresult cuEventDestroy_v2(CUevent event) {
    Call call("cuEventDestroy");
    if (CUresult error = check_event(call, event)) return error;
    events.erase(event);
    delete event;
    return CUDA_SUCCESS;
}
