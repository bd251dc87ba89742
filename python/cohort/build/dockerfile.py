"""Reads as much of a Dockerfile as is needed to find its base images, and the line of a step. buildah runs it."""

import re
import shlex
from dataclasses import dataclass

from . import BuildError

VERBS = re.compile(
    "ADD|ARG|CMD|COPY|ENTRYPOINT|ENV|EXPOSE|FROM|HEALTHCHECK|LABEL|MAINTAINER|ONBUILD|RUN|SHELL|"
    "STOPSIGNAL|USER|VOLUME|WORKDIR"
)
VARIABLE = re.compile(r"\$(?:(\w+)|\{(\w+)(?:(:?[-+])([^{}]*))?\})")
HEREDOC = re.compile(r"""(?:^|\s)<<-?["']?([A-Za-z_]\w*)""")
SOURCE = re.compile(r"^--from=(.+)|^--mount=(?:.*,)?from=([^,]+)")
VALUES_MAX = 1 << 20
STEP = re.compile(r"(?:\[(\d+)/\d+\] )?STEP \d+(?:/\d+)?: (.*)")


@dataclass
class Instruction:
    line: int
    text: str

    @property
    def words(self) -> list[str]:
        first, *others = self.text.split()
        return [first.upper(), *others]

    def tell(self, problem: str) -> str:
        return f"line {self.line} of the Dockerfile: {problem}"


@dataclass
class Stage:
    name: str
    # Its base image as it is written, and with the values of the arguments.
    written: str
    base: str
    steps: list[Instruction]
    # The images and stages that it uses, with their lines.
    sources: dict[str, int]


def instructions(text: str) -> list[Instruction]:
    text = text.removeprefix("\ufeff")
    escape = "`" if re.match(r"(#[^=\n]*=.*\n)*?#\s*escape\s*=\s*`", text, re.IGNORECASE) else "\\"
    found: list[Instruction] = []
    continues = False
    heredocs: list[str] = []
    for number, line in enumerate((line.rstrip() for line in text.split("\n")), 1):
        if heredocs:
            heredocs = heredocs[line.strip() == heredocs[0] :]
        elif line and not line.lstrip().startswith("#"):
            if not continues:
                found.append(Instruction(number, ""))
            continues = line.endswith(escape)
            found[-1].text += line.removesuffix(escape)
            heredocs = [] if continues else HEREDOC.findall(found[-1].text)
            # Otherwise it is no here-document, but such as a shift.
            heredocs = [end for end in heredocs if re.search(rf"^\s*{end}\s*$", text, re.MULTILINE)]
    return [one for one in found if one.text.strip()]


def expand(word: str, values: dict[str, str]) -> str:
    def replace(found: re.Match[str]) -> str:
        name, rule, other = found[1] or found[2], found[3] or "", found[4] or ""
        is_set = bool(values.get(name)) if ":" in rule else name in values
        if "+" in rule:
            return expand(other, values) if is_set else ""
        return values[name] if is_set else expand(other, values)

    # Each ARG could double the one before.
    if sum(len(values.get(it, "")) for it in re.findall(r"\$\{?(\w+)", word)) > VALUES_MAX:
        raise BuildError(f"the arguments in `{word:.40}` have more than {VALUES_MAX} characters")
    return VARIABLE.sub(replace, word.strip("\"'"))


def stages(text: str, arguments: dict[str, str]) -> list[Stage]:
    """`arguments`: those of --build-arg."""
    found: list[Stage] = []
    values: dict[str, str] = {}
    for step in instructions(text):
        verb, *words = step.words
        if not (VERBS.fullmatch(verb) if found else verb in ("ARG", "FROM")):
            expected = "an instruction, or `\\` at the end of the line before" if found else "FROM"
            raise BuildError(step.tell(f"found `{step.text.split()[0]:.40}`, expected {expected}"))
        if verb == "FROM":
            image, *rest = [word for word in words if not word.startswith("--")] or [""]
            base = expand(image, values)
            name = rest[-1].lower() if rest else ""
            found.append(Stage(name, image, base, [], {base: step.line}))
        elif not found:
            try:
                declared = [word.partition("=") for word in shlex.split(" ".join(words))]
            except ValueError as error:
                raise BuildError(step.tell(str(error).lower())) from None
            for name, has_value, value in declared:
                if has_value or name in arguments:
                    values[name] = arguments.get(name, expand(value, values))
            continue
        for word in words if verb in ("COPY", "RUN") else []:
            if not word.startswith("--"):
                break
            if source := SOURCE.match(word):
                name = expand(source[1] or source[2], arguments | values)
                found[-1].sources.setdefault(name, step.line)
        found[-1].steps.append(step)
    if not found:
        raise BuildError("the Dockerfile has no FROM: begin it with its base, or with FROM scratch")
    return found


def bases(found: list[Stage], target: str | None) -> dict[str, int]:
    """The images that the target needs, with their lines."""
    names = [stage.name for stage in found]
    if target and target.lower() not in names:
        known = ", ".join(filter(None, names)) or "none with a name"
        raise BuildError(f"--target {target}: the Dockerfile has no such stage; it has {known}")
    needed = {names.index(target.lower()) if target else len(found) - 1}
    images: dict[str, int] = {}
    for at in reversed(range(len(found))):
        for source, line in found[at].sources.items() if at in needed else []:
            if source and source.lower() in names[:at]:
                needed.add(names.index(source.lower()))
            elif source.isdecimal() and len(source) < 10 and int(source) < at:
                needed.add(int(source))
            elif source != "scratch":
                images[source] = line
    return images


class Progress:
    """Follows buildah's output, to know the line of the step that fails."""

    def __init__(self, found: list[Stage], ids: dict[str, str]) -> None:
        self.names = {known: name for name, known in ids.items()}
        self.left = [list(stage.steps) for stage in found]
        self.step: Instruction | None = None

    def see(self, line: str) -> str:
        """Returns the line with the names of the base images, in place of their ids."""
        found = STEP.fullmatch(line)
        if not found or not 1 <= int(found[1] or 1) <= len(self.left):
            return line
        steps, words = self.left[int(found[1] or 1) - 1], found[2].split()
        self.step = next((step for step in steps if step.words[1:] == words[1:]), None)
        if self.step:
            steps.remove(self.step)
        return re.sub("(?:sha256:)?([0-9a-f]{64})", lambda it: self.names.get(it[1], it[0]), line)

    def failure(self, error: str) -> str:
        if "Unknown instruction" in error:
            return "the Dockerfile has a here-document, which needs buildah 1.33 on the worker"
        if not self.step or not error.startswith("building at STEP"):
            return error
        text, code = " ".join(self.step.words), re.search(r"exit status (\d+)$", error)
        why = f"exited with code {code[1]}" if code else "failed: " + error.partition('": ')[2]
        return self.step.tell(f"`{text[:100]}{'…' * (len(text) > 100)}` {why}")
