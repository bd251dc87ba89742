"""Parses just enough of a Dockerfile to find its base images and each step's line. buildah does the rest."""

import re
import shlex
from dataclasses import dataclass

from . import BuildError

INSTRUCTION_NAMES = re.compile(
    "ADD|ARG|CMD|COPY|ENTRYPOINT|ENV|EXPOSE|FROM|HEALTHCHECK|LABEL|MAINTAINER|ONBUILD|RUN|SHELL|"
    "STOPSIGNAL|USER|VOLUME|WORKDIR"
)
VARIABLE = re.compile(r"\$(?:(\w+)|\{(\w+)(?:(:?[-+])([^{}]*))?\})")
HEREDOC = re.compile(r"""(?:^|\s)<<-?["']?([A-Za-z_]\w*)""")
FROM_OPTION = re.compile(r"^--from=(.+)|^--mount=(?:.*,)?from=([^,]+)")
MAX_EXPANSION_LENGTH = 1 << 20
STEP_LINE = re.compile(r"(?:\[(\d+)/\d+\] )?STEP \d+(?:/\d+)?: (.*)")


@dataclass
class Instruction:
    line: int
    text: str

    @property
    def words(self) -> list[str]:
        keyword, *operands = self.text.split()
        return [keyword.upper(), *operands]

    def format_error(self, problem: str) -> str:
        return f"line {self.line} of the Dockerfile: {problem}"


@dataclass
class Stage:
    name: str
    # The base image before and after substituting build arguments.
    raw_base: str
    base: str
    steps: list[Instruction]
    # The images and stages that this stage uses, with their line numbers.
    sources: dict[str, int]


def parse_instructions(text: str) -> list[Instruction]:
    text = text.removeprefix("\ufeff")
    escape = "`" if re.match(r"(#[^=\n]*=.*\n)*?#\s*escape\s*=\s*`", text, re.IGNORECASE) else "\\"

    parsed: list[Instruction] = []
    continues = False
    heredocs: list[str] = []
    for line_number, line in enumerate((line.rstrip() for line in text.split("\n")), 1):
        if heredocs:
            # Skip the heredoc's body, and drop its delimiter at the closing line.
            heredocs = heredocs[line.strip() == heredocs[0] :]
        elif line and not line.lstrip().startswith("#"):
            if not continues:
                parsed.append(Instruction(line_number, ""))
            continues = line.endswith(escape)
            parsed[-1].text += line.removesuffix(escape)
            heredocs = [] if continues else HEREDOC.findall(parsed[-1].text)
            # Without a closing delimiter, `<<` is something else, such as a shift operator.
            heredocs = [
                delimiter
                for delimiter in heredocs
                if re.search(rf"^\s*{delimiter}\s*$", text, re.MULTILINE)
            ]
    return [instruction for instruction in parsed if instruction.text.strip()]


def expand_variables(word: str, values: dict[str, str]) -> str:
    def replace(match: re.Match[str]) -> str:
        name = match[1] or match[2]
        operator = match[3] or ""
        alternative = match[4] or ""
        is_set = bool(values.get(name)) if ":" in operator else name in values
        if "+" in operator:
            return expand_variables(alternative, values) if is_set else ""
        return values[name] if is_set else expand_variables(alternative, values)

    # Limit the size, since each ARG could double the previous one.
    if (
        sum(len(values.get(it, "")) for it in re.findall(r"\$\{?(\w+)", word))
        > MAX_EXPANSION_LENGTH
    ):
        raise BuildError(
            f"the arguments in `{word:.40}` have more than {MAX_EXPANSION_LENGTH} characters"
        )
    return VARIABLE.sub(replace, word.strip("\"'"))


def stages(text: str, arguments: dict[str, str]) -> list[Stage]:
    """Splits a Dockerfile into stages. `arguments` holds the --build-arg values."""
    parsed_stages: list[Stage] = []
    values: dict[str, str] = {}
    for step in parse_instructions(text):
        keyword, *words = step.words
        if not (
            INSTRUCTION_NAMES.fullmatch(keyword) if parsed_stages else keyword in ("ARG", "FROM")
        ):
            expected = (
                "an instruction, or `\\` at the end of the line before" if parsed_stages else "FROM"
            )
            raise BuildError(
                step.format_error(f"found `{step.text.split()[0]:.40}`, expected {expected}")
            )

        if keyword == "FROM":
            image, *rest = [word for word in words if not word.startswith("--")] or [""]
            base = expand_variables(image, values)
            name = rest[-1].lower() if rest else ""
            parsed_stages.append(Stage(name, image, base, [], {base: step.line}))
        elif not parsed_stages:
            try:
                declarations = [word.partition("=") for word in shlex.split(" ".join(words))]
            except ValueError as error:
                raise BuildError(step.format_error(str(error).lower())) from None
            for name, has_value, value in declarations:
                if has_value or name in arguments:
                    values[name] = arguments.get(name, expand_variables(value, values))
            continue

        for word in words if keyword in ("COPY", "RUN") else []:
            if not word.startswith("--"):
                break
            if source := FROM_OPTION.match(word):
                name = expand_variables(source[1] or source[2], arguments | values)
                parsed_stages[-1].sources.setdefault(name, step.line)
        parsed_stages[-1].steps.append(step)

    if not parsed_stages:
        raise BuildError(
            "the Dockerfile has no FROM: start it with a base image, or with FROM scratch"
        )
    return parsed_stages


def required_base_images(all_stages: list[Stage], target: str | None) -> dict[str, int]:
    """Returns the images that the target stage needs, with their line numbers."""
    names = [stage.name for stage in all_stages]
    if target and target.lower() not in names:
        stage_names = ", ".join(filter(None, names)) or "no named stages"
        raise BuildError(
            f"--target {target}: the Dockerfile has no such stage; it has {stage_names}"
        )

    required_stages = {names.index(target.lower()) if target else len(all_stages) - 1}
    images: dict[str, int] = {}
    for index in reversed(range(len(all_stages))):
        for source, line in all_stages[index].sources.items() if index in required_stages else []:
            if source and source.lower() in names[:index]:
                required_stages.add(names.index(source.lower()))
            elif source.isdecimal() and len(source) < 10 and int(source) < index:
                required_stages.add(int(source))
            elif source != "scratch":
                images[source] = line
    return images


class BuildProgress:
    """Tracks buildah's output so that a failure can be attributed to a Dockerfile line."""

    def __init__(self, parsed_stages: list[Stage], image_ids: dict[str, str]) -> None:
        self.names = {image_id: name for name, image_id in image_ids.items()}
        self.remaining_steps = [list(stage.steps) for stage in parsed_stages]
        self.step: Instruction | None = None

    def process_line(self, line: str) -> str:
        """Updates the current step, and returns the line with base image IDs replaced by names."""
        match = STEP_LINE.fullmatch(line)
        if not match or not 1 <= int(match[1] or 1) <= len(self.remaining_steps):
            return line

        steps = self.remaining_steps[int(match[1] or 1) - 1]
        words = match[2].split()
        self.step = next((step for step in steps if step.words[1:] == words[1:]), None)
        if self.step:
            steps.remove(self.step)
        return re.sub("(?:sha256:)?([0-9a-f]{64})", lambda it: self.names.get(it[1], it[0]), line)

    def failure(self, error: str) -> str:
        if "Unknown instruction" in error:
            return "the Dockerfile has a here-document, which needs buildah 1.33 on the worker"
        if not self.step or not error.startswith("building at STEP"):
            return error

        text = " ".join(self.step.words)
        code = re.search(r"exit status (\d+)$", error)
        reason = f"exited with code {code[1]}" if code else "failed: " + error.partition('": ')[2]
        return self.step.format_error(f"`{text[:100]}{'…' * (len(text) > 100)}` {reason}")
