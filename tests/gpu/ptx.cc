// Rewrites the `asm` statements of a file of kernels into calls of instructions.h. Lines keep their numbers.

#include <algorithm>
#include <cstring>

#include "kernels.h"

namespace standin {

struct Instruction {
    std::string opcode;
    // Its operands, by the letters of their constraints. `s` is an address in shared memory, and `n` a constant, which
    // becomes an argument of the template.
    std::string operands;
    int first_target;
    std::string function, template_argument = "";
};

static std::vector<Instruction> instructions() {
    std::vector<Instruction> all = {
        {"mma.sync.aligned.m16n8k16.row.col.f32.bf16.bf16.f32", "{f,f,f,f},{r,r,r,r},{r,r},{f,f,f,f}", 80, "mma"},
        {"cp.async.commit_group", "", 80, "commit_group"},
        {"cp.async.wait_group", "n", 80, "wait_group"},
        {"cp.async.wait_all", "", 80, "wait_all"},
        {"griddepcontrol.launch_dependents", "", 90, "nothing"},
        {"griddepcontrol.wait", "", 90, "nothing"},
        {"cvt.rn.bf16x2.f32", "r,f,f", 80, "bf16x2_of"},
        {"cvt.rn.bf16.f32", "h,f", 80, "bf16_of"},
        {"cvt.rn.satfinite.e4m3x2.f32", "h,f,f", 89, "fp8x2_of", "3"},
        {"cvt.rn.satfinite.e5m2x2.f32", "h,f,f", 89, "fp8x2_of", "2"},
        {"cvt.rn.f16.f32", "h,f", 0, "f16_of"},
        {"cvt.f32.f16", "f,h", 0, "f32_of_f16"},
        {"ex2.approx.ftz.f32", "f,f", 0, "ex2"},
        {"rcp.approx.ftz.f32", "f,f", 0, "rcp"},
        {"prefetch.global.L2", "[l]", 0, "prefetch"},
    };
    for (auto [count, registers] : {std::pair{"x1", "{r},[s]"}, {"x2", "{r,r},[s]"}, {"x4", "{r,r,r,r},[s]"}})
        for (auto [mark, transposes] : {std::pair{"", "false"}, {".trans", "true"}})
            all.push_back({text("ldmatrix.sync.aligned.m8n8.%s%s.shared.b16", count, mark), registers, 75, "ldmatrix", transposes});
    for (int columns : {32, 64}) {
        std::string sums = "f";
        for (int count = 1; count < columns / 2; count++) sums += ",f";
        all.push_back({text("wgmma.mma_async.sync.aligned.m64n%dk16.f32.bf16.bf16", columns), "{" + sums + "},{r,r,r,r},l,n,n,n,n", 90, "wgmma"});
    }
    for (auto opcode : {"wgmma.fence.sync.aligned", "wgmma.commit_group.sync.aligned", "fence.proxy.async.shared::cta"})
        all.push_back({opcode, "", 90, "nothing"});
    all.push_back({"wgmma.wait_group.sync.aligned", "n", 90, "wgmma_wait"});
    for (auto [cache, fewest] : {std::pair{"ca", "4"}, {"cg", "16"}})
        for (auto prefetch : {"", ".L2::128B"})
            for (auto operands : {"[s],[l],n", "[s],[l],n,r"})
                all.push_back({text("cp.async.%s.shared.global%s", cache, prefetch), operands, 80, "cp_async", fewest});
    return all;
}

static bool is_in_word(char letter) { return isalnum(letter) || letter == '_'; }

// Reads C++ or PTX token by token, without spaces and comments.
struct Tokens {
    const std::string& source;
    size_t start = 0, end = 0;

    // Empty at the end.
    std::string next() {
        auto after = [&](const char* mark) { return std::min(source.find(mark, start + 2), source.size()) + strlen(mark); };
        for (start = end; start < source.size();) {
            if (!source.compare(start, 2, "//")) start = after("\n");
            else if (!source.compare(start, 2, "/*")) start = after("*/");
            else if (isspace(source[start]) || source[start] == '\\') start++;
            else break;
        }
        if (start >= source.size()) return start = end = source.size(), "";
        char first = source[start];
        end = start + 1;
        if (first == '"' || first == '\'') {
            while (end < source.size() && source[end] != first && source[end] != '\n') end += source[end] == '\\' ? 2 : 1;
            end = std::min(end + 1, source.size());
        } else if (is_in_word(first)) {
            while (is_in_word(source[end])) end++;
        }
        return source.substr(start, end - start);
    }

    // The text up to the parenthesis that closes the one just read, on one line.
    std::string enclosed() {
        std::string inside;
        for (int depth = 1;;) {
            size_t before = end;
            std::string token = next();
            depth += (token == "(") - (token == ")");
            if (!depth || token.empty()) return inside;
            inside += start > before ? " " + token : token;
        }
    }
};

struct Operand {
    // `=`, `+`, or 0 for an input.
    char mode, letter;
    std::string expression;
};

static std::string refusal(const std::string& cause) { return "static_assert(false, R\"(" + cause + ")\");"; }

// The call for one instruction, such as `ex2.approx.ftz.f32 %0, %1`.
static std::string call_for(const std::string& statement, const std::vector<Operand>& operands, bool is_volatile, int target) {
    static const auto& known = *new std::vector<Instruction>(instructions());
    size_t start = statement.find_first_not_of(' '), end = std::min(statement.find(' ', start), statement.size());
    std::string opcode = statement.substr(start, end - start), shape;
    std::vector<std::string> values;
    Tokens tokens{statement, end, end};
    for (std::string token; !(token = tokens.next()).empty();) {
        bool is_offset = token == "+" && !values.empty();
        if (is_offset) token = tokens.next();
        char letter = 'n';
        if (token == "%") {
            token = tokens.next();
            if (!isdigit(token[0]) || std::stoul(token) >= operands.size()) return refusal(opcode + " has no operand %" + token);
            letter = operands[std::stoul(token)].letter;
            token = "standin_" + token;
        } else if (token.size() == 10 && !token.compare(0, 2, "0f")) {
            letter = 'f';
            token = "__uint_as_float(0x" + token.substr(2) + ")";
        } else if (!isdigit(token[0])) {
            shape += token;
            continue;
        }
        if (is_offset && letter != 'n') return refusal("the offset of an address must be a constant");
        if (is_offset) values.back() += " + " + token;
        else shape += letter, values.push_back(token);
    }

    auto fits = [](char found, char wanted) { return found == wanted || (wanted == 's' && strchr("rl", found)) || (wanted == 'r' && found == 'n'); };
    std::string cause = "the stand-in does not know the instruction " + opcode;
    for (const Instruction& instruction : known) {
        if (instruction.opcode != opcode) continue;
        cause = opcode + " has the operands " + shape + ", but needs " + instruction.operands;
        if (!std::equal(shape.begin(), shape.end(), instruction.operands.begin(), instruction.operands.end(), fits)) continue;
        if (instruction.function == "ldmatrix" && !is_volatile) return refusal("ldmatrix must be volatile, or it can move past a barrier");
        std::string constants = instruction.template_argument, arguments = "__LINE__";
        auto value = values.begin();
        for (char wanted : instruction.operands) {
            if (wanted == 'n') constants += (constants.empty() ? "" : ", ") + *value++;
            else if (isalpha(wanted)) arguments += ", " + *value++;
        }
        return (target < instruction.first_target ? "standin::ptx::missing(); " : "") + ("standin::ptx::" + instruction.function) +
               (constants.empty() ? "" : "<" + constants + ">") + "(" + arguments + "); ";
    }
    return refusal(cause);
}

// `inside` is what stands between the parentheses of `asm`.
static std::string block_for(const std::string& inside, bool is_volatile, int target) {
    std::string code;
    std::vector<Operand> operands;
    Tokens tokens{inside};
    int section = 0;
    for (std::string token; !(token = tokens.next()).empty();) {
        if (token == ":") {
            section++;
        } else if (token[0] != '"') {
            if (token != ",") return refusal("the stand-in needs plain strings in asm, but found " + token);
        } else if (section == 0) {
            for (size_t at = 1; at + 1 < token.size(); at++) code += token[at] == '\\' ? (at++, ' ') : token[at];
        } else if (section < 3) {
            char mode = strchr("=+", token[1]) ? token[1] : 0;
            if (token.size() != (mode ? 4 : 3) || (section == 1) != bool(mode) || tokens.next() != "(") return refusal("bad constraint " + token);
            operands.push_back({mode, token[token.size() - 2], tokens.enclosed()});
        }
    }

    std::string before, calls, after;
    for (size_t index = 0; index < operands.size(); index++) {
        auto [mode, letter, expression] = operands[index];
        std::string name = text("standin_%zu", index), kind = text("<'%c'>(", letter);
        if (letter == 'n') before += "constexpr auto " + name + " = (" + expression + "); ";
        else if (mode == '=') before += "auto " + name + " = standin::ptx::unwritten" + kind + "); ";
        else before += (mode ? "auto " : "const auto ") + name + " = standin::ptx::input" + kind + expression + "); ";
        if (mode) after += "standin::ptx::output" + kind + expression + ", " + name + "); ";
    }
    for (size_t start = 0, end; (start = code.find_first_not_of(' ', start)) != std::string::npos; start = end + 1) {
        if ((end = code.find(';', start)) == std::string::npos) return refusal("an instruction must end with a semicolon");
        calls += call_for(code.substr(start, end - start), operands, is_volatile, target);
    }
    return before + calls + after;
}

std::string without_asm(const std::string& source, int target) {
    std::string result;
    size_t copied = 0;
    Tokens tokens{source};
    for (std::string token; !(token = tokens.next()).empty();) {
        if (token != "asm" && token != "__asm__") continue;
        result.append(source, copied, tokens.start - copied);
        copied = tokens.start;
        bool is_volatile = tokens.next() != "(";
        if (is_volatile) tokens.next();
        result += "do { " + block_for(tokens.enclosed(), is_volatile, target) + " } while (0)";
        for (; copied < tokens.end; copied++)
            if (source[copied] == '\n') result += source[copied - 1] == '\\' ? "\\\n" : "\n";
    }
    return result + source.substr(copied);
}

}  // namespace standin
