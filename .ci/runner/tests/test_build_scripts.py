import os
import subprocess
import tempfile
import unittest
from pathlib import Path

from runner.paths import ROOT


class BuildScriptsTest(unittest.TestCase):
    def setUp(self):
        self.directory = Path(self.enterContext(tempfile.TemporaryDirectory(prefix="with space ")))

    def test_plan_names_the_rust_version_or_what_is_ahead(self):
        rustc = self.directory / "rustc"
        for script, purpose, status, expected in [
            ("echo rustc 1.63.0", "quick", 1, "or later, and this is 1.63.0"),
            ("exit 1", "test", 1, "or later, and rustc does not run"),
            ("echo rustc 1.999.0-nightly", "test", 0, f"most of it in {self.directory}/new/target, where"),
            ("echo rustc 1.999.0", "dev", 1, "PROFILE=dev: choose quick"),
        ]:
            rustc.write_text(f"#!/bin/sh\n{script}\n")
            rustc.chmod(0o755)
            command = [ROOT / "deploy/plan-build", purpose, self.directory / "new/target"]
            environment = {**os.environ, "RUSTC": str(rustc)}
            done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
            self.assertEqual(done.returncode, status, script)
            self.assertIn(expected, done.stdout + done.stderr)

    def test_incremental_cache_starts_with_the_second_compilation(self):
        before = ["--crate-name", "api", "--out-dir", str(self.directory), "-C", "extra-filename=-1f"]
        arguments = [*before, "-C", "incremental=cache", "lib.rs"]
        command = [ROOT / ".cargo/rustc-wrapper", "printf", "%s\\n", *arguments]
        self.assertEqual(subprocess.check_output(command, text=True).splitlines()[:-2], [*before, "lib.rs"])
        (self.directory / "api-1f.d").touch()
        self.assertEqual(subprocess.check_output(command, text=True).splitlines(), arguments)

    def test_codegen_units_follow_the_cpus_unless_the_profile_sets_them(self):
        crate = ["--crate-name", "api", "--out-dir", str(self.directory)]
        for arguments, cpus, added in [
            (crate, 2, ["-C", "codegen-units=2"]),
            (crate, 64, ["-C", "codegen-units=16"]),
            ([*crate, "--cap-lints", "allow"], 64, ["-C", "codegen-units=1"]),
            ([*crate, "-C", "codegen-units=3"], 2, []),
            ([*crate, "-Ccodegen-units=3"], 2, []),
            ([*crate, "--emit=llvm-ir"], 2, []),
            (["-vV"], 2, []),
        ]:
            command = [ROOT / ".cargo/rustc-wrapper", "printf", "%s\\n", *arguments]
            # nproc prints this variable.
            output = subprocess.check_output(command, text=True, env={**os.environ, "OMP_NUM_THREADS": str(cpus)})
            self.assertEqual(output.splitlines(), [*arguments, *added])
