#!/usr/bin/env python3
"""Writes definitions.yaml from the files of a release of Gateway API:

    ./renew.py v1.6.0 standard-install.yaml

Only what the API server goes by is kept: descriptions, and versions that are not served, are left out, and equal parts stand once.
"""

import json
import sys

import yaml

HEAD = """\
# The definitions of Gateway API {version}, standard channel: https://github.com/kubernetes-sigs/gateway-api, Apache License 2.0.
# Made by renew.py, which leaves out descriptions.
"""


def bare(part):
    if isinstance(part, dict):
        return {key: bare(value) for key, value in part.items() if not (key == "description" and isinstance(value, str))}
    return [bare(value) for value in part] if isinstance(part, list) else part


def shared(part, seen):
    """Has equal parts be one object, which YAML then writes once."""
    if isinstance(part, dict):
        part = {key: shared(value, seen) for key, value in part.items()}
    elif isinstance(part, list):
        part = [shared(value, seen) for value in part]
    else:
        return part
    text = json.dumps(part)
    return seen.setdefault(text, part) if len(text) > 80 else part


def main(version, files):
    definitions = {}
    for file in files:
        with open(file, encoding="utf-8") as text:
            for definition in yaml.safe_load_all(text):
                if definition and definition["kind"] == "CustomResourceDefinition":
                    definitions[definition["metadata"]["name"]] = definition
    with open("definitions.yaml", "w", encoding="utf-8") as out:
        out.write(HEAD.format(version=version))
        for _, definition in sorted(definitions.items()):
            versions = [bare(one) for one in definition["spec"]["versions"] if one["served"]]
            definition["spec"]["versions"] = versions
            meta = definition["metadata"]
            found = meta["annotations"]["gateway.networking.k8s.io/bundle-version"]
            if found != version:
                sys.exit(f"{meta['name']} is from {found}, not {version}: use the files of the release")
            definition["metadata"] = {key: meta[key] for key in ("name", "annotations", "labels") if key in meta}
            definition.pop("status", None)
            out.write("---\n" + yaml.dump(shared(definition, {}), sort_keys=False, width=160, default_flow_style=None))


main(sys.argv[1], sys.argv[2:])
