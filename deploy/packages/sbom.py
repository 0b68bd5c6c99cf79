"""Prints a CycloneDX software bill of materials of the crates in the programs. Usage: sbom.py VERSION amd64|arm64"""

import json
import re
import subprocess
import sys
import tomllib
from pathlib import Path
from urllib.parse import quote

ROOT = Path(__file__).resolve().parents[2]
MACHINES = {"amd64": "x86_64", "arm64": "aarch64"}
# Depth, name, version and license.
TREE_LINE = re.compile(r"^(\d+)(\S+) v([^\s|]+).*\|(.*)\|", re.MULTILINE)


def bill_of_materials(release: str, architecture: str) -> dict[str, object]:
    command = ["cargo", "tree", "--locked", "--quiet", "--edges=normal", "--prefix=depth", "--format={p}|{l}|"]
    target = f"--target={MACHINES[architecture]}-unknown-linux-gnu"
    tree = subprocess.check_output([*command, target], cwd=ROOT, text=True)
    locked = tomllib.loads((ROOT / "Cargo.lock").read_text())["package"]
    checksums = {(crate["name"], crate["version"]): crate.get("checksum") for crate in locked}

    components: dict[str, dict[str, object]] = {}
    dependencies: dict[str, set[str]] = {"release": set()}
    ancestors = ["release"]
    for depth, name, version, licenses in TREE_LINE.findall(tree):
        reference = f"{name}@{version}"
        component = components[reference] = {
            "type": "application" if depth == "0" else "library",
            "bom-ref": reference,
            "name": name,
            "version": version,
            "licenses": [{"expression": re.sub(r" */ *", " OR ", licenses)}] if licenses else [],
        }
        # A package URL would confuse Keelson's own crates with published ones of the same names.
        if checksum := checksums[name, version]:
            component["purl"] = f"pkg:cargo/{name}@{quote(version)}"
            component["hashes"] = [{"alg": "SHA-256", "content": checksum}]
        ancestors[int(depth) + 1 :] = [reference]
        dependencies[ancestors[-2]].add(reference)
        dependencies.setdefault(reference, set())
    product = {"type": "application", "bom-ref": "release", "name": "Keelson", "version": release}
    return {
        "bomFormat": "CycloneDX",
        "specVersion": "1.5",
        "version": 1,
        "metadata": {"component": product},
        "components": [components[reference] for reference in sorted(components)],
        "dependencies": [{"ref": name, "dependsOn": sorted(used)} for name, used in sorted(dependencies.items())],
    }


if __name__ == "__main__":
    print(json.dumps(bill_of_materials(*sys.argv[1:]), indent=2))
