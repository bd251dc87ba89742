// Settings, complaints and the trace.

#include <fcntl.h>
#include <unistd.h>

#include <cstdarg>
#include <cstdio>
#include <cstdlib>

#include "state.h"

namespace standin {

std::string text(const char* format, ...) {
    char line[2048];
    va_list arguments;
    va_start(arguments, format);
    vsnprintf(line, sizeof line, format, arguments);
    va_end(arguments);
    return line;
}

void complain(const std::string& cause) { fprintf(stderr, "stand-in: %s\n", cause.c_str()); }

long long setting(const char* variable, long long otherwise) {
    const char* value = getenv(variable);
    if (!value || !*value) return otherwise;
    char* end;
    long long number = strtoll(value, &end, 10);
    if (*end) {
        complain(text("%s is `%s`, but must be a whole number", variable, value));
        abort();
    }
    return number;
}

static int open_trace() {
    const char* folder = getenv("STANDIN_TRACE");
    if (!folder || !*folder) return -1;
    int file = open(text("%s/%d.tsv", folder, getpid()).c_str(), O_WRONLY | O_CREAT | O_APPEND | O_CLOEXEC, 0644);
    if (file < 0) {
        complain(text("STANDIN_TRACE is `%s`, but must be a folder that can be written", folder));
        abort();
    }
    return file;
}

// Unbuffered, because tests kill ranks.
void trace(const char* kind, const std::string& name, CUcontext gpu, CUstream stream, uint64_t bytes,
           uint64_t operations) {
    static const int file = open_trace();
    if (file < 0) return;
    char lane = !stream ? '-' : stream->lane;
    dprintf(file, "%s\t%s\t%d\t%c\t%lu\t%lu\t%lu\n", kind, name.c_str(), gpu->number, lane, bytes, operations,
            gpu->live_bytes);
}

}  // namespace standin

EXPORT CUresult cuGetErrorName(CUresult error, const char** name) {
#define NAME(constant, value, description) error == value ? #constant:
    *name = STANDIN_ERRORS(NAME) nullptr;
#undef NAME
    return *name ? CUDA_SUCCESS : CUDA_ERROR_INVALID_VALUE;
}

EXPORT CUresult cuGetErrorString(CUresult error, const char** text) {
#define TEXT(constant, value, description) error == value ? description:
    *text = STANDIN_ERRORS(TEXT) nullptr;
#undef TEXT
    return *text ? CUDA_SUCCESS : CUDA_ERROR_INVALID_VALUE;
}
