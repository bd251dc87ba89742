// NVRTC. It compiles with g++, into a cache that all processes share.

#include <fcntl.h>
#include <spawn.h>
#include <sys/file.h>
#include <sys/stat.h>
#include <sys/wait.h>
#include <unistd.h>

#include <algorithm>
#include <cerrno>
#include <cstdio>
#include <cstring>

#include "kernels.h"

struct _nvrtcProgram {
    std::string name, source, log, image;
};

namespace standin {

constexpr int ARCHITECTURES[] = {70, 75, 80, 86, 89, 90, 100, 120};

static uint64_t hash_of(const std::string& bytes) {
    uint64_t hash = 0xcbf29ce484222325;
    for (unsigned char byte : bytes) hash = (hash ^ byte) * 0x100000001b3;
    return hash;
}

std::string read_file(const std::string& path) {
    std::string bytes;
    if (FILE* file = fopen(path.c_str(), "re")) {
        char part[65536];
        while (size_t count = fread(part, 1, sizeof part, file)) bytes.append(part, count);
        fclose(file);
    }
    return bytes;
}

// The source, and an entry for each line that begins with `KERNEL name(` or `KERNEL __launch_bounds__(...) name(`.
static std::string with_entries(std::string source) {
    const std::string mark = "\nKERNEL ", bounds = "__launch_bounds__";
    for (size_t at = 0; (at = source.find(mark, at)) != std::string::npos;) {
        size_t start = at + mark.size();
        if (!source.compare(start, bounds.size(), bounds)) start = source.find(") ", start) + 2;
        std::string name = source.substr(start, source.find('(', start) - start);
        source.insert(++at, "STANDIN_BEFORE(" + name + ") ");
        source += "\nSTANDIN_KERNEL(" + name + ")";
    }
    return source + "\n";
}

std::string compiled(const Image& image, std::string& log) {
    std::string code = text("#define __CUDA_ARCH__ %d0\n", image.architecture) + with_entries(without_asm(image.source, image.architecture));
    const char* mode = setting("STANDIN_DRY_ABOVE_MIB", -1) < 0 ? "checked" : "counted";
    std::string stem = text("%s/%016lx-%s", KERNEL_FOLDER, hash_of(code), mode), library = stem + ".so";
    if (access(library.c_str(), R_OK) == 0) return library;
    int file = open((stem + ".cu").c_str(), O_WRONLY | O_CREAT | O_CLOEXEC, 0644);
    if (file < 0) {
        log = text("%s.cu cannot be written: %s", stem.c_str(), strerror(errno));
        return "";
    }
    while (flock(file, LOCK_EX) && errno == EINTR) {}
    if (access(library.c_str(), R_OK)) {
        // Not the caller's environment, which may have no PATH, or preload a sanitizer.
        const char *words[] = {"/bin/sh", KERNEL_FOLDER "/compile", stem.c_str(), mode, nullptr}, *variables[] = {nullptr};
        pid_t child;
        if (write(file, code.data(), code.size()) == ssize_t(code.size()) &&
            !posix_spawn(&child, words[0], nullptr, nullptr, const_cast<char**>(words), const_cast<char**>(variables)))
            while (waitpid(child, nullptr, 0) < 0 && errno == EINTR) {}
        if (access(library.c_str(), R_OK)) {
            log = read_file(stem + ".log");
            library.clear();
        }
    }
    close(file);
    return library;
}

static std::string serialized(const Image& image) {
    return text("stand-in sm_%d %016lx ", image.architecture, hash_of(image.source)) + image.name + "\n" + image.source;
}

bool parse_image(const char* bytes, Image& image) {
    int name_start = 0;
    sscanf(bytes, "stand-in sm_%d %*x %n", &image.architecture, &name_start);
    const char* name_end = name_start ? strchr(bytes + name_start, '\n') : nullptr;
    if (!name_end) return false;
    image.name.assign(bytes + name_start, name_end);
    image.source = name_end + 1;
    return serialized(image) == bytes;
}

static nvrtcResult size_of(nvrtcProgram program, std::string _nvrtcProgram::*part, size_t* size) {
    if (!program) return NVRTC_ERROR_INVALID_PROGRAM;
    *size = (program->*part).size() + 1;
    return NVRTC_SUCCESS;
}

static nvrtcResult copy_of(nvrtcProgram program, std::string _nvrtcProgram::*part, char* to) {
    if (!program) return NVRTC_ERROR_INVALID_PROGRAM;
    strcpy(to, (program->*part).c_str());
    return NVRTC_SUCCESS;
}

}  // namespace standin

using namespace standin;

EXPORT nvrtcResult nvrtcVersion(int* major, int* minor) {
    *major = 13;
    *minor = 0;
    return NVRTC_SUCCESS;
}

EXPORT nvrtcResult nvrtcGetNumSupportedArchs(int* count) {
    *count = std::size(ARCHITECTURES);
    return NVRTC_SUCCESS;
}

EXPORT nvrtcResult nvrtcGetSupportedArchs(int* architectures) {
    memcpy(architectures, ARCHITECTURES, sizeof ARCHITECTURES);
    return NVRTC_SUCCESS;
}

EXPORT nvrtcResult nvrtcCreateProgram(nvrtcProgram* program, const char* source, const char* name, int headers,
                                      const char* const*, const char* const*) {
    if (!program) return NVRTC_ERROR_INVALID_PROGRAM;
    if (!source || headers) return NVRTC_ERROR_INVALID_INPUT;
    *program = new _nvrtcProgram{name ? name : "default_program", source, "", ""};
    return NVRTC_SUCCESS;
}

EXPORT nvrtcResult nvrtcCompileProgram(nvrtcProgram program, int count, const char* const* options) {
    if (!program) return NVRTC_ERROR_INVALID_PROGRAM;
    int target = 0;
    bool fuses = true;
    for (int index = 0; index < count; index++) {
        std::string option = options[index];
        auto is_named = [&](int number) { return option == text("--gpu-architecture=sm_%d%s", number, number == 90 ? "a" : ""); };
        auto named = std::find_if(std::begin(ARCHITECTURES), std::end(ARCHITECTURES), is_named);
        if (named != std::end(ARCHITECTURES)) {
            target = *named;
        } else if (option == "--fmad=false") {
            fuses = false;
        } else if (option != "--std=c++17") {
            program->log = "nvrtc: error: unknown option or value: " + option;
            return NVRTC_ERROR_INVALID_OPTION;
        }
    }
    if (!target || fuses) {
        program->log = "nvrtc: error: the stand-in needs --gpu-architecture and --fmad=false";
        return NVRTC_ERROR_INVALID_OPTION;
    }
    Image image{target, program->name, program->source};
    if (compiled(image, program->log).empty()) return NVRTC_ERROR_COMPILATION;
    program->image = serialized(image);
    return NVRTC_SUCCESS;
}

EXPORT nvrtcResult nvrtcGetProgramLogSize(nvrtcProgram program, size_t* size) { return size_of(program, &_nvrtcProgram::log, size); }

EXPORT nvrtcResult nvrtcGetProgramLog(nvrtcProgram program, char* log) { return copy_of(program, &_nvrtcProgram::log, log); }

EXPORT nvrtcResult nvrtcGetCUBINSize(nvrtcProgram program, size_t* size) { return size_of(program, &_nvrtcProgram::image, size); }

EXPORT nvrtcResult nvrtcGetCUBIN(nvrtcProgram program, char* image) { return copy_of(program, &_nvrtcProgram::image, image); }

EXPORT nvrtcResult nvrtcDestroyProgram(nvrtcProgram* program) {
    if (!program || !*program) return NVRTC_ERROR_INVALID_PROGRAM;
    delete *program;
    *program = nullptr;
    return NVRTC_SUCCESS;
}
