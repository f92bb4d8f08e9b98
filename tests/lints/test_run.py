#!/usr/bin/env -S python3 -B
"""Tests run.py with the real tools, on temporary Git work trees. Needs `run.py --install`."""

import dataclasses
import os
import subprocess
import tempfile
import unittest
from pathlib import Path
from unittest import mock

import run

TOOLS = run.locate_tools()
GO_MOD = "module example.test/{}\n\ngo 1.27.0\n"
# It imports nothing, so Go does not have to compile its standard library.
BAD_GO = "package p\n\nfunc {}(x int) {{ x = x }}\n"
BAD_SHELL = "#!/bin/sh\necho $1\n"
UNTYPED_PYTHON = "def double(x):\n    return 2 * x\n"
UNTYPED_JAVASCRIPT = "export const double = (x) => 2 * x;\n"

# Each of them would fail if it were new.
EXEMPT = {
    "old/old.py": "import os\nx: int = 'text'\n" + UNTYPED_PYTHON,
    "old/old.mjs": "#!/usr/bin/env node\nundefinedName();\n" + UNTYPED_JAVASCRIPT,
    "old/old.html": "<script>undefinedName()</script>",
    "old/make": BAD_SHELL + "greeting=hello\n",
    "old/old.go": BAD_GO.format("Old"),
}
GOOD = {
    ".gitignore": "/ignored\n",
    "ignored/bad.sh": BAD_SHELL,
    "old/go.mod": GO_MOD.format("old"),
    # These use the exempt files.
    "old/new.py": "import etcd3\nfrom old import double\n\n\ndef f() -> int:\n    return double(etcd3.client())\n",
    "old/new.mjs": 'import { double } from "./old.mjs";\n/** @param {number} x */\nexport const f = (x) => double(x);\n',
    "old/new.sh": '#!/bin/sh\n. old/make\necho "$greeting"\n',
    "old/new.go": "package p\n\nfunc New() { Old(1) }\n",
    "a b/-good.ts": "export const f = (x: number): string => `${x} ${process.pid}`;\n",
    "a b/good.cjs": 'module.exports = require("node:path").sep;\n',
    "a b/good.html": '<script type="application/json">{{data}}</script>\n<script>const x = "a";</script>\n'
    "<script>document.title = x;</script>\n",
    # Tests need no types.
    "tests/untyped.py": UNTYPED_PYTHON,
    "tests/untyped.js": UNTYPED_JAVASCRIPT,
    "a b/test_untyped.py": UNTYPED_PYTHON,
}
# Per check, the files that it must report.
BAD = {
    "ruff": {
        "tests/a b.py": "import os\n",
        "tests/stub.pyi": "x: Undefined\n",
        "tests/python-script": "#!/usr/bin/env python3\nundefined_name()\n",
    },
    "mypy": {
        # It comes first, and puts the next file into mypy's cache as an import, without findings.
        "a b/script": "#!/usr/bin/env python3\nimport untyped\n\nx: int = untyped.__name__\n",
        "a b/untyped.py": UNTYPED_PYTHON,
    },
    "ESLint": {
        "tests/a b.cjs": "undefinedName();\n",
        "tests/any.mts": "export const x: any = 1;\n",
        "tests/node-script": "#!/usr/bin/env node\nundefinedName();\n",
        "tests/page.html": "<script>undefinedName()</script>",
    },
    "tsc": {
        "a b/untyped.mjs": UNTYPED_JAVASCRIPT,
        "a b/wrong.ts": 'export const x: number = "text";\n',
        "a b/wrong.d.mts": "export const x: Undefined;\n",
        "a b/page.html": '<p>\n<script type="module">\ndocument.title = 1;</script>',
    },
    "HTML": {"handler.html": '<p onclick="undefinedName()">'},
    "ShellCheck": {"tests/a b.bash": "echo $1\n", "tests/shell-script": BAD_SHELL},
    "go vet": {
        "old/a b.go": BAD_GO.format("New"),
        "old/bad_test.go": BAD_GO.format("helper"),
        "old/tagged.go": "//go:build never\n\npackage p\n",
        "old/inner/inner.go": BAD_GO.format("Inner"),
        "outside/outside.go": "package p\n",
    },
}


class Lints(unittest.TestCase):
    def directory(self):
        return Path(self.enterContext(tempfile.TemporaryDirectory()))

    def check(self, files, exempt=(), tools=TOOLS):
        """Checks a work tree with these files, of which the exempt ones are tracked."""
        root = self.directory()
        for name, text in files.items():
            (root / name).parent.mkdir(parents=True, exist_ok=True)
            (root / name).write_text(text)
            if text.startswith("#!"):
                (root / name).chmod(0o755)
        subprocess.run(["git", "init", "--quiet"], cwd=root, check=True)
        if tracked := files.keys() & exempt:
            subprocess.run(["git", "add", *tracked], cwd=root, check=True)
        before = sorted(root.rglob("*"))
        findings = run.check(root, set(exempt), tools)
        self.assertEqual(sorted(root.rglob("*")), before, "the check wrote into the work tree")
        return findings

    def test_good_files_and_exempt_files_pass(self):
        self.assertEqual(self.check(EXEMPT | GOOD, EXEMPT), [])

    def test_each_check_rejects_its_bad_files(self):
        files = EXEMPT | {"old/go.mod": GO_MOD.format("old"), "old/inner/go.mod": GO_MOD.format("inner")}
        for bad in BAD.values():
            files |= bad
        findings = self.check(files, EXEMPT)
        for check, bad in BAD.items():
            output = "\n".join(finding.text for finding in findings if finding.check == check)
            for name in bad:
                with self.subTest(check=check, name=name):
                    self.assertIn(name, output)
        output = "\n".join(finding.text for finding in findings)
        self.assertIn("page.html.script0.js(3,", output, "the line is not the one in the page")
        self.assertRegex(output, "old/inner/inner.go:3:.*self-assignment", "the inner module was not vetted")
        for name in EXEMPT:
            self.assertNotIn(name, output)

    def test_an_entry_without_a_file_fails(self):
        self.assertEqual([finding.check for finding in self.check({}, ["gone.py"])], ["exempt.txt"])

    def test_the_exempt_list_can_only_shrink(self):
        text = (run.HERE / "exempt.txt").read_text()
        exempt = run.parse_exempt(text)
        name = min(exempt)
        self.assertEqual(run.parse_exempt(text.replace(f"\n{name}\n", f"\n- {name}\n")), exempt - {name})
        for changed in [text + "new.py\n", text.replace(f"\n{name}\n", "\nnew.py\n")]:
            self.assertRaises(run.SetupError, run.parse_exempt, changed)

    def test_a_tool_that_is_missing_or_crashes_fails(self):
        tools = dataclasses.replace(TOOLS, shell=self.directory())
        files = {"good.sh": "#!/bin/sh\ntrue\n"}
        self.assertRaises(run.SetupError, self.check, files, tools=tools)
        (tools.shell / "installed").touch()
        self.assertRaises(FileNotFoundError, self.check, files, tools=tools)
        (tools.shell / "shellcheck").write_text("#!/bin/sh\nkill -KILL $$\n")
        (tools.shell / "shellcheck").chmod(0o755)
        self.assertEqual([finding.check for finding in self.check(files, tools=tools)], ["ShellCheck"])

    def test_an_incomplete_installation_starts_over(self):
        tools = dataclasses.replace(TOOLS, shell=self.directory() / "shell")
        with mock.patch.object(run, "shell_installer", return_value=[["touch", "half"], ["false"]]):
            self.assertRaises(subprocess.CalledProcessError, run.install, tools)
        with mock.patch.object(run, "shell_installer", return_value=[["touch", "whole"]]) as installer:
            run.install(tools)
            run.install(tools)
        self.assertEqual(installer.call_count, 1)
        self.assertEqual(sorted(os.listdir(tools.shell)), ["installed", "whole"])

    def test_new_pins_need_a_new_installation(self):
        with mock.patch.object(run, "SHELLCHECK", "shellcheck=0"):
            self.assertRaises(run.SetupError, self.check, {}, tools=run.locate_tools())


if __name__ == "__main__":
    unittest.main()
