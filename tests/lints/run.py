#!/usr/bin/env python3
"""Checks the new Python, JavaScript, TypeScript, shell and Go files with their usual linters.

Usage: run.py --install     Installs the tools into $CACHED (default: ~/.cache/cored/tools), unless they are there.
       run.py               Checks every file that Git does not ignore and exempt.txt does not list.

ruff, ESLint, ShellCheck and `go vet` check all of those files. mypy and tsc check the ones that are not tests.
To import a third-party package, pin it in requirements.txt or package.json, or name it in mypy.ini if it has no types.

Needs Git, Go, Node.js with npm, and either micromamba or an installed ShellCheck.
"""

import fcntl
import hashlib
import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from html.parser import HTMLParser
from pathlib import Path
from typing import override

HERE = Path(__file__).resolve().parent
SHELLCHECK = "shellcheck=0.11.0"
# The SHA-256 of the names in exempt.txt. It never changes, because entries are marked instead of deleted.
EXEMPT_DIGEST = "e36ed3bd2315d6f05edd11f6c13ae9003b3191548c7f7f8c47772f6ca8c5f607"

type Command = Sequence[str | Path]


class Language(Enum):
    PYTHON = auto()
    # Includes TypeScript, which has the same tools.
    JAVASCRIPT = auto()
    HTML = auto()
    SHELL = auto()
    GO = auto()


SUFFIXES = {
    Language.PYTHON: [".py", ".pyi"],
    Language.JAVASCRIPT: [".js", ".mjs", ".cjs", ".jsx", ".ts", ".mts", ".cts", ".tsx"],
    Language.HTML: [".html", ".htm"],
    Language.SHELL: [".sh", ".bash"],
    Language.GO: [".go"],
}
INTERPRETERS = {
    Language.PYTHON: rb"python[\d.]*",
    Language.JAVASCRIPT: rb"node(js)?",
    Language.SHELL: rb"(a|ba|da|k)?sh",
}


class SetupError(Exception):
    """The checks cannot run."""


@dataclass(frozen=True)
class Finding:
    """What a check reported, or why it could not check a file."""

    check: str
    text: str


@dataclass(frozen=True)
class Tools:
    """The directories of the installed tools. Each name has a hash of its pins, so new pins get a new directory."""

    python: Path
    node: Path
    shell: Path


def main() -> None:
    try:
        if sys.argv[1:] == ["--install"]:
            install(locate_tools())
            return
        if sys.argv[1:]:
            sys.exit(__doc__)
        findings = check(HERE.parents[1], parse_exempt((HERE / "exempt.txt").read_text()), locate_tools())
    except (SetupError, OSError, subprocess.CalledProcessError) as error:
        sys.exit(f"FAIL: {error}")
    for finding in findings:
        print(f"FAIL: {finding.check}\n{finding.text}\n")
    if findings:
        sys.exit(1)
    print("PASS: the new files")


def locate_tools() -> Tools:
    cached = Path(os.environ.get("CACHED") or Path.home() / ".cache/cored/tools").resolve()

    def directory(name: str, *pins: str) -> Path:
        return cached / "lints" / f"{name}-{digest(pins)[:12]}"

    return Tools(
        # A virtual environment works only with the interpreter that created it.
        python=directory("python", (HERE / "requirements.txt").read_text(), sys.version, sys.base_prefix),
        node=directory("node", (HERE / "package.json").read_text(), (HERE / "package-lock.json").read_text()),
        shell=directory("shell", SHELLCHECK),
    )


def digest(lines: Sequence[str]) -> str:
    return hashlib.sha256("\n".join(lines).encode()).hexdigest()


def install(tools: Tools) -> None:
    """Fills each directory that lacks the file `installed`. That file is written last, so a killed run starts over."""
    tools.python.parent.mkdir(parents=True, exist_ok=True)
    with open(tools.python.parent / "lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        installers = {tools.python: python_installer, tools.node: node_installer, tools.shell: shell_installer}
        for directory, commands in installers.items():
            if (directory / "installed").exists():
                continue
            if directory.exists():
                shutil.rmtree(directory)
            directory.mkdir()
            for command in commands(directory):
                # An installer may outlive this process. It inherits the lock, so the next run waits for it.
                subprocess.run(command, cwd=directory, check=True, pass_fds=[lock.fileno()])
            (directory / "installed").touch()


def python_installer(directory: Path) -> list[Command]:
    return [
        [sys.executable, "-m", "venv", directory],
        [directory / "bin/python", "-m", "pip", "install", "--quiet", "--no-deps", "-r", HERE / "requirements.txt"],
    ]


def node_installer(directory: Path) -> list[Command]:
    return [
        ["cp", HERE / "package.json", HERE / "package-lock.json", directory],
        ["npm", "ci", "--ignore-scripts", "--engine-strict", "--no-audit", "--no-fund", "--loglevel=error"],
    ]


def shell_installer(directory: Path) -> list[Command]:
    if shutil.which("micromamba"):
        return [
            ["micromamba", "create", "-y", "-q", "-p", directory / "conda", "-c", "conda-forge", SHELLCHECK],
            ["ln", "-s", "conda/bin/shellcheck", "shellcheck"],
        ]
    if installed := shutil.which("shellcheck"):
        return [["ln", "-s", installed, "shellcheck"]]
    raise SetupError("ShellCheck is missing: install micromamba, or Debian's package shellcheck")


def parse_exempt(text: str) -> set[str]:
    entries = [line for line in text.splitlines() if line and not line.startswith("#")]
    if digest([entry.removeprefix("- ") for entry in entries]) != EXEMPT_DIGEST:
        raise SetupError("the names in exempt.txt have changed. Add none; to remove one, put `- ` before it")
    return {entry for entry in entries if not entry.startswith("- ")}


def check(root: Path, exempt: set[str], tools: Tools) -> list[Finding]:
    """Checks the files of the Git work tree `root`. The names in `exempt` are relative to it."""
    for directory in [tools.python, tools.node, tools.shell]:
        if not (directory / "installed").exists():
            raise SetupError(f"{directory} is not installed: run tests/lints/run.py --install")
    names = list_files(root)
    languages = {name: language for name in names if (language := language_of(root / name))}
    findings = [
        Finding("exempt.txt", f"{name} is gone or is not a script: put `- ` before its entry")
        for name in sorted(exempt - languages.keys())
    ]
    new: dict[Language, list[str]] = {language: [] for language in Language}
    for name, language in languages.items():
        if name not in exempt:
            new[language].append(name)

    # All tools but Go work on a copy. There, scripts can get the suffix and the node_modules that the tools need, and
    # no configuration file in a subdirectory can turn a check off.
    with tempfile.TemporaryDirectory(prefix="lints.") as temporary:
        copy = Path(temporary)
        for name in names:
            if name in languages or name.endswith(".json"):
                (copy / name).parent.mkdir(parents=True, exist_ok=True)
                shutil.copy(root / name, copy / name)
        findings += check_python(copy, new[Language.PYTHON], tools)
        findings += check_javascript(copy, new[Language.JAVASCRIPT], new[Language.HTML], tools)
        shellcheck: Command = [tools.shell / "shellcheck", "--norc", "--external-sources", "--source-path=SCRIPTDIR"]
        findings += lint("ShellCheck", shellcheck, new[Language.SHELL], copy)
    findings += check_go(root, new[Language.GO], exempt)
    return findings


def list_files(root: Path) -> list[str]:
    """The tracked and untracked files that Git does not ignore, without symbolic links."""
    output = subprocess.check_output(["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"], cwd=root)
    names = set(os.fsdecode(output).split("\0"))
    return sorted(name for name in names if (root / name).is_file(follow_symlinks=False))


def language_of(path: Path) -> Language | None:
    for language, suffixes in SUFFIXES.items():
        if path.suffix in suffixes:
            return language
    with path.open("rb") as file:
        first_line = file.readline(256)
    for language, interpreter in INTERPRETERS.items():
        if re.match(rb"#!\s*/(.*[/\s])?" + interpreter + rb"(\s|$)", first_line):
            return language
    return None


def is_test(name: str) -> bool:
    path = Path(name)
    if re.search(r"^test_|[._]test\.", path.name):
        return True
    # This directory is among the tests, but its runner is part of the gate.
    return "tests" in path.parent.parts and path.parent != Path("tests/lints")


def execute(command: Command, directory: Path, **variables: str) -> subprocess.CompletedProcess[str]:
    environment = os.environ | variables
    return subprocess.run(command, cwd=directory, env=environment, capture_output=True, errors="replace", check=False)


def failure_of(tool: str, result: subprocess.CompletedProcess[str]) -> Iterator[Finding]:
    if result.returncode != 0:
        yield Finding(tool, f"{result.stdout}{result.stderr}exit status {result.returncode}")


def lint(tool: str, command: Command, names: Sequence[str], directory: Path, **variables: str) -> Iterator[Finding]:
    """Runs a tool on some files. Without files it does not run, because most tools would then check everything."""
    if names:
        # The prefix keeps a name that starts with a dash from being an option.
        yield from failure_of(tool, execute([*command, *(f"./{name}" for name in names)], directory, **variables))


def check_python(copy: Path, names: list[str], tools: Tools) -> Iterator[Finding]:
    yield from lint("ruff", [tools.python / "bin/ruff", "check", "--config", HERE / "ruff.toml"], names, copy)
    mypy: Command = [tools.python / "bin/python", "-I", "-m", "mypy", "--config-file", HERE / "mypy.ini"]
    # One run per file, because scripts in different directories may have the same module name.
    for name in names:
        if is_test(name):
            continue
        # A script imports from its own directory, and extends `sys.path` with those above it and with tests/.
        directories = [copy / directory for directory in [*Path(name).parents, Path("tests")]]
        search_path = [str(directory) for directory in directories if not (directory / "__init__.py").exists()]
        yield from lint("mypy", mypy, [name], copy, MYPYPATH=os.pathsep.join(search_path))


def check_javascript(copy: Path, names: list[str], pages: list[str], tools: Tools) -> Iterator[Finding]:
    scripts = [name for name in names if Path(name).suffix in SUFFIXES[Language.JAVASCRIPT]]
    # The tools select a parser by the suffix, so other scripts get a file of their own.
    extracted = {f"{name}.script.js": (copy / name).read_text() for name in names if name not in scripts}
    for name in pages:
        page = Page((copy / name).read_text())
        for line in page.handler_lines:
            yield Finding("HTML", f"{name}:{line}: a script in an attribute cannot be checked; use addEventListener")
        for index, text in enumerate(page.scripts()):
            extracted[f"{name}.script{index}.js"] = text
    for name, text in extracted.items():
        with open(copy / name, "x") as file:
            file.write(text)
        scripts.append(name)

    modules = tools.node / "node_modules"
    (copy / "node_modules").symlink_to(modules)
    eslint_config = shutil.copy(HERE / "eslint.config.mjs", copy / ".eslint.config.mjs")
    eslint: Command = ["node", modules / "eslint/bin/eslint.js", "--max-warnings=0", "--config", eslint_config]
    yield from lint("ESLint", eslint, scripts, copy)

    sources = [name for name in scripts if not is_test(name)]
    if not sources:
        return
    # tsc also reports the findings of imported files, unless they start with this comment.
    for directory, _, files in copy.walk():
        for path in (directory / file for file in files):
            if path.suffix in SUFFIXES[Language.JAVASCRIPT] and str(path.relative_to(copy)) not in sources:
                path.write_bytes(b"// @ts-nocheck\n" + re.sub(rb"^#!", b"//", path.read_bytes()))
    project = json.loads((HERE / "tsconfig.json").read_text()) | {"files": sources}
    # The declarations in node_modules take ten seconds to check, but the option that skips them would skip ours too.
    project["compilerOptions"]["skipLibCheck"] = not any(".d." in Path(name).name for name in sources)
    (copy / "tsconfig.json").write_text(json.dumps(project))
    yield from failure_of("tsc", execute(["node", modules / "typescript-7/bin/tsc", "--project", "."], copy))


class Page(HTMLParser):
    """The scripts in an HTML file. Their text keeps its line numbers, so that a finding points into the page."""

    def __init__(self, html: str) -> None:
        super().__init__()
        # The lines that have an event handler or a `javascript:` URL in an attribute.
        self.handler_lines: list[int] = []
        # The first text has all classic scripts, because they share one scope. Each module has its own text.
        self.texts = [""]
        # The index of the text to which the open element belongs, if that is a script.
        self.current: int | None = None
        self.feed(html)
        self.close()

    def scripts(self) -> list[str]:
        return [text for text in self.texts if text.strip()]

    @override
    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        attributes = {name: (value or "").strip().lower() for name, value in attrs}
        if any(name.startswith("on") or value.startswith("javascript:") for name, value in attributes.items()):
            self.handler_lines.append(self.getpos()[0])
        if tag != "script":
            return
        kind = attributes.get("type", "")
        if kind == "module":
            self.current = len(self.texts)
            self.texts.append("")
        # Any other type marks data, such as JSON.
        elif not kind or "script" in kind:
            self.current = 0

    @override
    def handle_endtag(self, tag: str) -> None:
        self.current = None

    @override
    def handle_data(self, data: str) -> None:
        if self.current is not None:
            text = self.texts[self.current]
            lines_before = self.getpos()[0] - 1
            # Two scripts on one line still need a separator.
            padding = max(lines_before - text.count("\n"), 1 if text else 0)
            self.texts[self.current] = text + "\n" * padding + data


def check_go(root: Path, names: list[str], exempt: set[str]) -> Iterator[Finding]:
    """Vets each package that has a new file. Go runs in the package's directory, and so finds the right module."""
    root = root.resolve()
    exempt_paths = {root / name for name in exempt}
    for directory in sorted({(root / name).parent for name in names}):
        new = [name for name in names if (root / name).parent == directory]
        listing = go(directory, "list", "-json")
        if listing.returncode != 0:
            yield Finding("go vet", f"cannot check {', '.join(new)}: {listing.stderr}")
            continue
        package = json.loads(listing.stdout)
        kinds = ["GoFiles", "CgoFiles", "TestGoFiles", "XTestGoFiles"]
        built = [file for kind in kinds for file in package.get(kind, [])]
        for name in new:
            if Path(name).name not in built:
                yield Finding("go vet", f"cannot check {name}: its name or a build constraint excludes it")

        # With -json, the exit status only says whether the analysis ran.
        result = go(directory, "vet", "-json")
        yield from failure_of("go vet", result)
        for position, message in vet_diagnostics(result.stdout):
            if directory / re.sub(r"(:\d+)+$", "", position) not in exempt_paths:
                yield Finding("go vet", f"{position.removeprefix(f'{root}/')}: {message}")


def go(directory: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    # The flags keep Go from updating go.mod and from running Git.
    flags = "-mod=readonly -buildvcs=false"
    return execute(["go", *arguments, "."], directory, GOFLAGS=flags, GOWORK="off", GOTOOLCHAIN="local")


def vet_diagnostics(output: str) -> Iterator[tuple[str, str]]:
    """Parses a sequence of JSON objects `{package: {analyzer: [diagnostic]}}` into positions and messages."""
    while output := output.lstrip():
        packages, end = json.JSONDecoder().raw_decode(output)
        output = output[end:]
        for analyzers in packages.values():
            for analyzer, diagnostics in analyzers.items():
                if not isinstance(diagnostics, list):
                    raise SetupError(f"go vet: the analyzer {analyzer} failed: {diagnostics}")
                for diagnostic in diagnostics:
                    yield diagnostic["posn"], diagnostic["message"]


if __name__ == "__main__":
    main()
